"""The open ``with`` blocks of threads and tasks.

A block owns the lease that it began with. Its end releases that lease and no other, in whatever thread or
task the block ends. A block can move to another thread or task when it is in a generator, such as a
dependency of a web framework, or on an exit stack. So a block is identified by its anchor: the frame or the
exit stack that contains it. It keeps its anchor alive until it ends, and anchors are compared with ``is``.

Compiled code, such as Cython's, has no frames. Its anchor is the nearest Python frame, which all tasks of a
loop may share, and which may be another one at the end of the block. There the owner identifies the block.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from contextvars import ContextVar
from functools import partial
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from types import FrameType
from typing import Any

from redbolt._holders.calls import Calls
from redbolt._holders.states import HolderState
from redbolt.errors import LockLost
from redbolt.lease import Lease, Terms

__all__ = [
    "BETWEEN",
    "Block",
    "Blocks",
    "anchor_of_block",
    "enclosing",
    "enter_context",
    "is_inside",
    "leave_context",
    "release_block",
]


class Block:
    """An open ``with`` block.

    Attributes:
        anchor: what identifies it; None after its end.
        owner: the number of the thread or task that began it.
        state: the holder state that had the lease when the block began.
        lease: the lease that it owns.
        terms: the terms on which the lease was acquired.
    """

    __slots__ = ("anchor", "lease", "owner", "state", "terms")

    def __init__(self, anchor: object, owner: int, state: HolderState, lease: Lease, terms: Terms) -> None:
        self.anchor = anchor
        self.owner = owner
        self.state = state
        self.lease = lease
        self.terms = terms


# Functions between a ``with`` statement and the lock: those of derived classes, wrappers and exit stacks.
BETWEEN = frozenset((
    "__enter__", "__exit__", "__aenter__", "__aexit__", "enter_context",
    "enter_async_context",
))  # fmt: skip


def anchor_of_block(depth: int = 2) -> object:
    """The anchor of the block that the caller, a method such as ``__enter__``, begins or ends. ``depth``
    counts the frames up to that method's caller.
    """
    try:
        frame = sys._getframe(depth)
    except ValueError:  # only compiled code is above the method
        return object()
    while frame.f_code.co_name in BETWEEN and frame.f_back is not None:
        if (stack := _exit_stack_of(frame)) is not None:
            return stack
        frame = frame.f_back
    return frame


def _exit_stack_of(frame: FrameType) -> object:
    """The anchor of the exit stack whose method runs in a frame, or None. It is the stack's collection of
    callbacks, because ``pop_all`` moves that to another stack.
    """
    stack = frame.f_locals.get("self") if frame.f_globals.get("__name__") == "contextlib" else None
    if isinstance(stack, (ExitStack, AsyncExitStack)):
        return getattr(stack, "_exit_callbacks", stack)
    return None


def _frame_around(anchor: object) -> object:
    """The frame that is closing an exit stack: a lock that was added by ``push`` was entered there. Any other
    anchor is returned unchanged.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and _exit_stack_of(frame) is not anchor:
        frame = frame.f_back
    while frame is not None and frame.f_code.co_name in BETWEEN:
        frame = frame.f_back
    return frame or anchor


def _can_move(anchor: object) -> bool:
    """Whether another thread or task can continue what an anchor stands for. The frame of a plain function
    cannot move: if it has blocks of several owners, it only runs their compiled code.
    """
    resumable = CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR
    return not isinstance(anchor, FrameType) or bool(anchor.f_code.co_flags & resumable)


enclosing: ContextVar[tuple[Any, ...]] = ContextVar("redbolt_blocks", default=())
"""The blocks, fast or not, that a context runs in. They end in any order, so none refers to another."""
_FEW = 16


