"""Tracks how long a lock's nodes have been unavailable, and when to log the outage. All waiters in the
process share this state.

A waiter without a deadline gives up after one lease length plus a margin. The margin is half a second, or a
quarter of the lease if the lease is shorter than 2 seconds.
"""

from __future__ import annotations

import threading
from typing import Final

from redbolt._base import process
from redbolt.node import Node

__all__ = ["Outage", "one_line", "outage_of"]

_QUIET_NS: Final = 1_000_000_000  # shorter outages are not logged
_REMINDER_NS: Final = 60_000_000_000  # minimum time between two warnings
# A failure that comes this long after the previous failure starts a new outage.
_APART_NS: Final = 5_000_000_000


class Outage:
    """One outage of a lock's nodes. Several waiters may report to it at once.

    Attributes:
        since_ns: the start time of the first request that failed to reach a quorum.
        tried_ns: the start time of the latest such request.
        causes: the error of each unavailable node. The dictionary is replaced, never modified in place.
    """

    def __init__(self) -> None:
        self.since_ns = self.tried_ns = 0
        self.causes: dict[str, str] = {}
        self._ended = True
        # The time at which the latest failure was reported.
        self._faulty_ns = -(1 << 62)
        # True once a warning has been logged for this outage.
        self._warned = False
        self._warned_ns = -(1 << 62)

    def fault(self, began_ns: int, now: int) -> bool:
        """Record that a request failed to reach a quorum. Return whether the caller should log a warning."""
        with _lock:
            if self._ended or began_ns > self._faulty_ns + _APART_NS:
                self._ended = self._warned = False
                self.since_ns = self.tried_ns = began_ns
                self.causes = {}

            self.tried_ns = max(self.tried_ns, began_ns)
            self._faulty_ns = max(self._faulty_ns, now)

            if now < max(self.since_ns + _QUIET_NS, self._warned_ns + _REMINDER_NS):
                return False
            self._warned = True
            self._warned_ns = now
            return True

    def end(self, now: int) -> bool:
        """Record that a quorum replied. Return whether the caller should log the recovery."""
        with _lock:
            tells = self._warned and not self._ended and now < self._faulty_ns + _REMINDER_NS
            self._ended = True
            return tells

    def is_forgotten(self, now: int) -> bool:
        """Return whether the outage is so old that its record can be deleted."""
        return now > max(self._faulty_ns, self._warned_ns) + _REMINDER_NS


# The mutex is reentrant, because a signal handler may also wait for a Redis lock.
_lock = threading.RLock()
_outages: dict[tuple[tuple[Node, ...], bytes], Outage] = {}


def outage_of(nodes: tuple[Node, ...], key: bytes, now: int) -> Outage:
    """Return this process's outage record for a lock, creating the record if necessary."""
    with _lock:
        found = _outages.get((nodes, key))
        if found is None:
            while _outages and _outages[oldest := next(iter(_outages))].is_forgotten(now):
                del _outages[oldest]
            found = _outages[nodes, key] = Outage()
        return found


def one_line(text: str) -> str:
    """Make text from a server safe for the log: one line, without terminal control characters."""
    return text if text.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    _outages.clear()


process.on_fork(_after_fork)
