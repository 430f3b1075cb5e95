"""The `redbolt.zookeeper` locks for asyncio. Calls that contact the servers must be awaited.

kazoo uses threads rather than an event loop, so blocking calls run in worker threads.
"""

from __future__ import annotations

from typing import Any, ClassVar, Unpack

from redbolt._base.signatures import lists_options
from redbolt._locks.keywords import ZooKeeperConnectKeywords
from redbolt._locks.sessions.lock_algorithms import hold_count
from redbolt._locks.sessions.tasks import Lost, TaskLock, TaskMultiLock
from redbolt._locks.zookeeper.address import ServersLike
from redbolt._locks.zookeeper.base import PermitsBase, ReadWriteBase, ZooKeeperBase
from redbolt._services.connect.decorators import leader_method
from redbolt._services.jobs.election_async import leader
from redbolt.zookeeper import Servers as ThreadServers

__all__ = ["Lock", "Lost", "MultiLock", "ReadWriteLock", "ReentrantLock", "Semaphore", "Servers", "connect"]


class Lock(ZooKeeperBase, TaskLock):
    """A mutual exclusion lock on ZooKeeper, for asyncio; see `redbolt.zookeeper.Lock`.

    The tasks of one session share at most 32 worker threads. A task that waits for a lock does not occupy a
    thread.
    """


class ReentrantLock(Lock):
    """A `Lock` that the holding task may acquire again, through any object with the same name."""

    _is_reentrant = True
    hold_count = hold_count


class Semaphore(PermitsBase, Lock):
    """A lock that up to ``permits`` callers can hold at once; see `redbolt.zookeeper.Semaphore`."""

    async def available(self) -> int:
        """Ask the servers how many permits are free."""
        return await self._call_blocking(self._session_backend.available_permits)


class ReadWriteLock(ReadWriteBase[Lock]):
    """A lock that many readers or one writer may hold; see `redbolt.zookeeper.ReadWriteLock`."""

    _side_type = Lock


class MultiLock(TaskMultiLock[Lock]):
    """A group of locks that are acquired together or not at all; see `redbolt.zookeeper.MultiLock`."""

    __slots__ = ()

    _member_type = Lock


class Servers(ThreadServers[Lock, ReentrantLock, ReadWriteLock, Semaphore, MultiLock]):
    """Creates locks on the same servers; see `redbolt.asyncio.connect`."""

    _types: ClassVar[dict[str, Any]] = {
        "Lock": Lock,
        "ReadWriteLock": ReadWriteLock,
        "Semaphore": Semaphore,
        "MultiLock": MultiLock,
        "ReentrantLock": ReentrantLock,
    }
    leader = leader_method(leader)  # type: ignore[assignment]


@lists_options(Lock)
def connect(url: ServersLike, **options: Unpack[ZooKeeperConnectKeywords]) -> Servers:
    """Return an object that creates all types of locks on these servers."""
    Lock(url, "name", **options)  # reject invalid arguments early
    return Servers(url, options)
