"""Programs in which gevent or eventlet replaces threads by greenlets, at different moments."""

from __future__ import annotations

import contextlib
import gc
import importlib
import io
import logging
import os
import sys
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
from tests.support.time_checks import check_of_time

FIRST: Final = "first"
"""Threads are patched before anything else is imported; see `before_all`."""
IMPORTED: Final = "imported"
"""Threads are patched after redbolt was imported."""
MADE: Final = "made"
"""Threads are patched after locks were created."""

PATCHES = {
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import warnings; warnings.simplefilter('ignore'); import eventlet; eventlet.monkey_patch()",
}


def before_all(library: str) -> tuple[str, str]:
    """Interpreter flags that patch threads before this program runs."""
    start = "import runpy, sys; del sys.argv[1]; runpy.run_module(sys.argv.pop(1), run_name='__main__')"
    return "-c", f"{PATCHES[library]}; {start}"


class Greenlets:
    """The functions of gevent or eventlet that the tests use. Threads are patched at the moment ``when``."""

    def __init__(self, library: str, when: str) -> None:
        self.library = library
        self.when = when
        if when != FIRST:
            assert "redbolt" not in sys.modules
            importlib.import_module("redbolt")
        self.now(IMPORTED)

    def now(self, moment: str) -> None:
        """Patch threads if ``when`` is this moment."""
        if self.when == moment:
            with warnings.catch_warnings(), contextlib.redirect_stderr(io.StringIO()):
                warnings.simplefilter("ignore")  # about modules that were imported before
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


def values(library: str, when: str) -> dict[str, bool]:
    """Which greenlets and threads get their own value from a `ThreadLocal`, and how long the value lives."""
    greenlets = Greenlets(library, when)
    from redbolt._base import process as _process
    from redbolt._holders.callers import calling_thread

    local = _process.ThreadLocal(Value)
    mine, owner = local.get(), calling_thread().owner
    greenlets.now(MADE)
    ends: list[weakref.ref[Value]] = []

    def look() -> tuple[bool, int, int]:
        value = local.get()
        ends.append(weakref.ref(value))
        number = calling_thread().owner
        time.sleep(0.01)  # the other greenlets run meanwhile
        return local.get() is value and value is not mine, id(value), calling_thread().owner * (number > 0)

    started = [greenlets.spawn(look) for _ in range(3)]
    seen = [greenlets.wait(greenlet) for greenlet in started]
    del started
    seen.append(greenlets.in_thread(look))
    time.sleep(0.01)
    gc.collect()
    return {
        "patched": _process.patched_by() == library,
        "the caller keeps its own": local.get() is mine and calling_thread().owner == owner,
        "each has its own": all(own for own, _, _ in seen) and len({value for _, value, _ in seen[:3]}) == 3,
        "owners differ": len({owner, *[number for _, _, number in seen]}) == 5,
        "they end with greenlets": not any(end() for end in ends[:3]),
    }


def choice(library: str, when: str) -> dict[str, str]:
    """The engine that is chosen, and the error when the native engine is forced."""
    greenlets = Greenlets(library, when)
    import redbolt

    url = "redis://localhost"
    before = redbolt.Lock(url, "name")
    was = redbolt.engine(before).name
    greenlets.now(MADE)
    refused = {}
    for way in ("engine()", "engine=", "REDBOLT_ENGINE"):
        try:
            if way == "REDBOLT_ENGINE":
                os.environ[way] = "native"
            if way == "engine()":
                redbolt.engine(kind="native")
            else:
                redbolt.Lock(url, "name", engine="native" if way == "engine=" else None)
        except ValueError as error:
            refused[way] = str(error)
    del os.environ["REDBOLT_ENGINE"]
    return {
        "before": was,
        "default": str(redbolt.engine()),
        "older lock": str(redbolt.engine(before)),
        "new lock": str(redbolt.engine(redbolt.Lock(url, "name"))),
        **refused,
    }


def locks(urls: list[str], **settings: Any) -> dict[str, Callable[[], Any]]:
    """Functions that create a lock, one for each API class for threads."""
    import redbolt

    return {
        "Lock": partial(redbolt.Lock, urls[0], "plain", **settings),
        "ReentrantLock": partial(redbolt.ReentrantLock, urls[0], "reentrant", **settings),
        "RedLock": partial(redbolt.RedLock, urls, "many", **settings),
    }


def take_turns(greenlets: Greenlets, first: Any, second: Any) -> list[str]:
    """Hold ``first``, wait for ``second`` and run a third greenlet. Returns what happened, in order."""
    said: list[str] = []

    def hold() -> None:
        with first:
            said.append("held")
            while said.count("ran") < 5:
                time.sleep(0.001)
            said.append("released")

    def wait() -> None:
        while not said:
            time.sleep(0.001)
        said.append("waits")
        with second:
            said.append("held")

    def run() -> None:
        while "waits" not in said:
            time.sleep(0.001)
        for _ in range(5):
            said.append("ran")
            time.sleep(0.001)

    for greenlet in [greenlets.spawn(each) for each in (hold, wait, run)]:
        greenlets.wait(greenlet)
    return said


