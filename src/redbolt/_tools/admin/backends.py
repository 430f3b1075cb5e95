"""Selects the admin module for the backend of a URL or client."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

from redbolt._locks.backends import backend_of
from redbolt._tools.admin import redis_locks, sessions
from redbolt._tools.admin.held import Held

__all__ = ["admin_for"]


class Admin(Protocol):
    """The functions that `redbolt._tools.admin.redis_locks` and `redbolt._tools.admin.sessions` both have."""

    def address(self, target: Any) -> str: ...
    def location(self, target: Any) -> str: ...
    def reason(self, target: Any, error: Exception) -> str: ...
    def find(self, target: Any, key: bytes) -> Held: ...
    def find_matching(self, target: Any, pattern: bytes) -> Iterator[Held]: ...
    def evict(self, url: str, name: str | bytes, held: Held) -> bool: ...
    def reset(self, target: Any, key: bytes) -> bool: ...


def admin_for(server: Any) -> Admin:
    """Return the admin module for a URL, client or node."""
    return redis_locks if backend_of(server).is_redis else sessions
