"""Several locks that a task acquires together."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from types import TracebackType
from typing import Any, Literal, Self, TypeVar, overload

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run_async
from redbolt._holders.blocks import Block, anchor_of_block
from redbolt._holders.calls import await_calls
from redbolt._holders.multi_blocks import begin_blocks, end_blocks
from redbolt._holders.tasks import running_task
from redbolt._lock.asyncio import AsyncLock, Caller
from redbolt._lock.multi import Member, MultiBase
from redbolt._transaction.asyncio import AsyncTransaction, update
from redbolt._transaction.keys import Key
from redbolt._transaction.transaction import Transaction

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
    _run = staticmethod(run_async)

    def _callers(self) -> list[Caller]:
        """The calling task, for each lock. On Python 3.11, `asyncio.wait_for` awaits in another task."""
        return [lock._awaiting() for lock in self.locks]

    def _members(self, callers: list[Caller]) -> list[Member]:
        pairs = zip(self.locks, callers, strict=True)
        return [Member(lock._lock_state, state, owner) for lock, (state, owner, _) in pairs]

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
        locks, callers = self.locks, self._callers()
        calls = self._acquiring(
            [engine for _, _, engine in callers],
            self._members(callers),
            self._limits(blocking, blocking_timeout),
            acquire=lambda index, blocking, left: locks[index]._acquire(callers[index], None, blocking, left),
            release=lambda index: locks[index]._released(callers[index]),
        )
        return await_calls(calls)

    def release(self) -> Coroutine[Any, Any, None]:
        """Release all locks; to be awaited.

        Raises:
            LockNotOwned, LockLost, ReleaseUnconfirmed: as by `Lock.release`, for the first lock with a
                problem. The others are released.
        """
        callers = self._callers()
        calls = self._releasing(
            [engine for _, _, engine in callers],
            self._members(callers),
            lambda index: self.locks[index]._released(callers[index]),
        )
        return await_calls(calls)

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

    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[False] | None = None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> AsyncTransaction[bytes]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: Literal[True],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> AsyncTransaction[str]: ...  # fmt: skip
    @overload
    def transaction(
        self, *keys: Key | Iterable[Key], decode: bool | None,
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
    ) -> AsyncTransaction[bytes | str]: ...  # fmt: skip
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
        return AsyncTransaction(self._call(keys, decode, self._limits(blocking, blocking_timeout)))

    @overload
    def update(
        self, function: Callable[[Transaction[bytes]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None,
        decode: Literal[False] | None = None,
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: Literal[True],
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
    @overload
    def update(
        self, function: Callable[[Transaction[bytes | str]], T], *keys: Key | Iterable[Key],
        blocking: bool | None = None, blocking_timeout: Seconds | None = None, decode: bool | None,
    ) -> Coroutine[Any, Any, T]: ...  # fmt: skip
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
        return update(function, self._call(keys, decode, self._limits(blocking, blocking_timeout)))

    async def _acquire_or_raise(self, *limits: Any) -> None:
        if not await self.acquire(*limits):
            raise self._timeout()

    async def __aenter__(self) -> Self:
        anchor = anchor_of_block()
        await self._acquire_or_raise()
        begin_blocks(anchor, self._members(self._callers()), {})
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

        def end(index: int, block: Block | None) -> Coroutine[Any, Any, None]:
            lock, caller = self.locks[index], callers[index]
            return lock._released(caller) if block is None else lock._end(caller[2], block)

        await await_calls(end_blocks(anchor, self._members(callers), error, self.release, end))
