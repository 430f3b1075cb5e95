"""Creates the lock state of a lock object when it is first needed, and hands fast blocks over to it; see
`redbolt._holders.fast_blocks`.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, Protocol

from redbolt._engine.drivers import Sender, Step
from redbolt._holders import fast_blocks
from redbolt._holders.fast_blocks import FastBlock, holders, lease_of
from redbolt._holders.states import HolderState
from redbolt._operations.lock_object import RedisLock
from redbolt._operations.release import release
from redbolt._operations.state import LockState
from redbolt.lease import Lease

__all__ = ["continue_release", "interrupt_release", "state_of", "withdraw"]


class _Promotable(RedisLock, Protocol):
    _fast_block: FastBlock | None

    def _new_lock_state(self) -> LockState: ...


def state_of(lock: _Promotable) -> LockState:
    """Create the lock state of a lock, unless another thread is faster."""
    lock_state = lock._new_lock_state()  # first: with its queue, no further fast block begins
    with fast_blocks.mutex:
        block, attributes = lock._fast_block, vars(lock)
        if block is not None and block.claim():
            if "_lock_state" not in attributes:
                lock_state = block.lock_state = block.lock_state or lock_state
                _promote(block, lock_state)
                if holders.get(lock._key) is lock_state.lock:
                    del holders[lock._key]
                attributes["_lock_state"] = lock_state  # last: nothing is repeated after this
            attributes["_fast_block"] = block.lock_state = block.caller = None
        holder = holders.get(lock._key)
        other = None if holder is None else holder()
        if other is None:  # the object of a block that never ended may be gone
            holders.pop(lock._key, None)
    if other is not None and other is not lock:
        state_of(other)
    created: LockState = attributes.setdefault("_lock_state", lock_state)
    return created


def _promote(block: Any, lock_state: LockState) -> None:
    """Record the lease and the block as if the general algorithm had begun them."""
    if block.state is None:
        block.owner, block.state = lock_state.holders.state_of(block.caller)
    lease = lease_of(block, block.owner, lock_state.lock)
    lease.holds = lock_state.first_hold
    if lease.renewal is not None:
        block.state.guard_renewal(lease)
    lock_state.record(block.state, lease)
    if not lock_state.blocks:
        lease.blocks = 0
        lock_state.blocks.begin(block)


def withdraw(lock: RedisLock, engine: Sender, block: Any) -> None:
    """Undo the attempt of a fast block, and the block if it has begun, after an interrupt at any point."""
    lock_state = lock._lock_state
    if block.lease is not None:
        lock_state.blocks.forget(block)
        lock_state.undo(engine, block.state, None, [block.lease])
        return
    block.anchor = None
    if block.renewal is not None:
        block.renewal.stop()
    lock_state.undo(engine, lock_state.holders.current(), block.votes, [])
    if lock_state.queue.ticket is not None and not lock_state.queue.is_held_here():
        lock_state.queue.ticket.leave(engine, lock_state.queue)


def _released_lease(lock_state: LockState, block: FastBlock) -> Lease:
    lease = lease_of(block, lock_state.holders.number(), lock_state.lock)
    lease.holds, lease.release_unknown = lock_state.first_hold, True
    return lease


def continue_release(
    lock_state: LockState, engine: Sender, state: HolderState, block: FastBlock
) -> Generator[Step, Any, None]:
    """Evaluate the delete of a fast block, repeat it if need be, and wake the waiters."""
    return release(lock_state, engine, state, _released_lease(lock_state, block), block.release_votes)


def interrupt_release(lock_state: LockState, state: HolderState, block: FastBlock) -> None:
    """Give the caller the lease of a fast block whose delete was interrupted, so that it can be repeated."""
    lease = _released_lease(lock_state, block)
    lock_state.interrupt_release(state, lease)
    if lock_state.queue.waiters or lock_state.queue.ticket:
        lock_state.queue.note_release(lease)
