"""Lines up the waiters for a redis-py lock, so that their cost does not grow with their number.

Each event loop has one line for a key, and all threads share another. A loop that is blocked or stopped
therefore holds up nobody else. The first waiter watches the key. The others are its followers: they sleep
until they are first, and share their polls, since an attempt that is refused would be refused to any of them.

Rules:

1. A poll is due one interval after the line's latest refusal. The interval is the shortest ``sleep`` in
   the line. One follower makes that poll, whatever the first waiter does.
2. If no refusal has followed within another interval, the followers poll one after another until one does. In
   an outage, each thus gets its own error, without waiting for the errors of those ahead.
3. A follower makes the last attempt before its timeout itself. It makes no shared poll during the ``sleep``
   before that, since the library would give up at the refusal.
4. While the first waiter cannot track the key, only polls find a release. So each follower polls at its own
   ``sleep``.
5. A lock with a ``do_acquire`` of its own also polls at its own ``sleep``. That method may check more than
   the key, such as a flag for shutdown.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import MutableSequence
from typing import Final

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
        sleepers: the followers that can make a shared poll. Only the first has a timer for ``poll_ns``.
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
        self._waiters_by_sleep: Counter[int] = Counter()

    def add(self, waiter: Place) -> None:
        """Append a waiter. The caller holds `_mutex`."""
        self.waiters.append(waiter)
        self._waiters_by_sleep[waiter.sleep_ns] += 1
        self._interval_ns = min(self._interval_ns, waiter.sleep_ns)

    def remove(self, waiter: Place) -> None:
        """Remove a waiter if it is present. The caller holds `_mutex`."""
        if waiter not in self.waiters:
            return
        _remove(self.sleepers, waiter)
        _remove(self.waiters, waiter)
        self._waiters_by_sleep[waiter.sleep_ns] -= 1
        if self._waiters_by_sleep[waiter.sleep_ns] <= 0:
            del self._waiters_by_sleep[waiter.sleep_ns]
            if waiter.sleep_ns == self._interval_ns:
                self._interval_ns = min(self._waiters_by_sleep, default=NEVER)

    def note_refusal(self) -> None:
        """Record that a waiter has just found the lock held."""
        with _mutex:
            previous_poll_ns = self.poll_ns
            self.poll_ns = now_ns() + self._interval_ns
            self._is_polling = False
            if self.poll_ns < previous_poll_ns:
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
        sleep_ns: the waiter's ``sleep``.
        wake_event: wakes the waiter.
    """

    line: _Line

    def __init__(self, engine: Sender, key: bytes, sleep_ns: int, is_thread: bool) -> None:
        self.sleep_ns = sleep_ns
        self._line_key = weakref.ref(engine), key
        self._max_wait_ns = MAX_WAIT_SLICE_NS if is_thread else NEVER
        self.wake_event = engine.wake_event()

    def join(self) -> None:
        """Go to the end of the line."""
        with _mutex:
            self.line = _lines.setdefault(self._line_key, _Line())
            self.line.add(self)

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
        must_poll = yield from self._share_polls(own_poll_ns, last_poll_ns - self.sleep_ns)
        if must_poll:
            return False
        while not self.is_first():
            if now_ns() >= last_poll_ns:
                return False
            yield self._wait_until(last_poll_ns)
        return True

    def _share_polls(self, own_poll_ns: int, end_ns: int) -> Operation[bool]:
        """Be a sleeper until ``end_ns``, or until this waiter is first. Return True if it must poll."""
        line = self.line
        with _mutex:
            line.sleepers.append(self)
        try:
            while not self.is_first() and now_ns() < end_ns:
                until_ns = end_ns
                if line.claim_poll():
                    return True
                if not line.shares_polls:
                    until_ns = own_poll_ns
                elif _first_of(line.sleepers) is self:
                    until_ns = min(end_ns, line.poll_ns)
                yield self._wait_until(until_ns)
                if not line.shares_polls and now_ns() >= own_poll_ns:
                    return True
            return False
        finally:
            _remove(line.sleepers, self)

    def _wait_until(self, until_ns: int) -> Wait:
        return Wait(self.wake_event, min(until_ns, now_ns() + self._max_wait_ns))

    def leave(self) -> None:
        """Leave the line, and pass on the waiter's duties. Idempotent."""
        with _mutex:
            line = _lines.get(self._line_key)
            if line is None:
                return
            line.remove(self)
            if not line.waiters:
                _lines.pop(self._line_key, None)


def _first_of(waiters: MutableSequence[Place]) -> Place | None:
    with _mutex:
        return waiters[0] if waiters else None


def _wake_first(waiters: MutableSequence[Place]) -> None:
    if (first := _first_of(waiters)) is not None:
        first.wake_event.wake()


def _remove(waiters: MutableSequence[Place], waiter: Place) -> None:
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
