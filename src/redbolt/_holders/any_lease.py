"""What a lease on Redis and a claim on ZooKeeper or an SQL database have in common."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Sized

    import typing_extensions

    from redbolt._holders.blocks import Block
    from redbolt._holders.callers import Caller, Name
    from redbolt.lease import Lease

__all__ = ["AnyLease", "LeaseT", "StoredLease"]


class StoredLease:
    """The base class of both lease types. It tracks where the lease is stored and how many blocks own it.

    Each method changes the lease and then the collection, with no call in between: a signal handler may
    raise after a call, and by then both must have changed.
    """

    if not TYPE_CHECKING:  # mypy does not see that the subclasses store the fields
        __slots__ = ()

    blocks: int
    _caller: Caller
    _holder_key: int | Name

    def _store(self, caller: Caller, leases: dict[Any, Any], key: int | Name) -> None:
        """Assign this lease to ``caller``, and store it in ``leases`` (the caller's or the lock's dict)."""
        self._caller = caller
        self._holder_key = key
        leases[key] = self

    def _open_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None:
        """Count a block that owns this lease, and add it to the open blocks of its lock."""
        self.blocks += 1
        open_blocks.append(block)

    def _close_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None:
        """Undo `_open_block`. A lease that was adopted meanwhile no longer counts the block."""
        if self.blocks:
            self.blocks -= 1
        open_blocks.remove(block)

    def _count_blocks(self, change: int) -> None:
        """Change only the block count; see `redbolt._holders.blocks.hide_lease`."""
        self.blocks += change


class AnyLease(Protocol):
    """A `redbolt.Lease` or a `redbolt._sessions.claims.Claim`. In this package, "lease" stands for both.

    Attributes:
        key: the lock's name on the servers.
        acquired_ns: when it was acquired.
        owner: the number of the thread or task that holds it.
        count: how often it was acquired and not released.
        blocks: how many of these holds belong to open ``with`` blocks.
        release_unknown: whether a release has begun whose result is unknown.
        _caller, _holder_key: where it is stored; see `redbolt._holders.callers.store_lease`.
    """

    key: bytes
    acquired_ns: int
    owner: int
    count: int
    blocks: int
    release_unknown: bool
    _caller: Caller
    _holder_key: int | Name

    def _store(self, caller: Caller, leases: dict[Any, Any], key: int | Name) -> None: ...

    def _open_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None: ...

    def _close_block(self, block: Block[Any], open_blocks: list[Block[Any]]) -> None: ...
    def _count_blocks(self, change: int) -> None: ...

    @property
    def held(self) -> bool:
        """Whether the lease is valid, by the local clock."""

    @property
    def ended(self) -> bool:
        """Whether the lease was released, handed off or found lost."""

    @property
    def found_lost(self) -> str | bool:
        """True, or the reason, if the lease was found lost other than by the local clock."""

    @property
    def lost_reason(self) -> str:
        """Why the lease was lost; empty if it was not."""

    @property
    def holds(self) -> Sized | bool | None:
        """True, or not empty, if the lease may be held more than once."""


# Without a type argument, `Block` and `Owned` use a Redis lease. TypeVar defaults need Python 3.13.
if TYPE_CHECKING:
    LeaseT = typing_extensions.TypeVar("LeaseT", bound=AnyLease, default=Lease)
else:
    LeaseT = TypeVar("LeaseT", bound=AnyLease)
