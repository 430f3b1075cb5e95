"""Collects garbage while a generator holds a renewed lease, so that a dropped generator releases its lock.

A web framework drops the generator of a streamed response when the client disconnects. If the generator is in
a reference cycle, only a garbage collection closes it, and an idle process runs none. A collection cannot
affect a generator that is still in use.
"""

from __future__ import annotations

import gc
import time
import weakref
from dataclasses import dataclass
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._base.interpreter import get_frame, is_run_by_contextlib
from redbolt._locks.holders import periodic_checks
from redbolt._locks.holders.blocks import WRAPPER_FUNCTIONS
from redbolt._locks.holders.labels import is_library
from redbolt._locks.holders.lease_protocol import AnyLease

__all__ = ["GENERATOR_FLAGS", "collect_if_due", "collect_while_held", "is_called_by_generator"]

GENERATOR_FLAGS: Final = CO_GENERATOR | CO_ASYNC_GENERATOR

# A collection stops all Python threads. With short leases and a large heap, it must not delay most renewals.
_MIN_PAUSE_FACTOR: Final = 10


class _Collector:
    """Schedules the collections, which all leases of the process share."""

    def __init__(self) -> None:
        self._ended_ns = 0
        self._duration_ns = 0

    def collect_if_due(self, acquired_ns: int, length_ns: int) -> None:
        started_ns = now_ns()
        if started_ns < acquired_ns + length_ns or not _is_collection_enabled():
            return
        if started_ns < self._ended_ns + max(length_ns, _MIN_PAUSE_FACTOR * self._duration_ns):
            return

        cpu_started_ns = time.thread_time_ns()
        gc.collect()
        # A finalizer may wait for a server, which stops no other thread.
        self._duration_ns = time.thread_time_ns() - cpu_started_ns
        self._ended_ns = now_ns()


_collector = _Collector()


def _is_collection_enabled() -> bool:
    """Return False if the application has turned automatic collections off, in either of the two ways."""
    return gc.isenabled() and gc.get_threshold()[0] > 0


def collect_if_due(lease: AnyLease, length_ns: int) -> None:
    """Collect garbage if a lease's length has passed since both its acquire and the last collection."""
    if lease.held:
        _collector.collect_if_due(lease.acquired_ns, length_ns)


@dataclass(frozen=True, slots=True)
class _LeaseCheck:
    """A periodic check of one lease. It compares by value, so re-entries add no further checks."""

    lease_ref: weakref.ref[AnyLease]
    length_ns: int

    def __call__(self) -> bool:
        lease = self.lease_ref()
        if lease is None:
            return True
        collect_if_due(lease, self.length_ns)
        is_being_acquired = not lease.acquired_ns
        return not is_being_acquired and not lease.held


def collect_while_held(lease: AnyLease, length_ns: int) -> None:
    """Call `collect_if_due` periodically until a thread's lease ends. Its acquire may still be running."""
    periodic_checks.add(_LeaseCheck(weakref.ref(lease), length_ns))


# Cython implementation: `is_called_by_generator` in _core/call_sites.pxi.
def is_called_by_generator(depth: int = 1) -> bool:
    """Return whether a generator makes the current call, directly or through context managers. A generator
    that only implements a context manager does not count. The search begins ``depth`` frames up.
    """
    try:
        frame: FrameType | None = get_frame(depth)
    except ValueError:  # the caller is compiled code, which has no Python frame
        return False
    while frame is not None:
        code = frame.f_code
        if code.co_name not in WRAPPER_FUNCTIONS and not is_library(frame.f_globals.get("__name__", "")):
            if not code.co_flags & GENERATOR_FLAGS:
                return False
            if not is_run_by_contextlib(frame):
                return True
        frame = frame.f_back
    return False
