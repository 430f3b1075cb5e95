"""Chooses the module that inspects and releases locks on the servers of a URL."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol

from redbolt._backends import is_zookeeper
from redbolt._cli import redis_locks
from redbolt._cli.held import Held

__all__ = ["admin_for"]


class Admin(Protocol):
    """The functions that `redbolt._cli.redis_locks` and `redbolt._cli.zookeeper` both have."""

    def address(self, url: str) -> str: ...
    def reason(self, url: str, error: Exception) -> str: ...
    def find(self, url: str, name: str | bytes) -> Held: ...
    def matching(self, url: str, pattern: str | bytes) -> Iterator[Held]: ...
    def evict(self, url: str, name: str | bytes, held: Held) -> bool: ...
    def reset_job(self, url: str, name: str | bytes) -> bool: ...


def admin_for(url: str) -> Admin:
    """The module for a URL."""
    if not is_zookeeper(url):
        return redis_locks
    from redbolt._cli import zookeeper  # kazoo is optional

    return zookeeper
