"""A factory that creates sync locks of every type on the same servers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Unpack, cast

from redbolt._base.connected import Connected
from redbolt._base.signatures import lists_options
from redbolt._locks.backends import Sessions, backend_of
from redbolt._locks.redis.types.latch import CountDownLatch
from redbolt._locks.redis.types.lock import Lock, RedLock
from redbolt._locks.redis.types.multi import MultiLock
from redbolt._locks.redis.types.plain_semaphore import PlainSemaphore
from redbolt._locks.redis.types.read_write import ReadWriteLock
from redbolt._locks.redis.types.reentrant import FairLock, FencedLock, ReentrantLock, ReentrantRedLock
from redbolt._locks.redis.types.semaphore import Semaphore
from redbolt._redis.clients.client_types import SessionClient
from redbolt._redis.clients.node import NodeLike
from redbolt._redis.clients.urls import as_server_list
from redbolt._services.connect import base as _servers
from redbolt._services.connect.decorators import leader_method
from redbolt._services.connect.options import checked_defaults
from redbolt._services.jobs.election import leader
from redbolt._services.keywords import ConnectKeywords
from redbolt._services.limiter.rate_limiter import RateLimiter
from redbolt._services.stock.stock import Stock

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

        r = redbolt.connect("redis://localhost:6379")
        with r.lock("order:17"):
            ...

    A default applies to each object that has such an option. If an object cannot honour a default that
    affects safety, creating it raises ``TypeError``, as a rate limiter does for ``replicas``. Jobs and
    leaders do not inherit ``timeout`` or ``blocking_timeout``. With several servers, only the quorum-based
    types are available, and methods such as ``lock`` raise ``ValueError``.

    You can pass the result wherever a server is expected, as in ``redbolt.Lock(r, "order:17")``. The lock
    then uses only the server and prefix. It raises ``TypeError`` for a default that can change a result, such
    as ``timeout``, unless you also pass that option to the lock. For other defaults it logs a warning.

    Type checkers treat the result as a factory for Redis locks. For a database, call `redbolt.sql.connect`,
    so that type checkers know about ``verify``. For ZooKeeper, call `redbolt.zookeeper.connect`.

    Args:
        servers: a URL, a client or a `Node`, as for `Lock`; or several of them, for `Servers.red_lock`. For
            ``zk://host:2181`` the locks are those of `redbolt.zookeeper`, and for a database those of
            `redbolt.sql`.
        **options: defaults for each created object that takes the option, for example ``prefix="shop:"``. A
            lock's own ``prefix`` replaces this prefix, whereas a stock's prefix is appended to it.

    Raises:
        TypeError: no class has such an option, or it belongs to one method, as ``tz`` does. Settings of the
            server, such as ``db``, belong in the URL.
    """
    if isinstance(servers, Connected):
        nodes: tuple[Any, ...] = servers._nodes
        return connect(nodes if nodes[1:] else nodes[0], **{**servers._options, **options})
    if isinstance(backend := backend_of(servers), Sessions):
        return cast(Servers, backend.module().connect(servers, **options))
    several = as_server_list(servers)
    nodes = (servers,) if several is None else several
    return Servers(nodes, checked_defaults(nodes, options))
