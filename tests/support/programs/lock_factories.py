"""Makes a lock on one server or on several, depending on the number of addresses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redbolt import Lock, RedLock, ReentrantLock

__all__ = ["lock_on", "make_notified_lock"]


def lock_on(
    urls: Sequence[str], engine_kind: str, name: str = "name", timeout: float = 30, **options: Any
) -> Lock:
    """Return a `Lock` for one address, a `RedLock` for several."""
    if len(urls) == 1:
        return Lock(urls[0], name, timeout, engine=engine_kind, **options)
    return RedLock(urls, name, timeout, engine=engine_kind, **options)


def make_notified_lock(
    lock_type: str, urls: list[str], engine_kind: str, **options: Any
) -> Lock | ReentrantLock:
    """Make a lock with a poll interval of 60 s, so that a waiter depends on notifications."""
    if lock_type == "ReentrantLock":
        return ReentrantLock(urls[0], "name", 10, sleep=60, engine=engine_kind, **options)
    return lock_on(urls, engine_kind, timeout=10, sleep=60, **options)
