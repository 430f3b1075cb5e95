"""Lines up the waiters for a redis-py lock, so that their cost does not grow with their number.

Each event loop has one line for a key, and all threads share another. A loop that is blocked or stopped
therefore holds up nobody else. The first waiter watches the key. The others are its followers: they sleep
until they are first, and share their polls, since an attempt that is refused would be refused to any of them.

Rules:

1. A poll is due one interval after the line's latest refusal. The interval is the shortest ``sleep`` that the
   line has seen. One follower makes that poll, whatever the first waiter does.
2. If no refusal has followed within another interval, the followers poll one after another until one does. In
   an outage, each thus gets its own error, without waiting for the errors of those ahead.
3. A follower makes the last attempt before its timeout itself.
4. While the first waiter cannot track the key, only polls find a release. So each follower polls at its own
   ``sleep``.
"""

from __future__ import annotations

import threading
import weakref
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._locks.redis.waiting.waiter_list import new_waiter_list
from redbolt._redis.engine.drivers import MAX_WAIT_SLICE_NS, Operation, Sender, Wait

__all__ = ["Place"]

type _LineKey = tuple[weakref.ref[Sender], bytes]

_lines: Final[dict[_LineKey, _Line]] = {}
_mutex = threading.RLock()


class _Line:
    """The waiters for one key that send through one engine.

    Attributes:
        waiters: all of them, in order of arrival.
        sleepers: the followers that are not making an attempt. Only the first has a timer for ``poll_ns``.
        poll_ns: when the next shared poll is due.
        shares_polls: False under rule 4.
    """

    poll_ns = NEVER
    shares_polls = True
    _interval_ns = NEVER
    _is_polling = False  # whether a follower has begun a poll since the latest refusal

    def __init__(self) -> None:
        self.waiters = new_waiter_list()
        self.sleepers = new_waiter_list()

    def note_refusal(self, sleep_ns: int) -> None:
        """Record that a waiter with this ``sleep`` has just found the lock held."""
        with _mutex:
            is_shortest = sleep_ns < self._interval_ns
            self._interval_ns = min(self._interval_ns, sleep_ns)
            self.poll_ns = now_ns() + self._interval_ns
            self._is_polling = False
            if is_shortest:
                _wake_first(self.sleepers)

    def stop_sharing_polls(self) -> None:
        """Apply rule 4, until ``shares_polls`` is set again."""
        with _mutex:
            sleepers = list(self.sleepers) if self.shares_polls else []
            self.shares_polls = False
        for sleeper in sleepers:
            sleeper.wake_event.wake()

    def claim_poll(self) -> bool:
        """Return whether the caller must make a shared poll now; see rules 1 and 2."""
        with _mutex:
            now = now_ns()
            if not self.shares_polls or now < self.poll_ns:
                return False
            if not self._is_polling:
                self._is_polling = True
                self.poll_ns = now + self._interval_ns
            return True


class Place:
    """The place of one acquire in a line. The owner stores it before `join`, so an interrupt cannot leak it.

    Attributes:
        line: the line, after `join`.
        wake_event: wakes the waiter.
    """

    line: _Line

    def __init__(self, engine: Sender, key: bytes, is_thread: bool) -> None:
        self._line_key = weakref.ref(engine), key
        self._max_wait_ns = MAX_WAIT_SLICE_NS if is_thread else NEVER
        self.wake_event = engine.wake_event()

    def join(self) -> None:
        """Go to the end of the line."""
        with _mutex:
            self.line = _lines.setdefault(self._line_key, _Line())
            self.line.waiters.append(self)

    def is_for(self, engine: Sender, key: bytes) -> bool:
        """Return whether the place is in the current line for an engine and key. A fork ends all lines."""
        return _lines.get((weakref.ref(engine), key)) is self.line

    def is_first(self) -> bool:
        """Return whether the waiter is the one that watches the key."""
        return _first_of(self.line.waiters) is self

    def follow(self, own_poll_ns: int, last_poll_ns: int) -> Operation[bool]:
        """Sleep behind the first waiter. Return True once this waiter is first, or False if it must poll.

        Args:
            own_poll_ns: the end of the waiter's ``sleep``.
            last_poll_ns: the time of the last attempt before its timeout.
        """
        line = self.line
        with _mutex:
            line.sleepers.append(self)
        try:
            while not self.is_first():
                until_ns = last_poll_ns if line.shares_polls else own_poll_ns
                if now_ns() >= until_ns or line.claim_poll():
                    return False
                if line.shares_polls and _first_of(line.sleepers) is self:
                    until_ns = min(until_ns, line.poll_ns)
                yield Wait(self.wake_event, min(until_ns, now_ns() + self._max_wait_ns))
            return True
        finally:
            _remove(line.sleepers, self)

    def leave(self) -> None:
        """Leave the line, and pass on the waiter's duties. Idempotent."""
        with _mutex:
            line = _lines.get(self._line_key)
            if line is None:
                return
            _remove(line.sleepers, self)
            _remove(line.waiters, self)
            if not line.waiters:
                _lines.pop(self._line_key, None)


def _first_of(waiters: Any) -> Place | None:
    with _mutex:
        return waiters[0] if waiters else None


def _wake_first(waiters: Any) -> None:
    if (first := _first_of(waiters)) is not None:
        first.wake_event.wake()


def _remove(waiters: Any, waiter: Place) -> None:
    """Remove a waiter if it is present. If it was first, wake its successor."""
    with _mutex:
        was_first = _first_of(waiters) is waiter
        if waiter in waiters:
            waiters.remove(waiter)
        if was_first:
            _wake_first(waiters)


def _reset_after_fork() -> None:
    global _mutex
    _mutex = threading.RLock()
    _lines.clear()


process.on_fork(_reset_after_fork)
