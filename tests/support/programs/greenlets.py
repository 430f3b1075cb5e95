"""Programs in which gevent or eventlet replaces threads by greenlets, at different moments."""

from __future__ import annotations

import contextlib
import gc
import importlib
import io
import logging
import os
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from redis.exceptions import LockError

from tests.support.clients import Client, eventually
from tests.support.programs import main
from tests.support.resp import OK
from tests.support.timing_checks import timing_check

PATCH_FIRST: Final = "first"
"""Threads are patched before anything else is imported; see `patch_first_flags`."""
PATCH_AFTER_IMPORT: Final = "imported"
"""Threads are patched after redbolt was imported."""
PATCH_AFTER_LOCKS: Final = "made"
"""Threads are patched after locks were created."""

PATCHES = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import warnings; warnings.simplefilter('ignore'); import eventlet; eventlet.monkey_patch()",
}

_ALL_BUT_THREADS = {
    "gevent": PATCHES["gevent"].replace("patch_all()", "patch_all(thread=False)"),
    "grequests": PATCHES["gevent"].replace("patch_all()", "patch_all(thread=False, select=False)"),
    "eventlet": PATCHES["eventlet"].replace("monkey_patch()", "monkey_patch(thread=False)"),
}
_FORCE_PURE = "import os; os.environ['REDBOLT_ENGINE'] = 'pure'; "
REAL_THREADS: Final = {
    "gevent-real-threads": _ALL_BUT_THREADS["grequests"],
    "gevent-real-threads-pure": _FORCE_PURE + _ALL_BUT_THREADS["gevent"],
    "eventlet-real-threads": _ALL_BUT_THREADS["eventlet"],
    "eventlet-real-threads-pure": _FORCE_PURE + _ALL_BUT_THREADS["eventlet"],
}
"""Modes that patch everything but threads, so that either engine can be used. The first is grequests' own."""
PATCHES |= REAL_THREADS


def patch_first_flags(library: str) -> tuple[str, str]:
    """Interpreter flags that patch threads before this program runs."""
    start = "import runpy, sys; del sys.argv[1]; runpy.run_module(sys.argv.pop(1), run_name='__main__')"
    return "-c", f"{PATCHES[library]}; {start}"


class Greenlets:
    """The functions of gevent or eventlet that the tests use. Threads are patched at the moment ``when``."""

    def __init__(self, library: str, when: str) -> None:
        self.library = library.partition("-")[0]
        self.when = when
        if when != PATCH_FIRST:
            assert "redbolt" not in sys.modules
            importlib.import_module("redbolt")
        self.patch_if_due(PATCH_AFTER_IMPORT)

    def patch_if_due(self, moment: str) -> None:
        """Monkey-patch threading if ``when`` names the current stage of the program."""
        if self.when == moment:
            with warnings.catch_warnings(), contextlib.redirect_stderr(io.StringIO()):
                warnings.simplefilter("ignore")  # patching warns about modules that are already imported
                exec(PATCHES[self.library])

    def spawn(self, function: Callable[..., Any], *args: Any) -> Any:
        """Run a function in a greenlet; `wait` returns its result."""
        return importlib.import_module(self.library).spawn(function, *args)

    def wait(self, greenlet: Any) -> Any:
        return greenlet.get() if self.library == "gevent" else greenlet.wait()

    def in_thread(self, function: Callable[..., Any], *args: Any) -> Any:
        """Run a function in a real thread while greenlets run."""
        if self.library == "gevent":
            return importlib.import_module("gevent").get_hub().threadpool.apply(function, args)
        return importlib.import_module("eventlet.tpool").execute(function, *args)


class Value:
    """An object that a weak reference can observe."""


def thread_locals(library: str, when: str) -> dict[str, bool]:
    """Which greenlets and threads get their own value from a `ThreadLocal`, and how long the value lives."""
    greenlets = Greenlets(library, when)
    from redbolt._base import process as _process
    from redbolt._locks.holders.callers import calling_thread

    local = _process.ThreadLocal(Value)
    main_value, owner = local.get(), calling_thread().owner
    greenlets.patch_if_due(PATCH_AFTER_LOCKS)
    references: list[weakref.ref[Value]] = []

    def read_local() -> tuple[bool, int, int]:
        value = local.get()
        references.append(weakref.ref(value))
        number = calling_thread().owner
        time.sleep(0.01)  # the other greenlets run meanwhile
        return (
            local.get() is value and value is not main_value,
            id(value),
            calling_thread().owner * (number > 0),
        )

    started = [greenlets.spawn(read_local) for _ in range(3)]
    seen = [greenlets.wait(greenlet) for greenlet in started]
    del started
    seen.append(greenlets.in_thread(read_local))
    time.sleep(0.01)
    gc.collect()
    return {
        "patched": _process.patched_by() == library,
        "the caller keeps its own": local.get() is main_value and calling_thread().owner == owner,
        "each has its own": all(own for own, _, _ in seen) and len({value for _, value, _ in seen[:3]}) == 3,
        "owners differ": len({owner, *[number for _, _, number in seen]}) == 5,
        "they end with greenlets": not any(reference() for reference in references[:3]),
    }


def engine_choice(library: str, when: str) -> dict[str, str]:
    """The engine that is chosen, and the error when the native engine is forced."""
    greenlets = Greenlets(library, when)
    import redbolt

    url = "redis://localhost"
    before = redbolt.Lock(url, "name")
    engine_before = redbolt.engine(before).name
    greenlets.patch_if_due(PATCH_AFTER_LOCKS)
    refused = {}
    for source in ("engine()", "engine=", "REDBOLT_ENGINE"):
        try:
            if source == "REDBOLT_ENGINE":
                os.environ[source] = "native"
            if source == "engine()":
                redbolt.engine(kind="native")
            else:
                redbolt.Lock(url, "name", engine="native" if source == "engine=" else None)
        except ValueError as error:
            refused[source] = str(error)
    del os.environ["REDBOLT_ENGINE"]
    return {
        "before": engine_before,
        "default": str(redbolt.engine()),
        "older lock": str(redbolt.engine(before)),
        "new lock": str(redbolt.engine(redbolt.Lock(url, "name"))),
        **refused,
    }


def lock_factories(urls: list[str], **settings: Any) -> dict[str, Callable[[], Any]]:
    """Functions that create a lock, one for each API class for threads."""
    import redbolt

    return {
        "Lock": partial(redbolt.Lock, urls[0], "plain", **settings),
        "ReentrantLock": partial(redbolt.ReentrantLock, urls[0], "reentrant", **settings),
        "RedLock": partial(redbolt.RedLock, urls, "many", **settings),
    }


def contend(greenlets: Greenlets, first: Any, second: Any) -> list[str]:
    """Hold ``first``, wait for ``second`` and run a third greenlet. Returns what happened, in order."""
    events: list[str] = []

    def hold() -> None:
        with first:
            events.append("held")
            while events.count("ran") < 5:
                time.sleep(0.001)
            events.append("released")

    def wait() -> None:
        while not events:
            time.sleep(0.001)
        events.append("waits")
        with second:
            events.append("held")

    def run() -> None:
        while "waits" not in events:
            time.sleep(0.001)
        for _ in range(5):
            events.append("ran")
            time.sleep(0.001)

    for greenlet in [greenlets.spawn(each) for each in (hold, wait, run)]:
        greenlets.wait(greenlet)
    return events


def waits(library: str, when: str, urls: list[str], forced: str | None) -> dict[str, str]:
    """Two greenlets use one lock. The first one holds it until a third greenlet has run while the second one
    waits.
    """
    greenlets = Greenlets(library, when)
    results = {}
    for timeout in (None, 5.0):
        factories = lock_factories(urls, timeout=timeout, engine=forced)
        locks = {name: factory() for name, factory in factories.items()}
        if when == PATCH_AFTER_LOCKS and timeout is None:
            for lock in locks.values():
                with lock:
                    pass  # opens connections
            greenlets.patch_if_due(PATCH_AFTER_LOCKS)
        for name, shared in locks.items():
            for other in (shared, factories[name]()):
                events = contend(greenlets, shared, other)
                results[f"{name}, {timeout}, {'one object' if other is shared else 'two'}"] = " ".join(events)
    return results


def releases(library: str, urls: list[str]) -> dict[str, bool]:
    """Release locks that were acquired before threads were patched, while the servers are paused. Returns
    whether other greenlets run meanwhile.
    """
    greenlets = Greenlets(library, PATCH_AFTER_LOCKS)
    from redbolt import Node

    clients = [Client(cast(Any, Node.from_url(url))) for url in urls]
    locks = {name: factory() for name, factory in lock_factories(urls, timeout=30.0).items()}
    for lock in locks.values():
        assert lock.acquire()
    greenlets.patch_if_due(PATCH_AFTER_LOCKS)
    results = {}
    for name, lock in locks.items():
        steps: list[int] = []

        def count(steps: list[int] = steps) -> None:
            while len(steps) < 10:
                steps.append(len(steps))
                time.sleep(0.001)

        for client in clients:
            assert client.ask("CLIENT", "PAUSE", "300") == OK
        counter = greenlets.spawn(count)
        with contextlib.suppress(LockError):  # a RedLock times out before CLIENT PAUSE ends
            lock.release()
        results[name] = len(steps) == 10
        greenlets.wait(counter)
        for client in clients:
            assert client.ask("CLIENT", "UNPAUSE") == OK
    return results


