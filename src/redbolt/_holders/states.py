"""What a caller holds through a lock, and the open ``with`` blocks.

A block owns the lease that it began with. Its end releases that lease and no other, in whatever thread or
task the block ends. A block can move to another thread or task when it is in a generator, such as a
dependency of a web framework or a test fixture. So a block is identified by the frame that contains it.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Protocol, TypeAlias

from redbolt._base import process
from redbolt._engine import Engine, engines
from redbolt._holders.loss_notifier import OnLost
from redbolt._redis.commands import Command
from redbolt._waiting.queue import lease_in_queue
from redbolt.lease import Lease, RenewalGuard, Terms

__all__ = [
    "Block", "Blocks", "HolderState", "Holders", "enter_context", "frame_of_block", "is_inside",
    "lease_of_side", "leases_of", "leave_context", "note_lone", "note_side",
]  # fmt: skip


class HolderState:
    """What one caller holds: its current lease and the number of open blocks that began here.

    Attributes:
        owner: the number of the thread; 0 for tasks, and where all threads share the state.
        label: what its tokens tell of the caller; empty until it has acquired something.
        renewal_guard: ends the renewal of the lease when this state is gone.
    """

    __slots__ = ("__weakref__", "blocks", "label", "lease", "owner", "renewal_guard")

    def __init__(self, owner: int | None = None) -> None:
        self.owner = process.owner() if owner is None else owner
        self.blocks = 0
        self.label = b""
        self.lease: Lease | None = None
        self.renewal_guard: RenewalGuard | None = None

    def guard_renewal(self, lease: Lease) -> None:
        """Have the renewal of a lease end with this state."""
        if self.renewal_guard is None:
            self.renewal_guard = RenewalGuard(lease)
        else:
            self.renewal_guard.lease = lease

    def drop(self, lease: Lease) -> None:
        """Note that the caller does not hold this lease any more."""
        guard = self.renewal_guard
        if guard is not None and guard.lease is lease:
            guard.lease = None
        if self.lease is lease:
            self.lease = None


class Holders(Protocol):
    """The possible holders of a lock, threads or tasks, and what each of them holds."""

    noun: str
    """"thread" or "task", for messages."""

    def current(self) -> HolderState:
        """The state of the caller, for reading only."""

    def number(self) -> int:
        """The number of the caller; 0 if it cannot hold a lock."""

    def is_inside(self, lease: Lease) -> bool:
        """Whether the caller runs inside the block that began with this lease of its thread or task."""

    def listener(self, on_lost: OnLost) -> OnLost:
        """A callback for the thread that detects a loss. It calls ``on_lost``."""

    def guard_renewal(self, state: HolderState, lease: Lease) -> None:
        """Have the renewal of a lease end with its holder."""


class Block:
    """An open ``with`` block.

    Attributes:
        frame: the frame that contains it.
        owner: the number of the thread or task that began it.
        state: the holder state that had the lease when the block began.
        lease: the lease that it owns.
        terms: the terms on which the lease was acquired.
        outer: the enclosing block in the same context.
    """

    __slots__ = ("frame", "lease", "outer", "owner", "state", "terms")

    def __init__(self, frame: int, owner: int, state: HolderState, lease: Lease, terms: Terms) -> None:
        self.frame = frame
        self.owner = owner
        self.state = state
        self.lease = lease
        self.terms = terms
        self.outer: Block | None = None


_ENDS = frozenset(("__enter__", "__exit__", "__aenter__", "__aexit__", "speak", "_awaited"))


def frame_of_block() -> int:
    """The frame with the ``with`` statement that called the caller, possibly through a derived class."""
    frame = sys._getframe(2)
    while frame.f_code.co_name in _ENDS and frame.f_back is not None:
        frame = frame.f_back
    return id(frame)


_innermost: ContextVar[Block | None] = ContextVar("redbolt_block", default=None)


class Blocks:
    """The open blocks of one lock object.

    Attributes:
        overrun: by owner, leases that ended before they were released, while another holder has the lock.
    """

    __slots__ = ("_open", "overrun")

    def __init__(self) -> None:
        self._open: list[Block] = []
        self.overrun: dict[int, Lease] = {}

    def __bool__(self) -> bool:
        return bool(self._open)

    def begin(self, block: Block) -> None:
        """Add a block."""
        block.lease.blocks += 1
        block.lease.special = True
        block.state.blocks += 1
        self._open.append(block)

    def end(self, frame: int, owner: int, state: HolderState) -> Block | None:
        """Find the block that ends and remove it. None if there is none.

        A block that was entered by a direct call, without a ``with`` statement, cannot be found by its frame.
        It is the last block of the caller, or the last of all blocks if the caller holds nothing itself.
        """
        blocks = self._open
        found = self.end_of(frame)
        if found is None:
            found = next((block for block in reversed(blocks) if block.owner == owner), None)
        if found is None and blocks and state.lease is None:
            found = blocks[-1]
        if found is not None:
            self.forget(found)
        return found

    def end_of(self, frame: int) -> Block | None:
        """Find the block in this frame and remove it."""
        found = next((block for block in reversed(self._open) if block.frame == frame), None)
        if found is not None:
            self.forget(found)
        return found

    def forget(self, block: Block) -> None:
        """Remove a block that has ended. May be called again."""
        if block in self._open:
            self._open.remove(block)
            block.lease.blocks = max(0, block.lease.blocks - 1)
            block.state.blocks -= 1


def enter_context(block: Block) -> None:
    """Code that runs in this context from now on runs inside the block."""
    outer = _innermost.get()
    while outer is not None and outer.lease.ended:
        outer = outer.outer  # it has ended in another context
    block.outer = outer
    _innermost.set(block)


def leave_context(block: Block) -> None:
    """Undo `enter_context`, if this is still the context in which the block began."""
    if _innermost.get() is block:
        _innermost.set(block.outer)


def is_inside(lease: Lease) -> bool:
    """Whether the caller runs inside a block with that lease. Thread pools run many requests in one thread,
    each in its own context: a generator of another request may have an open block there.
    """
    block = _innermost.get()
    while block is not None:
        if block.lease is lease:
            return True
        block = block.outer
    return False


# ---- leases by lock name ----

Place: TypeAlias = tuple[frozenset[tuple[tuple[str, int], int]], bytes, int]
_lone: weakref.WeakValueDictionary[Place, Lease] = weakref.WeakValueDictionary()


def _servers(engine: Engine) -> frozenset[tuple[tuple[str, int], int]]:
    return frozenset([(node.identity, node.db) for node in engine.nodes])


def note_lone(engine: Engine, command: Command, lease: Lease) -> None:
    """Record the lease of a lock that does not use the queue of its name."""
    _lone[_servers(engine), lease.key, command.index] = lease


_sides: weakref.WeakValueDictionary[tuple[Engine, bytes, int, int], Lease] = weakref.WeakValueDictionary()


def note_side(engine: Engine, command: Command, lease: Lease) -> None:
    """Record the lease of one side of a read-write lock, so that its owner is known on the other side."""
    _sides[engine, lease.key, command.index, lease.owner] = lease


def lease_of_side(engine: Engine, key: bytes, command: Command, owner: int) -> Lease | None:
    """The valid lease that a caller has on the side of a read-write lock that ``command`` acquires."""
    lease = _sides.get((engine, key, command.index, owner))
    return lease if lease is not None and lease.held and lease.owner == owner else None


def leases_of(engine: Engine, key: bytes, command: Command) -> Iterator[Lease]:
    """The leases by which this process holds a lock name on these servers, however the servers' addresses are
    written.
    """
    servers = _servers(engine)
    lease = _lone.get((servers, key, command.index))
    if lease is not None:
        yield lease
    for other in engines():
        if other is engine or _servers(other) == servers:
            lease = lease_in_queue(other, key, command)
            if lease is not None:
                yield lease
