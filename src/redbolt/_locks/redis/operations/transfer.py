"""Moves a lease from one thread or task to another."""

from __future__ import annotations

from redbolt._base.clock import NEVER
from redbolt._locks.holders.callers import Caller, lease_of
from redbolt._locks.holders.generators import drop_holds_if_released
from redbolt._locks.redis.lease.holds import Hold
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.lease.loss_notifier import loss_notifier_for
from redbolt._locks.redis.operations import leases, replication
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.ownership import lease_of_caller, require_lease
from redbolt._locks.redis.operations.reenter import renew_with_terms
from redbolt._redis.clients.replicated_node import without_replicas
from redbolt.errors import quoted

__all__ = ["adopt", "hand_over"]


def _offer(lock: RedisLock, lease: Lease) -> None:
    """Detach a lease from its holder without ending it."""
    leases.forget(lock, lease)
    lease._offer(_kind_of(lock))
    drop_holds_if_released(lease)


def hand_over(lock: RedisLock, lease: Lease) -> None:
    """Detach the caller's lease, so that another thread or task can adopt it; see `Lease.hand_over`."""
    key = lock._server_key
    if require_lease(lock, lease_of_caller(lock, lock._current_caller()), "hand over") is not lease:
        raise lock._lock_errors.LockNotOwned(
            f"cannot hand over lock {key!r}: this lease is not held by this caller", key
        )
    if not lease.held:
        message = explain_loss(lease, f"cannot hand over lock {key!r}: {lease._lost_reason}")
        raise lock._lock_errors.LockLost(message, key)

    try:
        _offer(lock, lease)
    except BaseException:
        # Complete the hand-over even after an interrupt, so that the lease can be adopted.
        _offer(lock, lease)
        raise


def adopt(lock: RedisLock, caller: Caller, lease: Lease) -> None:
    """Make the caller the holder of a lease that was handed over."""
    key = lock._server_key
    errors = lock._lock_errors
    previous = lease_of(lock, caller)
    if lease._offered is None:
        raise errors.LockError(
            f"this lease of lock {lease.key!r} was not handed over: its holder must call lease.hand_over()"
            " first",
            lease.key,
        )
    if lease.key != key or lease._offered not in (None, _kind_of(lock)):
        raise ValueError(f"the lease of {quoted(lease.key)} does not belong to lock {quoted(key)}")
    if previous is not None and previous.held:
        raise errors.LockError(f"cannot adopt the lease: this caller already holds lock {key!r}", key)

    if not lease._take_over(caller.owner):
        raise errors.LockError(f"another holder has adopted this lease of lock {key!r}", key)
    try:
        # Drop the previous holder's loss notification. From now on, a loss is reported to the adopting lock.
        loss_notifier_for(lock._lock_engine).forget(lease)
        lease._adopt(lock, caller)
        if lease.held:
            _apply_terms(lock, lease)
            # If the key was deleted externally, the lock may have another holder by now.
            others = lock._lock_profile.registry.leases_of(key)
            leases.record(lock, lease, not any(other.held for other in others))
            if lock._on_lost is not None:
                leases.register_on_lost(lease, lock._on_lost)
    except BaseException:
        # After an interrupt, make the lease available for adoption again.
        _offer(lock, lease)
        raise

    if not lease.held:
        leases.forget(lock, lease)
        message = explain_loss(lease, f"cannot adopt the lease of lock {key!r}: {lease._lost_reason}")
        raise errors.LockLost(message, key)


def _kind_of(lock: RedisLock) -> object:
    """Return what two lock objects must share to pass a lease. Their engines may differ by ``replicas``."""
    engine = lock._lock_engine
    return engine.kind, without_replicas(engine.nodes), lock._lock_layout.acquire


def _apply_terms(lock: RedisLock, lease: Lease) -> None:
    """Apply the new lock's renewal and monitoring settings to an adopted lease."""
    terms = lock._lease_terms
    until_ns = Hold.of(terms).until_ns
    lease._adopt_holds(terms, until_ns)  # the lease reverts to their settings after a nested block
    if lease.renewed:
        replication.warn_if_renewals_are_unconfirmed(lock, lease)

    if lease.renewal is not None and (lease.renewed or not terms.renewed):
        lease.renewal.bound(until_ns)
        if until_ns != NEVER:
            lease.renewal.shorten(until_ns)
    elif terms.renewed or lock._on_lost is not None:
        renew_with_terms(lock, lease, terms, until_ns)
