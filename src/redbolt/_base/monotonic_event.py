"""An event whose timeout does not depend on the wall clock."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Final

from redbolt._base import greenlets
from redbolt._base.background import max_blocking_time
from redbolt._base.pipe import Pipe
from redbolt._base.system import select

__all__ = ["MonotonicEvent"]

_POLL_INTERVAL_S: Final = 0.01  # the longest wait without a pipe


class MonotonicEvent:
    """An auto-reset event with one `BackgroundThread` as its waiter. Any thread or greenlet may set it.

    It waits in ``poll``. A Python that is built without ``sem_clockwait`` times the waits of its own locks
    by the wall clock, so they last longer if that clock is set back.

    If the program closes the pipe, as a daemon may, no other is opened, and each wait is short. Closing can
    wake the waiter, so a new pipe would take the numbers that have just become free, such as that of stdin.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._pipe = Pipe(is_cooperative=False)
        self._reader: int | None = None

    def set(self) -> None:
        """Wake the waiter. If nobody is waiting, the next wait returns at once."""
        self._is_set = True
        self._pipe.wake()

    def wait(self, seconds: float) -> None:
        """Wait until the event is set, then clear it. The wait may end early."""
        if self._reader is None:
            with suppress(OSError):  # the process has no descriptor to spare
                self._reader = self._pipe.open()

        poll = greenlets.blocking_poll()
        if self._reader is not None and self._pipe.is_intact():
            poll.register(self._reader, select.POLLIN)
        else:
            seconds = min(seconds, _POLL_INTERVAL_S)
        if not self._is_set:
            poll.poll(math.ceil(1000 * max_blocking_time(max(0.0, seconds))))
        if self._pipe.is_intact():
            self._pipe.drain()
        self._is_set = False

    def close(self) -> None:
        """Close the descriptors, once nobody waits any more."""
        self._pipe.close()
