"""Moves a lease from one thread or task to another."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbolt._holders.loss_notifier import losses_of
from redbolt._holders.states import HolderState, note_side
from redbolt.errors import LockError, LockLost, LockNotOwned, quoted
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._lock.backend import LockState

__all__ = ["adopt", "hand_over"]


def _part_with(lock: LockState, state: HolderState, lease: Lease) -> None:
    """Detach a lease from its holder without ending it."""
    state.drop(lease)
    if lock.queue.lease is lease:
        lock.queue.lease = None


def hand_over(lock: LockState, lease: Lease) -> None:
    """Detach the caller's lease, so that another thread or task can adopt it; see `Lease.hand_over`."""
    state = lock.holders.current()
    if lock.required(lock.lease_of_caller(state), "hand over") is not lease:
        raise LockNotOwned(
            f"cannot hand over lock {lock.key!r}: this lease is not held by this caller", lock.key
        )
    if not lease.held:
        raise LockLost(f"cannot hand over lock {lock.key!r}: {lease.lost_reason}", lock.key)
    place = lock.engine, lock.layout.acquire
    try:
        _part_with(lock, state, lease)
        lease.offer(place)
    except BaseException:  # an interrupt: complete the hand-over, so that the lease can be adopted
        _part_with(lock, state, lease)
        lease.offer(place)
        raise


def adopt(lock: LockState, state: HolderState, owner: int, lease: Lease) -> None:
    """The caller becomes the holder of a lease that was handed over."""
    place = lease.offered
    if place is None:
        raise LockError(f"this lease of lock {lease.key!r} was not handed over", lease.key)
    if lease.key != lock.key or place != (lock.engine, lock.layout.acquire):
        raise ValueError(f"the lease of {quoted(lease.key)} is not one of lock {quoted(lock.key)}")
    before = state.lease
    if before is not None and before.held:
        raise LockError(f"lock {lock.key!r} is held by this caller already", lock.key)
    if not lease.take_over(owner):
        raise LockError(f"another holder has adopted this lease of lock {lock.key!r}", lock.key)
    try:
        lease.belong(lock.lock)
        losses_of(lock.engine).forget(lease)  # from now on a loss is reported to this lock
        lease.on_lost = None
        if lease.holds:
            lease.holds = [hold._replace(on_lost=None) for hold in lease.holds]
        if before is not None:
            lock.note_overrun(before, owner)
        state.lease = lease
        if not lock.queue.is_held_here():  # else somebody has taken the key away, and it has another holder
            lock.queue.lease = lease
        if lock.layout.side:
            note_side(lock.engine, lock.layout.acquire, lease)
        if lease.held and (lock.watches or lease.renewal is not None):
            lock.watch(state, lease, lock.options.terms)
    except BaseException:  # an interrupt: offer the lease again
        _part_with(lock, state, lease)
        lease.offer(place)
        raise
    if not lease.held:
        reason = lease.lost_reason
        _part_with(lock, state, lease)
        raise LockLost(f"cannot adopt the lease of lock {lock.key!r}: {reason}", lock.key)
