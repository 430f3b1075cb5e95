"""A factory that creates asyncio locks of every type on the same servers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Unpack, cast

from redbolt._base.connected import Connected
from redbolt._base.signatures import lists_options
from redbolt._locks.backends import Sessions, backend_of
from redbolt._locks.redis.types.latch_async import CountDownLatch
from redbolt._locks.redis.types.lock_async import Lock, RedLock
from redbolt._locks.redis.types.multi_async import MultiLock
from redbolt._locks.redis.types.plain_semaphore_async import PlainSemaphore
from redbolt._locks.redis.types.read_write_async import ReadWriteLock
from redbolt._locks.redis.types.reentrant_async import FairLock, FencedLock, ReentrantLock, ReentrantRedLock
from redbolt._locks.redis.types.semaphore_async import Semaphore
from redbolt._redis.clients.client_types import SessionClient
from redbolt._redis.clients.node import NodeLike
from redbolt._redis.clients.urls import as_server_list
from redbolt._services.connect import base as _servers
from redbolt._services.connect.decorators import leader_method
from redbolt._services.connect.options import checked_defaults
from redbolt._services.jobs.election_async import leader
from redbolt._services.keywords import ConnectKeywords
from redbolt._services.limiter.rate_limiter_async import RateLimiter
from redbolt._services.stock.stock_async import Stock

__all__ = ["Servers", "connect"]


class Servers(
    _servers.Servers[
        Lock, RedLock, ReentrantLock, ReentrantRedLock, FairLock, FencedLock, ReadWriteLock, Semaphore,
        PlainSemaphore, CountDownLatch, MultiLock, Stock, RateLimiter,
    ]
):  # fmt: skip
    """Creates locks on the same servers; see `connect`. Methods take their lock class's arguments."""

    __slots__ = ()

    _lock = Lock
    _red_lock = RedLock
    _reentrant_lock = ReentrantLock
    _reentrant_red_lock = ReentrantRedLock
    _fair_lock = FairLock
    _fenced_lock = FencedLock
    _read_write_lock = ReadWriteLock
    _semaphore = Semaphore
    _plain_semaphore = PlainSemaphore
    _count_down_latch = CountDownLatch
    _multi_lock = MultiLock
    _stock = Stock
    _rate_limiter = RateLimiter
    leader = leader_method(leader)


@lists_options(Lock, RedLock, Semaphore)
def connect(
    servers: NodeLike | Iterable[NodeLike] | SessionClient, **options: Unpack[ConnectKeywords]
) -> Servers:
    """Return an object that creates locks, stocks and rate limiters. No server is contacted yet.

        r = redbolt.asyncio.connect("redis://localhost:6379")
        async with r.lock("order:17"):
            ...

    Args:
        servers: a URL, a client or a `Node`, as for `Lock`; or several of them, for `Servers.red_lock`. For
            ``zk://host:2181`` the locks are those of `redbolt.asyncio.zookeeper`, and for a database those of
            `redbolt.asyncio.sql`.
        **options: defaults for each created object that takes the option, for example ``prefix="shop:"``. A
            lock's own ``prefix`` replaces this prefix, whereas a stock's prefix is appended to it.
    """
    if isinstance(servers, Connected):
        nodes: tuple[Any, ...] = servers._nodes
        return connect(nodes if nodes[1:] else nodes[0], **{**servers._options, **options})
    if isinstance(backend := backend_of(servers), Sessions):
        return cast(Servers, backend.module(for_tasks=True).connect(servers, **options))
    several = as_server_list(servers)
    nodes = (servers,) if several is None else several
    return Servers(nodes, checked_defaults(nodes, options))
