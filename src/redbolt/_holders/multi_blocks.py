"""The ``with`` block of a multi-lock on any backend, which is one block on each of its locks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from redbolt._holders.blocks import Block, Blocks, leave_context
from redbolt._holders.calls import Calls
from redbolt._holders.multi import release_all
from redbolt._holders.released_at_end import report_release_error
from redbolt._holders.states import HolderState
from redbolt.errors import LockError
from redbolt.lease import Terms

__all__ = ["begin_blocks", "end_blocks"]


class BlockMember(Protocol):
    """One of the locks, and what the caller holds through it; see `Block`."""

    @property
    def blocks(self) -> Blocks: ...
    @property
    def owner(self) -> int: ...
    @property
    def state(self) -> HolderState: ...
    @property
    def terms(self) -> Terms: ...
    def valid_lease(self) -> object: ...


def begin_blocks(anchor: object, members: Sequence[BlockMember], begun: dict[Block, Blocks]) -> None:
    """Begin a block for each lock that the caller has just acquired. Each is first added to ``begun``, so
    that an interrupt can undo it.
    """
    for member in members:
        if (lease := member.state.lease) is not None:  # a mocked acquire leaves no lease
            block = Block(anchor, member.owner, member.state, lease, member.terms)
            begun[block] = blocks = member.blocks
            blocks.begin(block)


def end_blocks(
    anchor: object,
    members: Sequence[BlockMember],
    error: BaseException | None,
    release: Callable[[], Any],
    end_one: Callable[[int, Block | None], Any],
) -> Calls:
    """End the block of each lock, and release its lease.

    Args:
        anchor: identifies the blocks.
        members: the locks.
        error: the exception of the ``with`` statement's body.
        release: the multi-lock's method, which a subclass may extend. It is used if the caller still holds
            the leases of all blocks.
        end_one: otherwise releases what the block of the lock with this index owns.
    """
    blocks = [member.blocks.end(anchor, member.owner, member.state) for member in members]
    for block in filter(None, reversed(blocks)):
        leave_context(block)
    pairs = zip(members, blocks, strict=True)
    try:
        if all(block is None or block.lease is member.valid_lease() for member, block in pairs):
            yield release
        else:
            yield from release_all([tuple(range(len(blocks)))], None, lambda at: end_one(at, blocks[at]))
    except LockError as problem:
        report_release_error(problem, error)
