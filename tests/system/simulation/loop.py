"""An event loop and a watchdog that use the clock of a `World`."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import logging
import os
import random
import selectors
import sys
import threading
from collections.abc import Iterator
from typing import Any
from unittest import mock

import redbolt
from redbolt._base import clock as _clock
from redbolt._base import greenlets, retry
from redbolt._base import process as _process
from redbolt._locks.redis.operations import contended_fast_path
from redbolt._locks.redis.transaction import lifecycle
from redbolt._locks.redis.waiting import outage
from redbolt._redis.engine import event_loop, loop_state, registry
from redbolt._redis.pure import (
    batching_connection,
    connection,
    connection_opener,
    connection_set,
    descriptors,
    engine,
    late_deletes,
    loop_connections,
    maintenance,
    pool,
    watchdog,
)

from .sockets import sockets
from .world import Violation, World

__all__ = ["ITERATION_NS", "Loop", "simulated_environment"]

ITERATION_NS = 1000  # each loop iteration takes a microsecond, so time always advances


class _Selector(selectors._BaseSelectorImpl):
    """Runs the events of the world until a registered socket is ready."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world
        self.ready_callbacks: Any = ()  # callbacks that the loop can run at once

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        world = self._world
        world.now += ITERATION_NS
        deadline = None if timeout is None else world.now + int(max(0.0, timeout) * 1e9)
        while not (found := self._ready_keys() if world.ready else []) and not self.ready_callbacks:
            when = world.next_ns()
            if when is None and deadline is None:
                raise Violation("nothing will ever happen again, and somebody waits")
            if when is None or (deadline is not None and when > deadline):
                assert deadline is not None
                world.now = max(world.now, deadline)
                break
            world.step()
        return found

    def _ready_keys(self) -> list[tuple[selectors.SelectorKey, int]]:
        world = self._world
        found: list[tuple[selectors.SelectorKey, int]] = []
        for fd in sorted(world.ready):
            key = self._fd_to_key.get(fd)
            sock = world.sockets.get(fd)
            if key is None or sock is None:
                world.ready.discard(fd)
                continue
            events = sock.events()
            mask = (selectors.EVENT_READ if events & 1 else 0) | (selectors.EVENT_WRITE if events & 4 else 0)
            if mask & key.events:
                found.append((key, mask & key.events))
            else:
                world.ready.discard(fd)
        return found

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        self._mark_for_poll(fileobj)
        key: selectors.SelectorKey = super().register(fileobj, events, data)
        return key

    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        self._mark_for_poll(fileobj)
        key: selectors.SelectorKey = super().modify(fileobj, events, data)
        return key

    def _mark_for_poll(self, fileobj: Any) -> None:
        if isinstance(fileobj, int):
            self._world.ready.add(fileobj)


class Loop(asyncio.SelectorEventLoop):
    """An event loop that uses the clock of a `World`."""

    def __init__(self, world: World) -> None:
        self._world = world
        selector = _Selector(world)
        super().__init__(selector)
        selector.ready_callbacks = self._ready  # type: ignore[attr-defined]
        self._clock_resolution = 1e-9

    def time(self) -> float:
        return self._world.now / 1e9

    def _write_to_self(self) -> None:
        pass


class _Watchdog:
    """Runs the watchdog's iterations as simulation events, instead of in a separate thread."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._due: int | None = None
        self._numbers = itertools.count()
        self._number = 0
        self.is_running = False  # whether the code that runs now belongs to the watchdog's thread

    def thread(self) -> int:
        """The number of the simulated thread that runs now: the watchdog's, or the loop's."""
        return 2 if self.is_running else 1

    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The running loop; None in the watchdog's thread."""
        return None if self.is_running else asyncio._get_running_loop()

    def wake(self) -> None:
        self._schedule(self._world.now + self._world.rng.choice((1000, 50_000)))

    def _schedule(self, when: int) -> None:
        if self._due is not None and self._due <= when:
            return
        self._due = when
        self._number = number = next(self._numbers)
        self._world.at(when, lambda: self._run_if_current(number))

    def _run_if_current(self, number: int) -> None:
        if number != self._number or self._due is None:
            return
        self._due = None
        self.is_running = True
        try:
            self._run_iteration()
        finally:
            self.is_running = False

    def _run_iteration(self) -> None:
        world, real_watchdog = self._world, watchdog.WATCHDOG
        real_watchdog._ready = {fd for fd, events in world.watched.items() if self._events(fd) & events}
        real_watchdog._run_once()
        world.watched = {}
        for job in list(real_watchdog._jobs):
            world.watched.update(job.descriptors)
        real_watchdog.wake_ns = real_watchdog._next_due()
        if real_watchdog.wake_ns < _clock.NEVER:
            self._schedule(max(real_watchdog.wake_ns, world.now + 1000))
        if any(self._events(fd) & events for fd, events in world.watched.items()):
            self._schedule(world.now + 1000)

    def _events(self, fd: int) -> int:
        sock = self._world.sockets.get(fd)
        return 0 if sock is None else sock.events()


