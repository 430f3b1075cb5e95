"""Implements a multi-lock's ``with`` statement on any backend, by opening one `Block` on each member lock."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from types import MethodType
from typing import Any, Protocol

from redbolt._locks.holders.blocks import (
    Block,
    begin_block,
    find_block,
    forget_block,
    hide_lease,
    unhide_lease,
)
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.callers import Caller, OwnableLock, lease_for_block, lease_of
from redbolt._locks.holders.lease_protocol import AnyLease
from redbolt._locks.holders.multi import release_all
from redbolt._locks.holders.with_statements import watch_block
from redbolt.errors import LockError

__all__ = ["begin_blocks", "end_blocks", "remove_watches"]


class _MultiLock(Protocol):
    """The multi-lock methods that `end_blocks` calls."""

    def release(self) -> Any: ...
    def _report_release_error(self, release_error: LockError, error: BaseException | None) -> None: ...


def begin_blocks[LeaseT: AnyLease](
    anchor: object, locks: Sequence[OwnableLock[LeaseT]], caller: Caller, bound_exit: MethodType | None
) -> None:
    """Open a `Block` on each lock that was just acquired. ``bound_exit`` is the statement's bound exit
    method.
    """
    for lock in locks:
        block: Block[LeaseT] = Block(anchor, caller)
        begin_block(lock, block, lease_for_block(lock, caller))
        watch_block(bound_exit, lock, block)


def end_blocks[LeaseT: AnyLease](
    anchor: object,
    locks: Sequence[OwnableLock[LeaseT]],
    caller: Caller,
    error: BaseException | None,
    multi: _MultiLock,
    end_member_block: Callable[[Any, Block[LeaseT] | None], Any],
    ended: Sequence[Block[LeaseT]] = (),
) -> CallGenerator:
    """End the block of each lock, and release its lease.

    Args:
        anchor: identifies the blocks.
        locks: the locks.
        caller: the thread or task that ends them.
        error: the exception of the ``with`` statement's body.
        multi: the multi-lock. Its ``release``, which a subclass may extend, is used if the caller still holds
            the leases of all blocks.
        end_member_block: releases the lease of one lock's block, if ``multi.release`` cannot be used.
        ended: the blocks that the caller has already ended by `end_sole_block`, from the last lock backwards.
    """
    blocks: dict[int, Block[LeaseT] | None] = dict(zip(reversed(range(len(locks))), ended, strict=False))
    holds_all = True
    hidden: list[LeaseT | None] = []
    for index, lock in reversed(list(enumerate(locks[: len(locks) - len(ended)]))):
        steps = lock._lock_steps
        blocks[index] = None if steps is None else steps.end_sole_block(lock, caller)
        if blocks[index] is not None:
            continue

        lease = lease_of(lock, caller)
        block = blocks[index] = find_block(lock, anchor, caller, lease is not None)
        if block is None:
            continue
        hidden.append(hide_lease(lock, block))
        forget_block(lock, block)
        if (block_lease := block.lease) is not None:
            holds_all &= block_lease is lease and block_lease.owner == caller.owner and block_lease.held

    try:
        if holds_all:
            yield multi.release
        else:
            yield from release_all(
                [tuple(sorted(blocks))], None, lambda index: end_member_block(locks[index], blocks[index])
            )
    except LockError as release_error:
        remove_watches(blocks.values())
        multi._report_release_error(release_error, error)
    finally:
        for lease in hidden:
            unhide_lease(lease)
    remove_watches(blocks.values())


def remove_watches[LeaseT: AnyLease](blocks: Iterable[Block[LeaseT] | None]) -> None:
    """Cancel the interrupt cleanup of blocks whose exit has completed; see
    `redbolt._locks.holders.with_statements`.
    """
    for block in blocks:
        if block is not None:
            block.watch = None
