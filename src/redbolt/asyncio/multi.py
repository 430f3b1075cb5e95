"""Several locks that a task acquires together."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Self

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import drive
from redbolt._engine.event_loop import LoopEngine
from redbolt._holders.released_at_end import AsyncReleasedAtEnd
from redbolt._lock.asyncio import AsyncLock, Caller
from redbolt._lock.multi import (
    Group,
    Member,
    MultiBase,
    acquire_all,
    await_calls,
    release_all,
    release_at_once,
    take_at_once,
)
from redbolt.errors import LockTimeout

__all__ = ["MultiLock"]


class MultiLock(AsyncReleasedAtEnd, MultiBase[AsyncLock]):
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

    def _members(self, callers: list[Caller], group: Group) -> tuple[LoopEngine, list[Member]]:
        found = [Member(self.locks[index]._backend, *callers[index][:2]) for index in group]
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
            return drive(take_at_once(engine, members), engine)

        return await_calls(
            acquire_all(
                self.groups,
                at_once,
                lambda index, blocking, left: locks[index]._acquire(callers[index], None, blocking, left),
                lambda index: locks[index]._released(callers[index]),
                limits,
            )
        )

    def release(self) -> Coroutine[Any, Any, None]:
        """Release all locks; to be awaited.

        Raises:
            LockNotOwned, LockLost, ReleaseUnconfirmed: as by `Lock.release`, for the first lock with a
                problem. The others are released.
        """
        locks, callers = self.locks, self._callers()

        def at_once(group: Group) -> Coroutine[Any, Any, bool]:
            engine, members = self._members(callers, group)
            return drive(release_at_once(engine, members), engine)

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

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise LockTimeout(self._timeout_text(), self.locks[0]._backend.key)
        return self
