"""Create and use locks for threads and locks for tasks in the same way, for tests of the engines."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeAlias

import redbolt.asyncio

from .async_in_thread import LoopThread, LoopThreadLock
from .clients import SLACK

__all__ = ["LIMIT", "WAYS", "Make", "making", "use"]

Make: TypeAlias = Callable[..., Any]
"""``make(url or urls, name, timeout, **options)`` returns a lock; a `RedLock` for several URLs."""

WAYS = ("threads", "tasks")
LIMIT = 2.0 * SLACK
"""Default time limit per node in seconds."""


@contextmanager
def making(api: str, engine_kind: str) -> Iterator[Make]:
    """Yield a function that makes locks for one of the `WAYS` on one kind of engine.

    Every user of a lock object shares its lease, except for a `ReentrantLock`.
    """
    desk = LoopThread() if api == "tasks" else None
    faces: Any = redbolt if desk is None else redbolt.asyncio

    def make(
        where: str | Sequence[str],
        name: str = "name",
        timeout: float | None = 30,
        lock_type: str | None = None,
        **options: Any,
    ) -> Any:
        lock_type = lock_type or ("Lock" if isinstance(where, str) else "RedLock")
        if lock_type != "ReentrantLock":
            options["thread_local"] = False
        made = getattr(faces, lock_type)(
            where, name, timeout, **{"engine": engine_kind, "node_timeout": LIMIT, **options}
        )
        return made if desk is None else LoopThreadLock(desk, made)

    try:
        yield make
    finally:
        if desk is not None:
            desk.close()


def use(lock: Any) -> None:
    """Acquire, extend, check and release in one thread or task, because a `ReentrantLock` belongs to it."""
    if not isinstance(lock, LoopThreadLock):
        assert lock.acquire(blocking=False)
        assert lock.extend(60)
        assert lock.owned()
        lock.release()
        return
    inner = lock.lock

    async def work() -> None:
        assert await inner.acquire(blocking=False)
        assert await inner.extend(60)
        assert await inner.owned()
        await inner.release()

    lock._desk.do(work())
