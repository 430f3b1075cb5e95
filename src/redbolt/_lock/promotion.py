"""Creates the backend of a lock object when it is first needed, and hands fast blocks over to it; see
`redbolt._holders.fast_blocks`.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any

from redbolt._engine.drivers import Sender, Step
from redbolt._holders import fast_blocks
from redbolt._holders.fast_blocks import FastBlock, holders, lease_of
from redbolt._holders.states import HolderState
from redbolt._lock.backend import LockBackend
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._lock.base import LockBase

__all__ = ["backend_of", "continue_release", "interrupt_release", "withdraw"]


def backend_of(lock: LockBase) -> LockBackend:
    """Create the backend of a lock, unless another thread is faster."""
    backend = lock._new_backend()  # first: with its queue, no further fast block begins
    with fast_blocks.mutex:
        block, attributes = lock._fast_block, vars(lock)
        if block is not None and block.claim():
            if "_backend" not in attributes:
                backend = block.backend = block.backend or backend
                _promote(block, backend)
                if holders.get(lock._key) is backend.lock:
                    del holders[lock._key]
                attributes["_backend"] = backend  # last: nothing is repeated after this
            attributes["_fast_block"] = block.backend = block.caller = None
        holder = holders.get(lock._key)
        other = None if holder is None else holder()
        if other is None:  # the object of a block that never ended may be gone
            holders.pop(lock._key, None)
    if other is not None and other is not lock:
        backend_of(other)
    created: LockBackend = attributes.setdefault("_backend", backend)
    return created


def _promote(block: Any, backend: LockBackend) -> None:
    """Record the lease and the block as if the general algorithm had begun them."""
    if block.state is None:
        block.owner, block.state = backend.holders.state_of(block.caller)
    lease = lease_of(block, block.owner, backend.lock)
    lease.holds = backend.first_hold
    if lease.renewal is not None:
        block.state.guard_renewal(lease)
    backend.record(block.state, lease)
    if not backend.blocks:
        lease.blocks = 0
        backend.blocks.begin(block)


def withdraw(lock: LockBase, engine: Sender, block: Any) -> None:
    """Undo the attempt of a fast block, and the block if it has begun, after an interrupt at any point."""
    backend = lock._backend
    if block.lease is not None:
        backend.blocks.forget(block)
        backend.undo(engine, block.state, None, [block.lease])
        return
    block.anchor = None
    if block.renewal is not None:
        block.renewal.stop()
    backend.undo(engine, backend.holders.current(), block.votes, [])
    if backend.queue.ticket is not None and not backend.queue.is_held_here():
        backend.queue.ticket.leave(engine, backend.queue)


def _released_lease(backend: LockBackend, block: FastBlock) -> Lease:
    lease = lease_of(block, backend.holders.number(), backend.lock)
    lease.holds, lease.release_unknown = backend.first_hold, True
    return lease


def continue_release(
    backend: LockBackend, engine: Sender, state: HolderState, block: FastBlock
) -> Generator[Step, Any, None]:
    """Evaluate the delete of a fast block, repeat it if need be, and wake the waiters."""
    return backend.release(engine, state, _released_lease(backend, block), block.release_votes)


def interrupt_release(backend: LockBackend, state: HolderState, block: FastBlock) -> None:
    """Give the caller the lease of a fast block whose delete was interrupted, so that it can be repeated."""
    lease = _released_lease(backend, block)
    backend.interrupt_release(state, lease)
    if backend.queue.waiters or backend.queue.ticket:
        backend.queue.note_release(lease)