def created_before_patch(library: str, url: str, cluster_url: str) -> list[bool]:
    """Use an asyncio lock, a redis-py compatible lock and cluster locks that predate the patch."""
    greenlets = Greenlets(library, PATCH_AFTER_LOCKS)
    import asyncio

    from redis import Redis

    import redbolt.asyncio
    from redbolt.compat.redis_py import Lock

    locks: list[Any] = [redbolt.Lock(cluster_url, name) for name in "abc"]  # on different primaries
    locks.append(Lock(Redis.from_url(url), "compatible"))
    task_lock = redbolt.asyncio.Lock(url, "task")

    async def cycle() -> bool:
        async with task_lock:
            return await task_lock.owned()

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        owned = [loop.run_until_complete(cycle())]
        greenlets.patch_if_due(PATCH_AFTER_LOCKS)
        owned.append(loop.run_until_complete(cycle()))
        for lock in locks:
            with lock:
                owned.append(lock.owned())
        return owned


def losses(library: str, when: str, urls: list[str]) -> dict[str, list[Any]]:
    """A lock is renewed while its greenlet sleeps. Then its key is deleted, and the loss is reported."""
    greenlets = Greenlets(library, when)
    from redbolt import Node

    results = {}
    clients = [Client(cast(Any, Node.from_url(url))) for url in urls]
    calls: list[str] = []
    factories = lock_factories(
        urls, timeout=0.6, renew=True, on_lost=lambda lease, reason: calls.append(reason)
    )
    locks = {name: factory() for name, factory in factories.items()}
    greenlets.patch_if_due(PATCH_AFTER_LOCKS)
    for name, lock in locks.items():
        calls.clear()
        contender = factories[name]()

        def hold(lock: Any = lock, contender: Any = contender) -> list[Any]:
            assert lock.acquire()
            renewal = lock.lease.renewal
            eventually(lambda: renewal.renewed >= 4)  # four renewals take longer than the TTL
            contender_acquired = greenlets.wait(greenlets.spawn(contender.acquire, None, False))
            assert not (contender_acquired and lock.held)
            with timing_check():
                assert not contender_acquired
            waiter = greenlets.spawn(lock.lost.wait, 30)
            time.sleep(0.01)
            for client in clients:
                assert client.ask("FLUSHALL") == OK
            was_notified = greenlets.wait(waiter)
            eventually(lambda: calls)
            return [contender_acquired, was_notified, lock.held, len(calls)]

        results[name] = greenlets.wait(greenlets.spawn(hold))
    return results


def custom_client(url: str) -> Any:
    import redis

    class CustomConnection(redis.Connection):
        def _connect(self) -> Any:
            return super()._connect()

    return redis.Redis(connection_pool=redis.ConnectionPool.from_url(url, connection_class=CustomConnection))


def blocked_hub(library: str, when: str, url: str, disconnects: bool, custom_connect: bool) -> list[Any]:
    """Block all greenlets for twice the TTL, in a forked child too. With ``disconnects``, there is no child,
    and the server closes the renewal connection meanwhile. With ``custom_connect``, only the client's own
    connection class can connect. Return whether the lock was kept, and the number of new threads.
    """
    greenlets = Greenlets(library, when)
    import redbolt
    from redbolt._base.greenlets import original

    block = original("time", "sleep")
    killer = Client(cast(Any, redbolt.Node.from_url(url))) if disconnects else None
    options = {"renew": True} if url.startswith("redis") else {}

    servers = redbolt.connect(custom_client(url) if custom_connect else url)

    def hold(name: str) -> bool:
        with servers.lock(name, 3, **options) as lock:
            block(1.5)
            if killer is not None:
                killer.ask("CLIENT", "KILL", "TYPE", "normal")
            block(4.5)
            return bool(lock.owned())

    threads = len(os.listdir("/proc/self/task"))
    with servers.lock("first"):
        pass
    if not disconnects and (child := os.fork()) == 0:
        os._exit(0 if hold("child") else 1)
    is_kept = greenlets.wait(greenlets.spawn(hold, "parent"))
    return [
        is_kept and (disconnects or os.waitpid(child, 0)[1] == 0),
        len(os.listdir("/proc/self/task")) - threads,
    ]


