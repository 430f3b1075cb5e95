"""When a call is cancelled."""

from __future__ import annotations

import asyncio
import time
from asyncio import Future
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from redbolt._engine import event_loop


class Aim:
    """The moment at which a call is cancelled.

    Attributes:
        strike: cancels the call; set by the functions in `BY_WAY`.
        struck: whether the call was cancelled while it ran.
        futures: the number of futures that the library has created for the call so far.
        sent: whether something may have been sent before the call was cancelled.
        took: how long the call took, in seconds.
        turns: the number of loop iterations that were counted.
    """

    def __init__(self, moment: str, number: int, seconds: float) -> None:
        self.moment = moment
        self.number = number
        self.seconds = seconds
        self.strike: Callable[[], object] = do_nothing
        self.struck = self.sent = self.over = False
        self.futures = self.turns = 0
        self.took = 0.0
        self._flushed = False
        self._loop = asyncio.get_running_loop()
        self._begun = time.monotonic()
        self._handle: Any = None

    def __str__(self) -> str:
        return f"{self.moment} {self.number} ({self.seconds * 1000:.2f} ms), {self.futures} futures were made"

    def begin(self) -> None:
        """Start the timer, or the count of loop iterations."""
        self._begun = time.monotonic()
        self._handle = self._loop.call_later(self.seconds, self._after_turns)
        if self.moment == "turns":
            self._handle.cancel()
            self._after_turns()

    def _after_turns(self) -> None:
        if self.over:
            return
        self.turns += 1
        if self.number <= 0 or self.moment in ("made", "answered"):
            self.hit()
            return
        self.number -= 1
        self._loop.call_soon(self._after_turns)

    def hit(self, *anything: object) -> None:
        """Cancel the call if it still runs and was not cancelled yet."""
        if not self.over and not self.struck:
            self.struck = True
            self.sent = self._flushed
            self.strike()

    def made(self, future: Future[Any]) -> None:
        """Record that the call has created a future, which it is about to await."""
        self.futures += 1
        if not self._flushed:
            self._loop.call_soon(self._note_flush)
        if self.futures == self.number:
            if self.moment == "made":
                self.hit()
            elif self.moment == "answered":
                future.add_done_callback(self.hit)  # runs before the task's callback, in the same iteration

    def _note_flush(self) -> None:
        self._flushed = True

    def end(self, *anything: object) -> None:
        """Record that the call has ended."""
        if not self.over:
            self.over = True
            self.took = time.monotonic() - self._begun
        if self._handle is not None:
            self._handle.cancel()


current_aim: ContextVar[Aim | None] = ContextVar("aim", default=None)


_make_future = event_loop.Loop.future


def aimed_future(loop: event_loop.Loop) -> Future[Any]:
    """Replaces `redbolt._engine.event_loop.Loop.future`."""
    future = _make_future(loop)
    aim = current_aim.get()
    if aim is not None and not aim.over:
        aim.made(future)
    return future


def do_nothing() -> None:
    pass
