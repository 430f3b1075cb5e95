"""Applies ``replicas=`` to a lease after its grant. A failover may lose each write that no replica confirmed.

1. The replicas belong to the lease. It keeps the most that any of its lock objects has required.
2. The watchdog waits for no replica. So a renewal counts for only two thirds of the shortest TTL that the
   replicas may have. That limit is its *margin*.
3. A holder's write waits once for the replicas that its lock object or its lease requires. A nested call that
   only repeats the running renewal does not wait, since the margin covers it. That ends one lease before
   ``max_hold``, when renewals stop giving the replicas a whole TTL.
4. A nested call that lacks only the confirmation of its lease's replicas succeeds. It adds no validity,
   except in place of a running renewal. An acquire that asks for further replicas fails instead.
"""

from __future__ import annotations

from redbolt._base.clock import NEVER, now_ns
from redbolt._engine import Votes
from redbolt._profile.options import LockOptions, ReplicaOptions
from redbolt._redis.quorum import FAULT, NOT_REPLICATED, OPEN, UNDECIDED
from redbolt.lease import Lease, Terms

__all__ = [
    "can_do_without",
    "count_executed",
    "covers",
    "extra_timeout_ns",
    "for_nested_call",
    "for_write",
    "is_renewed_in_full",
    "is_unreplicated",
    "lacks_only_replicas",
    "lower_margin",
    "margin_ns",
    "renew_until",
    "require",
    "unconfirmed_margin_ns",
]


# ---- rule 1: the replicas of a lease ----


def require(lease: Lease, replicas: ReplicaOptions) -> None:
    """Make the lease depend on these replicas until it ends, whichever lock object writes it."""
    lease._note_replicas(replicas.combine(lease._replicas))
    terms = lease.renewal_terms
    if terms is not None:
        lower_margin(lease, terms.lease_ms, terms.drift_ns)


def covers(lease: Lease, replicas: ReplicaOptions) -> bool:
    """Return whether the lease already depends on all that ``replicas`` asks for."""
    return lease._replicas is not None and lease._replicas.covers(replicas)


# ---- rule 2: the margin of a renewal ----


def margin_ns(lease: Lease, length_ms: int, drift_ns: int) -> int:
    """Return how long a renewal counts if the replicas have a TTL of this length; NEVER if no margin
    applies.
    """
    if lease._replicas is None or not lease.renewed:
        return NEVER
    return length_ms * 1_000_000 * 2 // 3 - drift_ns


def is_renewed_in_full(lease: Lease) -> bool:
    """Return whether a renewal is running, and ``max_hold`` does not cut its TTL yet."""
    renewal = lease.renewal
    terms = lease.renewal_terms
    if renewal is None or terms is None or not terms.renewed:
        return False
    return renewal.until_ns - now_ns() >= terms.lease_ms * 1_000_000


def unconfirmed_margin_ns(lease: Lease) -> int:
    """Return the margin of a renewal that an unconfirmed call starts. The replicas have only the old TTL."""
    return (lease.valid_until_ns - now_ns()) * 2 // 3


def lower_margin(lease: Lease, length_ms: int, drift_ns: int) -> None:
    """Record that the replicas may get this TTL, and then miss the next renewal."""
    renewal = lease.renewal
    limit_ns = margin_ns(lease, length_ms, drift_ns)
    if renewal is not None and limit_ns != NEVER:
        renewal.note_unanswered(limit_ns)


def renew_until(lease: Lease, extended_ns: int) -> None:
    """If the margin has cut a confirmed extension, renew until its end, even after ``max_hold``."""
    renewal = lease.renewal
    terms = lease.renewal_terms
    if renewal is None or terms is None:
        return
    limit_ns = margin_ns(lease, terms.lease_ms, terms.drift_ns)
    if limit_ns != NEVER and lease.valid_until_ns - now_ns() <= limit_ns:
        renewal.bound(max(renewal.until_ns, extended_ns))


# ---- rule 3: the replicas that a write waits for ----


def for_write(lease: Lease, options: LockOptions) -> ReplicaOptions | None:
    """Return the replicas that must confirm a write through a lock with these options."""
    if options.replicas is None:
        return lease._replicas
    return options.replicas.combine(lease._replicas)


def for_nested_call(lease: Lease, options: LockOptions, terms: Terms) -> ReplicaOptions | None:
    """Return the replicas that a nested acquire or release waits for. ``terms`` are those of all holds."""
    replicas = for_write(lease, options)
    if replicas is None or not covers(lease, replicas):
        return replicas
    if terms == lease.renewal_terms and is_renewed_in_full(lease):
        return None
    # The call can do without them, so the lease must outlast the wait.
    timeout_ms = min(replicas.timeout_ms, terms.lease_ms // 2, lease._max_wait_ns() // 1_000_000)
    return replicas._replace(timeout_ms=timeout_ms)


def extra_timeout_ns(replicas: ReplicaOptions, options: LockOptions) -> int:
    """Return the part of the wait for ``replicas`` that the node timeout in ``options`` does not include."""
    included_ms = 0 if options.replicas is None else options.replicas.timeout_ms
    return max(0, replicas.timeout_ms - included_ms) * 1_000_000


# ---- rule 4: a write that the replicas have not confirmed ----


def is_unreplicated(vote: int, text: str) -> bool:
    """Return whether a node has executed the write, but too few of its replicas have confirmed it."""
    return vote == FAULT and text.startswith(NOT_REPLICATED)


def count_executed(votes: Votes) -> int:
    """Return how many nodes have executed the write, whether or not their replicas have confirmed it."""
    unreplicated = [vote for vote, text in votes.outcomes() if is_unreplicated(vote, text)]
    return votes.yes + len(unreplicated)


def lacks_only_replicas(votes: Votes, quorum: int) -> bool:
    """Return whether a write has failed only because too few replicas have confirmed it."""
    if votes.verdict != UNDECIDED:
        return False
    executed = count_executed(votes)
    # The request ends once no quorum is possible, while other nodes may still wait for their replicas.
    still_open = [vote for vote, _ in votes.outcomes()].count(OPEN)
    return executed > votes.yes and executed + still_open >= quorum


def can_do_without(lease: Lease, options: LockOptions, votes: Votes) -> bool:
    """Return whether a nested call succeeds although too few replicas have confirmed its write."""
    if options.replicas is not None and not covers(lease, options.replicas):
        return False
    return lacks_only_replicas(votes, options.quorum) and lease.held
