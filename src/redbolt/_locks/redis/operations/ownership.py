"""Finds out which thread or task of this process holds a lock."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter

from redbolt._locks.holders.callers import Caller, lease_of
from redbolt._locks.holders.permits import next_permit
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.senders import sender_for
from redbolt._redis.engine.drivers import Operation, RunNested, Sender

__all__ = [
    "is_held_by",
    "is_held_by_anybody",
    "lease_of_caller",
    "lease_of_other_caller",
    "require_lease",
    "run_on_lease_engine",
    "uses_other_engine",
]


def lease_of_caller(lock: RedisLock, caller: Caller) -> Lease | None:
    """Return the caller's lease, or None. Ignore a lease that belongs to another request's ``with`` block in
    the same thread. With thread_local=False, a caller that lost its lease but has not released it still gets
    its own lease, not the next holder's.
    """
    lease = lock._lock_steps.lease_of(lock, caller)
    if not lock._is_per_caller:
        if lock._lock_layout.is_shared:
            return next_permit(lock, caller)
        return lock._own_leases.get(caller.owner, lease)
    return None if lease is not None and lease.blocks and not caller.is_inside(lease) else lease


def is_held_by(caller: Caller, lease: Lease, is_held: Callable[[Lease], bool] = attrgetter("held")) -> bool:
    """Return whether a lease is valid and belongs to the caller. A lock's steps have a faster ``is_held``."""
    # Read `held` last, because another thread may be exiting the lease's ``with`` block.
    return caller.owns(lease) and is_held(lease)


def lease_of_other_caller(lock: RedisLock, caller: Caller) -> Lease | None:
    """Return an unreleased lease that another thread or task acquired through this object. Always return None
    for a shared lock.
    """
    if lock._lock_layout.is_shared:
        return None

    registered = lock._lock_profile.registry.leases_of(lock._server_key)
    for lease in (*registered, *lock._own_leases.copy().values()):
        if lease.owner not in (caller.owner, 0) and lease._is_claimed() and lease._lock_object is lock:
            return lease
    return None


def is_held_by_anybody(lock: RedisLock) -> bool:
    """Return whether this object has a lease that was not released."""
    caller = lock._current_caller()
    own_lease = lease_of(lock, caller)
    return (own_lease is not None and own_lease._is_claimed()) or lease_of_other_caller(
        lock, caller
    ) is not None


def require_lease(lock: RedisLock, lease: Lease | None, verb: str) -> Lease:
    """Check that the caller has a lease, and return it. ``verb`` names the operation for error messages.

    Raises:
        LockNotOwned: the caller has no lease, or a parent process holds it.
    """
    key = lock._server_key
    errors = lock._lock_errors
    if lease is None:
        raise errors.LockNotOwned(f"cannot {verb} lock {key!r}: {_not_held_reason(lock)}", key)
    if lease.in_transaction and lease.count == 1 and verb in ("release", "hand over"):
        raise errors.LockError(
            f"cannot {verb} lock {key!r}: its transaction is still open, and releases the lock when it ends",
            key,
        )
    if lease._inherited:
        raise errors.LockNotOwned(
            f"cannot {verb} lock {key!r}: it is held by the parent of this process", key
        )
    return lease


def _not_held_reason(lock: RedisLock) -> str:
    caller = lock._current_caller()
    layout = lock._lock_layout
    is_always_per_caller = layout.is_reentrant or layout.is_read_write  # these refuse thread_local=False
    if layout.is_shared and lock._is_per_caller and not is_always_per_caller:
        return (
            f"it is not held by this caller; if another {caller.noun} acquires the permits, share one"
            " semaphore object that has thread_local=False"
        )
    if lease_of_other_caller(lock, caller) is None:
        return "it is not held by this caller"
    option = "" if is_always_per_caller else "create the lock with thread_local=False, or "
    return (
        f"it is held by another {caller.noun}; to release it here, {option}use lease.hand_over() and"
        " lock.adopt(lease)"
    )


def uses_other_engine(lock: RedisLock, lease: Lease, sender: Sender) -> bool:
    """Return whether the holder has acquired this reentrant lock through another engine for the
    same servers.
    """
    return lease._engine is not lock._lock_engine and sender is not sender_for(lease._caller, lease._engine)


def run_on_lease_engine[T](
    lock: RedisLock, lease: Lease, operation: Callable[..., Operation[T]], *arguments: object
) -> Operation[T]:
    """Run ``operation(lock, sender, lease, *arguments)`` on the engine that acquired the lease. A token's
    commands are ordered only within one engine, and the lease's bitmasks use that engine's node order.
    """
    sender = sender_for(lease._caller, lease._engine)
    result: T = yield RunNested(sender, operation(lock, sender, lease, *arguments))
    return result
