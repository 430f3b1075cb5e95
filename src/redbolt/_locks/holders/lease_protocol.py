"""The common interface of Redis leases and of claims, their equivalent on ZooKeeper and SQL databases."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Sized

    from redbolt._locks.holders.blocks import Block
    from redbolt._locks.holders.callers import Caller, OwnableLock, ReentryName

__all__ = ["AnyLease", "StoredLease"]


class StoredLease:
    """The base class of `Lease` and `Claim`. It tracks where the lease is stored, and how many ``with``
    blocks own it.

    Each method changes the lease and then the collection, with no call in between: a signal handler may
    raise after a call, and by then both must have changed.
    """

    if not TYPE_CHECKING:  # mypy does not see that the subclasses store the fields
        __slots__ = ()

    owner: int
    blocks: int
    _caller: Caller
    _holder_key: int | ReentryName

    def _store(self, caller: Caller, leases: dict[Any, Any], key: int | ReentryName) -> None:
        """Assign this lease to ``caller``, and store it in ``leases`` (the caller's or the lock's dict)."""
        self._caller = caller
        self._holder_key = key
        leases[key] = self

    def _note_retrying_owner(self, owner: int) -> None:
        """Give a semaphore's permit to the caller whose release has failed, so that only it can retry."""
        self.owner = owner

    def _open_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None:
        """Increment this lease's count of ``with`` blocks, and add the block to its lock's open blocks."""
        self.blocks += 1
        open_blocks.append(block)

    def _close_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None:
        """Reverse `_open_block`. The count may already be 0 if another owner has adopted the lease."""
        if self.blocks:
            self.blocks -= 1
        open_blocks.remove(block)

    def _adjust_block_count(self, change: int) -> None:
        """Adjust the ``with`` block count without opening a block;
        see `redbolt._locks.holders.blocks.hide_lease`.
        """
        self.blocks += change


class AnyLease(Protocol):
    """A `redbolt.Lease` or a `_locks.sessions.claims.Claim`. In this package, "lease" stands for both.

    Attributes:
        key: the lock's name on the servers.
        acquired_ns: when the lease was acquired.
        owner: the number of the thread or task that holds it.
        count: the reentrancy count: the number of acquires not yet released.
        blocks: how many of these acquires belong to open ``with`` blocks.
        release_unknown: whether a release has begun whose result is unknown.
        _caller, _holder_key: where the lease is stored; see `redbolt._locks.holders.callers.store_lease`.
    """

    key: bytes
    acquired_ns: int
    owner: int
    count: int
    blocks: int
    release_unknown: bool
    _caller: Caller
    _holder_key: int | ReentryName

    def _store(self, caller: Caller, leases: dict[Any, Any], key: int | ReentryName) -> None: ...

    def _open_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None: ...

    def _close_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None: ...
    def _adjust_block_count(self, change: int) -> None: ...

    @property
    def held(self) -> bool:
        """Whether the lease is valid, by the local clock."""

    @property
    def _ended(self) -> bool:
        """Whether the lease was released, handed off or found lost."""

    @property
    def _inherited(self) -> bool:
        """Whether it was acquired by a parent process, before a fork."""

    @property
    def _found_lost(self) -> str | bool:
        """Truthy (True or the reason) if a loss was detected. Expiry by the local clock does not count."""

    @property
    def _lost_reason(self) -> str:
        """Why the lease was lost; empty if it was not."""

    @property
    def _lock_object(self) -> OwnableLock[Any] | None:
        """The lock object that the lease belongs to; None if that is unknown."""

    @property
    def holds(self) -> Sized | bool | None:
        """Truthy if the lease is reentrant and may have nested acquires."""
