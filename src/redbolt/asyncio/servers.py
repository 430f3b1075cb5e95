"""All types of locks on given servers, for tasks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from redbolt._backends import is_zookeeper
from redbolt._clients.urls import several_servers
from redbolt._profile.options import waiting_of_several, with_timeout, without_lease
from redbolt.asyncio.latch import CountDownLatch
from redbolt.asyncio.lock import Lock, RedLock
from redbolt.asyncio.multi import MultiLock
from redbolt.asyncio.plain_semaphore import PlainSemaphore
from redbolt.asyncio.read_write import ReadWriteLock
from redbolt.asyncio.reentrant import FairLock, FencedLock, ReentrantLock, ReentrantRedLock
from redbolt.asyncio.semaphore import Semaphore
from redbolt.node import NodeLike

__all__ = ["Servers", "connect"]


class Servers:
    """Makes locks on the same servers; see `connect`. Each method takes the arguments of its class."""

    __slots__ = ("_nodes", "_options")

    def __init__(self, nodes: tuple[NodeLike, ...], options: dict[str, Any]) -> None:
        self._nodes = nodes
        self._options = options

    def __repr__(self) -> str:
        return f"<Servers {', '.join(node.address for node in self.red_lock('name').nodes)}>"

    def _one(self) -> NodeLike:
        if len(self._nodes) > 1:
            raise ValueError(
                "this lock is on one server, and there are several: use red_lock, or connect to one"
            )
        return self._nodes[0]

    def lock(self, name: str | bytes, timeout: float | None = None, **options: Any) -> Lock:
        """A `Lock`."""
        if not (options or self._options) and len(self._nodes) == 1:
            return Lock(self._nodes[0], name, timeout)
        return Lock(self._one(), name, **with_timeout(self._options, timeout, options))

    def red_lock(
        self, name: str | bytes | None = None, timeout: float | None = None, **options: Any
    ) -> RedLock:
        """A `RedLock` on all of the servers."""
        return RedLock(self._nodes, name, **with_timeout(self._options, timeout, options))

    def reentrant_lock(
        self, name: str | bytes, timeout: float | None = None, **options: Any
    ) -> ReentrantLock:
        """A `ReentrantLock`."""
        return ReentrantLock(self._one(), name, **with_timeout(self._options, timeout, options))

    def reentrant_red_lock(
        self, name: str | bytes, timeout: float | None = None, **options: Any
    ) -> ReentrantRedLock:
        """A `ReentrantRedLock` on all of the servers."""
        return ReentrantRedLock(self._nodes, name, **with_timeout(self._options, timeout, options))

    def fair_lock(self, name: str | bytes, timeout: float | None = None, **options: Any) -> FairLock:
        """A `FairLock`."""
        return FairLock(self._one(), name, **with_timeout(self._options, timeout, options))

    def fenced_lock(self, name: str | bytes, timeout: float | None = None, **options: Any) -> FencedLock:
        """A `FencedLock`."""
        return FencedLock(self._one(), name, **with_timeout(self._options, timeout, options))

    def read_write_lock(
        self, name: str | bytes, timeout: float | None = None, **options: Any
    ) -> ReadWriteLock:
        """A `ReadWriteLock`."""
        return ReadWriteLock(self._one(), name, **with_timeout(self._options, timeout, options))

    def semaphore(
        self, name: str | bytes, permits: int, timeout: float | None = None, **options: Any
    ) -> Semaphore:
        """A `Semaphore`."""
        return Semaphore(self._one(), name, permits, **with_timeout(self._options, timeout, options))

    def plain_semaphore(self, name: str | bytes, **options: Any) -> PlainSemaphore:
        """A `PlainSemaphore`. What `connect` was given for locks with a lease does not count."""
        return PlainSemaphore(self._one(), name, **without_lease(self._options) | options)

    def count_down_latch(self, name: str | bytes, **options: Any) -> CountDownLatch:
        """A `CountDownLatch`. What `connect` was given for locks with a lease does not count."""
        return CountDownLatch(self._one(), name, **without_lease(self._options) | options)

    def multi_lock(
        self,
        *names: str | bytes,
        timeout: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        **options: Any,
    ) -> MultiLock:
        """A `MultiLock` of a `Lock` for each name."""
        locks = [self.lock(name, timeout, **options) for name in names]
        return MultiLock(*locks, **waiting_of_several(self._options, blocking, blocking_timeout))


def connect(servers: NodeLike | Iterable[NodeLike], **options: Any) -> Servers:
    """Return an object that makes all types of locks on these servers. Sends nothing.

        r = redbolt.asyncio.connect("redis://localhost:6379")
        async with r.lock("order:17"):
            ...

    Args:
        servers: a URL, a client or a `Node`, as for `Lock`; or several of them, for `Servers.red_lock`. For
            ``zk://host:2181`` the locks are those of `redbolt.asyncio.zookeeper`.
        options: arguments for each lock that is made, for example ``prefix="shop:"``.
    """
    if is_zookeeper(servers):
        from redbolt.asyncio import zookeeper

        return zookeeper.connect(servers, **options)  # type: ignore[return-value]
    several = several_servers(servers)
    return Servers((servers,) if several is None else several, options)
