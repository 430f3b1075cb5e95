"""Triggers that decide when a call is cancelled."""

from __future__ import annotations

import asyncio
import time
from asyncio import Future
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from redbolt._redis.engine import event_loop


class CancelTrigger:
    """The moment at which a call is cancelled.

    Attributes:
        cancel: cancels the call; set by the functions in `CANCEL_FUNCTIONS`.
        has_fired: whether the call was cancelled while it ran.
        futures: the number of futures that the library has created for the call so far.
        sent: whether something may have been sent before the call was cancelled.
        took: how long the call took, in seconds.
        iterations: the number of loop iterations that were counted.
    """

    def __init__(self, moment: str, number: int, seconds: float) -> None:
        self.moment = moment
        self.number = number
        self.seconds = seconds
        self.cancel: Callable[[], object] = do_nothing
        self.has_fired = self.sent = self.has_ended = False
        self.futures = self.iterations = 0
        self.took = 0.0
        self._flushed = False
        self._loop = asyncio.get_running_loop()
        self._started_at = time.monotonic()
        self._handle: Any = None

    def __str__(self) -> str:
        return f"{self.moment} {self.number} ({self.seconds * 1000:.2f} ms), {self.futures} futures were made"

    def begin(self) -> None:
        """Start the timer, or the count of loop iterations."""
        self._started_at = time.monotonic()
        self._handle = self._loop.call_later(self.seconds, self._count_iteration)
        if self.moment == "turns":
            self._handle.cancel()
            self._count_iteration()

    def _count_iteration(self) -> None:
        if self.has_ended:
            return
        self.iterations += 1
        if self.number <= 0 or self.moment in ("made", "answered"):
            self.fire()
            return
        self.number -= 1
        self._loop.call_soon(self._count_iteration)

    def fire(self, *anything: object) -> None:
        """Cancel the call if it still runs and was not cancelled yet."""
        if not self.has_ended and not self.has_fired:
            self.has_fired = True
            self.sent = self._flushed
            self.cancel()

    def on_future_created(self, future: Future[Any]) -> None:
        """Record that the call has created a future, which it is about to await."""
        self.futures += 1
        if not self._flushed:
            self._loop.call_soon(self._note_flush)
        if self.futures == self.number:
            if self.moment == "made":
                self.fire()
            elif self.moment == "answered":
                future.add_done_callback(self.fire)  # runs before the task's callback, in the same iteration

    def _note_flush(self) -> None:
        self._flushed = True

    def end(self, *anything: object) -> None:
        """Record that the call has ended."""
        if not self.has_ended:
            self.has_ended = True
            self.took = time.monotonic() - self._started_at
        if self._handle is not None:
            self._handle.cancel()


current_trigger: ContextVar[CancelTrigger | None] = ContextVar("aim", default=None)


_make_future = event_loop.Loop.future


def create_tracked_future(loop: event_loop.Loop) -> Future[Any]:
    """Replaces `_redis.engine.event_loop.Loop.future`, and reports each future to the current trigger."""
    future = _make_future(loop)
    trigger = current_trigger.get()
    if trigger is not None and not trigger.has_ended:
        trigger.on_future_created(future)
    return future


def do_nothing() -> None:
    pass
