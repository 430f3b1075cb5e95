"""Sequences of calls whose results must be those of the library's own lock. Each gets a `Look`."""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

import redis
import valkey

from tests.support.clients import raw


class Look:
    """One lock implementation on one server, and its recorded results."""

    def __init__(self, make: Callable[..., Any], client: Any) -> None:
        self.make, self.client = make, client
        self.seen: list[object] = []

    def lock(self, name: Any = "name", *arguments: Any, **options: Any) -> Any:
        return self.make(self.client, name, *arguments, **options)

    def see(self, call: Callable[..., object], *arguments: Any, **options: Any) -> Any:
        """Record what a call returns or raises."""
        try:
            result = call(*arguments, **options)
        except Exception as problem:
            text = str(problem).partition(" script: ")[0]  # without the name of the failed script
            if isinstance(problem, (redis.exceptions.DataError, valkey.exceptions.DataError)):
                text = ""  # the text depends on whether hiredis packs the command
            self.seen.append(
                (type(problem), text, getattr(problem, "lock_name", None), hasattr(problem, "awaited"))
            )
            return None
        self.seen.append(result if isinstance(result, bool | str | bytes | int | float | None) else "")
        return result

    def key(self, name: Any = "name") -> None:
        """Record the TTL of the key in seconds."""
        pttl = raw(self.node_url, "PTTL", name)
        self.seen.append(pttl if pttl < 0 else round(pttl / 1000))

    def token(self, lock: Any) -> None:
        """Record the type and length of the token, and whether the server has it."""
        token = lock.local.token
        value = raw(self.node_url, "GET", "name")
        self.seen.append((type(token), len(token) if token else None, value == token))

    @property
    def node_url(self) -> str:
        settings = self.client.connection_pool.connection_kwargs
        return f"redis://{settings['host']}:{settings['port']}"


def attributes(look: Look) -> None:
    names = ("name", "timeout", "sleep", "blocking", "blocking_timeout", "thread_local")
    for lock in (look.lock(), look.lock(b"x", 1, 2, False, 3, 0, None), look.lock("x", thread_local=False)):
        for name in (*names, "raise_on_release_error"):
            look.see(getattr, lock, name)
        look.seen.append((type(lock.local), lock.local.token, lock.redis is look.client))
    for name in ("acquire", "release", "extend", "reacquire", "owned", "locked", "do_acquire", "do_release"):
        method = getattr(lock.inner, name)
        look.seen.append((list(inspect.signature(method).parameters), inspect.iscoroutinefunction(method)))
    look.seen.append((hasattr(lock.inner, "__enter__"), hasattr(lock.inner, "__aenter__")))


def one_hold(look: Look) -> None:
    lock = look.lock()
    look.see(lock.locked)
    look.see(lock.owned)
    look.see(lock.release)
    look.see(lock.acquire)
    look.token(lock)
    look.key()
    look.see(lock.locked)
    look.see(lock.owned)
    look.see(lock.acquire, blocking=False)  # not reentrant, and the lock stays held
    look.token(lock)
    other = look.lock()
    look.see(other.acquire, blocking=False)
    look.see(other.locked)
    look.see(other.owned)
    look.see(other.release)
    look.see(lock.release)
    look.see(lock.release)
    look.see(lock.locked)
    look.key()


def timeouts(look: Look) -> None:
    for timeout in (None, 0, 7, 7.8, 0.0009, -1, "7", float("nan"), float("inf"), 10**16):
        lock = look.lock(timeout=timeout)
        look.see(lock.acquire, blocking=False)
        look.seen.append(lock.local.token is None)
        look.key()
        raw(look.node_url, "DEL", "name")


def changed_attributes(look: Look) -> None:
    lock = look.lock()
    lock.name, lock.timeout, lock.blocking = "other", 9, False
    look.see(lock.acquire)
    look.key("other")
    look.see(lock.acquire)
    look.see(lock.release)
    lock.name, lock.timeout = "name", None
    look.see(lock.acquire)
    look.key()


def tokens(look: Look) -> None:
    lock = look.lock(timeout=9)
    for token in ("text", b"bytes", "ü", "", b"", 17, 1.5, memoryview(b"view"), b"\0\r\n"):
        look.see(lock.acquire, blocking=False, token=token)
        look.seen.append(lock.local.token)
        look.see(lock.owned)
        look.see(lock.extend, 9)
        look.key()
        look.see(lock.release)
    for bad in (True, [1], object):
        look.see(lock.acquire, blocking=False, token=bad)
    look.see(lock.acquire, blocking=False, token="first")
    look.see(lock.acquire, blocking=False, token="second")
    look.seen.append(lock.local.token)
    lock.local.token = "first"
    look.see(lock.owned)
    look.see(lock.reacquire)
    look.see(lock.release)
    look.see(lock.acquire, blocking=False, token=b"")
    raw(look.node_url, "DEL", "name")
    look.see(lock.owned)