def connects_late(library: str, when: str, url: str) -> list[bool]:
    """One greenlet blocks all others for longer than the node timeout while they are connecting."""
    greenlets = Greenlets(library, when)
    import redbolt
    from redbolt._base.greenlets import original

    locks = [redbolt.Lock(url, f"order:{number}", 60) for number in range(10)]
    requests = [greenlets.spawn(lock.acquire, None, False) for lock in locks]
    greenlets.spawn(original("time", "sleep"), 1.5)
    return [greenlets.wait(request) for request in requests]


def warns(library: str, when: str, url: str) -> list[str]:
    """Use two locks, and return the logged messages."""
    Greenlets(library, when)
    import redbolt

    messages: list[str] = []
    handler: Any = logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("redbolt").addHandler(handler)
    for name in "ab":
        with redbolt.connect(url).lock(name):
            pass
    return messages


def warns_of_waits(library: str, when: str, url: str) -> list[int]:
    """Wait for a held lock in the main greenlet, in real threads, and then twice in a spawned greenlet.
    Return the number of warnings after each wait.
    """
    greenlets = Greenlets(library, when)
    import redbolt

    messages: list[str] = []
    handler: Any = logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("redbolt").addHandler(handler)
    servers, counts = redbolt.connect(url), []

    def wait() -> None:
        assert not servers.lock("name").acquire(blocking_timeout=0.3)
        counts.append(sum("has not patched threads" in message for message in messages))

    def in_new_thread(function: Callable[[], object]) -> None:
        (thread := threading.Thread(target=function)).start()
        thread.join()

    lock, is_held, may_end = servers.lock("name"), threading.Event(), threading.Event()

    def hold() -> None:
        with lock:
            is_held.set()
            may_end.wait()

    (holder := threading.Thread(target=hold, daemon=True)).start()
    assert is_held.wait(30)
    time.sleep(0)  # the main thread has a hub from now on
    wait()
    in_new_thread(wait)
    greenlets.in_thread(wait)
    for _ in range(2):
        greenlets.wait(greenlets.spawn(wait))
    may_end.set()
    holder.join()
    return counts


def takes_turns(library: str, when: str, url: str) -> list[int]:
    """Three greenlets use redis-py's lock after `install`. Return how many holders each one saw."""
    greenlets = Greenlets(library, when)
    import redis

    import redbolt.compat

    redbolt.compat.install()
    inside: list[None] = []

    def work() -> int:
        with client.lock("name", timeout=5):
            inside.append(None)
            time.sleep(0.02)  # the other greenlets run meanwhile
            count = len(inside)
            inside.pop()
            return count

    with redis.Redis.from_url(url) as client:
        return [greenlets.wait(each) for each in [greenlets.spawn(work) for _ in range(3)]]


def yields_in_requests(library: str, when: str, url: str) -> bool:
    """Return whether another greenlet runs while the pure engine waits for a slow server."""
    greenlets = Greenlets(library, when)
    import redbolt

    lock, turns = redbolt.Lock(url, "name", node_timeout=30), []
    lock.locked()
    other = greenlets.spawn(lambda: turns.append(None))
    lock.locked()
    has_run = bool(turns)
    greenlets.wait(other)
    return has_run


def locks_in_short_threads(library: str, when: str, url: str) -> int:
    """Use a lock in one real thread after another. Return the growth in descriptors."""
    import redbolt

    counts = []
    for _ in range(20):
        (thread := threading.Thread(target=redbolt.Lock(url, "name").locked)).start()
        thread.join()
        counts.append(len(os.listdir("/dev/fd")))
    return counts[-1] - counts[0]


def reopens(library: str, when: str, urls: list[str]) -> int:
    """Use locks and close them, again and again. Return the growth in descriptors after a warm-up."""
    import redbolt
    from redbolt._base.background import ForegroundThread

    def descriptors_after(rounds: int) -> int:
        for _ in range(rounds):
            for url in urls:
                with redbolt.Lock(url, "name", blocking_timeout=30):
                    pass
            redbolt.close()
            (thread := ForegroundThread(partial(time.sleep, 0.001), "callback")).start()
            thread.join()
        gc.collect()
        return len(os.listdir("/dev/fd"))

    before = descriptors_after(3)
    return descriptors_after(20) - before


