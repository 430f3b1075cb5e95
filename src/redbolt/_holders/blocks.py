"""The open ``with`` blocks of threads and tasks.

A block owns the lease that it began with. Its end releases that lease and no other, in whatever thread or
task the block ends. A block can move to another thread or task when it is in a generator, such as a
dependency of a web framework, or on an exit stack. So a block is identified by its anchor: the frame or the
exit stack that contains it. It keeps its anchor alive until it ends, and anchors are compared with ``is``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from contextvars import ContextVar
from functools import partial
from types import FrameType

from redbolt._holders.calls import Calls
from redbolt._holders.states import HolderState
from redbolt.errors import LockLost
from redbolt.lease import Lease, Terms

__all__ = [
    "BETWEEN",
    "Block",
    "Blocks",
    "anchor_of_block",
    "enter_context",
    "innermost",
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
        outer: the enclosing block in the same context.
    """

    __slots__ = ("anchor", "lease", "outer", "owner", "state", "terms")

    def __init__(self, anchor: object, owner: int, state: HolderState, lease: Lease, terms: Terms) -> None:
        self.anchor = anchor
        self.owner = owner
        self.state = state
        self.lease = lease
        self.terms = terms
        self.outer: Block | None = None


# Functions between a ``with`` statement and the lock: those of derived classes, wrappers and exit stacks.
BETWEEN = frozenset((
    "__enter__", "__exit__", "__aenter__", "__aexit__", "enter_context",
    "enter_async_context",
))  # fmt: skip


def anchor_of_block(depth: int = 2) -> object:
    """The anchor of the block that the caller, a method such as ``__enter__``, begins or ends. ``depth``
    counts the frames up to that method's caller.
    """
    frame = sys._getframe(depth)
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


innermost: ContextVar[Block | None] = ContextVar("redbolt_block", default=None)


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

        A block that was entered by a direct call, without a ``with`` statement, cannot be found by an anchor.
        It is the last block of the caller, or the last of all blocks if the caller holds nothing itself.
        """
        found = self.end_of(anchor) or self.end_of(_frame_around(anchor))
        if found is not None:
            return found
        blocks = self._open.copy()
        found = next((block for block in reversed(blocks) if block.owner == owner), None)
        if found is None and blocks and state.lease is None:
            found = blocks[-1]
        if found is not None:
            self.forget(found)
        return found

    def find(self, anchor: object) -> Block | None:
        """The last block with this anchor."""
        for block in self._open[::-1]:  # a copy: other threads begin and end blocks meanwhile
            if block.anchor is anchor:
                return block
        return None

    def end_of(self, anchor: object) -> Block | None:
        """Find the block with this anchor and remove it."""
        found = self.find(anchor)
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


def enter_context(block: Block) -> None:
    """Code that runs in this context from now on runs inside the block."""
    outer = innermost.get()
    while outer is not None and (outer.anchor is None or (outer.lease is not None and outer.lease.ended)):
        outer = outer.outer  # it has ended in another context
    block.outer = outer
    innermost.set(block)


def leave_context(block: Block) -> None:
    """Undo `enter_context`, if this is still the context in which the block began."""
    if innermost.get() is block:
        innermost.set(block.outer)


def is_inside(lease: Lease) -> bool:
    """Whether the caller runs inside a block with that lease. Thread pools run many requests in one thread,
    each in its own context: a generator of another request may have an open block there.
    """
    block = innermost.get()
    while block is not None:
        if block.lease is lease:
            return True
        block = block.outer
    return False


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
