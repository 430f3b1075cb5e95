"""All types of locks on given servers, for tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Unpack, cast

from redbolt._backends import is_zookeeper
from redbolt._base.arguments import Seconds
from redbolt._base.signatures import lists_options
from redbolt._clients.client_types import ZooKeeperClient
from redbolt._clients.urls import several_servers
from redbolt._profile.keywords import (
    ConnectKeywords,
    CounterKeywords,
    LockKeywords,
    MemberKeywords,
    RedLockKeywords,
    ReentrantRedLockKeywords,
    SemaphoreKeywords,
    UnfencedKeywords,
)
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
    """Creates locks on the same servers; see `connect`. Each method takes the arguments of its class."""

    __slots__ = ("_nodes", "_options")

    def __init__(self, nodes: tuple[NodeLike, ...], options: Mapping[str, Any]) -> None:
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

    @lists_options(Lock)
    def lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[LockKeywords]
    ) -> Lock:
        """Create a `Lock`."""
        if not (options or self._options) and len(self._nodes) == 1:
            return Lock(self._nodes[0], name, timeout)
        return Lock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(RedLock)
    def red_lock(
        self,
        name: str | bytes | None = None,
        timeout: Seconds | None = None,
        **options: Unpack[RedLockKeywords],
    ) -> RedLock:
        """Create a `RedLock` on all of the servers."""
        return RedLock(self._nodes, name, **with_timeout(self._options, timeout, options))

    @lists_options(ReentrantLock)
    def reentrant_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> ReentrantLock:
        """Create a `ReentrantLock`."""
        return ReentrantLock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(ReentrantRedLock)
    def reentrant_red_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[ReentrantRedLockKeywords]
    ) -> ReentrantRedLock:
        """Create a `ReentrantRedLock` on all of the servers."""
        return ReentrantRedLock(self._nodes, name, **with_timeout(self._options, timeout, options))

    @lists_options(FairLock)
    def fair_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> FairLock:
        """Create a `FairLock`."""
        return FairLock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(FencedLock)
    def fenced_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[LockKeywords]
    ) -> FencedLock:
        """Create a `FencedLock`."""
        return FencedLock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(ReadWriteLock)
    def read_write_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> ReadWriteLock:
        """Create a `ReadWriteLock`."""
        return ReadWriteLock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(Semaphore)
    def semaphore(
        self,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        **options: Unpack[SemaphoreKeywords],
    ) -> Semaphore:
        """Create a `Semaphore`."""
        return Semaphore(self._one(), name, permits, **with_timeout(self._options, timeout, options))

    @lists_options(PlainSemaphore)
    def plain_semaphore(self, name: str | bytes, **options: Unpack[CounterKeywords]) -> PlainSemaphore:
        """Create a `PlainSemaphore`. Lease options given to `connect` are ignored."""
        merged: dict[str, Any] = {**without_lease(self._options), **options}
        return PlainSemaphore(self._one(), name, **merged)

    @lists_options(CountDownLatch)
    def count_down_latch(self, name: str | bytes, **options: Unpack[CounterKeywords]) -> CountDownLatch:
        """Create a `CountDownLatch`. Lease options given to `connect` are ignored."""
        merged: dict[str, Any] = {**without_lease(self._options), **options}
        return CountDownLatch(self._one(), name, **merged)

    @lists_options(Lock)
    def multi_lock(
        self,
        *names: str | bytes,
        timeout: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **options: Unpack[MemberKeywords],
    ) -> MultiLock:
        """Create a `MultiLock` of a `Lock` for each name."""
        locks = [self.lock(name, timeout, **options) for name in names]
        return MultiLock(*locks, **waiting_of_several(self._options, blocking, blocking_timeout))


@lists_options(Lock, RedLock, Semaphore)
def connect(
    servers: NodeLike | Iterable[NodeLike] | ZooKeeperClient, **options: Unpack[ConnectKeywords]
) -> Servers:
    """Return an object that creates all types of locks on these servers. Sends nothing.

        r = redbolt.asyncio.connect("redis://localhost:6379")
        async with r.lock("order:17"):
            ...

    Args:
        servers: a URL, a client or a `Node`, as for `Lock`; or several of them, for `Servers.red_lock`. For
            ``zk://host:2181`` the locks are those of `redbolt.asyncio.zookeeper`.
        **options: default options of each lock, for example ``prefix="shop:"``.
    """
    if is_zookeeper(servers):
        from redbolt.asyncio import zookeeper

        on_zookeeper: Callable[..., Any] = zookeeper.connect  # it checks the options itself
        return cast(Servers, on_zookeeper(servers, **options))
    several = several_servers(servers)
    nodes: tuple[Any, ...] = (servers,) if several is None else several
    return Servers(nodes, options)