class _OrderedSet(dict[Any, None]):
    """A set whose order does not depend on memory addresses."""

    def add(self, item: Any) -> None:
        self[item] = None

    def discard(self, item: Any) -> None:
        self.pop(item, None)

    remove = discard

    def copy(self) -> list[Any]:  # type: ignore[override]
        return list(self)


class _ErrorRecorder(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.first: logging.LogRecord | None = None

    def emit(self, record: logging.LogRecord) -> None:
        self.first = self.first or record


def _unshared_connect_backoff(server: object) -> memoryview:
    """Return a separate reconnect backoff for each client, since each represents a process."""
    return memoryview(bytearray(8)).cast("q")


def _discard_undos(ended: pool.Pool) -> None:
    """Discard pending undos, which would start the real watchdog or connect to a server of the next run."""
    ended.conn_sets.clear()
    for node in ended.nodes:
        node.pending_undos.clear()


@contextlib.contextmanager
def simulated_environment(world: World, seed: int) -> Iterator[Loop]:
    """Run the library in this world during the block."""
    tokens = ((b"%032x" % number)[::-1] for number in itertools.count(1))  # reversed, for unique prefixes
    begin = pool.Pool._reset

    def new_token(label: bytes) -> bytes:
        return next(tokens)

    def begin_with_ordered_sets(self: pool.Pool) -> None:
        begin(self)
        self.conn_sets = _OrderedSet()  # type: ignore[assignment]
        self.connections = _OrderedSet()  # type: ignore[assignment]
        stack.callback(_discard_undos, self)

    old, watchdog.WATCHDOG._jobs = watchdog.WATCHDOG._jobs, {}
    simulated_watchdog, errors = _Watchdog(world), _ErrorRecorder()
    log = logging.getLogger("redbolt")
    log.addHandler(errors)
    # Garbage from a failed run must not start the real watchdog, which would run beside the simulated one.
    with (
        mock.patch.object(watchdog.WATCHDOG, "wake"),
        mock.patch.object(watchdog.WATCHDOG, "ident", threading.get_ident()),
    ):
        gc.collect()
    watchdog.WATCHDOG._jobs.clear()
    gc.disable()  # finalizers must not run at random times
    state = random.getstate()
    random.seed(seed)
    loop = Loop(world)
    with contextlib.ExitStack() as stack:
        stack.callback(log.removeHandler, errors)
        stack.callback(random.setstate, state)
        stack.callback(gc.enable)
        stack.enter_context(mock.patch.object(_clock, "_gettime_ns", world.clock))
        stack.enter_context(mock.patch.object(contended_fast_path, "time", loop.time))
        stack.enter_context(mock.patch.object(_process, "next_connect_ns", _unshared_connect_backoff))
        stack.enter_context(mock.patch.object(_process, "_getpid", os.getpid().__int__))  # no system call
        stack.enter_context(mock.patch.object(pool.Pool, "_reset", begin_with_ordered_sets))
        stack.enter_context(mock.patch.object(watchdog.WATCHDOG, "wake", simulated_watchdog.wake))
        stack.enter_context(mock.patch.object(watchdog.WATCHDOG, "ident", threading.get_ident()))
        stack.enter_context(mock.patch.object(watchdog.WATCHDOG, "wake_ns", _clock.NEVER))
        stack.enter_context(mock.patch.object(loop_connections, "get_ident", simulated_watchdog.thread))
        for module in (event_loop, loop_state):
            stack.enter_context(mock.patch.object(module, "running_loop", simulated_watchdog.loop))
        stack.enter_context(mock.patch.object(retry, "_random", random.Random(seed)))
        for module in [module for name, module in sys.modules.items() if name.startswith("redbolt._")]:
            if "fresh_token" in vars(module):
                stack.enter_context(mock.patch.object(module, "fresh_token", tokens.__next__))
            if "new_token" in vars(module):
                stack.enter_context(mock.patch.object(module, "new_token", new_token))
        stack.enter_context(mock.patch.object(descriptors, "identity", lambda fd: (0, fd)))
        users = (
            batching_connection,
            maintenance,
            connection_set,
            connection,
            engine,
            connection_opener,
            pool,
            greenlets,
        )
        for name, stand_in in sockets(world):
            for module in users:
                if hasattr(module, name):
                    stack.enter_context(mock.patch.object(module, name, stand_in))
        lifecycle._free_receipt_suffixes.clear()  # receipt names are derived from tokens
        stack.callback(lifecycle._free_receipt_suffixes.clear)
        outage._outages.clear()  # outages recorded earlier have timestamps of another clock
        stack.callback(outage._outages.clear)
        late_deletes._recent_deletes.clear()  # every run uses the same tokens and times
        world.wake_watchdog = simulated_watchdog.wake
        real_engines = registry.engines()
        try:
            yield loop
        finally:
            loop.close()
            redbolt.close()
            registry._engines.clear()
            # A later `close` would give them to the real watchdog, with deadlines on the simulated clock.
            registry._all_engines.intersection_update(real_engines)
            watchdog.WATCHDOG._jobs = old
    if errors.first is not None:
        raise Violation(f"the library complains: {errors.first.getMessage()}") from (
            errors.first.exc_info[1] if errors.first.exc_info else None
        )
