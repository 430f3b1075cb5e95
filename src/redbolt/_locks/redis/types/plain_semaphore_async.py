"""A semaphore without leases, compatible with Redisson's RSemaphore, for asyncio."""

from __future__ import annotations

from types import TracebackType
from typing import Self

from redbolt._base.arguments import Seconds
from redbolt._locks.holders.release_errors import report_release_error
from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.profile.redisson import CountLayout
from redbolt._locks.redis.types.counters import (
    CounterBase,
    add_permits,
    read_permits,
    set_permits,
    take_permits,
)
from redbolt._redis.engine.drivers import run_async
from redbolt._redis.engine.event_loop import loop_engine
from redbolt.errors import LockError

__all__ = ["PlainSemaphore"]


class _CountLock(AsyncLock):
    _layout_type = CountLayout


class PlainSemaphore(CounterBase):
    """A counting semaphore whose permits tasks and processes acquire and release. A permit has no holder and
    no lease: if a program dies, its permits are gone until somebody calls `release`. Prefer `Semaphore`,
    unless you need to share the semaphore with Redisson's RSemaphore.

    Args:
        client, name, sleep, prefix, node_timeout, engine, waiting: as for `Lock`.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    _lock_type = _CountLock

    async def set_permits(self, permits: int) -> bool:
        """Set the number of permits unless it is already set. Returns whether this call set it.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
            ValueError, TypeError: ``permits`` must be at least 1; nothing was sent.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(set_permits(lock, engine, permits), engine)

    async def acquire(
        self,
        count: int = 1,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
    ) -> bool:
        """Acquire all requested permits, or none. Return whether they were acquired.

        Args:
            count: the number of permits. Default 1.
            blocking, blocking_timeout: as for `Lock.acquire`.

        Raises:
            NodesUnavailable, SetupError: as for `Lock.acquire`. If a reply is lost, any acquired permits are
                released as soon as the server is reachable again, provided that happens within 30 seconds.
            ValueError, TypeError: an argument is invalid; nothing was sent.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        options = lock._acquire_options(None, blocking, blocking_timeout, None, {})
        return await run_async(take_permits(lock, engine, options, count), engine)

    async def release(self, count: int = 1) -> int:
        """Release permits, or add new ones. Return the number of available permits.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type. It is
                not known whether the permits were returned.
            ValueError, TypeError: the count must be above 0; nothing was sent.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(add_permits(lock, engine, count), engine)

    async def available(self) -> int:
        """Ask the server how many permits are free.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(read_permits(lock, engine), engine)

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            lock = self._lock
            raise lock._lock_errors.LockTimeout(
                f"timed out waiting for a permit of {self!r}", lock._server_key
            )
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.release()
        except LockError as release_error:
            report_release_error(release_error, error)
