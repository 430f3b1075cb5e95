"""The order in which threads get a connection.

Releases go first. New calls alternate with the polls of waiters.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from enum import IntEnum

from redbolt._base.clock import now_ns

__all__ = ["PriorityLock", "Purpose"]


class Purpose(IntEnum):
    """Why a statement is sent, which sets its priority. Releases go first; calls and polls alternate.

    Background statements use a separate connection.
    """

    RELEASE = 0
    CALL = 1
    POLL = 2
    BACKGROUND = 3


class PriorityLock:
    """A lock that queues the waiting threads by `Purpose`.

    Attributes:
        lock: held while a thread uses the connection. It tracks its owner, so an interrupt cannot leave it
            locked.
        first: the event of the thread that goes next; None if no thread is waiting.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.first: threading.Event | None = None
        self._mutex = threading.RLock()
        self._queues: dict[Purpose, deque[threading.Event]] = {purpose: deque() for purpose in Purpose}
        self._order = [Purpose.CALL, Purpose.POLL, Purpose.BACKGROUND]

    def wait(self, purpose: Purpose, deadline_ns: Callable[[], int]) -> bool:
        """Queue for ``lock`` and acquire it. Return False if the deadline, which may move, passes first."""
        event = threading.Event()
        try:
            with self._mutex:
                self._queues[purpose].append(event)
                if self.first is None:
                    self._wake_next()

            while (left := (deadline_ns() - now_ns()) / 1e9) > 0:
                if not event.is_set():
                    event.wait(left)
                elif self.lock.acquire(timeout=left):
                    return True
            return False
        finally:
            with self._mutex:
                if self.first is event:
                    self._wake_next()
                elif event in self._queues[purpose]:
                    self._queues[purpose].remove(event)

    def _wake_next(self) -> None:
        purpose = next(
            (candidate for candidate in (Purpose.RELEASE, *self._order) if self._queues[candidate]), None
        )
        if purpose is None:
            self.first = None
            return

        self.first = self._queues[purpose].popleft()
        self.first.set()
        self._order.sort(key=lambda candidate: candidate is purpose)
