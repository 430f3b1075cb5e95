"""Executes a statement in another thread. Under gevent and eventlet, a connection belongs to one thread."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from redbolt._base import process
from redbolt._base.background import real_lock
from redbolt._base.clock import now_ns
from redbolt._locks.sessions.backend import NoEffect, Unavailable
from redbolt._locks.sql.dialect import Rows

__all__ = ["Relay"]

_POLL_INTERVAL_S: Final = 0.001  # poll, because events do not work between greenlets in different threads


class Relay:
    """A statement for which one thread waits while another one executes it."""

    def __init__(self, execute: Callable[[], Rows]) -> None:
        self._execute = execute
        self._generation = process.generation
        # The first thread to take this lock decides whether the statement is executed or cancelled.
        self._start_lock = real_lock()
        self._outcome: Rows | Exception | None = None

    def execute(self) -> None:
        """Execute the statement, unless it was withdrawn or belongs to the parent process."""
        if self._generation != process.generation or not self._start_lock.acquire(blocking=False):
            return
        try:
            self._outcome = self._execute()
        except Exception as error:
            self._outcome = error

    def result(self, deliver: Callable[[Callable[[], None]], object], deadline_ns: Callable[[], int]) -> Rows:
        """Pass `execute` to the other thread, and wait for the rows.

        The deadline may be extended meanwhile.
        """
        try:
            deliver(self.execute)
            while self._outcome is None and now_ns() < deadline_ns():
                time.sleep(_POLL_INTERVAL_S)
        finally:
            is_withdrawn = self._start_lock.acquire(blocking=False)

        if self._outcome is None:
            raise NoEffect("no reply in time") if is_withdrawn else Unavailable("no reply in time")
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome
