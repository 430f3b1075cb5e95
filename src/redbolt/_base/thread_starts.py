"""Makes the interpreter's exit wait while one of the library's threads is being started.

Before Python 3.11.6, and in 3.12.0, a thread that first runs during finalization crashes the process (CPython
issue 108987). Lookups start threads from the background, so that can happen at any exit.
"""

from __future__ import annotations

import sys
from atexit import register  # bound now, since a program may replace it
from functools import partial
from threading import get_native_id
from typing import Final

from redbolt._base import process
from redbolt._base.halt_threads import final_hooks, halt_after, sleep_briefly
from redbolt._base.system import CLOCK_ID, clock_gettime_ns

__all__ = ["begin_start", "end_start"]

_LATE_THREADS_CRASH: Final = sys.version_info < (3, 11, 6) or sys.version_info[:3] == (3, 12, 0)
_TIMEOUT_NS: Final = 1_000_000_000
_starting: set[object] = set()  # the threads that may not have run yet
_exiting_thread: int | None = None  # its native id


def begin_start(thread: object) -> None:
    """Call this before a thread is created. It never returns if another thread is ending the interpreter."""
    _starting.add(thread)  # before the check, so that the exit cannot miss this thread
    if _exiting_thread not in (None, get_native_id()):
        halt_after(partial(_starting.discard, thread))


def end_start(thread: object) -> None:
    """Call this once the thread runs, or has failed to start."""
    _starting.discard(thread)


class _StartBarrier:
    """Stops all starts from its finalizer, which is the last code before finalization.

    It is registered while `atexit` frees its handlers. The affected versions then free it after all others,
    whose own finalizers may still use locks.
    """

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        global _exiting_thread
        _exiting_thread = get_native_id()
        deadline_ns = clock_gettime_ns(CLOCK_ID) + _TIMEOUT_NS
        while _starting and clock_gettime_ns(CLOCK_ID) < deadline_ns:
            sleep_briefly()


def _after_fork() -> None:
    global _exiting_thread
    _exiting_thread = None
    _starting.clear()


if _LATE_THREADS_CRASH:
    final_hooks.append(lambda: register(_StartBarrier()))
process.on_fork(_after_fork)