def waits(library: str, when: str, urls: list[str], forced: str | None) -> dict[str, str]:
    """Two greenlets use one lock. The first one holds it until a third greenlet has run while the second one
    waits.
    """
    greenlets = Greenlets(library, when)
    told = {}
    for timeout in (None, 5.0):
        makers = locks(urls, timeout=timeout, engine=forced)
        made = {name: maker() for name, maker in makers.items()}
        if when == MADE and timeout is None:
            for lock in made.values():
                with lock:
                    pass  # opens connections
            greenlets.now(MADE)
        for name, shared in made.items():
            for other in (shared, makers[name]()):
                said = take_turns(greenlets, shared, other)
                told[f"{name}, {timeout}, {'one object' if other is shared else 'two'}"] = " ".join(said)
    return told


def releases(library: str, urls: list[str]) -> dict[str, bool]:
    """Release locks that were acquired before threads were patched, while the servers are paused. Returns
    whether other greenlets run meanwhile.
    """
    greenlets = Greenlets(library, MADE)
    from redbolt import Node

    clients = [Client(cast(Any, Node.from_url(url))) for url in urls]
    made = {name: maker() for name, maker in locks(urls, timeout=30.0).items()}
    for lock in made.values():
        assert lock.acquire()
    greenlets.now(MADE)
    told = {}
    for name, lock in made.items():
        steps: list[int] = []

        def count(steps: list[int] = steps) -> None:
            while len(steps) < 10:
                steps.append(len(steps))
                time.sleep(0.001)

        for client in clients:
            assert client.ask("CLIENT", "PAUSE", "300") == OK
        counter = greenlets.spawn(count)
        with contextlib.suppress(LockError):  # a RedLock waits for less than the pause
            lock.release()
        told[name] = len(steps) == 10
        greenlets.wait(counter)
        for client in clients:
            assert client.ask("CLIENT", "UNPAUSE") == OK
    return told


def older(library: str, url: str, cluster_url: str) -> list[bool]:
    """Use an asyncio lock, a redis-py compatible lock and cluster locks that predate the patch."""
    greenlets = Greenlets(library, MADE)
    import asyncio

    from redis import Redis

    import redbolt.asyncio
    from redbolt.compat.redis_py import Lock

    made: list[Any] = [redbolt.Lock(cluster_url, name) for name in "abc"]  # on different primaries
    made.append(Lock(Redis.from_url(url), "compatible"))
    of_task = redbolt.asyncio.Lock(url, "task")

    async def cycle() -> bool:
        async with of_task:
            return await of_task.owned()

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        owned = [loop.run_until_complete(cycle())]
        greenlets.now(MADE)
        owned.append(loop.run_until_complete(cycle()))
        for lock in made:
            with lock:
                owned.append(lock.owned())
        return owned


def losses(library: str, when: str, urls: list[str]) -> dict[str, list[Any]]:
    """A lock is renewed while its greenlet sleeps. Then its key is deleted, and the loss is reported."""
    greenlets = Greenlets(library, when)
    from redbolt import Node

    told = {}
    clients = [Client(cast(Any, Node.from_url(url))) for url in urls]
    calls: list[str] = []
    makers = locks(urls, timeout=0.6, renew=True, on_lost=lambda lease, reason: calls.append(reason))
    made = {name: maker() for name, maker in makers.items()}
    greenlets.now(MADE)
    for name, lock in made.items():
        calls.clear()
        rival = makers[name]()

        def hold(lock: Any = lock, rival: Any = rival) -> list[Any]:
            assert lock.acquire()
            renewal = lock.lease.renewal
            eventually(lambda: renewal.renewed >= 4)  # longer than a lease
            tried = greenlets.wait(greenlets.spawn(rival.acquire, None, False))
            assert not (tried and lock.held)
            with check_of_time():
                assert not tried
            waiter = greenlets.spawn(lock.lost.wait, 30)
            time.sleep(0.01)
            for client in clients:
                assert client.ask("FLUSHALL") == OK
            heard = greenlets.wait(waiter)
            eventually(lambda: calls)
            return [tried, heard, lock.held, len(calls)]

        told[name] = greenlets.wait(greenlets.spawn(hold))
    return told


def own_client(url: str) -> Any:
    import redis

    class Own(redis.Connection):
        def _connect(self) -> Any:
            return super()._connect()

    return redis.Redis(connection_pool=redis.ConnectionPool.from_url(url, connection_class=Own))


def stands_still(library: str, when: str, url: str, cuts: bool, dials: bool) -> list[Any]:
    """All greenlets stand still for two leases, in a forked child too. With ``cuts``, the server hangs up on
    the renewing connection meanwhile. With ``dials``, only the client's own class can connect. Returns
    whether the lock was kept, and the number of new threads.
    """
    greenlets = Greenlets(library, when)
    import redbolt
    from redbolt._base.greenlets import original

    block = original("time", "sleep")
    killer = Client(cast(Any, redbolt.Node.from_url(url))) if cuts else None
    options = {"renew": True} if url.startswith("redis") else {}

    servers = redbolt.connect(own_client(url) if dials else url)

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
    if not cuts and (child := os.fork()) == 0:
        os._exit(0 if hold("child") else 1)
    is_kept = greenlets.wait(greenlets.spawn(hold, "parent"))
    return [is_kept and (cuts or os.waitpid(child, 0)[1] == 0), len(os.listdir("/proc/self/task")) - threads]


