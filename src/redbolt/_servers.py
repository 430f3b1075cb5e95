"""The factory that `connect` returns, for threads and tasks alike."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from itertools import repeat
from typing import Any, Generic, TypeVar, Unpack

import redbolt.latch
import redbolt.lock
import redbolt.plain_semaphore
import redbolt.rate_limiter
import redbolt.read_write
import redbolt.reentrant
import redbolt.semaphore
import redbolt.stock
from redbolt._base.arguments import Seconds, _encoded
from redbolt._base.signatures import lists_options
from redbolt._profile.keywords import (
    CounterKeywords,
    LockKeywords,
    MemberKeywords,
    RateLimiterKeywords,
    RedLockKeywords,
    ReentrantRedLockKeywords,
    SemaphoreKeywords,
    StockKeywords,
    UnfencedKeywords,
)
from redbolt._profile.options import with_timeout, without_lease
from redbolt.node import NodeLike
from redbolt.rate_limiter import Limit

__all__ = ["Servers"]

_SEVERAL = "this lock is on one server, and there are several: use red_lock, or connect to one"

# Each has the name of the class that it stands for, because `help` and the API reference show that name.
Lock = TypeVar("Lock")
RedLock = TypeVar("RedLock")
ReentrantLock = TypeVar("ReentrantLock")
ReentrantRedLock = TypeVar("ReentrantRedLock")
FairLock = TypeVar("FairLock")
FencedLock = TypeVar("FencedLock")
ReadWriteLock = TypeVar("ReadWriteLock")
Semaphore = TypeVar("Semaphore")
PlainSemaphore = TypeVar("PlainSemaphore")
CountDownLatch = TypeVar("CountDownLatch")
MultiLock = TypeVar("MultiLock")
Stock = TypeVar("Stock")
RateLimiter = TypeVar("RateLimiter")


class Servers(
    Generic[
        Lock, RedLock, ReentrantLock, ReentrantRedLock, FairLock, FencedLock, ReadWriteLock, Semaphore,
        PlainSemaphore, CountDownLatch, MultiLock, Stock, RateLimiter,
    ]
):  # fmt: skip
    """A subclass names the classes of its API. Their options have the defaults of those for threads."""

    __slots__ = ("_nodes", "_options")

    _lock: Callable[..., Lock]
    _red_lock: Callable[..., RedLock]
    _reentrant_lock: Callable[..., ReentrantLock]
    _reentrant_red_lock: Callable[..., ReentrantRedLock]
    _fair_lock: Callable[..., FairLock]
    _fenced_lock: Callable[..., FencedLock]
    _read_write_lock: Callable[..., ReadWriteLock]
    _semaphore: Callable[..., Semaphore]
    _plain_semaphore: Callable[..., PlainSemaphore]
    _count_down_latch: Callable[..., CountDownLatch]
    _multi_lock: Callable[..., MultiLock]
    _stock: Callable[..., Stock]
    _rate_limiter: Callable[..., RateLimiter]

    def __init__(self, nodes: tuple[NodeLike, ...], options: Mapping[str, Any]) -> None:
        self._nodes = nodes
        self._options = options

    def __repr__(self) -> str:
        lock: Any = self.red_lock("name")
        return f"<Servers {', '.join(node.address for node in lock.nodes)}>"

    def _one(self) -> NodeLike:
        if len(self._nodes) > 1:
            raise ValueError(_SEVERAL)
        return self._nodes[0]

    @lists_options(redbolt.lock.Lock)
    def lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[LockKeywords]
    ) -> Lock:
        """Create a `Lock`."""
        if len(self._nodes) > 1:  # as `_one`, without a call for each request
            raise ValueError(_SEVERAL)
        if options or self._options:
            return self._lock(self._nodes[0], name, **with_timeout(self._options, timeout, options))
        return self._lock(self._nodes[0], name, timeout)

    @lists_options(redbolt.lock.RedLock)
    def red_lock(
        self,
        name: str | bytes | None = None,
        timeout: Seconds | None = None,
        **options: Unpack[RedLockKeywords],
    ) -> RedLock:
        """Create a `RedLock` on all of the servers."""
        return self._red_lock(self._nodes, name, **with_timeout(self._options, timeout, options))

    @lists_options(redbolt.reentrant.ReentrantLock)
    def reentrant_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> ReentrantLock:
        """Create a `ReentrantLock`."""
        return self._reentrant_lock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(redbolt.reentrant.ReentrantRedLock)
    def reentrant_red_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[ReentrantRedLockKeywords]
    ) -> ReentrantRedLock:
        """Create a `ReentrantRedLock` on all of the servers."""
        return self._reentrant_red_lock(self._nodes, name, **with_timeout(self._options, timeout, options))

    @lists_options(redbolt.reentrant.FairLock)
    def fair_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> FairLock:
        """Create a `FairLock`."""
        return self._fair_lock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(redbolt.reentrant.FencedLock)
    def fenced_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[LockKeywords]
    ) -> FencedLock:
        """Create a `FencedLock`."""
        return self._fenced_lock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(redbolt.read_write.ReadWriteLock)
    def read_write_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> ReadWriteLock:
        """Create a `ReadWriteLock`."""
        return self._read_write_lock(self._one(), name, **with_timeout(self._options, timeout, options))

    @lists_options(redbolt.semaphore.Semaphore)
    def semaphore(
        self,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        **options: Unpack[SemaphoreKeywords],
    ) -> Semaphore:
        """Create a `Semaphore`."""
        return self._semaphore(self._one(), name, permits, **with_timeout(self._options, timeout, options))

    @lists_options(redbolt.plain_semaphore.PlainSemaphore)
    def plain_semaphore(self, name: str | bytes, **options: Unpack[CounterKeywords]) -> PlainSemaphore:
        """Create a `PlainSemaphore`. Lease options given to `connect` are ignored."""
        merged: dict[str, Any] = {**without_lease(self._options), **options}
        return self._plain_semaphore(self._one(), name, **merged)

    @lists_options(redbolt.latch.CountDownLatch)
    def count_down_latch(self, name: str | bytes, **options: Unpack[CounterKeywords]) -> CountDownLatch:
        """Create a `CountDownLatch`. Lease options given to `connect` are ignored."""
        merged: dict[str, Any] = {**without_lease(self._options), **options}
        return self._count_down_latch(self._one(), name, **merged)

    @lists_options(redbolt.lock.Lock)
    def multi_lock(
        self,
        *names: str | bytes,
        timeout: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **options: Unpack[MemberKeywords],
    ) -> MultiLock:
        """Create a `MultiLock` of a `Lock` for each name."""
        locks = map(partial(self.lock, **options), names, repeat(timeout))
        if blocking is None:
            blocking = self._options.get("blocking", True)
        if blocking_timeout is None:
            blocking_timeout = self._options.get("blocking_timeout")
        return self._multi_lock(*locks, blocking=blocking, blocking_timeout=blocking_timeout)

    @lists_options(redbolt.stock.Stock)
    def stock(self, prefix: str | bytes = "stock:", **options: Unpack[StockKeywords]) -> Stock:
        """Create a `Stock`. The prefix given to `connect` precedes ``prefix``, ``log`` and ``lock``."""
        merged = self._merged(StockKeywords, {**options, "prefix": prefix})
        common = _encoded(self._options.get("prefix", ""), "prefix")
        for name in "prefix", "log", "lock":
            if merged.get(name) is not None:
                merged[name] = common + _encoded(merged[name], name)
        return self._stock(self._one(), **merged)

    @lists_options(redbolt.rate_limiter.RateLimiter)
    def rate_limiter(
        self, name: str | bytes, *limits: Limit, **options: Unpack[RateLimiterKeywords]
    ) -> RateLimiter:
        """Create a `RateLimiter`."""
        return self._rate_limiter(self._one(), name, *limits, **self._merged(RateLimiterKeywords, options))

    def _merged(self, keywords: type, own: Mapping[str, Any]) -> dict[str, Any]:
        """The options given to `connect` that are among these keywords, and an object's own."""
        common = {name: value for name, value in self._options.items() if name in keywords.__annotations__}
        return {**common, **own}
