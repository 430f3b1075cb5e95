"""Shared by the tests of the replacement for redis-py's asyncio lock."""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, TypeAlias

import redis.asyncio
import redis.asyncio.lock
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from tests.support.clients import SLACK, HasAddress, eventually, raw

REFERENCE = redis.asyncio.lock.Lock

Client: TypeAlias = redis.asyncio.Redis
Make: TypeAlias = Callable[..., Any]


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a coroutine function as a test."""

    @functools.wraps(test)
    def run(*arguments: Any, **options: Any) -> None:
        asyncio.run(test(*arguments, **options))

    return run


@asynccontextmanager
async def connected(node: HasAddress | str, **options: Any) -> AsyncIterator[Client]:
    """Open a client, by default without retries."""
    options = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 5 * SLACK, **options}
    client: Client = redis.asyncio.Redis.from_url(node if isinstance(node, str) else node.url, **options)
    try:
        yield client
    finally:
        await client.aclose()


async def soon(predicate: Callable[[], object], what: str) -> None:
    """Wait until ``predicate`` is true, without blocking the event loop."""
    await asyncio.to_thread(eventually, predicate, 5, what)


def gone(node: HasAddress, name: str = "name") -> Callable[[], bool]:
    return lambda: not raw(node, "EXISTS", name)


class Look:
    """One lock implementation on one server, and its recorded results."""

    def __init__(self, make: Make, client: Client) -> None:
        self.make, self.client = make, client
        self.seen: list[object] = []
        settings = client.connection_pool.connection_kwargs
        self.node = f"redis://{settings['host']}:{settings['port']}"

    def lock(self, name: Any = "name", *arguments: Any, **options: Any) -> Any:
        return self.make(self.client, name, *arguments, **options)

    async def see(self, call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Record what a call returns or raises, and whether it raises only when it is awaited."""
        awaited = False
        try:
            result = call(*arguments, **options)
            if awaited := inspect.iscoroutine(result):
                result = await result
        except Exception as problem:
            text = str(problem).partition(" script: ")[0]  # without the name of the failed script
            if isinstance(problem, redis.exceptions.DataError):
                text = ""  # the text depends on whether hiredis packs the command
            self.seen.append((type(problem), text, getattr(problem, "lock_name", None), awaited))
            return None
        self.seen.append(result if isinstance(result, bool | str | bytes | int | float | None) else "")
        return result

    def key(self, name: Any = "name") -> None:
        """Record the TTL of the key in seconds."""
        pttl = raw(self.node, "PTTL", name)
        self.seen.append(pttl if pttl < 0 else round(pttl / 1000))

    def token(self, lock: Any) -> None:
        """Record the type and length of the token, and whether the server has it."""
        token = lock.local.token
        self.seen.append((type(token), len(token) if token else None, raw(self.node, "GET", "name") == token))


async def attributes(look: Look) -> None:
    names = ("name", "timeout", "sleep", "blocking", "blocking_timeout", "thread_local")
    for lock in (look.lock(), look.lock(b"x", 1, 2, False, 3, 0, None), look.lock("x", thread_local=False)):
        for name in (*names, "raise_on_release_error"):
            await look.see(getattr, lock, name)
        look.seen.append((type(lock.local), lock.local.token, lock.redis is look.client))
    for name in ("acquire", "release", "extend", "reacquire", "owned", "locked", "do_acquire", "do_release"):
        method = getattr(lock, name)
        look.seen.append((list(inspect.signature(method).parameters), inspect.iscoroutinefunction(method)))
    look.seen.append((hasattr(lock, "__enter__"), hasattr(lock, "__aenter__")))


async def one_hold(look: Look) -> None:
    lock, other = look.lock(), look.lock()
    for call in (lock.locked, lock.owned, lock.release, lock.acquire):
        await look.see(call)
    look.token(lock)
    look.key()
    for call in (lock.locked, lock.owned, functools.partial(lock.acquire, False)):
        await look.see(call)
    look.token(lock)
    for call in (functools.partial(other.acquire, blocking=False), other.locked, other.owned, other.release):
        await look.see(call)
    for call in (lock.release, lock.release, lock.locked):
        await look.see(call)
    look.key()


async def timeouts(look: Look) -> None:
    for timeout in (None, 0, 7, 7.8, 0.0009, -1, "7", float("nan"), float("inf"), 10**16):
        lock = look.lock(timeout=timeout)
        await look.see(lock.acquire, blocking=False)
        look.seen.append(lock.local.token is None)
        look.key()
        raw(look.node, "DEL", "name")


async def tokens(look: Look) -> None:
    lock = look.lock(timeout=9)
    for token in ("text", b"bytes", "ü", "", b"", 17, 1.5, memoryview(b"view"), b"\0\r\n"):
        await look.see(lock.acquire, blocking=False, token=token)
        look.seen.append(lock.local.token)
        for call in (lock.owned, functools.partial(lock.extend, 9), lock.release):
            await look.see(call)
            look.key()
    for bad in (True, [1], object):
        await look.see(lock.acquire, blocking=False, token=bad)
    await look.see(lock.acquire, False, 0, "first")
    await look.see(lock.acquire, False, 0, "second")
    look.seen.append(lock.local.token)
    lock.local.token = "first"
    for call in (lock.owned, lock.reacquire, lock.release):
        await look.see(call)


