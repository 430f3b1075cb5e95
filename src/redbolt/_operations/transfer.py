"""Moves a lease from one thread or task to another."""

from __future__ import annotations

from redbolt._holders.loss_notifier import losses_of
from redbolt._holders.states import HolderState
from redbolt._operations.state import LockState
from redbolt.errors import quoted
from redbolt.lease import Lease

__all__ = ["adopt", "hand_over"]


def _part_with(lock_state: LockState, state: HolderState, lease: Lease) -> None:
    """Detach a lease from its holder without ending it."""
    state.drop(lease)
    if lock_state.queue.lease is lease:
        lock_state.queue.lease = None


def hand_over(lock_state: LockState, lease: Lease) -> None:
    """Detach the caller's lease, so that another thread or task can adopt it; see `Lease.hand_over`."""
    state = lock_state.holders.current()
    if lock_state.required(lock_state.lease_of_caller(state), "hand over") is not lease:
        raise lock_state.errors.LockNotOwned(
            f"cannot hand over lock {lock_state.key!r}: this lease is not held by this caller", lock_state.key
        )
    if not lease.held:
        raise lock_state.errors.LockLost(
            f"cannot hand over lock {lock_state.key!r}: {lease.lost_reason}", lock_state.key
        )
    lock_id = lock_state.engine, lock_state.layout.acquire
    try:
        _part_with(lock_state, state, lease)
        lease.offer(lock_id)
    except BaseException:  # an interrupt: complete the hand-over, so that the lease can be adopted
        _part_with(lock_state, state, lease)
        lease.offer(lock_id)
        raise


def adopt(lock_state: LockState, state: HolderState, owner: int, lease: Lease) -> None:
    """The caller becomes the holder of a lease that was handed over."""
    lock_id = lease.offered
    if lock_id is None:
        raise lock_state.errors.LockError(f"this lease of lock {lease.key!r} was not handed over", lease.key)
    if lease.key != lock_state.key or lock_id != (lock_state.engine, lock_state.layout.acquire):
        raise ValueError(f"the lease of {quoted(lease.key)} does not belong to lock {quoted(lock_state.key)}")
    before = state.lease
    if before is not None and before.held:
        raise lock_state.errors.LockError(
            f"lock {lock_state.key!r} is held by this caller already", lock_state.key
        )
    if not lease.take_over(owner):
        raise lock_state.errors.LockError(
            f"another holder has adopted this lease of lock {lock_state.key!r}", lock_state.key
        )
    try:
        lease.belong(lock_state.lock)
        losses_of(lock_state.engine).forget(lease)  # from now on a loss is reported to this lock
        lease.on_lost = None
        if lease.holds:
            lease.holds = [hold._replace(on_lost=None) for hold in lease.holds]
        if before is not None:
            lock_state.note_expired_holder(before, owner)
        state.lease = lease
        if (
            not lock_state.queue.is_held_here()
        ):  # else somebody has taken the key away, and it has another holder
            lock_state.queue.lease = lease
        lock_state.note_owner(lease)
        lock_state.note_request(lease)
        if lease.held and (lock_state.watches or lease.renewal is not None):
            lock_state.watch(state, lease, lock_state.options.terms)
    except BaseException:  # an interrupt: offer the lease again
        _part_with(lock_state, state, lease)
        lease.offer(lock_id)
        raise
    if not lease.held:
        reason = lease.lost_reason
        _part_with(lock_state, state, lease)
        raise lock_state.errors.LockLost(
            f"cannot adopt the lease of lock {lock_state.key!r}: {reason}", lock_state.key
        )
