"""Decisions that must be the same in both engines: when a request is over, and how long a lease is valid.

The Cython implementations are in ``_core/quorum.pxi``. A test compares the two versions exhaustively.
"""

from __future__ import annotations

from typing import Final

from redbolt._redis.protocol.timeouts import EncodedTimeout

__all__ = [
    "FAULT",
    "GRANTED",
    "NO",
    "NOT_CONFIRMED",
    "NOT_REPLICATED",
    "OPEN",
    "PRIMARY_REPLACED",
    "RECENTLY_RESTARTED",
    "REFUSED",
    "TOO_FEW_REPLICAS",
    "UNDECIDED",
    "WAITING",
    "YES",
    "drift_ns",
    "renewal_backoff_ns",
    "renewal_deadline_ns",
    "renewal_due_ns",
    "renewal_ttl_ms",
    "validity_end_ns",
    "verdict",
]

_MS: Final = 1_000_000  # in nanoseconds

# The vote of one node in a request.
OPEN: Final = 0  # no reply yet
YES: Final = 1
NO: Final = 2
FAULT: Final = 3  # the node failed: no connection, a timeout or an error reply

TOO_FEW_REPLICAS: Final = "only %d of %d replicas have confirmed it in time"
NOT_REPLICATED: Final = TOO_FEW_REPLICAS.partition("%")[0]  # its prefix
# The prefix of the fault of a write whose WAIT has failed, as it does when the primary is replaced.
NOT_CONFIRMED: Final = "the wait for the replicas has failed: "
PRIMARY_REPLACED: Final = NOT_CONFIRMED + "the primary was replaced"
RECENTLY_RESTARTED: Final = "it would grant the lock, but has restarted within restart_grace"

# The result of a request.
WAITING: Final = -1  # the request is still in progress
UNDECIDED: Final = 0  # too many nodes failed
GRANTED: Final = 1  # a quorum said yes
REFUSED: Final = 2  # so many nodes refused that a quorum is impossible


def verdict(yes: int, no: int, still_open: int, nodes: int, quorum: int) -> int:
    """Return a request's result from the votes so far, or WAITING if pending replies can still change it.

    Even if GRANTED is no longer possible, keep waiting while REFUSED is. Otherwise a lock that somebody else
    holds could be reported as a server outage.
    """
    if yes >= quorum:
        return GRANTED
    if no > nodes - quorum:
        return REFUSED
    if yes + still_open < quorum and no + still_open <= nodes - quorum:
        return UNDECIDED
    return WAITING


def drift_ns(lease_ms: int, factor: float) -> int:
    """Return the allowance for clock drift during a lease: ``factor`` times the lease, plus 2 ms for the
    precision of key expiry.
    """
    return int(lease_ms * _MS * factor) + 2 * _MS


def validity_end_ns(started_ns: int, lease_ms: int, drift: int) -> int:
    """Return when a lease ends. ``started_ns`` is the time just before the acquire's first byte was sent."""
    return started_ns + lease_ms * _MS - drift


def renewal_due_ns(ends_ns: int, lease_ms: int) -> int:
    """Return when to renew a key that expires at ``ends_ns``, which is with two thirds of the lease left."""
    return ends_ns - lease_ms * _MS * 2 // 3


def renewal_ttl_ms(now_ns: int, lease_ms: int, drift: int, until_ns: int) -> int:
    """Return the TTL in ms for a renewal, capped so that the lease ends by ``until_ns``.

    A result of 0 or less means that the lease must not be renewed.
    """
    return min(lease_ms, (until_ns - now_ns + drift) // _MS)


def renewal_deadline_ns(valid_until_ns: int, lease_ms: int, node_timeout_ns: EncodedTimeout) -> int:
    """Return the deadline for a renewal. It precedes the end of the lease by the node timeout or by an eighth
    of the lease, whichever is shorter.
    """
    return valid_until_ns - min(node_timeout_ns, lease_ms * _MS // 8)


def renewal_backoff_ns(failures: int, lease_ms: int) -> int:
    """Return the maximum backoff after a failed renewal. ``failures`` is 0 for the first failure."""
    return min((10 * _MS) << min(failures, 10), 1000 * _MS, lease_ms * _MS // 10)
