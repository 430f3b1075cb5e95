"""A rate limiter that all processes share, for tasks."""

from __future__ import annotations

from typing import Self

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run_async
from redbolt._engine.event_loop import loop_engine
from redbolt.asyncio.lock import Lock
from redbolt.rate_limiter import Admission, _Limiter

__all__ = ["Admission", "RateLimiter"]


class RateLimiter(_Limiter):
    """`redbolt.RateLimiter` for tasks, with the same arguments and key. It is used by ``async with``.

    A task that is cancelled while it waits wastes its turn.
    """

    _lock_type = Lock

    async def acquire(
        self, weight: int = 1, blocking: bool | None = None, blocking_timeout: Seconds | None = None
    ) -> Admission:
        """As `redbolt.RateLimiter.acquire`."""
        engine = loop_engine(self._lock._lock_engine)
        return await run_async(self._acquire_steps(engine, weight, blocking, blocking_timeout), engine)

    async def __aenter__(self) -> Self:
        engine = loop_engine(self._lock._lock_engine)
        await run_async(self._enter_calls(engine), engine)
        return self

    async def __aexit__(self, *error: object) -> None:
        """Nothing is given back."""
