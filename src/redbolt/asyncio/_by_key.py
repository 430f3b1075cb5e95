"""Acquire locks by key in tasks, without a lock object for each key."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from redbolt._engine import Votes
from redbolt._engine.drivers import run_async
from redbolt._engine.event_loop import LoopEngine
from redbolt._operations.by_key import ByKey
from redbolt.retry import Retry

__all__ = ["acquire_by_key"]

T = TypeVar("T")


async def acquire_by_key(
    by_key: ByKey,
    engine: LoopEngine,
    key: bytes,
    lease_ms: int,
    retry: Retry,
    result: Callable[[Votes | None], T],
    limit: float | None = None,
) -> T:
    """As `ByKey.acquire`, in the running task."""
    mine: list[Votes] = []
    try:
        got = await run_async(by_key.taking(engine, key, lease_ms, retry, mine, limit), engine)
        return result(mine[-1] if got else None)
    except BaseException:
        by_key.undo(engine, key, mine)
        raise