def names(look: Look) -> None:
    for name in ("ü", b"\xff", "", 17, 1.5, None, True, object):
        lock = look.lock(name)
        look.see(lock.acquire, blocking=False)
        look.see(lock.locked)
        look.see(lock.release)
        look.see(lock.release)


def extends(look: Look) -> None:
    lock = look.lock(timeout=20)
    look.see(lock.extend, 5)
    lock.acquire()
    for arguments in ((5,), (5, False), (5, True), (0.5, True), (2.5,), (0,), (-1,)):
        look.see(lock.extend, *arguments)
        look.key()
    look.see(lock.extend, 5, replace_ttl=True)
    look.see(lock.extend, 10**16)
    look.see(lock.extend, "5")
    look.see(lock.extend, float("nan"))
    look.key()
    look.see(lock.extend, -50)
    look.key()
    look.see(lock.extend, 5)
    look.seen.append(lock.local.token is None)
    look.see(lock.release)
    endless = look.lock()
    endless.acquire()
    look.see(endless.extend, 5)
    endless.timeout = 5
    look.see(endless.extend, 5)
    look.see(endless.extend, 5, True)
    raw(look.node_url, "SET", "name", "foreign", "PX", "50000")
    look.see(endless.extend, 5)
    look.key()


def reacquires(look: Look) -> None:
    lock = look.lock(timeout=20)
    look.see(lock.reacquire)
    lock.acquire()
    raw(look.node_url, "PEXPIRE", "name", 5000)
    look.see(lock.reacquire)
    look.key()
    raw(look.node_url, "PERSIST", "name")
    look.see(lock.reacquire)
    look.key()
    lock.timeout = None
    look.see(lock.reacquire)
    lock.timeout = 0
    look.see(lock.reacquire)
    look.key()
    lock.timeout = 20
    look.see(lock.reacquire)
    raw(look.node_url, "SET", "name", "foreign", "PX", "50000")
    look.see(lock.reacquire)
    look.key()


def lost_holds(look: Look) -> None:
    for thief in (("DEL", "name"), ("SET", "name", "foreign")):
        lock = look.lock(timeout=20)
        look.see(lock.acquire)
        raw(look.node_url, *thief)
        look.see(lock.owned)
        look.see(lock.locked)
        look.see(lock.release)
        look.seen.append(lock.local.token)
        look.key()


def other_types(look: Look) -> None:
    lock, fresh = look.lock(timeout=20), look.lock(timeout=20)
    lock.acquire()
    raw(look.node_url, "DEL", "name")
    raw(look.node_url, "LPUSH", "name", "element")
    look.see(fresh.acquire, blocking=False)
    look.see(fresh.owned)
    for call in (lock.locked, lock.owned, functools.partial(lock.extend, 5), lock.reacquire, lock.release):
        look.see(call)
    look.seen.append(lock.local.token is None)
    look.seen.append(raw(look.node_url, "TYPE", "name"))


def blocks(look: Look) -> None:
    def body(lock: Any, act: Callable[[], object]) -> None:
        with lock as given:
            look.seen.append(given is lock)
            look.key()
            act()

    def fail() -> None:
        raise KeyError("the body's own")

    for raising in (True, False):
        options = {"blocking_timeout": 0, "raise_on_release_error": raising}
        look.see(body, look.lock(**options), lambda: None)
        look.see(body, look.lock(**options), fail)
        released = look.lock(**options)
        look.see(body, released, released.release)
        look.see(body, look.lock(**options), lambda: raw(look.node_url, "DEL", "name"))

        def lose_and_fail() -> None:
            raw(look.node_url, "DEL", "name")
            fail()

        try:
            body(look.lock(**options), lose_and_fail)
        except Exception as problem:
            look.seen.append((type(problem), type(problem.__context__)))
        raw(look.node_url, "SET", "name", "foreign")
        look.see(body, look.lock(**options), lambda: None)
        raw(look.node_url, "DEL", "name")


def threads(look: Look) -> None:
    def elsewhere(*calls: Callable[[], object]) -> None:
        thread = threading.Thread(target=lambda: [look.see(call) for call in calls])
        thread.start()
        thread.join()

    lock = look.lock(timeout=20)
    take = functools.partial(lock.acquire, blocking=False)
    elsewhere(lock.release, lock.owned, lock.reacquire, lambda: lock.extend(1), lock.locked)
    elsewhere(take, lock.owned, lock.owned)
    look.see(lock.owned)
    look.see(lock.release)
    raw(look.node_url, "DEL", "name")
    lock = look.lock(timeout=20, thread_local=False)
    take = functools.partial(lock.acquire, blocking=False)
    elsewhere(take, lock.owned)
    look.see(lock.owned)
    look.see(lock.release)
    elsewhere(lock.release)


SCENARIOS = (
    attributes, one_hold, timeouts, changed_attributes, tokens, names, extends, reacquires, lost_holds,
    other_types, blocks, threads,
)  # fmt: skip
