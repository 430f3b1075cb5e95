"""Several locks that a task acquires together."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run_async
from redbolt._engine.event_loop import LoopEngine
from redbolt._holders.blocks import anchor_of_block
from redbolt._holders.calls import await_calls
from redbolt._holders.multi import Group, Operations, acquire_all, release_all
from redbolt._holders.released_at_end import report_release_error
from redbolt._holders.tasks import running_task
from redbolt._lock.asyncio import AsyncLock, Caller
from redbolt._lock.multi import (
    Member,
    MultiBase,
    begin_blocks,
    end_blocks,
    holds_blocks,
    refresh,
    release_at_once,
    take_at_once,
)
from redbolt._transaction.asyncio import AsyncTransaction, update
from redbolt._transaction.keys import Key
from redbolt._transaction.transaction import Transaction
from redbolt.errors import LockError

__all__ = ["MultiLock"]

T = TypeVar("T")


class MultiLock(MultiBase[AsyncLock]):
    """Several locks that a task holds together or not at all; see `redbolt.MultiLock`.

        async with redbolt.asyncio.MultiLock(stock, coupon):
            ...

    Args:
        locks: locks of `redbolt.asyncio`, of any classes and on any servers.
        blocking, blocking_timeout: as for `redbolt.MultiLock`.

    Raises:
        ValueError, TypeError: there is no lock, one is not a lock for tasks, or one is named twice.
    """

    __slots__ = ()

    _of = AsyncLock

    def _callers(self) -> list[Caller]:
        """The calling task, for each lock. On Python 3.11, `asyncio.wait_for` awaits in another task."""
        return [lock._awaiting() for lock in self.locks]

    def _members(self, callers: list[Caller], group: Sequence[int]) -> tuple[LoopEngine, list[Member]]:
        found = [Member(self.locks[index]._lock_state, *callers[index][:2]) for index in group]
        return callers[group[0]][2], found

    def acquire(
        self, blocking: bool | None = None, blocking_timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, bool]:
        """Acquire all locks, or none; to be awaited.

        Args:
            blocking, blocking_timeout: as in the constructor, for this call.

        Returns:
            Whether the calling task holds them now.

        Raises:
            LockError, NodesUnavailable, SetupError: as by `Lock.acquire`. Nothing is held then.
        """
        locks, callers, limits = self.locks, self._callers(), self._limits(blocking, blocking_timeout)

        def at_once(group: Group) -> Coroutine[Any, Any, bool]:
            engine, members = self._members(callers, group)
            return run_async(take_at_once(engine, members), engine, self._client_error)

        def refreshed(index: int, age_ns: int) -> Coroutine[Any, Any, bool]:
            engine = callers[index][2]
            return run_async(refresh(engine, every[index], age_ns), engine, self._client_error)

        _, every = self._members(callers, range(len(locks)))
        operations = Operations(
            lambda index, blocking, left: locks[index]._acquire(callers[index], None, blocking, left),
            lambda index: locks[index]._released(callers[index]),
            lambda index: every[index].is_kept(),
            refreshed,
            at_once,
        )
        return await_calls(acquire_all(self.groups, operations, limits))

    def release(self) -> Coroutine[Any, Any, None]:
        """Release all locks; to be awaited.

        Raises:
            LockNotOwned, LockLost, ReleaseUnconfirmed: as by `Lock.release`, for the first lock with a
                problem. The others are released.
        """
        locks, callers = self.locks, self._callers()

        def at_once(group: Group) -> Coroutine[Any, Any, bool]:
            engine, members = self._members(callers, group)
            return run_async(release_at_once(engine, members), engine, self._client_error)

        return await_calls(
            release_all(self.groups, at_once, lambda index: locks[index]._released(callers[index]))
        )

    async def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Extend the lease of each lock; see `Lock.extend`.

        Args:
            additional_time, replace_ttl: as for `Lock.extend`.

        Returns:
            True.

        Raises:
            LockNotOwned, LockLost, NodesUnavailable: as by `Lock.extend`. Some leases may be extended.
        """
        return all([await lock.extend(additional_time, replace_ttl) for lock in self.locks])

    async def locked(self) -> bool:
        """Ask the servers whether one of the locks is held, so that an attempt to acquire all would fail."""
        return any([await lock.locked() for lock in self.locks])

    def transaction(
        self,
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> AsyncTransaction:
        """Return a transaction under all of the locks; see `redbolt.Lock.transaction`.

        Raises:
            ValueError, TypeError: the locks are not on one server or in one slot, or one has no transactions.
        """
        acquire = partial(self._acquire_or_raise, *self._limits(blocking, blocking_timeout))
        return AsyncTransaction(self._call(keys, decode, acquire))

    def update(
        self,
        function: Callable[[Transaction], T],
        *keys: Key | Iterable[Key],
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        decode: bool | None = None,
    ) -> Coroutine[Any, Any, T]:
        """Run a function as a transaction under all of the locks; to be awaited. See `redbolt.Lock.update`.

        Raises:
            ValueError, TypeError: as by `transaction`.
        """
        acquire = partial(self._acquire_or_raise, *self._limits(blocking, blocking_timeout))
        return update(function, self._call(keys, decode, acquire))

    async def _acquire_or_raise(self, *limits: Any) -> None:
        if not await self.acquire(*limits):
            raise self._timeout()

    async def __aenter__(self) -> Self:
        anchor = anchor_of_block()
        await self._acquire_or_raise()
        _, members = self._members(self._callers(), range(len(self.locks)))
        begin_blocks(anchor, members, [])
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        anchor = anchor_of_block()
        if running_task() is None:  # the task is being destroyed: each lock only stops its renewal
            for lock in self.locks:
                await lock._exit(anchor, None, error)
            return
        callers = self._callers()
        _, members = self._members(callers, range(len(self.locks)))
        blocks = end_blocks(anchor, members)

        def end(index: int) -> Coroutine[Any, Any, None]:
            lock, block, caller = self.locks[index], blocks[index], callers[index]
            return lock._released(caller) if block is None else lock._end(caller[2], block)

        try:
            if holds_blocks(members, blocks):
                await self.release()
            else:
                await await_calls(release_all(self.groups, None, end))
        except LockError as problem:
            report_release_error(problem, error)
