"""Call sequences that must give the same results with redbolt as with the library's own lock. Each scenario
takes a `Recorder`.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Callable
from typing import Any

import redis
import valkey

from tests.support.clients import raw


class Recorder:
    """One lock implementation on one server, and its recorded results."""

    def __init__(self, make: Callable[..., Any], client: Any) -> None:
        self.make, self.client = make, client
        self.results: list[object] = []

    def lock(self, name: Any = "name", *arguments: Any, **options: Any) -> Any:
        return self.make(self.client, name, *arguments, **options)

    def record(self, call: Callable[..., object], *arguments: Any, **options: Any) -> Any:
        """Record what a call returns or raises."""
        try:
            result = call(*arguments, **options)
        except Exception as error:
            text = str(error).partition(" script: ")[0]  # without the name of the failed script
            if isinstance(error, (redis.exceptions.DataError, valkey.exceptions.DataError)):
                text = ""  # the text depends on whether hiredis packs the command
            self.results.append(
                (type(error), text, getattr(error, "lock_name", None), hasattr(error, "awaited"))
            )
            return None
        self.results.append(result if isinstance(result, bool | str | bytes | int | float | None) else "")
        return result

    def record_ttl(self, name: Any = "name") -> None:
        """Record the TTL of the key in seconds."""
        pttl = raw(self.node_url, "PTTL", name)
        self.results.append(pttl if pttl < 0 else round(pttl / 1000))

    def record_token(self, lock: Any) -> None:
        """Record the type and length of the token, and whether the server has it."""
        token = lock.local.token
        value = raw(self.node_url, "GET", "name")
        self.results.append((type(token), len(token) if token else None, value == token))

    @property
    def node_url(self) -> str:
        settings = self.client.connection_pool.connection_kwargs
        return f"redis://{settings['host']}:{settings['port']}"


def attributes(recorder: Recorder) -> None:
    names = ("name", "timeout", "sleep", "blocking", "blocking_timeout", "thread_local")
    for lock in (
        recorder.lock(),
        recorder.lock(b"x", 1, 2, False, 3, 0, None),
        recorder.lock("x", thread_local=False),
    ):
        for name in (*names, "raise_on_release_error"):
            recorder.record(getattr, lock, name)
        recorder.results.append((type(lock.local), lock.local.token, lock.redis is recorder.client))
    for name in ("acquire", "release", "extend", "reacquire", "owned", "locked", "do_acquire", "do_release"):
        method = getattr(lock.inner, name)
        recorder.results.append(
            (list(inspect.signature(method).parameters), inspect.iscoroutinefunction(method))
        )
    recorder.results.append((hasattr(lock.inner, "__enter__"), hasattr(lock.inner, "__aenter__")))


def one_hold(recorder: Recorder) -> None:
    lock = recorder.lock()
    recorder.record(lock.locked)
    recorder.record(lock.owned)
    recorder.record(lock.release)
    recorder.record(lock.acquire)
    recorder.record_token(lock)
    recorder.record_ttl()
    recorder.record(lock.locked)
    recorder.record(lock.owned)
    recorder.record(lock.acquire, blocking=False)  # not reentrant, and the lock stays held
    recorder.record_token(lock)
    other = recorder.lock()
    recorder.record(other.acquire, blocking=False)
    recorder.record(other.locked)
    recorder.record(other.owned)
    recorder.record(other.release)
    recorder.record(lock.release)
    recorder.record(lock.release)
    recorder.record(lock.locked)
    recorder.record_ttl()


def timeouts(recorder: Recorder) -> None:
    for timeout in (None, 0, 7, 7.8, 0.0009, -1, "7", float("nan"), float("inf"), 10**16):
        lock = recorder.lock(timeout=timeout)
        recorder.record(lock.acquire, blocking=False)
        recorder.results.append(lock.local.token is None)
        recorder.record_ttl()
        raw(recorder.node_url, "DEL", "name")


def changed_attributes(recorder: Recorder) -> None:
    lock = recorder.lock()
    lock.name, lock.timeout, lock.blocking = "other", 9, False
    recorder.record(lock.acquire)
    recorder.record_ttl("other")
    recorder.record(lock.acquire)
    recorder.record(lock.release)
    lock.name, lock.timeout = "name", None
    recorder.record(lock.acquire)
    recorder.record_ttl()


def tokens(recorder: Recorder) -> None:
    lock = recorder.lock(timeout=9)
    for token in ("text", b"bytes", "ü", "", b"", 17, 1.5, memoryview(b"view"), b"\0\r\n"):
        recorder.record(lock.acquire, blocking=False, token=token)
        recorder.results.append(lock.local.token)
        recorder.record(lock.owned)
        recorder.record(lock.extend, 9)
        recorder.record_ttl()
        recorder.record(lock.release)
    for bad in (True, [1], object):
        recorder.record(lock.acquire, blocking=False, token=bad)
    recorder.record(lock.acquire, blocking=False, token="first")
    recorder.record(lock.acquire, blocking=False, token="second")
    recorder.results.append(lock.local.token)
    lock.local.token = "first"
    recorder.record(lock.owned)
    recorder.record(lock.reacquire)
    recorder.record(lock.release)
    recorder.record(lock.acquire, blocking=False, token=b"")
    raw(recorder.node_url, "DEL", "name")
    recorder.record(lock.owned)


def names(recorder: Recorder) -> None:
    for name in ("ü", b"\xff", "", 17, 1.5, None, True, object):
        lock = recorder.lock(name)
        recorder.record(lock.acquire, blocking=False)
        recorder.record(lock.locked)
        recorder.record(lock.release)
        recorder.record(lock.release)


def extends(recorder: Recorder) -> None:
    lock = recorder.lock(timeout=20)
    recorder.record(lock.extend, 5)
    lock.acquire()
    for arguments in ((5,), (5, False), (5, True), (0.5, True), (2.5,), (0,), (-1,)):
        recorder.record(lock.extend, *arguments)
        recorder.record_ttl()
    recorder.record(lock.extend, 5, replace_ttl=True)
    recorder.record(lock.extend, 10**16)
    recorder.record(lock.extend, "5")
    recorder.record(lock.extend, float("nan"))
    recorder.record_ttl()
    recorder.record(lock.extend, -50)
    recorder.record_ttl()
    recorder.record(lock.extend, 5)
    recorder.results.append(lock.local.token is None)
    recorder.record(lock.release)
    no_ttl_lock = recorder.lock()
    no_ttl_lock.acquire()
    recorder.record(no_ttl_lock.extend, 5)
    no_ttl_lock.timeout = 5
    recorder.record(no_ttl_lock.extend, 5)
    recorder.record(no_ttl_lock.extend, 5, True)
    raw(recorder.node_url, "SET", "name", "foreign", "PX", "50000")
    recorder.record(no_ttl_lock.extend, 5)
    recorder.record_ttl()


def reacquires(recorder: Recorder) -> None:
    lock = recorder.lock(timeout=20)
    recorder.record(lock.reacquire)
    lock.acquire()
    raw(recorder.node_url, "PEXPIRE", "name", 5000)
    recorder.record(lock.reacquire)
    recorder.record_ttl()
    raw(recorder.node_url, "PERSIST", "name")
    recorder.record(lock.reacquire)
    recorder.record_ttl()
    lock.timeout = None
    recorder.record(lock.reacquire)
    lock.timeout = 0
    recorder.record(lock.reacquire)
    recorder.record_ttl()
    lock.timeout = 20
    recorder.record(lock.reacquire)
    raw(recorder.node_url, "SET", "name", "foreign", "PX", "50000")
    recorder.record(lock.reacquire)
    recorder.record_ttl()


def lost_holds(recorder: Recorder) -> None:
    for command in (("DEL", "name"), ("SET", "name", "foreign")):
        lock = recorder.lock(timeout=20)
        recorder.record(lock.acquire)
        raw(recorder.node_url, *command)
        recorder.record(lock.owned)
        recorder.record(lock.locked)
        recorder.record(lock.release)
        recorder.results.append(lock.local.token)
        recorder.record_ttl()


def other_types(recorder: Recorder) -> None:
    lock, fresh = recorder.lock(timeout=20), recorder.lock(timeout=20)
    lock.acquire()
    raw(recorder.node_url, "DEL", "name")
    raw(recorder.node_url, "LPUSH", "name", "element")
    recorder.record(fresh.acquire, blocking=False)
    recorder.record(fresh.owned)
    for call in (lock.locked, lock.owned, functools.partial(lock.extend, 5), lock.reacquire, lock.release):
        recorder.record(call)
    recorder.results.append(lock.local.token is None)
    recorder.results.append(raw(recorder.node_url, "TYPE", "name"))


def blocks(recorder: Recorder) -> None:
    def body(lock: Any, act: Callable[[], object]) -> None:
        with lock as given:
            recorder.results.append(given is lock)
            recorder.record_ttl()
            act()

    def fail() -> None:
        raise KeyError("the body's own")

    for raising in (True, False):
        options = {"blocking_timeout": 0, "raise_on_release_error": raising}
        recorder.record(body, recorder.lock(**options), lambda: None)
        recorder.record(body, recorder.lock(**options), fail)
        released = recorder.lock(**options)
        recorder.record(body, released, released.release)
        recorder.record(body, recorder.lock(**options), lambda: raw(recorder.node_url, "DEL", "name"))

        def lose_and_fail() -> None:
            raw(recorder.node_url, "DEL", "name")
            fail()

        try:
            body(recorder.lock(**options), lose_and_fail)
        except Exception as error:
            recorder.results.append((type(error), type(error.__context__)))
        raw(recorder.node_url, "SET", "name", "foreign")
        recorder.record(body, recorder.lock(**options), lambda: None)
        raw(recorder.node_url, "DEL", "name")


def threads(recorder: Recorder) -> None:
    def in_other_thread(*calls: Callable[[], object]) -> None:
        thread = threading.Thread(target=lambda: [recorder.record(call) for call in calls])
        thread.start()
        thread.join()

    lock = recorder.lock(timeout=20)
    take = functools.partial(lock.acquire, blocking=False)
    in_other_thread(lock.release, lock.owned, lock.reacquire, lambda: lock.extend(1), lock.locked)
    in_other_thread(take, lock.owned, lock.owned)
    recorder.record(lock.owned)
    recorder.record(lock.release)
    raw(recorder.node_url, "DEL", "name")
    lock = recorder.lock(timeout=20, thread_local=False)
    take = functools.partial(lock.acquire, blocking=False)
    in_other_thread(take, lock.owned)
    recorder.record(lock.owned)
    recorder.record(lock.release)
    in_other_thread(lock.release)


SCENARIOS = (
    attributes, one_hold, timeouts, changed_attributes, tokens, names, extends, reacquires, lost_holds,
    other_types, blocks, threads,
)  # fmt: skip
