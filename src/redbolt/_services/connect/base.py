"""The shared base class of the sync and asyncio lock factories that `connect` returns."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import repeat
from typing import Any, Unpack

import redbolt._locks.redis.types.latch
import redbolt._locks.redis.types.lock
import redbolt._locks.redis.types.plain_semaphore
import redbolt._locks.redis.types.read_write
import redbolt._locks.redis.types.reentrant
import redbolt._locks.redis.types.semaphore
import redbolt._services.limiter.rate_limiter
import redbolt._services.stock.stock
from redbolt._base.arguments import Seconds
from redbolt._base.connected import check_unsupported_defaults, one_server, without_defaults
from redbolt._base.signatures import lists_options
from redbolt._locks.redis.keywords import (
    CounterKeywords,
    LockKeywords,
    MemberKeywords,
    RedLockKeywords,
    ReentrantRedLockKeywords,
    SemaphoreKeywords,
    UnfencedKeywords,
)
from redbolt._locks.redis.profile.options import merge_lock_options
from redbolt._services.connect.decorators import WithDecorators, distinct_names, merged_options
from redbolt._services.keywords import RateLimiterKeywords, StockKeywords
from redbolt._services.limiter.rate_limiter import Limit
from redbolt._services.limiter.rules import Quotas

__all__ = ["Servers"]


class Servers[Lock, RedLock, ReentrantLock, ReentrantRedLock, FairLock, FencedLock, ReadWriteLock, Semaphore, PlainSemaphore, CountDownLatch, MultiLock, Stock, RateLimiter](  # noqa: E501
    WithDecorators
):  # fmt: skip
    """The factory's base class. Subclasses supply the sync or asyncio lock classes.

    Options have the same defaults as in the sync classes.
    """

    __slots__ = ()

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

    def __repr__(self) -> str:
        lock: Any = self.red_lock()
        return f"<Servers {', '.join(node.address for node in lock.nodes)}>"

    @lists_options(redbolt._locks.redis.types.lock.Lock)
    def lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[LockKeywords]
    ) -> Lock:
        """Create a `Lock`."""
        # Avoid a function call for a single server, since applications often create a lock per request.
        server = one_server(self) if len(self._nodes) > 1 else self._nodes[0]
        if options or self._options:
            return self._lock(server, name, **merge_lock_options(self._options, timeout, options))
        return self._lock(server, name, timeout)

    @lists_options(redbolt._locks.redis.types.lock.RedLock)
    def red_lock(
        self,
        name: str | bytes | None = None,
        timeout: Seconds | None = None,
        **options: Unpack[RedLockKeywords],
    ) -> RedLock:
        """Create a `RedLock` on all of the servers."""
        return self._red_lock(self._nodes, name, **merge_lock_options(self._options, timeout, options))

    @lists_options(redbolt._locks.redis.types.reentrant.ReentrantLock)
    def reentrant_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> ReentrantLock:
        """Create a `ReentrantLock`."""
        return self._reentrant_lock(one_server(self), name, **self._reentrant_options(timeout, options))

    @lists_options(redbolt._locks.redis.types.reentrant.ReentrantRedLock)
    def reentrant_red_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[ReentrantRedLockKeywords]
    ) -> ReentrantRedLock:
        """Create a `ReentrantRedLock` on all of the servers."""
        return self._reentrant_red_lock(self._nodes, name, **self._reentrant_options(timeout, options))

    @lists_options(redbolt._locks.redis.types.reentrant.FairLock)
    def fair_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> FairLock:
        """Create a `FairLock`."""
        return self._fair_lock(one_server(self), name, **self._reentrant_options(timeout, options))

    @lists_options(redbolt._locks.redis.types.reentrant.FencedLock)
    def fenced_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[LockKeywords]
    ) -> FencedLock:
        """Create a `FencedLock`."""
        return self._fenced_lock(one_server(self), name, **self._reentrant_options(timeout, options))

    @lists_options(redbolt._locks.redis.types.read_write.ReadWriteLock)
    def read_write_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[UnfencedKeywords]
    ) -> ReadWriteLock:
        """Create a `ReadWriteLock`."""
        return self._read_write_lock(one_server(self), name, **self._reentrant_options(timeout, options))

    @lists_options(redbolt._locks.redis.types.semaphore.Semaphore)
    def semaphore(
        self,
        name: str | bytes,
        permits: int,
        timeout: Seconds | None = None,
        **options: Unpack[SemaphoreKeywords],
    ) -> Semaphore:
        """Create a `Semaphore`."""
        merged = merge_lock_options(self._options, timeout, options)
        if "expire_idle" in self._options:
            merged.setdefault("expire_idle", self._options["expire_idle"])
        return self._semaphore(one_server(self), name, permits, **merged)

    @lists_options(redbolt._locks.redis.types.plain_semaphore.PlainSemaphore)
    def plain_semaphore(self, name: str | bytes, **options: Unpack[CounterKeywords]) -> PlainSemaphore:
        """Create a `PlainSemaphore`. It has no lease; pass the wait timeout to its `acquire`."""
        merged = self._options_for(self._plain_semaphore, CounterKeywords, options)
        return self._plain_semaphore(one_server(self), name, **merged)

    @lists_options(redbolt._locks.redis.types.latch.CountDownLatch)
    def count_down_latch(self, name: str | bytes, **options: Unpack[CounterKeywords]) -> CountDownLatch:
        """Create a `CountDownLatch`. It has no lease; pass the wait timeout to its `wait`."""
        merged = self._options_for(self._count_down_latch, CounterKeywords, options)
        return self._count_down_latch(one_server(self), name, **merged)

    @lists_options(redbolt._locks.redis.types.lock.Lock)
    def multi_lock(
        self,
        *names: str | bytes | Iterable[str | bytes],
        timeout: Seconds | None = None,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **options: Unpack[MemberKeywords],
    ) -> MultiLock:
        """Create a `MultiLock` with one `Lock` for each name.

        Pass the names as separate arguments or as one list. A name may appear more than once.
        """
        locks = map(partial(self.lock, **options), distinct_names(names), repeat(timeout))
        if blocking is None:
            blocking = self._options.get("blocking", True)
        if blocking_timeout is None:
            blocking_timeout = self._options.get("blocking_timeout")
        return self._multi_lock(*locks, blocking=blocking, blocking_timeout=blocking_timeout)

    @lists_options(redbolt._services.stock.stock.Stock)
    def stock(self, prefix: str | bytes = "stock:", **options: Unpack[StockKeywords]) -> Stock:
        """Create a `Stock`. The `connect` prefix is prepended to ``prefix``, ``log`` and ``lock``."""
        merged = self._options_for(self._stock, StockKeywords, options)
        return self._stock(without_defaults(self), prefix, **merged)

    @lists_options(redbolt._services.limiter.rate_limiter.RateLimiter)
    def rate_limiter(
        self,
        name: str | bytes,
        *limits: Limit,
        quotas: Quotas | None = None,
        **options: Unpack[RateLimiterKeywords],
    ) -> RateLimiter:
        """Create a `RateLimiter`."""
        merged = self._options_for(self._rate_limiter, RateLimiterKeywords, options)
        return self._rate_limiter(one_server(self), name, *limits, quotas=quotas, **merged)

    def _reentrant_options(self, timeout: Seconds | None, call_options: Mapping[str, Any]) -> dict[str, Any]:
        """Merge the call's options with the `connect` defaults, including ``confirm_reentry``."""
        merged = merge_lock_options(self._options, timeout, call_options)
        if "confirm_reentry" in self._options:
            merged.setdefault("confirm_reentry", self._options["confirm_reentry"])
        return merged

    def _options_for(self, kind: Any, keywords: type, call_options: Mapping[str, Any]) -> dict[str, Any]:
        """Merge the call's options with those `connect` defaults that the TypedDict ``keywords`` lists."""
        check_unsupported_defaults(self, kind)
        return merged_options(self, keywords, call_options)