def aborted_waits(library: str, when: str, urls: list[str]) -> dict[str, list[Any]]:
    """Greenlets that wait for a lock are killed, or reach a timeout of gevent or eventlet."""
    greenlets = Greenlets(library, when)
    locks = {name: factory() for name, factory in lock_factories(urls).items()}
    greenlets.patch_if_due(PATCH_AFTER_LOCKS)
    package: Any = importlib.import_module(library)
    results = {}
    for name, lock in locks.items():

        def acquire_with_timeout(lock: Any = lock) -> str:
            try:
                with package.Timeout(0.2):
                    lock.acquire()
            except package.Timeout:
                return "timeout"
            return "acquired"

        assert lock.acquire()
        waiters = [greenlets.spawn(lock.acquire) for _ in range(3)]
        eventually(lambda lock=lock: len(lock._wait_queue.waiters) == 3)  # type: ignore[misc]
        timed_waiters = [greenlets.spawn(acquire_with_timeout) for _ in range(3)]
        outcomes = [greenlets.wait(timed_waiter) for timed_waiter in timed_waiters]
        for waiter in waiters:
            waiter.kill()
        eventually(lambda waiters=waiters: all(waiter.dead for waiter in waiters))  # type: ignore[misc]
        left = len(lock._wait_queue.waiters)
        lock.release()
        free = not lock.locked()

        def acquire_again(lock: Any = lock) -> bool:
            taken: bool = lock.acquire(blocking=False)
            lock.release()
            return taken

        results[name] = [outcomes, left, free, greenlets.wait(greenlets.spawn(acquire_again))]
    return results


def servers(library: str, when: str) -> bool:
    """Start local servers from a greenlet, where gevent's `subprocess` forks in Python code."""
    greenlets = Greenlets(library, when)
    greenlets.patch_if_due(PATCH_AFTER_LOCKS)
    from redbolt.local import LocalNodes

    def start() -> bool:
        with LocalNodes(1) as nodes:
            return nodes[0].alive

    alive: bool = greenlets.wait(greenlets.spawn(start))
    return alive


def refused(library: str, when: str, urls: list[str], forced: str) -> dict[str, str]:
    """Return the errors that redbolt raises if greenlets and a real thread would have to wait for
    each other.
    """
    greenlets = Greenlets(library, when)
    results = {}
    for name, factory in lock_factories(urls, engine=forced).items():
        lock = factory()
        if when == PATCH_AFTER_LOCKS:
            # redbolt refuses only while its watchdog runs. Raise the idle timeout, so that the watchdog does
            # not end while gevent or eventlet is being imported.
            watchdog: Any = importlib.import_module("redbolt._redis.pure.watchdog")
            watchdog._IDLE_TIMEOUT_NS *= 600
            with lock:
                eventually(watchdog.WATCHDOG._run_lock.locked)
            greenlets.patch_if_due(PATCH_AFTER_LOCKS)
        try:
            if when == PATCH_AFTER_LOCKS:
                lock.acquire()
            else:
                with lock:
                    pass
                greenlets.in_thread(lock.acquire)
        except (RuntimeError, LockError) as error:
            results[name] = f"{type(error).__name__}: {error}"
        if when == PATCH_AFTER_LOCKS:
            break  # threads are patched only once
        with factory():
            pass  # greenlets can still use a lock
    return results


def contention(library: str, when: str, urls: list[str]) -> dict[str, int]:
    """Greenlets and real threads increment a number; each one sleeps between the read and the write."""
    greenlets = Greenlets(library, when)
    factories = lock_factories(urls)
    locks = {name: factory() for name, factory in factories.items()}
    greenlets.patch_if_due(PATCH_AFTER_LOCKS)
    results = {}
    for name, lock in locks.items():
        count = [0]

        def add(lock: Any, count: list[int] = count) -> None:
            for _ in range(5):
                with lock:
                    before = count[0]
                    time.sleep(0.001)
                    count[0] = before + 1

        started = [greenlets.spawn(add, lock) for _ in range(4)]
        started += [greenlets.spawn(add, factories[name]()) for _ in range(2)]
        started += [greenlets.spawn(greenlets.in_thread, add, lock) for _ in range(3)]
        for greenlet in started:
            greenlets.wait(greenlet)
        results[name] = count[0]
    return results


if __name__ == "__main__":
    main(
        {
            each.__name__: each
            for each in (
                thread_locals,
                engine_choice,
                waits,
                releases,
                created_before_patch,
                losses,
                aborted_waits,
                servers,
                refused,
                contention,
                blocked_hub,
                connects_late,
                warns,
                warns_of_waits,
                takes_turns,
                yields_in_requests,
                locks_in_short_threads,
                reopens,
            )
        }
    )
