"""The replacement for redis-py's asyncio lock. Scenarios run with redis-py's own lock and with redbolt's, and
both must give the same results.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeAlias

import pytest
import redis.asyncio
import redis.asyncio.lock
import valkey.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import LockError, LockNotOwnedError

import redbolt
from redbolt import compat
from redbolt.compat import redis_py
from redbolt.local import LocalNode, LocalNodes
from tests.compat.test_compat_redis_py import SPY, Counting
from tests.support.clients import SLACK, HasAddress, eventually, raw
from tests.support.faults import paused, within
from tests.support.proxy import FaultProxy
from tests.support.resp import OK, error
from tests.support.scripted import ScriptedNode
from tests.support.tls import Certificate, TlsFront

LIMIT = 0.2 * SLACK
"""Socket timeout in seconds of clients whose servers fail."""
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


@pytest.fixture
def ours(engine_kind: str) -> Make:
    return functools.partial(redis_py.AsyncLock, engine=engine_kind)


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
DECODED = {"decode_responses": True}
LATIN = {"encoding": "latin-1"}


@pytest.mark.parametrize(
    ("scenario", "options"),
    [
        *((scenario, {}) for scenario in SCENARIOS),
        *((scenario, options) for scenario in (one_hold, names) for options in (DECODED, LATIN)),
        (tokens, LATIN),
        (one_hold, {"protocol": 2}),
    ],
    ids=lambda value: getattr(value, "__name__", str(value)),
)
@in_loop
async def test_it_reports_what_redis_py_reports(
    scenario: Callable[[Look], Awaitable[None]], options: dict[str, Any], ours: Make, valkey: LocalNode
) -> None:
    seen = []
    for make in (REFERENCE, ours):
        raw(valkey, "FLUSHALL")
        async with connected(valkey, **options) as client:
            look = Look(make, client)
            await scenario(look)
            seen.append(look.seen)
    assert seen[1] == seen[0]
    assert seen[0]


class FakeLoop:
    """A clock that advances only by sleeping."""

    def __init__(self) -> None:
        self.now, self.sleeps = 0.0, list[float]()

    def get_running_loop(self) -> FakeLoop:
        return self

    def time(self) -> float:
        return self.now

    async def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)
        self.now += seconds
        if len(self.sleeps) > 50:
            raise RuntimeError("it would wait for ever")


@pytest.mark.parametrize(
    "options",
    [
        {"sleep": 0.1, "blocking_timeout": 0.25},
        {"sleep": 0.125, "blocking_timeout": 0.25},
        {"sleep": 60, "blocking_timeout": 1},
        {"sleep": 0.1, "blocking_timeout": 0},
        {"sleep": 0, "blocking_timeout": 0.5},
        {"blocking": False, "blocking_timeout": 5},
        {"blocking_timeout": 0.35},
        {},
    ],
    ids=str,
)
@in_loop
async def test_it_waits_as_redis_py_does(
    options: dict[str, Any], ours: Make, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw(valkey, "SET", "name", "taken")
    told = []
    async with connected(valkey) as client:
        for make, module in ((REFERENCE, redis.asyncio.lock), (ours, redis_py._async_lock)):
            for in_call in (False, True):
                fake = FakeLoop()
                call = {name: value for name, value in options.items() if in_call and name != "sleep"}
                lock = make(client, "name", **{k: v for k, v in options.items() if k not in call})
                result: object
                with monkeypatch.context() as patch:
                    patch.setattr(module, "asyncio", fake)
                    try:
                        result = await lock.acquire(**call)
                    except RuntimeError as problem:
                        result = str(problem)
                told.append((result, fake.sleeps, fake.now))
    assert told[2:] == told[:2]


@in_loop
async def test_a_waiting_acquire_gets_a_lock_that_becomes_free(ours: Make, valkey: LocalNode) -> None:
    async with connected(valkey) as client:
        holder, waiters = ours(client, "name"), [ours(client, "name", sleep=0.005) for _ in range(3)]
        assert await holder.acquire()

        async def work(waiter: Any) -> None:
            async with waiter:
                assert await client.get("name") == waiter.local.token

        tasks = [asyncio.create_task(work(waiter)) for waiter in waiters]
        await asyncio.sleep(0.02)
        assert not any(task.done() for task in tasks)
        await holder.release()
        await asyncio.wait_for(asyncio.gather(*tasks), 5 * SLACK)


@in_loop
async def test_logging(ours: Make, valkey: LocalNode, caplog: pytest.LogCaptureFixture) -> None:
    told = []
    async with connected(valkey) as client:
        for make in (REFERENCE, ours):
            caplog.clear()
            with caplog.at_level(logging.DEBUG, "redis.asyncio.lock"):
                async with make(client, "name", raise_on_release_error=False):
                    raw(valkey, "DEL", "name")
            told.append([(one.name, one.levelno, one.getMessage()) for one in caplog.records])
    assert told[0] == told[1]
    assert told[0]


# ---- together with redis-py's lock, and in its place ----


@in_loop
async def test_all_exclude_each_other(ours: Make, engine_kind: str, valkey: LocalNode) -> None:
    async with connected(valkey) as client:
        mine, reference = ours(client, "name", timeout=9), REFERENCE(client, "name", timeout=9)
        with redis.Redis.from_url(valkey.url) as blocking:
            other = redis_py.Lock(blocking, "name", engine=engine_kind)
            for holder, another in ((mine, reference), (reference, mine)):
                assert await holder.acquire(blocking=False)
                assert not await another.acquire(blocking=False)
                assert not other.acquire(blocking=False)
                another.local.token = holder.local.token  # the other lock object has the same token
                assert await another.owned()
                assert await another.extend(9)
                assert await another.reacquire()
                await another.release()
                with pytest.raises(LockNotOwnedError):
                    await holder.release()
            with other:
                assert not await mine.acquire(blocking=False)
                assert await mine.locked()


@in_loop
async def test_a_client_makes_it(
    engine_kind: str, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    async with connected(valkey, db=3, client_name="mine") as client:
        options: dict[str, Any] = {
            "timeout": 5,
            "sleep": 0.2,
            "blocking": False,
            "lock_class": compat.redis_py.AsyncLock,
        }
        for maker in (client, client.client()):
            lock: Any = maker.lock("name", **options)
            assert isinstance(lock, redis_py.AsyncLock)
            assert (lock.timeout, lock.sleep, lock.blocking) == (5, 0.2, False)
            assert redbolt.engine(lock).name == engine_kind
            async with lock:
                assert await client.get("name") == lock.local.token
            assert await client.get("name") is None
            await maker.aclose()


@in_loop
async def test_tls(valkey: LocalNode, tmp_path: Path) -> None:
    with TlsFront(valkey, Certificate(tmp_path)) as front:
        async with connected(front.url, client_name="mine", protocol=3) as client:
            locks = [redis_py.AsyncLock(client, "name", sleep=0.01) for _ in range(3)]

            async def cycle(lock: redis_py.AsyncLock) -> None:
                async with lock:
                    assert raw(valkey, "GET", "name") == lock.local.token

            await asyncio.gather(*map(cycle, locks))
        redbolt.close()
    assert gone(valkey)()


def test_one_lock_in_one_loop_after_another(ours: Make, valkey: LocalNode) -> None:
    client = redis.asyncio.Redis.from_url(valkey.url)
    lock = ours(client, "name")
    for call, expected in ((lock.acquire, True), (lock.owned, True), (lock.release, None)):
        assert asyncio.run(call()) is expected
    assert gone(valkey)()


@pytest.mark.parametrize(
    "what",
    [
        "redis://localhost",
        redbolt.Node(),
        None,
        redis.Redis(),
        valkey.Valkey(),
        redis.asyncio.ConnectionPool(),
    ],
    ids=lambda what: type(what).__name__,
)
def test_it_needs_a_client_for_asyncio(what: Any) -> None:
    with pytest.raises(TypeError, match=r"redis\.asyncio\.Redis"):
        redis_py.AsyncLock(what, "name")


def test_a_sync_compat_lock_rejects_an_asyncio_client() -> None:
    with pytest.raises(TypeError, match=r"redis\.Redis"):
        redis_py.Lock(redis.asyncio.Redis(), "name")  # type: ignore[arg-type]


# ---- override points ----


@in_loop
async def test_overridden_steps(engine_kind: str, valkey: LocalNode) -> None:
    class Named(redis_py.AsyncLock):
        calls: list[tuple[Any, ...]]

        async def do_acquire(self, token: bytes) -> bool:
            self.calls = [("acquire", token)]
            return bool(await self.redis.set(f"own:{self.name}", token, nx=True))

        async def do_release(self, expected_token: bytes) -> None:
            self.calls.append(("release", expected_token, self.local.token))
            await self.redis.delete(f"own:{self.name}")

        async def do_extend(self, additional_time: float, replace_ttl: bool) -> Any:
            self.calls.append(("extend", additional_time, replace_ttl))
            return True

        async def do_reacquire(self) -> Any:
            self.calls.append(("reacquire",))
            return True

    async with connected(valkey) as client:
        lock = Named(client, "name", timeout=3, engine=engine_kind)
        assert await lock.acquire(token="t")
        assert raw(valkey, "GET", "own:name") == b"t"
        assert gone(valkey)()
        assert await lock.extend(2, True)
        assert await lock.reacquire()
        await lock.release()
    assert lock.calls == [("acquire", b"t"), ("extend", 2, True), ("reacquire",), ("release", b"t", b"t")]
    assert lock.local.token is None
    assert gone(valkey, "own:name")()


@pytest.mark.parametrize("answer", [1, 0])
@in_loop
async def test_scripts_of_a_subclass_run_by_the_client(
    answer: int, engine_kind: str, valkey: LocalNode
) -> None:
    class Base(redis_py.AsyncLock):
        pass

    class Scripted(Base):
        LUA_RELEASE_SCRIPT = LUA_EXTEND_SCRIPT = LUA_REACQUIRE_SCRIPT = SPY % answer

    async with connected(valkey) as client:
        Base(client, "name")  # its scripts are inherited
        lock = Scripted(client, "name", timeout=9, engine=engine_kind)
        assert await lock.acquire(token="t")
        for call in (lambda: lock.extend(1.5, replace_ttl=True), lock.reacquire, lock.release):
            if answer:
                await call()
                continue
            with pytest.raises(LockNotOwnedError) as caught:
                await call()
            assert caught.value.lock_name == "name"
        assert lock.local.token is None
        seen = [b"name", b"t", b"1500", b"1", b"name", b"t", b"9000", b"name", b"t"]
        assert raw(valkey, "LRANGE", "spy", 0, -1) == seen
        async with Base(client, "other", timeout=9, engine=engine_kind) as plain:
            await plain.extend(1)
        assert raw(valkey, "LLEN", "spy") == len(seen)


@in_loop
async def test_registered_scripts_of_ones_own(engine_kind: str, valkey: LocalNode) -> None:
    calls: list[dict[str, Any]] = []

    async def script(**call: Any) -> int:
        calls.append(call)
        return 1

    class Own(redis_py.AsyncLock):
        lua_release = lua_extend = lua_reacquire = staticmethod(script)

    async with connected(valkey) as client:
        lock = Own(client, "name", timeout=9, engine=engine_kind)
        await lock.acquire(token="t")
        await lock.extend(1)
        await lock.reacquire()
        await lock.release()
    arguments = [[b"t", 1000, "0"], [b"t", 9000], [b"t"]]
    assert calls == [{"keys": ["name"], "args": args, "client": client} for args in arguments]


@in_loop
async def test_its_script_texts_work_as_scripts(ours: Make, valkey: LocalNode) -> None:
    async with connected(valkey) as client:
        lock = ours(client, "name", timeout=20)
        await lock.acquire(token="t")
        for script, arguments, result in (
            (lock.lua_extend, ["foreign", 1000, "1"], 0),
            (lock.lua_extend, ["t", 50_000, "1"], 1),
            (lock.lua_reacquire, ["t", 90_000], 1),
            (lock.lua_release, ["foreign"], 0),
            (lock.lua_release, ["t"], 1),
        ):
            assert await script(keys=["name"], args=arguments, client=client) == result


# ---- cancellations ----


async def _cancelled(task: asyncio.Task[Any]) -> bool:
    """Cancel a task, and return whether it was cancelled before it finished."""
    task.cancel()
    try:
        await task
    except asyncio.CancelledError:
        return True
    return False


@pytest.mark.parametrize("taken", [False, True], ids=["free", "taken"])
@in_loop
async def test_a_cancelled_acquire_leaves_no_key(taken: bool, ours: Make, valkey: LocalNode) -> None:
    """The acquires are cancelled at many different moments. Their keys have no TTL."""
    moments = random.Random(7).choices([*range(7), 0.0001, 0.0003, 0.001], k=150)
    in_time = 0
    async with connected(valkey) as client:
        holder = ours(client, "name")
        for moment in moments:
            lock = ours(client, "name", sleep=0)
            if taken:
                assert await holder.acquire(blocking=False)
            task = asyncio.create_task(lock.acquire())
            if isinstance(moment, float):
                await asyncio.sleep(moment)
            else:
                for _ in range(moment):
                    await asyncio.sleep(0)
            if taken:
                releasing = asyncio.create_task(holder.release())
            if await _cancelled(task):
                in_time += 1
                assert lock.local.token is None
            else:
                assert raw(valkey, "GET", "name") == lock.local.token
                await lock.release()
            if taken:
                await releasing
            assert await holder.acquire(blocking=False), moment
            await holder.release()
    assert in_time > 20
    assert gone(valkey)()


@in_loop
async def test_an_acquire_cancelled_before_its_reply_leaves_no_key(ours: Make, valkey: LocalNode) -> None:
    async with connected(valkey) as client:
        async with ours(client, "other"):
            pass
        lock = ours(client, "name")
        tasks = []
        with paused(valkey):
            for name in ("name", "another", "third"):
                tasks.append(asyncio.create_task(ours(client, name).acquire()))
            tasks.append(asyncio.create_task(ours(client, "own").acquire(token="t")))
            await asyncio.sleep(0.01)
            assert await _cancelled(tasks[0])
            assert await _cancelled(tasks[3])
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(tasks[1], 0.01)
        assert await tasks[2]
        assert not raw(valkey, "EXISTS", "name", "another", "own")
        assert await lock.acquire(blocking=False)
        await lock.release()


@in_loop
async def test_nothing_is_sent_for_an_acquire_that_is_cancelled_between_its_tries(
    ours: Make, valkey: LocalNode
) -> None:
    raw(valkey, "SET", "name", "taken")
    async with connected(valkey) as client:
        lock = ours(client, "name", sleep=60)
        task = asyncio.create_task(lock.acquire())
        assert await ours(client, "name").locked()  # sent after the attempt
        await asyncio.sleep(0.01)
        before = raw(valkey, "INFO", "commandstats")
        assert await _cancelled(task)
        assert await ours(client, "name").locked()  # sent after any command of the cancellation
        after = raw(valkey, "INFO", "commandstats")
        assert not {name for name in after if after[name] != before.get(name)} & {
            "cmdstat_eval", "cmdstat_evalsha", "cmdstat_delifeq", "cmdstat_set",
        }  # fmt: skip


@in_loop
async def test_a_cancellation_after_the_key_is_set_removes_a_generated_token(
    engine_kind: str, valkey: LocalNode
) -> None:
    granted = asyncio.Event()

    class Late(redis_py.AsyncLock):
        async def do_acquire(self, token: bytes) -> bool:
            done = await super().do_acquire(token)
            granted.set()
            await asyncio.sleep(60)
            return done

    async with connected(valkey) as client:
        for token in (None, "own"):
            granted.clear()
            lock = Late(client, "name", engine=engine_kind)
            task = asyncio.create_task(lock.acquire(token=token))
            await granted.wait()
            assert raw(valkey, "EXISTS", "name")
            assert await _cancelled(task)
            assert lock.local.token is None
            if token is None:
                await soon(gone(valkey), "the key is gone")
        assert raw(valkey, "GET", "name") == b"own"  # it may be from an earlier acquire


@in_loop
async def test_a_release_that_was_cancelled_can_be_repeated(ours: Make, valkey: LocalNode) -> None:
    async with connected(valkey) as client:
        for make in (REFERENCE, ours):
            lock = make(client, "name", timeout=60)
            await lock.acquire()
            token = lock.local.token
            assert await _cancelled(asyncio.create_task(lock.release()))  # before the release has started
            assert lock.local.token == token
            await lock.release()
            assert lock.local.token is None
            await lock.acquire()
            token = lock.local.token
            with paused(valkey):
                task = asyncio.create_task(lock.release())
                await asyncio.sleep(0.02)
                assert await _cancelled(task)
                assert lock.local.token == token
            await soon(gone(valkey), "it was sent")
            with pytest.raises(LockNotOwnedError):
                await lock.release()
            assert lock.local.token is None


# ---- servers and networks that fail ----


@in_loop
async def test_a_release_that_failed_can_be_repeated(ours: Make) -> None:
    refuse = True

    def answer(argv: Any) -> bytes:
        name = argv[0].upper()
        if name in (b"CLIENT", b"HELLO", b"PING", b"SET"):
            return OK
        return error("LOADING Redis is loading the dataset in memory") if refuse else b":1\r\n"

    with ScriptedNode(answer=answer) as server:
        async with connected(server, protocol=2) as client:
            lock = ours(client, "name")
            assert await lock.acquire(token="t")
            with pytest.raises(redis.exceptions.BusyLoadingError):
                await lock.release()
            assert lock.local.token == b"t"
            refuse = False
            await lock.release()
            assert lock.local.token is None
        redbolt.close()


async def _errors(make: Make, client: Client) -> list[tuple[type, str]]:
    """Return what each call raises when the server fails."""
    lock = make(client, "name", timeout=9)
    lock.local.token = b"t"
    told = []
    for call in (
        functools.partial(lock.acquire, blocking=False), lock.locked, lock.owned,
        functools.partial(lock.extend, 1), lock.reacquire, lock.release,
    ):  # fmt: skip
        with pytest.raises(redis.exceptions.RedisError) as caught:
            await call()
        told.append((caught.type, str(caught.value).partition(" script: ")[0]))
        await client.connection_pool.disconnect()
    assert lock.local.token == b"t"
    return told


@in_loop
async def test_no_server_there(ours: Make, nodes: LocalNodes) -> None:
    nodes[0].kill()
    async with connected(nodes[0]) as client:
        told, reference = await _errors(ours, client), await _errors(REFERENCE, client)
    assert [error_type for error_type, _ in told] == [error_type for error_type, _ in reference]
    assert {error_type for error_type, _ in told} == {redis.exceptions.ConnectionError}


@pytest.mark.parametrize("password", ["", ":wrong@", "user:wrong@"])
@in_loop
async def test_the_password_is_wrong(password: str, ours: Make) -> None:
    with LocalNodes(1, password="secret") as (node,):
        async with connected(f"redis://{password}{node.host}:{node.port}", protocol=2) as client:
            told = await _errors(ours, client)
            assert told == await _errors(REFERENCE, client)
        redbolt.close()
    assert {error_type for error_type, _ in told} == {redis.exceptions.AuthenticationError}


@pytest.mark.timing
@in_loop
async def test_an_acquire_that_times_out_raises_the_redis_py_error_and_is_undone(
    ours: Make, valkey: LocalNode
) -> None:
    """No key without TTL is left when the server resumes."""
    told = []
    for make in (REFERENCE, ours):
        async with connected(valkey, socket_timeout=LIMIT) as client:
            lock = make(client, "name")
            async with lock:
                pass
            with paused(valkey):
                with within(LIMIT + 0.25 * SLACK):
                    with pytest.raises(redis.exceptions.TimeoutError) as caught:
                        await lock.acquire(blocking_timeout=1)
            told.append(caught.type)
            assert lock.local.token is None
            if make is ours:
                await soon(gone(valkey), "the try was taken back")
                assert await lock.acquire(token="again")
            raw(valkey, "DEL", "name")
    assert told[0] == told[1]


@in_loop
async def test_retries_are_those_of_the_client(
    ours: Make, nodes: LocalNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    backoff = Counting()
    monkeypatch.setattr(Counting, "computed", 0)
    async with connected(nodes[0], retry=Retry(backoff, 3)) as client:
        lock = ours(client, "name", timeout=-1)
        with pytest.raises(redis.exceptions.ResponseError):  # such errors are not retried
            await lock.acquire()
        nodes[0].kill()
        with pytest.raises(redis.exceptions.ConnectionError):
            await lock.acquire()
        assert Counting.computed == 3
        lock.local.token = b"t"
        with pytest.raises(redis.exceptions.ConnectionError):
            await lock.release()
        assert Counting.computed == 6
    assert backoff.failures == 0  # the lock does not use the back-off object of the client


@pytest.mark.parametrize("token", [None, "own"])
@in_loop
async def test_client_retries_recover_an_acquire_whose_reply_was_lost(
    token: str | None, ours: Make, valkey: LocalNode
) -> None:
    """redis-py finds its own key in this case, and waits for itself."""
    with FaultProxy(valkey) as proxy:
        async with connected(proxy, socket_timeout=LIMIT, retry=Retry(NoBackoff(), 100)) as client:
            lock = ours(client, "name", sleep=0.01)
            async with lock:
                pass
            proxy.drop_reply("SET", "reset")
            healing = asyncio.create_task(asyncio.to_thread(_heal_later, proxy))
            assert await lock.acquire(blocking_timeout=5 * SLACK, token=token)
            await healing
            assert proxy.replies_lost == 1
            assert raw(valkey, "GET", "name") == lock.local.token
            await lock.release()
            assert gone(valkey)()
        redbolt.close()


def _heal_later(proxy: FaultProxy) -> None:
    eventually(lambda: proxy.replies_lost, 5, "the reply was lost")
    proxy.heal()


@in_loop
async def test_client_retries_last_until_the_server_has_restarted(ours: Make, valkeys: LocalNodes) -> None:
    """The retries last until the server is back, although this client has no back-off."""
    async with connected(valkeys[0], retry=Retry(NoBackoff(), 200)) as client:
        lock = ours(client, "name")
        async with lock:
            pass
        valkeys[0].kill()
        starting = threading.Timer(0.1, valkeys[0].start, kwargs={"empty": True})
        starting.start()
        assert await lock.acquire()
        await asyncio.to_thread(starting.join)
        await lock.release()


@in_loop
async def test_an_own_token_waits_for_its_late_answers(ours: Make, valkey: LocalNode) -> None:
    async with connected(valkey, socket_timeout=LIMIT) as client:
        lock = ours(client, "name")
        async with lock:
            pass
        with paused(valkey):
            with pytest.raises(redis.exceptions.TimeoutError):
                await lock.acquire(token="own")
        assert await lock.acquire(token="own")
        assert await lock.owned()
        await lock.release()


@in_loop
async def test_two_loops_with_one_token(ours: Make, valkey: LocalNode) -> None:
    """A write during another thread's pending request has the same effect as one after it."""
    async with connected(valkey) as client:
        lock = ours(client, "name", timeout=20, thread_local=False)
        await lock.acquire()
        await lock.extend(0)  # loads the script into the server
        results: list[object] = []
        with paused(valkey):
            first = asyncio.create_task(lock.do_extend(5, False))
            await asyncio.sleep(0.01)
            thread = threading.Thread(target=lambda: results.append(asyncio.run(_extended(lock))))
            thread.start()
            await asyncio.sleep(0.05)
        assert await first
        await asyncio.to_thread(thread.join, 10 * SLACK)
        assert results == [True]
        assert 25_000 < raw(valkey, "PTTL", "name") <= 30_000
        await lock.release()


async def _extended(lock: Any) -> object:
    return await lock.extend(5)


def test_local_is_shared_or_not() -> None:
    client = redis.asyncio.Redis()
    assert isinstance(redis_py.AsyncLock(client, "name").local, threading.local)
    assert isinstance(redis_py.AsyncLock(client, "name", thread_local=False).local, SimpleNamespace)


def test_an_acquire_whose_event_loop_has_ended_leaves_no_key(ours: Make, valkey: LocalNode) -> None:
    """The event loop ends during the acquire."""
    lock = ours(redis.asyncio.Redis.from_url(valkey.url), "name")

    async def begin() -> Any:
        await lock.locked()
        acquiring = lock.acquire()
        with paused(valkey):
            acquiring.send(None)  # like a task that does not continue
        return acquiring

    acquiring = asyncio.run(begin())
    acquiring.close()
    redbolt.close()
    eventually(gone(valkey), 5, "nothing is left")
    with pytest.raises(LockError):
        asyncio.run(lock.release())
