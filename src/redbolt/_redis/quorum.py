"""Decisions that must be the same in both engines: when a request is over, and how long a lease is valid.

Their native twins are in ``_core/quorum.pxi``; a test compares the two over every case.
"""

from __future__ import annotations

from typing import Final

__all__ = [
    "FAULT", "GRANTED", "NO", "NOT_REPLICATED", "OPEN", "REFUSED", "SHORTFALL", "TOO_YOUNG", "UNDECIDED",
    "WAITING", "YES", "drift_ns", "give_up_ns", "renewal_due_ns", "renewal_pause_ns", "renewed_life_ms",
    "validity_end_ns", "verdict",
]  # fmt: skip

# The vote of one node in a request.
OPEN: Final = 0  # nothing yet
YES: Final = 1
NO: Final = 2
FAULT: Final = 3  # it cannot say: no connection, no answer in time, or an error

SHORTFALL: Final = "only %d of %d replicas have confirmed it in time"
NOT_REPLICATED: Final = (SHORTFALL.partition("%")[0], "ERR WAIT")  # how the cause of such a fault begins
TOO_YOUNG: Final = "it would grant the lock, but has restarted within restart_grace"

# The result of a request.
WAITING: Final = -1  # it is not over
UNDECIDED: Final = 0  # too many nodes could not say
GRANTED: Final = 1  # a quorum said yes
REFUSED: Final = 2  # so many said no that a quorum is impossible


def verdict(yes: int, no: int, still_open: int, nodes: int, quorum: int) -> int:
    """The result of the votes counted so far, or WAITING while the open votes can still decide it.

    A request continues while the open votes can still make it "refused", even if "granted" is impossible. So
    a lock that is held is not reported as a lock whose nodes are unavailable.
    """
    if yes >= quorum:
        return GRANTED
    if no > nodes - quorum:
        return REFUSED
    if yes + still_open < quorum and no + still_open <= nodes - quorum:
        return UNDECIDED
    return WAITING


def drift_ns(lease_ms: int, factor: float) -> int:
    """How far the nodes' clocks may drift from the local clock during a lease: ``factor`` of it, and 2 ms for
    expiry itself.
    """
    return int(lease_ms * 1_000_000 * factor) + 2_000_000


def validity_end_ns(started_ns: int, lease_ms: int, drift: int) -> int:
    """The end of a lease whose attempt began at ``started_ns``, just before its first byte is sent."""
    return started_ns + lease_ms * 1_000_000 - drift


def renewal_due_ns(ends_ns: int, lease_ms: int) -> int:
    """When to renew a key that expires at ``ends_ns``: when two thirds of the lease are left."""
    return ends_ns - lease_ms * 2_000_000 // 3


def renewed_life_ms(now_ns: int, lease_ms: int, drift: int, until_ns: int) -> int:
    """The TTL in ms that a renewal sets, so that the lease ends by ``until_ns``. 0 or less: do not renew."""
    return min(lease_ms, (until_ns - now_ns + drift) // 1_000_000)


def give_up_ns(valid_until_ns: int, lease_ms: int, node_timeout_ns: int) -> int:
    """When it is too late for a renewal: a node timeout before the end, or an eighth of a short lease."""
    return valid_until_ns - min(node_timeout_ns, lease_ms * 125_000)


def renewal_pause_ns(failures: int, lease_ms: int) -> int:
    """Maximum pause after a failed renewal. ``failures`` is 0 for the first failure."""
    return min(10_000_000 << min(failures, 10), 1_000_000_000, lease_ms * 100_000)
