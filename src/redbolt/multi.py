"""Several locks that a thread acquires together."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Literal, Self, TypeVar, overload

from redbolt._base import process
from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run
from redbolt._holders.blocks import Block, Blocks, anchor_of_block, enter_context
from redbolt._holders.calls import make_calls
from redbolt._holders.multi_blocks import begin_blocks, end_blocks
from redbolt._lock.multi import Member, MultiBase, undo_of
from redbolt._lock.sync import SyncLock
from redbolt._transaction.keys import Key
from redbolt._transaction.sync import SyncTransaction, update
from redbolt._transaction.transaction import Transaction

__all__ = ["MultiLock"]

T = TypeVar("T")


class MultiLock(MultiBase[SyncLock]):
    """Several locks that a thread holds together or not at all.

        stock, coupon = redbolt.Lock(url, "stock:42", 10), redbolt.Lock(url, "coupon:7", 10)
        with redbolt.MultiLock(stock, coupon):
            ...

    Up to six locks of the class `Lock` on one server, in a cluster in one slot, with equal settings, cost one
    round trip if they are free. All others are acquired one after the other, in an order that is the same in
    all processes that use the same addresses. So two multi-locks never wait for each other, whatever the
    order of their arguments.

    Args:
        locks: locks of any classes and on any servers.
        blocking: whether `acquire` waits while one of them is taken. Default True.
        blocking_timeout: longest waiting time in seconds for all of them together. None (the default): no
            limit.

    Raises:
        ValueError, TypeError: there is no lock, one is not a lock for threads, or one is named twice.
    """

    __slots__ = ()

    _of = SyncLock
    _run = staticmethod(run)

    def _members(self) -> list[Member]:
        process.check_process()
        found = []
        for lock in self.locks:
            state = lock._current()
            found.append(Member(lock._lock_state, state, state.owner or process.owner()))
        return found

    def acquire(self, blocking: bool | None = None, blocking_timeout: Seconds | None = None) -> bool:
        """Acquire all locks, or none.

        Args:
            blocking, blocking_timeout: as in the constructor, for this call.

        Returns:
            Whether the caller holds them now.

        Raises:
            LockError, NodesUnavailable, SetupError: as by `Lock.acquire`. Nothing is held then.
        """
        locks, members = self.locks, self._members()
        engines = [lock._engine for lock in locks]
        undos = list(map(undo_of, engines, members))
        calls = self._acquiring(
            engines,
            members,
            self._limits(blocking, blocking_timeout),
            acquire=lambda index, blocking, left: locks[index].acquire(None, blocking, left),
            release=lambda index: locks[index].release(),
        )
        try:
            acquired: bool = make_calls(calls)
            return acquired
        except BaseException:  # an interrupt may come between the calls
            for undo in undos:
                undo()
            raise

    def release(self) -> None:
        """Release all locks.

        Raises:
            LockNotOwned, LockLost, ReleaseUnconfirmed: as by `Lock.release`, for the first lock with a
                problem. The others are released.
        """
        members, engines = self._members(), [lock._engine for lock in self.locks]
        make_calls(self._releasing(engines, members, lambda index: self.locks[index].release()))

    def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Extend the lease of each lock; see `Lock.extend`.

        Args:
            additional_time, replace_ttl: as for `Lock.extend`.

        Returns:
            True.

        Raises:
            LockNotOwned, LockLost, NodesUnavailable: as by `Lock.extend`. Some leases may be extended.
        """
        return all(lock.extend(additional_time, replace_ttl) for lock in self.locks)

    def locked(self) -> bool:
        """Ask the servers whether one of the locks is held, so that an attempt to acquire all would fail."""
        return any(lock.locked() for lock in self.locks)

    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[False] | None = None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> SyncTransaction[bytes]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[True],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> SyncTransaction[str]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: bool | None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> SyncTransaction[bytes | str]: ...  # fmt: skip
    def transaction(
        self,
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> SyncTransaction:
        """Return a transaction under all of the locks; see `redbolt.Lock.transaction`.

        Raises:
            ValueError, TypeError: the locks are not on one server or in one slot, or one has no transactions.
        """
        return SyncTransaction(self._call(keys, decode, self._limits(blocking, blocking_timeout)))

    @overload
    def update(
        self, function: Callable[[Transaction[bytes]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
        decode: Literal[False] | None = None,
    ) -> T: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: Literal[True],
    ) -> T: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[bytes | str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: bool | None,
    ) -> T: ...  # fmt: skip
    def update(
        self,
        function: Callable[[Transaction], T],
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> T:
        """Run a function as a transaction under all of the locks. See `redbolt.Lock.update`.

        Raises:
            ValueError, TypeError: as by `transaction`.
        """
        return update(function, self._call(keys, decode, self._limits(blocking, blocking_timeout)))

    def _acquire_or_raise(self, *limits: Any) -> None:
        if not self.acquire(*limits):
            raise self._timeout()

    def __enter__(self) -> Self:
        members = self._members()
        undos = [undo_of(member.lock_state.engine, member) for member in members]
        begun: dict[Block, Blocks] = {}
        try:
            self._acquire_or_raise()
            begin_blocks(anchor_of_block(), members, begun)
            for block in begun:
                enter_context(block)
            return self
        except BaseException:  # an interrupt may come after the acquire
            for block, blocks in begun.items():
                blocks.forget(block)
            for undo in undos:
                undo()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        make_calls(end_blocks(anchor_of_block(), self._members(), error, self.release, self._end))

    def _end(self, index: int, block: Block | None) -> None:
        lock = self.locks[index]
        return lock.release() if block is None else lock._end(block)
