"""Discards a grant that expired before its caller could use it.

That happens if an event loop is blocked, or a process is stopped. Somebody else may hold the lock by then.
"""

from __future__ import annotations

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import GrantRecord, Lease
from redbolt._locks.redis.operations import leases
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import LockSpec, Sender
from redbolt._redis.protocol.quorum import GRANTED

__all__ = ["discard_expired_grant", "hold_if_valid", "is_expired_grant"]


def is_expired_grant(votes: Votes) -> bool:
    """Return whether an attempt was granted but has since expired."""
    return now_ns() >= votes.valid_until_ns and votes.verdict == GRANTED


def hold_if_valid(lock: RedisLock, lease: Lease, grant: Votes | GrantRecord) -> None:
    """Register a granted lock as held, using `leases.hold`. If the grant has already expired, only store it
    in the lease, so that `discard_expired_grant` can delete its token. An expired grant is not renewed or
    reported as lost, and does not displace a later holder in this process.
    """
    if now_ns() < grant.valid_until_ns:
        lock._lock_steps.hold(lock, lease, grant)
    else:
        lease._note_grant(grant, lock._lease_terms.lease_ms)


def discard_expired_grant(lock: RedisLock, lease: Lease, sender: Sender, spec: LockSpec | None) -> None:
    """Delete the token of a lease that was never returned to its caller, and reset the lease for reuse."""
    leases.end_lease(lease)
    leases.undo(lock, lease, sender, spec)
    lease._forget_grant()
