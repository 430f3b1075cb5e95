"""The open ``with`` blocks of threads and tasks.

A block owns the lease that it began with. Its end releases that lease and no other, in whatever thread or
task the block ends. A block can move to another thread or task when it is in a generator, such as a
dependency of a web framework, or on an exit stack. So a block is identified by its anchor: the frame or the
exit stack that contains it. It keeps its anchor alive until it ends, and anchors are compared with ``is``.

Compiled code, such as Cython's, has no frames. Its anchor is the nearest Python frame, which all tasks of a
loop may share, and which may differ at the end of the block. In that case the owner identifies the block.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from operator import attrgetter
from types import FrameType
from typing import TYPE_CHECKING, Any

from redbolt._base.interpreter import exit_stack_of, get_frame
from redbolt._locks.holders.block_fields import BlockFields
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.lease_protocol import AnyLease
from redbolt.errors import LockLost

if TYPE_CHECKING:
    from redbolt._locks.holders.callers import Caller, OwnableLock

__all__ = [
    "WRAPPER_FUNCTIONS", "Block", "anchor_of_block", "begin_block", "block_of_destroyed_task",
    "enclosing_blocks", "find_block", "forget_block", "hide_lease", "is_inside", "release_block",
    "unhide_lease",
]  # fmt: skip


class Block[LeaseT: AnyLease](BlockFields):
    """An open ``with`` block.

    Attributes:
        anchor: the frame or exit stack that identifies the block; None after its end.
        caller: the thread or task that began it.
        lease: the lease that it owns; None if an overridden or mocked ``acquire`` has reported success
            without one.
        watch: ends the block if its exit is interrupted; see `redbolt._locks.holders.with_statements`.
    """

    __slots__ = ()  # declare new fields in `redbolt._locks.holders.block_fields`

    def __init__(self, anchor: object, caller: Caller) -> None:
        self.anchor = anchor
        self.caller = caller
        self.lease: LeaseT | None = None
        self.watch: Any = None


# Functions that may sit between a ``with`` statement and the lock, in subclasses, wrappers and exit stacks.
WRAPPER_FUNCTIONS = frozenset((
    "__enter__", "__exit__", "__aenter__", "__aexit__", "enter_context",
    "enter_async_context",
))  # fmt: skip


def anchor_of_block(depth: int = 2) -> object:
    """Return the frame or exit stack that contains the ``with`` block being entered or exited. ``depth`` is
    the number of frames up to the caller of ``__enter__`` or ``__exit__``.
    """
    try:
        frame = get_frame(depth)
    except ValueError:  # the caller is compiled code, which has no Python frame
        return object()
    while frame.f_code.co_name in WRAPPER_FUNCTIONS and (outer := frame.f_back) is not None:
        if (stack := exit_stack_of(frame)) is not None:
            return stack
        frame = outer
    return frame


def _closing_frame(anchor: object) -> object:
    """If the anchor is an exit stack, return the frame that is closing it, because a lock added with ``push``
    was entered in that frame. Return any other anchor unchanged.
    """
    frame: FrameType | None = get_frame(1)
    while frame is not None and exit_stack_of(frame) is not anchor:
        frame = frame.f_back
    while frame is not None and frame.f_code.co_name in WRAPPER_FUNCTIONS:
        frame = frame.f_back
    return frame or anchor


def _can_change_caller(anchor: object) -> bool:
    """Return whether a ``with`` block in this frame or exit stack can continue in another thread or task.

    A plain function's frame cannot move. If blocks of several owners share such a frame, they are really in
    compiled code that the function calls.
    """
    resumable = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR
    return not isinstance(anchor, FrameType) or bool(anchor.f_code.co_flags & resumable)


enclosing_blocks: ContextVar[tuple[Block[Any], ...]] = ContextVar("redbolt_blocks", default=())
"""The ``with`` blocks of sync locks that enclose the current context. Blocks can end in any order, so this is
a tuple instead of a linked list.
"""
_PRUNE_THRESHOLD = 16  # with fewer enclosing blocks than this, every new block prunes the ended ones


def begin_block[LeaseT: AnyLease](
    lock: OwnableLock[LeaseT], block: Block[LeaseT], lease: LeaseT | None
) -> None:
    """Add a block to its lock's open blocks, and mark the current context as inside the block.

    Also prune blocks that ended in another context, and blocks whose lease was released, which may never end.
    With many blocks, pruning runs only when their number has doubled.
    """
    block.lease = lease
    if lease is None:
        lock._open_blocks.append(block)
    else:
        lease._open_block(block, lock._open_blocks)

    if lease is not None and block.caller.is_thread:
        outer = enclosing_blocks.get()
        # True for a power of two.
        if outer and (len(outer) < _PRUNE_THRESHOLD or not len(outer) & (len(outer) - 1)):
            outer = tuple(filter(_is_active, outer))
        enclosing_blocks.set((*outer, block))


def _is_active[LeaseT: AnyLease](block: Block[LeaseT]) -> bool:
    """Return whether a block is open, and its lease has not been released."""
    lease = block.lease
    return block.anchor is not None and lease is not None and (not lease._ended or bool(lease._found_lost))


# Cython implementation: `forget_block` in _core/steps.pxi.
def forget_block[LeaseT: AnyLease](lock: OwnableLock[LeaseT], block: Block[LeaseT]) -> None:
    """Remove a block from the open blocks of its lock and of this context. Idempotent."""
    if block in lock._open_blocks:
        if block.lease is None:
            lock._open_blocks.remove(block)
        else:
            block.lease._close_block(block, lock._open_blocks)
    block.anchor = None  # free the frame, since another context may keep the block alive

    outer = enclosing_blocks.get()
    if outer and outer[-1] is block:
        enclosing_blocks.set(outer[:-1])
    elif block in outer:
        index = outer.index(block)
        enclosing_blocks.set(outer[:index] + outer[index + 1 :])


def hide_lease[LeaseT: AnyLease](lock: OwnableLock[LeaseT], block: Block[LeaseT]) -> LeaseT | None:
    """Hide a lease from its owning thread while another thread ends its ``with`` block. Call this before
    `forget_block`, and pass the result to `unhide_lease` after the release.

    The owning thread may be serving another request by now. Incrementing the block count stops that request
    from treating the lease as its own, or re-entering it, during the release.
    """
    lease = block.lease
    if not block.caller.is_thread or not lock._is_per_caller or block.caller is lock._current_caller():
        return None
    if lease is None or lease.owner != block.caller.owner or lease.count > lease.blocks:
        return None
    lease._adjust_block_count(1)
    return lease


def unhide_lease(lease: AnyLease | None) -> None:
    """Undo `hide_lease`."""
    if lease is not None and lease.blocks:
        lease._adjust_block_count(-1)


def find_block[LeaseT: AnyLease](
    lock: OwnableLock[LeaseT], anchor: object, caller: Caller, holds_lease: bool
) -> Block[LeaseT] | None:
    """Return the block that the caller is ending, or None if there is none.

    The anchor may not match if the block was entered by a direct call or by compiled code. Then fall back to
    the caller's latest block, or to the lock's latest block unless the caller ``holds_lease`` a lease itself.
    """
    blocks = lock._open_blocks[::-1]  # a copy: other threads begin and end blocks meanwhile
    if not blocks:
        return None

    found = _find_at_anchor(blocks, anchor, caller) or _find_at_anchor(blocks, _closing_frame(anchor), caller)
    found = found or next((block for block in blocks if block.caller is caller), None)
    return blocks[0] if found is None and not holds_lease else found


def block_of_destroyed_task[LeaseT: AnyLease](
    lock: OwnableLock[LeaseT], anchor: object
) -> Block[LeaseT] | None:
    """Find the ``with`` block of a task that is being garbage-collected, when no task is running. Return None
    if the block cannot be distinguished from the lock's other blocks.
    """
    blocks = lock._open_blocks[::-1]
    if _can_change_caller(anchor):
        return _find_at_anchor(blocks, anchor, None)
    return blocks[0] if len(blocks) == 1 else None


def _find_at_anchor[LeaseT: AnyLease](
    blocks: list[Block[LeaseT]], anchor: object, caller: Caller | None
) -> Block[LeaseT] | None:
    """Return the block that the caller is ending at this anchor. ``blocks`` is ordered newest first."""
    other_callers_block = None  # the last block that another caller began at this anchor
    for block in blocks:
        if block.anchor is anchor:
            if block.caller is caller or not isinstance(anchor, FrameType):  # exit stacks unwind LIFO
                return block
            other_callers_block = other_callers_block or block

    if other_callers_block is not None and not _can_change_caller(anchor):
        return next((block for block in blocks if block.caller is caller), other_callers_block)
    return other_callers_block


def is_inside(lease: AnyLease) -> bool:
    """Return whether the current context is inside a ``with`` block that owns this lease.

    Checking the thread is not enough: a pool thread runs many requests, each in its own context, and a
    generator of another request may have left a block open.
    """
    for block in reversed(enclosing_blocks.get()):  # noqa: SIM110 - a loop takes half the instructions
        if block.lease is lease:
            return True
    return False


def release_block[LeaseT: AnyLease](
    block: Block[LeaseT],
    current: LeaseT | None,
    release: Callable[[LeaseT | None], object],
    lost_error: Callable[[LeaseT, str], LockLost],
    is_held: Callable[[LeaseT], bool] = attrgetter("held"),
) -> CallGenerator:
    """Release a ``with`` block's lease on exit. Raise ``lost_error(lease, reason)`` if the lease was lost.

    A block owns the lease that it began with. If the body released or handed over that lease and acquired a
    new one, the new lease is released instead. If the body acquired a new lease after a loss, both are
    released. ``current`` is the current lease of the block's caller. A lock's steps have a faster
    ``is_held``.
    """
    original = block.lease
    owner = block.caller.owner
    assert original is not None

    lease: LeaseT | None = original
    replacement = None
    if current is not original and current is not None and current.owner == owner and not current.blocks:
        replacement = current
    reason = ""
    if original.owner == owner and is_held(original):
        replacement = None  # the body may have acquired a further permit of a semaphore
    else:
        # The body has handed the lease over, or released it.
        if original.owner != owner or (original._ended and not original._found_lost):
            lease, replacement = replacement, None
        reason = "" if lease is None or lease.release_unknown else lease._lost_reason

    try:
        yield partial(release, lease)
    finally:
        if replacement is not None and not original.holds:
            yield partial(release, replacement)
    if reason and lease is not None:
        raise lost_error(lease, reason)