async def names(look: Look) -> None:
    for name in ("ü", b"\xff", "", 17, 1.5, None, True, object):
        lock = look.lock(name)
        await look.see(lock.acquire, blocking=False)
        for call in (lock.locked, lock.release, lock.release):
            await look.see(call)


async def extends(look: Look) -> None:
    lock = look.lock(timeout=20)
    await look.see(lock.extend, 5)
    await lock.acquire()
    for arguments in ((5,), (5, False), (5, True), (2.7,), (0,), (-1,), (10**16,), ("5",), (float("nan"),)):
        await look.see(lock.extend, *arguments)
        look.key()
    await look.see(lock.extend, 5, replace_ttl=True)
    await look.see(lock.extend, -50)
    look.key()
    await look.see(lock.extend, 5)
    await look.see(lock.release)
    endless = look.lock()
    await endless.acquire()
    await look.see(endless.extend, 5)
    endless.timeout = 5
    await look.see(endless.extend, 5)
    await look.see(endless.extend, 5, True)
    raw(look.node, "SET", "name", "foreign", "PX", "50000")
    await look.see(endless.extend, 5)
    look.key()


async def reacquires(look: Look) -> None:
    lock = look.lock(timeout=20)
    await look.see(lock.reacquire)
    await lock.acquire()
    for change in (("PEXPIRE", "name", 5000), ("PERSIST", "name")):
        raw(look.node, *change)
        await look.see(lock.reacquire)
        look.key()
    for timeout in (None, 0, 20):
        lock.timeout = timeout
        await look.see(lock.reacquire)
        look.key()
    raw(look.node, "SET", "name", "foreign", "PX", "50000")
    await look.see(lock.reacquire)
    look.key()


async def lost_holds(look: Look) -> None:
    for thief in (("DEL", "name"), ("SET", "name", "foreign")):
        lock = look.lock(timeout=20)
        await look.see(lock.acquire)
        raw(look.node, *thief)
        for call in (lock.owned, lock.locked, lock.release):
            await look.see(call)
        look.seen.append(lock.local.token)
        look.key()


async def other_types(look: Look) -> None:
    lock, fresh = look.lock(timeout=20), look.lock(timeout=20)
    await lock.acquire()
    token = lock.local.token
    raw(look.node, "DEL", "name")
    raw(look.node, "LPUSH", "name", "element")
    await look.see(fresh.acquire, blocking=False)
    calls = (fresh.owned, lock.locked, lock.owned, functools.partial(lock.extend, 5), lock.reacquire)
    for call in (*calls, lock.release):
        await look.see(call)
    look.seen.append((lock.local.token == token, raw(look.node, "TYPE", "name")))


async def blocks(look: Look) -> None:
    async def body(lock: Any, act: Callable[[], Any]) -> None:
        async with lock as given:
            look.seen.append(given is lock)
            look.key()
            if inspect.isawaitable(done := act()):
                await done

    def fail() -> None:
        raise KeyError("the body's own")

    def lose() -> None:
        raw(look.node, "DEL", "name")

    def lose_and_fail() -> None:
        lose()
        fail()

    for raising in (True, False):
        options = {"blocking_timeout": 0, "raise_on_release_error": raising}
        released = look.lock(**options)
        await look.see(body, look.lock(**options), lambda: None)
        await look.see(body, look.lock(**options), fail)
        await look.see(body, released, released.release)
        await look.see(body, look.lock(**options), lose)
        try:
            await body(look.lock(**options), lose_and_fail)
        except Exception as problem:
            look.seen.append((type(problem), type(problem.__context__)))
        raw(look.node, "SET", "name", "foreign")
        await look.see(body, look.lock(**options), lambda: None)
        raw(look.node, "DEL", "name")


async def tasks_and_threads(look: Look) -> None:
    async def elsewhere(*calls: Callable[[], Any]) -> None:
        for call in calls:
            await asyncio.create_task(look.see(call))  # a task uses the token of its thread

    def in_thread(*calls: Callable[[], Any]) -> None:
        thread = threading.Thread(target=lambda: asyncio.run(elsewhere(*calls)))
        thread.start()
        thread.join()

    lock = look.lock(timeout=20)
    await elsewhere(lock.acquire)
    await look.see(lock.owned)
    in_thread(lock.release, lock.reacquire, lambda: lock.extend(1))
    await elsewhere(lock.release)
    look.key()


SCENARIOS = (
    attributes, one_hold, timeouts, tokens, names, extends, reacquires, lost_holds, other_types, blocks,
    tasks_and_threads,
)  # fmt: skip
