"""Chooses the module that inspects and releases locks on the servers of a URL or client."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

from redbolt._admin import redis_locks
from redbolt._admin.held import Held
from redbolt._backends import is_zookeeper

__all__ = ["admin_for"]


class Admin(Protocol):
    """The functions that `redbolt._admin.redis_locks` and `redbolt._admin.zookeeper` both have."""

    def address(self, target: Any) -> str: ...
    def reason(self, target: Any, error: Exception) -> str: ...
    def find(self, target: Any, key: bytes) -> Held: ...
    def matching(self, target: Any, pattern: bytes) -> Iterator[Held]: ...
    def evict(self, url: str, name: str | bytes, held: Held) -> bool: ...
    def reset_job(self, target: Any, key: bytes) -> bool: ...


def admin_for(server: Any) -> Admin:
    """The module for a URL, a client or a node."""
    if not is_zookeeper(server):
        return redis_locks
    from redbolt._admin import zookeeper  # kazoo is optional

    return zookeeper
