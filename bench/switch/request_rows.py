"""Benchmark rows in which each request creates a lock with a new name, acquires it and releases it."""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import count
from time import perf_counter_ns, sleep
from typing import Any

import redbolt.compat
from bench.harness.runner import Slice

__all__ = ["IDLE_TIME", "LEASE", "AsyncRequestRow", "RequestRow", "compat_installed"]

LEASE = 30  # the other libraries' lease in seconds, equal to redbolt's default
IDLE_TIME = 0.001
"""The idle time between requests, in seconds. Without it, requests would queue up in the latency proxy."""


@contextmanager
def compat_installed() -> Iterator[None]:
    """Apply `redbolt.compat.install` for one slice, so that redis-py's own lock can run in the next."""
    undo = redbolt.compat.install()
    try:
        yield
    finally:
        undo()


class RequestRow:
    """A `bench.harness.runner` row that times an empty ``with`` block on a new lock for each request.

    Args:
        name: the row's name.
        make: returns the lock for a name.
        prefix: the prefix of each lock name.
        slice_context: returns a context manager that is entered around each slice.
    """

    def __init__(
        self,
        name: str,
        make: Callable[[str], Any],
        prefix: str,
        slice_context: Callable[[], AbstractContextManager[object]] = nullcontext,
        idle_time: float = 0.0,
    ) -> None:
        """``idle_time`` is the time between two requests in seconds, which simulates other work."""
        self._idle_time = idle_time
        self.name = name
        self._make = make
        self._names = map(f"{prefix}{id(self):x}:{{}}".format, count())
        self._slice_context = slice_context

    def run(self, seconds: float, limit: int) -> Slice:
        took_ns = array("q")
        with self._slice_context():
            begin = now = perf_counter_ns()
            while now < begin + seconds * 1e9 and len(took_ns) < limit:
                name = next(self._names)
                start = perf_counter_ns()
                with self._make(name):
                    pass
                now = perf_counter_ns()
                took_ns.append(now - start)
                if self._idle_time:
                    sleep(self._idle_time)
        return Slice(took_ns, len(took_ns) / (now - begin) * 1e9)

    def close(self) -> None:
        """Do nothing: the caller owns the clients."""


class AsyncRequestRow(RequestRow):
    """Like `RequestRow`, but uses ``async with`` on an event loop that the caller owns."""

    def __init__(
        self, name: str, make: Callable[[str], Any], prefix: str, loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(name, make, prefix, idle_time=IDLE_TIME)
        self._loop = loop

    def run(self, seconds: float, limit: int) -> Slice:
        return self._loop.run_until_complete(self._run(seconds, limit))

    async def _run(self, seconds: float, limit: int) -> Slice:
        took_ns = array("q")
        begin = now = perf_counter_ns()
        while now < begin + seconds * 1e9 and len(took_ns) < limit:
            name = next(self._names)
            start = perf_counter_ns()
            async with self._make(name):
                pass
            now = perf_counter_ns()
            took_ns.append(now - start)
            await asyncio.sleep(self._idle_time)
        return Slice(took_ns, len(took_ns) / (now - begin) * 1e9)