class Blocks:
    """The open blocks of one lock object.

    Attributes:
        expired_holders: by owner, leases that ended before they were released, while another holder has the
            lock.
    """

    __slots__ = ("_open", "expired_holders")

    def __init__(self) -> None:
        self._open: list[Block] = []
        self.expired_holders: dict[int, Lease] = {}

    def __bool__(self) -> bool:
        return bool(self._open)

    def begin(self, block: Block) -> None:
        """Add a block."""
        block.lease.blocks += 1
        block.state.blocks += 1
        self._open.append(block)

    def end(self, anchor: object, owner: int, state: HolderState) -> Block | None:
        """Find the block that ends and remove it. None if there is none.

        A block that was entered by a direct call or by compiled code may not be found by an anchor. It is the
        last block of the caller, or else the last of all blocks if the caller holds nothing itself.
        """
        blocks = self._open[::-1]  # a copy: other threads begin and end blocks meanwhile
        found = _find(blocks, anchor, owner) or _find(blocks, _frame_around(anchor), owner)
        found = found or next((block for block in blocks if block.owner == owner), None)
        if found is None and blocks and state.lease is None:
            found = blocks[0]
        if found is not None:
            self.forget(found)
        return found

    def end_of(self, anchor: object) -> Block | None:
        """As `end`, for a task that is being destroyed. None if its block cannot be told from the others."""
        blocks = self._open[::-1]
        found = _find(blocks, anchor, 0) if _can_move(anchor) else blocks[0] if len(blocks) == 1 else None
        if found is not None:
            self.forget(found)
        return found

    def forget(self, block: Block) -> None:
        """Remove a block that has ended. May be called again."""
        if block in self._open:
            self._open.remove(block)
            block.lease.blocks = max(0, block.lease.blocks - 1)
            block.state.blocks -= 1
        block.anchor = None  # a context may still refer to the block


def _find(blocks: list[Block], anchor: object, owner: int) -> Block | None:
    """The block that a caller ends at this anchor, of ``blocks`` from the last to the first."""
    foreign = None
    for block in blocks:
        if block.anchor is anchor:
            if block.owner == owner or not isinstance(anchor, FrameType):  # a stack ends its last block
                return block
            foreign = foreign or block
    if foreign is not None and not _can_move(anchor):
        return next((block for block in blocks if block.owner == owner), foreign)
    return foreign


def enter_context(block: Block) -> None:
    """Code that runs in this context from now on runs inside the block. Blocks that have ended in another
    context are dropped, and so are those whose lease was released: they may never end. Among many blocks,
    they are looked for only when the number has doubled.
    """
    blocks = enclosing.get()
    if blocks and (len(blocks) < _FEW or not len(blocks) & (len(blocks) - 1)):
        blocks = tuple(filter(_is_current, blocks))
    enclosing.set((*blocks, block))


def _is_current(block: Block) -> bool:
    lease = block.lease
    return block.anchor is not None and (lease is None or not lease.ended or bool(lease.found_lost))


def leave_context(block: Block) -> None:
    """Undo `enter_context`, if the block began in this context."""
    blocks = enclosing.get()
    if blocks and blocks[-1] is block:
        enclosing.set(blocks[:-1])
    elif block in blocks:
        at = blocks.index(block)
        enclosing.set(blocks[:at] + blocks[at + 1 :])


def is_inside(lease: Lease) -> bool:
    """Whether the caller runs inside a block with that lease. Thread pools run many requests in one thread,
    each in its own context: a generator of another request may have an open block there.
    """
    return any(block.lease is lease for block in reversed(enclosing.get()))


def release_block(
    block: Block,
    release: Callable[[HolderState, Lease | None, Terms | None], object],
    lost_error: Callable[[str], LockLost],
) -> Calls:
    """Release what a block owns at its end, and raise ``lost_error(reason)`` if that was lost meanwhile."""
    lease, later = _leases_of(block)
    lost = "" if lease is None or lease.release_unknown else lease.lost_reason
    try:
        yield partial(release, block.state, lease, block.terms)
    finally:
        if later is not None:
            yield partial(release, block.state, later, None)
    if lost:
        raise lost_error(lost)


def _leases_of(block: Block) -> tuple[Lease | None, Lease | None]:
    """Return the leases that the end of a ``with`` block releases. The first is the lease that the
    block began with, or if that was released or handed over inside the block, the lease that the caller
    acquired there instead. The second is a lease that the caller acquired there after a loss.
    """
    lease, current = block.lease, block.state.lease
    later = None
    if current is not lease and current is not None and current.owner == block.owner and not current.blocks:
        later = current
    if lease.owner != block.owner or (lease.ended and not lease.found_lost):
        return later, None
    return lease, None if lease.holds else later
