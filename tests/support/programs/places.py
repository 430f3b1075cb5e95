"""Makes a lock on one server or on several, depending on the number of addresses."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redbolt import Lock, RedLock

__all__ = ["lock_on"]


def lock_on(
    urls: Sequence[str], engine_kind: str, name: str = "name", timeout: float = 30, **options: Any
) -> Lock:
    """Return a `Lock` for one address, a `RedLock` for several."""
    if len(urls) == 1:
        return Lock(urls[0], name, timeout, engine=engine_kind, **options)
    return RedLock(urls, name, timeout, engine=engine_kind, **options)
