"""A latch that many processes count down, for asyncio."""

from __future__ import annotations

from redbolt._base.arguments import Seconds
from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.profile.redisson import LatchLayout
from redbolt._locks.redis.types.counters import CounterBase, count_down, read_count, set_count, wait_for_zero
from redbolt._redis.engine.drivers import run_async
from redbolt._redis.engine.event_loop import loop_engine

__all__ = ["CountDownLatch"]


class _CountLock(AsyncLock):
    _layout_type = LatchLayout


class CountDownLatch(CounterBase):
    """A latch on which tasks and processes wait for a count of zero; see `redbolt.CountDownLatch`.

    Args:
        client, name, sleep, prefix, node_timeout, engine, waiting: as for `Lock`.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    _lock_type = _CountLock

    async def set_count(self, count: int) -> bool:
        """Set the initial count. Waiters block until `count_down` has been called ``count`` times.

        Returns:
            Whether the count was set. False: the latch already has a count, which is kept.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
            ValueError, TypeError: the count must be above 0; nothing was sent.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(set_count(lock, engine, count), engine)

    async def count_down(self) -> int:
        """Decrement the count and return the new value. Waiters return when they see a count of zero.

        If `set_count` follows at once, most waiters miss the zero and keep waiting.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type. It is
                not known whether the count was decremented.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(count_down(lock, engine), engine)

    async def count(self) -> int:
        """Return the current count from the server, or 0 if no count is set.

        Raises:
            NodesUnavailable, SetupError: the server did not reply, or the key has the wrong Redis type.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(read_count(lock, engine), engine)

    async def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the count is zero.

        Args:
            timeout: the maximum wait in seconds. None (the default): no limit; 0: do not wait.

        Returns:
            Whether the count is zero.

        Raises:
            NodesUnavailable, SetupError: as for `Lock.acquire`.
            ValueError, TypeError: the timeout is invalid; nothing was sent.
        """
        lock = self._lock
        engine = loop_engine(self._lock._lock_engine)
        options = lock._acquire_options(None, None, timeout, None, {})
        return await run_async(wait_for_zero(lock, engine, options), engine)
