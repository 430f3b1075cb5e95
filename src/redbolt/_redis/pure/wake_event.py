"""An event on which a thread waits until another thread of its process wakes it.

Counterparts: _core/wake_event.pxi.
"""

from __future__ import annotations

import threading

from redbolt._base.clock import now_ns
from redbolt._base.system import MAX_WAIT_S

__all__ = ["WakeEvent"]


class WakeEvent:
    """Implements the engines' `WakeEvent` with a mutex that stays locked until `wake` releases it."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._mutex.acquire()

    def wait(self, until_ns: int) -> bool:
        """Block until the event is woken (True), or until the clock reads ``until_ns`` (False)."""
        while (left := until_ns - now_ns()) > 0:
            if self._mutex.acquire(timeout=min(left / 1e9, MAX_WAIT_S)):
                return True
        return self._mutex.acquire(blocking=False)

    def wake(self) -> None:
        """End the current wait, or the next one if no thread is waiting."""
        try:
            self._mutex.release()
        except RuntimeError:
            pass  # another thread has already called `wake`
