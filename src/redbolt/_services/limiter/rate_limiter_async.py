"""A rate limiter that all processes share, for asyncio."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

from redbolt._base.arguments import Seconds
from redbolt._locks.redis.types.lock_async import Lock
from redbolt._redis.engine.drivers import run_async
from redbolt._redis.engine.event_loop import loop_engine
from redbolt._services.limiter.admission import Admission
from redbolt._services.limiter.base import LimiterBase

__all__ = ["Admission", "RateLimiter"]


class RateLimiter(LimiterBase):
    """`redbolt.RateLimiter` for asyncio, with the same arguments and key. Use it with ``async with``.

    If a waiting task is cancelled, its time slot passes to the next waiter.
    """

    _lock_type = Lock

    async def acquire(
        self,
        weight: int = 1,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        *,
        uses: Mapping[str, int] | None = None,
    ) -> Admission:
        """As `redbolt.RateLimiter.acquire`."""
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(self._acquire_steps(engine, weight, blocking, blocking_timeout, uses), engine)

    async def peek(self, weight: int = 1, *, uses: Mapping[str, int] | None = None) -> Admission:
        """As `redbolt.RateLimiter.peek`."""
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(self._reported_steps("peek", self._peek_steps(engine, weight, uses)), engine)

    async def reset(self) -> None:
        """As `redbolt.RateLimiter.reset`."""
        engine = loop_engine(self._lock._lock_engine)
        await run_async(self._reported_steps("reset", self._reset_steps(engine)), engine)

    async def __aenter__(self) -> Self:
        engine = loop_engine(self._lock._lock_engine)
        await run_async(self._enter_calls(engine), engine)
        return self

    async def __aexit__(self, *error: object) -> None:
        """Do nothing. A granted call is not released; it counts until it leaves the sliding window."""
