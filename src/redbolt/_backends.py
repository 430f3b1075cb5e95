"""Maps servers to their lock classes, for decorators, jobs and the command."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

from redbolt._clients.urls import several_servers
from redbolt._lock.once import OnceLayout, OnceState, Schedule
from redbolt._profile.layout import Layout
from redbolt.node import Node

__all__ = ["Backend", "backend_of", "is_zookeeper", "module_for", "servers_of"]


class Backend:
    """Redis and Valkey. Other backends override each member.

    Attributes:
        modules: those with its locks for threads and for tasks.
        has_leases: whether locks take ``renew``, ``retry`` and ``fence``, and ``timeout`` limits a hold.
    """

    modules = "redbolt", "redbolt.asyncio"
    has_leases = True

    def module(self, for_tasks: bool = False) -> ModuleType:
        """The module with its locks."""
        return import_module(self.modules[for_tasks])

    def once_type(self, base: Any, schedule: Schedule) -> Any:
        """A class of locks for one run each. After ``_note_success()``, the release remembers the run."""

        class JobLock(base):  # type: ignore[misc]
            _lock_state_type = OnceState
            _layout = OnceLayout

            def _make_layout(self, key: bytes, nodes: tuple[Node, ...]) -> Layout:
                return OnceLayout(key, nodes, schedule)

            def _note_success(self) -> None:
                self._lock_state.layout.done = True

        return JobLock

    def holder_state(self, lock: Any) -> Any:
        """The caller's `HolderState`."""
        return lock._lock_state.holders.current()

    def fence(self, lock: Any) -> Any:
        """The fence of a held lock; None if it has none."""
        return lock.fence if lock._lock_state.options.fence else None

    def validity(self, lock: Any, ttl: float) -> float:
        """Seconds for which a lock with this ``timeout`` is valid after a renewal."""
        return ttl


def is_zookeeper(servers: object) -> bool:
    """Whether it is a URL or a client of ZooKeeper. This does not import kazoo."""
    if isinstance(servers, str):
        return servers.startswith(("zk://", "zks://", "zookeeper://", "zookeepers://"))
    return isinstance(servers, getattr(sys.modules.get("kazoo.client"), "KazooClient", ()))


def backend_of(servers: object) -> Backend:
    """The backend for a URL, a client, or several."""
    if not is_zookeeper(servers):
        return Backend()
    from redbolt._zookeeper.jobs import ZooKeeper

    return ZooKeeper()


def servers_of(client: object) -> tuple[Any, str]:
    """The server or servers, for any number of locks, and the name of the class of plain locks there."""
    several = None if is_zookeeper(client) else several_servers(client)
    return (client, "Lock") if several is None else (several, "RedLock")


def module_for(function: Callable[..., Any], servers: object) -> ModuleType:
    """The module whose locks the function needs on these servers."""
    return backend_of(servers).module(inspect.iscoroutinefunction(function))