def connects_late(library: str, when: str, url: str) -> list[bool]:
    """A neighbour blocks all greenlets, for longer than a node may take, while they are connecting."""
    greenlets = Greenlets(library, when)
    import redbolt
    from redbolt._base.greenlets import original

    locks = [redbolt.Lock(url, f"order:{number}", 60) for number in range(10)]
    requests = [greenlets.spawn(lock.acquire, None, False) for lock in locks]
    greenlets.spawn(original("time", "sleep"), 1.5)
    return [greenlets.wait(request) for request in requests]


def warns(library: str, when: str, url: str) -> list[str]:
    """What the log gets when two locks are used."""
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


def leaves(library: str, when: str, urls: list[str]) -> dict[str, list[Any]]:
    """Greenlets that wait for a lock are killed, or reach a timeout of gevent or eventlet."""
    greenlets = Greenlets(library, when)
    made = {name: maker() for name, maker in locks(urls).items()}
    greenlets.now(MADE)
    package: Any = importlib.import_module(library)
    told = {}
    for name, lock in made.items():

        def limited(lock: Any = lock) -> str:
            try:
                with package.Timeout(0.2):
                    lock.acquire()
            except package.Timeout:
                return "timeout"
            return "acquired"

        assert lock.acquire()
        waiters = [greenlets.spawn(lock.acquire) for _ in range(3)]
        eventually(lambda lock=lock: len(lock._wait_queue.waiters) == 3)  # type: ignore[misc]
        limits = [greenlets.spawn(limited) for _ in range(3)]
        outcomes = [greenlets.wait(limit) for limit in limits]
        for waiter in waiters:
            waiter.kill()
        eventually(lambda waiters=waiters: all(waiter.dead for waiter in waiters))  # type: ignore[misc]
        left = len(lock._wait_queue.waiters)
        lock.release()
        free = not lock.locked()

        def again(lock: Any = lock) -> bool:
            taken: bool = lock.acquire(blocking=False)
            lock.release()
            return taken

        told[name] = [outcomes, left, free, greenlets.wait(greenlets.spawn(again))]
    return told


def servers(library: str, when: str) -> bool:
    """Local servers are started from a greenlet; gevent then forks in Python."""
    greenlets = Greenlets(library, when)
    greenlets.now(MADE)
    from redbolt.local import LocalNodes

    def start() -> bool:
        with LocalNodes(1) as nodes:
            return nodes[0].alive

    alive: bool = greenlets.wait(greenlets.spawn(start))
    return alive


def refused(library: str, when: str, urls: list[str], forced: str) -> dict[str, str]:
    """The errors where greenlets and a real thread would have to wait for each other, which is impossible."""
    greenlets = Greenlets(library, when)
    told = {}
    for name, maker in locks(urls, engine=forced).items():
        lock = maker()
        if when == MADE:
            # Only a running watchdog is a reason to refuse. An idle one may end before the library is loaded.
            watchdog: Any = importlib.import_module("redbolt._pure.watchdog")
            watchdog._IDLE_TIMEOUT_NS *= 600
            with lock:
                eventually(watchdog.WATCHDOG._run_lock.locked)
            greenlets.now(MADE)
        try:
            if when == MADE:
                lock.acquire()
            else:
                with lock:
                    pass
                greenlets.in_thread(lock.acquire)
        except (RuntimeError, LockError) as error:
            told[name] = f"{type(error).__name__}: {error}"
        if when == MADE:
            break  # threads are patched only once
        with maker():
            pass  # greenlets can still use a lock
    return told


def crowd(library: str, when: str, urls: list[str]) -> dict[str, int]:
    """Greenlets and real threads increment a number; each one sleeps between the read and the write."""
    greenlets = Greenlets(library, when)
    makers = locks(urls)
    made = {name: maker() for name, maker in makers.items()}
    greenlets.now(MADE)
    told = {}
    for name, lock in made.items():
        count = [0]

        def add(lock: Any, count: list[int] = count) -> None:
            for _ in range(5):
                with lock:
                    before = count[0]
                    time.sleep(0.001)
                    count[0] = before + 1

        started = [greenlets.spawn(add, lock) for _ in range(4)]
        started += [greenlets.spawn(add, makers[name]()) for _ in range(2)]
        started += [greenlets.spawn(greenlets.in_thread, add, lock) for _ in range(3)]
        for greenlet in started:
            greenlets.wait(greenlet)
        told[name] = count[0]
    return told


if __name__ == "__main__":
    main(
        {
            each.__name__: each
            for each in (
                values,
                choice,
                waits,
                releases,
                older,
                losses,
                leaves,
                servers,
                refused,
                crowd,
                stands_still,
                connects_late,
                warns,
            )
        }
    )
