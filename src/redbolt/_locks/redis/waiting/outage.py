"""Tracks how long a lock's nodes have been unavailable, and when to log the outage. All waiters in the
process share this state.

A waiter without a deadline gives up after one lease length plus a margin. The margin is half a second, or a
quarter of the lease if the lease is shorter than 2 seconds.
"""

from __future__ import annotations

import threading
from typing import Final

from redbolt._base import process
from redbolt._redis.clients.node import Node

__all__ = ["Outage", "outage_of", "sanitize_for_log"]

_MIN_LOGGED_OUTAGE_NS: Final = 1_000_000_000  # shorter outages are not logged
_WARNING_INTERVAL_NS: Final = 60_000_000_000  # minimum time between two warnings
# A failure that comes this long after the previous failure starts a new outage.
_NEW_OUTAGE_GAP_NS: Final = 5_000_000_000


class Outage:
    """One outage of a lock's nodes. Several waiters may report to it at once.

    Attributes:
        since_ns: the start time of the first request that failed to reach a quorum.
        last_attempt_ns: the start time of the latest such request.
        causes: the error of each unavailable node. The dictionary is replaced, never modified in place.
    """

    def __init__(self) -> None:
        self.since_ns = self.last_attempt_ns = 0
        self.causes: dict[str, str] = {}
        self._ended = True
        # The time at which the latest failure was reported.
        self._last_fault_ns = -(1 << 62)
        # True once a warning has been logged for this outage.
        self._warned = False
        self._warned_ns = -(1 << 62)

    def note_fault(self, began_ns: int, now: int) -> bool:
        """Record that a request failed to reach a quorum. Return whether the caller should log a warning."""
        with _lock:
            if self._ended or began_ns > self._last_fault_ns + _NEW_OUTAGE_GAP_NS:
                self._ended = self._warned = False
                self.since_ns = self.last_attempt_ns = began_ns
                self.causes = {}

            self.last_attempt_ns = max(self.last_attempt_ns, began_ns)
            self._last_fault_ns = max(self._last_fault_ns, now)

            if now < max(self.since_ns + _MIN_LOGGED_OUTAGE_NS, self._warned_ns + _WARNING_INTERVAL_NS):
                return False
            self._warned = True
            self._warned_ns = now
            return True

    def end(self, now: int) -> bool:
        """Record that a quorum replied. Return whether the caller should log the recovery."""
        with _lock:
            should_log = self._warned and not self._ended and now < self._last_fault_ns + _WARNING_INTERVAL_NS
            self._ended = True
            return should_log

    def is_stale(self, now: int) -> bool:
        """Return whether the outage is so old that its record can be deleted."""
        return now > max(self._last_fault_ns, self._warned_ns) + _WARNING_INTERVAL_NS


# The mutex is reentrant, because a signal handler may also wait for a Redis lock.
_lock = threading.RLock()
_outages: dict[tuple[tuple[Node, ...], bytes], Outage] = {}


def outage_of(nodes: tuple[Node, ...], key: bytes, now: int) -> Outage:
    """Return this process's outage record for a lock, creating the record if necessary."""
    with _lock:
        outage = _outages.get((nodes, key))
        if outage is None:
            while _outages and _outages[oldest := next(iter(_outages))].is_stale(now):
                del _outages[oldest]
            outage = _outages[nodes, key] = Outage()
        return outage


def sanitize_for_log(text: str) -> str:
    """Make text from a server safe for the log: one line, without terminal control characters."""
    return text if text.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    _outages.clear()


process.on_fork(_after_fork)
