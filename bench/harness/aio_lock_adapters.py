"""Lock adapters and event loop factories, shared by the asyncio worker programs.

These programs run in many environments, so modules outside the standard library are imported only on use.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib.metadata import version
from typing import Any, Protocol

from bench.harness.lock_adapters import LEASE, WARM_UP_TIMEOUT, Library, Options, Urls, adapt_redbolt

__all__ = ["LIBRARIES", "LockLike", "loop_factory", "versions", "warm_up"]


class LockLike(Protocol):
    """The lock interface that the tasks use."""

    def acquire(self, *, blocking: bool) -> Awaitable[bool]: ...
    def release(self) -> Awaitable[object]: ...


def loop_factory(name: str) -> Callable[[], asyncio.AbstractEventLoop]:
    """Return the event loop factory for ``name``, which is ``asyncio`` or ``uvloop``."""
    if name == "uvloop":
        import uvloop

        return uvloop.new_event_loop
    return asyncio.new_event_loop


async def warm_up(lock: LockLike, library: Library[LockLike]) -> None:
    """Acquire and release an uncontended lock once, to open the connections."""
    granted = False
    async with asyncio.timeout(WARM_UP_TIMEOUT):
        while not granted:
            with suppress(*library.acquire_errors):
                granted = await lock.acquire(blocking=True)
    with suppress(*library.release_errors):
        await lock.release()


class _NoLock:
    async def acquire(self, *, blocking: bool) -> bool:
        return True

    async def release(self) -> None:
        pass


def _no_lock(urls: Urls, options: Options) -> Library[LockLike]:
    return Library(lambda key: _NoLock())


def _redbolt(urls: Urls, options: Options) -> Library[LockLike]:
    """Adapt redbolt. Each task gets its own lock object, and all share the event loop's connections."""
    import redbolt.asyncio

    return adapt_redbolt(redbolt.asyncio, urls, options)


def _redis_asyncio(urls: Urls, options: Options) -> Library[LockLike]:
    """Adapt redis.asyncio. Each task gets its own lock object, and all share one client."""
    import redis.asyncio
    from redis.exceptions import LockError

    client = redis.asyncio.Redis.from_url(urls[0])
    return Library(lambda key: client.lock(key, timeout=LEASE), (), (LockError,))


class _RedlockNgLock:
    def __init__(self, manager: Any, key: str) -> None:
        self._manager = manager
        self._key = key

    async def acquire(self, *, blocking: bool) -> bool:
        self._held = await self._manager.acquire(self._key, LEASE * 1000, blocking=blocking)
        return self._held is not None

    async def release(self) -> None:
        await self._manager.release(self._held)


def _redlock_ng(urls: Urls, options: Options) -> Library[LockLike]:
    """Adapt redlock-ng. All tasks share one lock manager."""
    from redlock import AsyncRedlock

    manager = AsyncRedlock([*urls])
    return Library(lambda key: _RedlockNgLock(manager, key))


class _AioredlockLock:
    def __init__(self, manager: Any, key: str) -> None:
        self._manager = manager
        self._key = key

    async def acquire(self, *, blocking: bool) -> bool:
        self._held = await self._manager.lock(self._key, lock_timeout=LEASE)
        valid: bool = self._held.valid
        return valid

    async def release(self) -> None:
        await self._manager.unlock(self._held)


def _aioredlock(urls: Urls, options: Options) -> Library[LockLike]:
    """Adapt aioredlock. All tasks share one lock manager, which gives up after three acquire attempts."""
    from aioredlock import Aioredlock, LockError  # type: ignore[import-not-found]

    manager = Aioredlock([*urls])
    return Library(lambda key: _AioredlockLock(manager, key), (LockError,), (LockError,))


def _pottery(urls: Urls, options: Options) -> Library[LockLike]:
    """Adapt pottery. Each task gets its own lock object, and all share the same clients."""
    import pottery  # type: ignore[import-not-found]
    import redis.asyncio

    masters = {redis.asyncio.Redis.from_url(url) for url in urls}

    def lock(key: str) -> LockLike:
        new_lock: LockLike = pottery.AIORedlock(key=key, masters=masters, auto_release_time=LEASE)
        return new_lock

    return Library(
        lock, (pottery.QuorumNotAchieved, pottery.QuorumIsImpossible), (pottery.ReleaseUnlockedLock,)
    )


LIBRARIES: dict[str, Callable[[Urls, Options], Library[LockLike]]] = {
    "none": _no_lock,
    "redbolt": _redbolt,
    "redis.asyncio": _redis_asyncio,
    "redlock-ng": _redlock_ng,
    "aioredlock": _aioredlock,
    "pottery": _pottery,
}

_REPORTED_PACKAGES = {
    "redlock-ng": ("redis", "hiredis", "uvloop"),
    "aioredlock": ("aioredis", "hiredis", "uvloop"),
    "pottery": ("redis", "hiredis", "uvloop"),
}
"""For each library with its own environment, the other packages whose versions are reported."""


def versions(library: str, loop: str) -> str:
    """Return the package versions that the report header does not already list."""
    if library in _REPORTED_PACKAGES:
        using = ", ".join(f"{package} {version(package)}" for package in _REPORTED_PACKAGES[library])
        return f"{library} {version(library)} ({using})"
    return f"uvloop {version('uvloop')}" if loop == "uvloop" else ""
