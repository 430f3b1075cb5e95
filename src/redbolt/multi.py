"""Several locks that a thread acquires together."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar

from redbolt._base import process
from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run
from redbolt._holders.blocks import Block, anchor_of_block, enter_context, leave_context
from redbolt._holders.calls import make_calls
from redbolt._holders.multi import Group, Operations, acquire_all, release_all
from redbolt._holders.released_at_end import report_release_error
from redbolt._lock.multi import (
    Member,
    MultiBase,
    begin_blocks,
    end_blocks,
    holds_blocks,
    refresh,
    release_at_once,
    take_at_once,
    undo_of,
)
from redbolt._lock.sync import SyncLock
from redbolt._transaction.keys import Key
from redbolt._transaction.sync import SyncTransaction, update
from redbolt._transaction.transaction import Transaction
from redbolt.errors import LockError

__all__ = ["MultiLock"]

T = TypeVar("T")


class MultiLock(MultiBase[SyncLock]):
    """Several locks that a thread holds together or not at all.

        stock, coupon = redbolt.Lock(url, "stock:42", 10), redbolt.Lock(url, "coupon:7", 10)
        with redbolt.MultiLock(stock, coupon):
            ...

    Up to six locks of the class `Lock` on one server, in a cluster in one slot, with equal settings, cost one
    round trip if they are free. All others are acquired one after the other, in an order that is the same in
    all processes that name the servers alike. So two multi-locks never wait for each other, whatever the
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

    def _members(self, group: Iterable[int]) -> list[Member]:
        process.check_process()
        found = []
        for lock in [self.locks[index] for index in group]:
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
        locks = self.locks

        def at_once(group: Group) -> bool:
            engine = locks[group[0]]._engine
            return run(take_at_once(engine, self._members(group)), engine, self._client_error)

        def refreshed(index: int, age_ns: int) -> bool:
            engine = locks[index]._engine
            return run(refresh(engine, every[index], age_ns), engine, self._client_error)

        every = self._members(range(len(locks)))
        undos = [undo_of(lock._engine, member) for lock, member in zip(locks, every, strict=True)]
        operations = Operations(
            lambda index, blocking, left: locks[index].acquire(None, blocking, left),
            lambda index: locks[index].release(),
            lambda index: every[index].is_kept(),
            refreshed,
            at_once,
        )
        limits = self._limits(blocking, blocking_timeout)
        try:
            acquired: bool = make_calls(acquire_all(self.groups, operations, limits))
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
        locks = self.locks

        def at_once(group: Group) -> bool:
            engine = locks[group[0]]._engine
            return run(release_at_once(engine, self._members(group)), engine, self._client_error)

        make_calls(release_all(self.groups, at_once, lambda index: locks[index].release()))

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
        acquire = partial(self._acquire_or_raise, *self._limits(blocking, blocking_timeout))
        return SyncTransaction(self._call(keys, decode, acquire))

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
        acquire = partial(self._acquire_or_raise, *self._limits(blocking, blocking_timeout))
        return update(function, self._call(keys, decode, acquire))

    def _acquire_or_raise(self, *limits: Any) -> None:
        if not self.acquire(*limits):
            raise self._timeout()

    def __enter__(self) -> Self:
        members = self._members(range(len(self.locks)))
        undos = [undo_of(member.lock_state.engine, member) for member in members]
        begun: list[Block] = []
        try:
            self._acquire_or_raise()
            begin_blocks(anchor_of_block(), members, begun)
            for block in begun:
                enter_context(block)
            return self
        except BaseException:  # an interrupt may come after the acquire
            for member, block in zip(members, begun, strict=False):
                member.lock_state.blocks.forget(block)
            for undo in undos:
                undo()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        members = self._members(range(len(self.locks)))
        blocks = end_blocks(anchor_of_block(), members)
        for block in filter(None, reversed(blocks)):
            leave_context(block)

        def end(index: int) -> None:
            lock, block = self.locks[index], blocks[index]
            return lock.release() if block is None else lock._end(block)

        try:
            if holds_blocks(members, blocks):
                self.release()
            else:
                make_calls(release_all(self.groups, None, end))
        except LockError as problem:
            report_release_error(problem, error)
