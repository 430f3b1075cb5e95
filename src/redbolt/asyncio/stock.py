"""Stock that is deducted by one script, without a lock, and exactly once, for tasks."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run_async
from redbolt._engine.event_loop import loop_engine
from redbolt._lock.stock import NO_GOODS, Article, Locked, Name, StockBase
from redbolt._redis.commands import STOCK_ADD, STOCK_AVAILABLE, STOCK_CANCEL, STOCK_CONFIRM, STOCK_TAKE
from redbolt.asyncio.lock import Lock
from redbolt.asyncio.multi import MultiLock
from redbolt.errors import LockLost, ReleaseUnconfirmed

__all__ = ["Stock"]


class Stock(StockBase):
    """`redbolt.Stock` for tasks, with the same arguments, keys and errors.

    A call that is cancelled may have been made. Give it an ``id``, and repeat it or `cancel` it.
    """

    _lock_type = Lock

    async def add(self, cart: Mapping[Article, int], *, id: Name | None = None) -> dict[Article, int]:
        """As `redbolt.Stock.add`."""
        return await self._run(STOCK_ADD, cart, id)

    async def take(
        self,
        cart: Mapping[Article, int],
        *,
        id: Name | None = None,
        customer: Name | None = None,
        limit: int | None = None,
    ) -> dict[Article, int]:
        """As `redbolt.Stock.take`."""
        return await self._run(STOCK_TAKE, cart, id, customer, limit)

    async def reserve(
        self,
        cart: Mapping[Article, int],
        *,
        id: Name,
        ttl: Seconds = "15m",
        customer: Name | None = None,
        limit: int | None = None,
    ) -> dict[Article, int]:
        """As `redbolt.Stock.reserve`."""
        return await self._run(STOCK_TAKE, cart, id, customer, limit, ttl)

    async def confirm(self, id: Name) -> None:
        """As `redbolt.Stock.confirm`."""
        await self._run(STOCK_CONFIRM, NO_GOODS, id)

    async def extend(self, id: Name, ttl: Seconds) -> None:
        """As `redbolt.Stock.extend`."""
        await self._run(STOCK_CONFIRM, NO_GOODS, id, None, None, ttl)

    async def cancel(self, id: Name) -> bool:
        """As `redbolt.Stock.cancel`."""
        return bool(await self._run(STOCK_CANCEL, NO_GOODS, id))

    async def available(self, article: Name) -> int:
        """As `redbolt.Stock.available`."""
        return (await self._run(STOCK_AVAILABLE, {article: 1}, None))[article]

    async def _run(self, *call: Any) -> dict[Any, int]:
        engine = loop_engine(self._lock._engine)
        try:
            return await run_async(self._steps(engine, *call), engine)
        except Locked as locked:
            locks = MultiLock(*self._locks(locked.args), blocking_timeout=self._lock.blocking_timeout)
        with suppress(LockLost, ReleaseUnconfirmed):  # the call has been made by then
            async with locks:
                left = await self._run(*call)
        return left
