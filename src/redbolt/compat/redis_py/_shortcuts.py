"""The steps of a usual acquire and release, which the native engine does in ``_core/compat.pxi``."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from redis import ConnectionPool, Redis

from redbolt._redis.commands import ACQUIRE, ACQUIRE_FOREVER, RELEASE

__all__ = ["PURE", "Shortcuts", "Stock"]

_UUID_RANDOM: Final = 0xFFFFFFFF_FFFF_0FFF_3FFF_FFFFFFFFFFFF  # the random bits of a UUID of version 4
_UUID_FIXED: Final = 0x00000000_0000_4000_8000_000000000000


class Stock:
    """The commands of the native steps, and what they bypass as long as nobody has replaced it."""

    def __init__(self, kind: Any) -> None:
        self.acquire, self.acquire_forever, self.release = ACQUIRE, ACQUIRE_FOREVER, RELEASE
        self.do_acquire, self.do_release = kind.do_acquire, kind.do_release
        self.release_script = kind.LUA_RELEASE_SCRIPT
        self.client_encoder = _unless_patched(Redis.get_encoder)
        self.pool_encoder = _unless_patched(ConnectionPool.get_encoder)


def _unless_patched(function: object) -> object:
    """A function of redis-py, or None if it was replaced before this module was imported."""
    return function if getattr(function, "__globals__", {}).get("__package__") == "redis" else None


@dataclass(frozen=True, slots=True)
class Shortcuts:
    """The steps for one kind of engine."""

    token: Callable[[], bytes]
    """Makes a random token."""
    attempt: Callable[[Any, bytes, Stock], bool]
    """Has the effect of ``lock.do_acquire(token)``, but the caller undoes an interrupted attempt."""
    release: Callable[[Any, Any, Stock], None]
    """Has the effect of ``lock.do_release(token)``."""


def _token() -> bytes:
    return b"%032x" % (int.from_bytes(os.urandom(16)) & _UUID_RANDOM | _UUID_FIXED)  # `uuid4` is slow


def _attempt(lock: Any, token: bytes, stock: Stock) -> Any:
    return lock.do_acquire(token)


def _release(lock: Any, token: Any, stock: Stock) -> None:
    lock.do_release(token)


PURE: Final = Shortcuts(_token, _attempt, _release)
