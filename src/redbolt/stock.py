"""Stock that is deducted by one script, without a lock, and exactly once."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import run
from redbolt._lock.stock import NO_GOODS, Article, Locked, Name, StockBase
from redbolt._redis.commands import STOCK_ADD, STOCK_AVAILABLE, STOCK_CANCEL, STOCK_CONFIRM, STOCK_TAKE
from redbolt.errors import LockLost, ReleaseUnconfirmed
from redbolt.lock import Lock
from redbolt.multi import MultiLock

__all__ = ["Stock"]


class Stock(StockBase):
    """The counts of articles, from which carts are taken or reserved: whole, and exactly once.

        stock = redbolt.Stock(client, prefix="stock:")
        stock.add({"chair": 100})
        stock.take({"chair": 2}, id="order-17")

    A count is a plain integer under ``prefix + article``; a missing key is 0. An article, an id or a customer
    is a string, an integer or a UUID. Threads may share a stock.

    Each call that changes something raises `OutcomeUnknown` if the server does not tell whether it has, and
    `NodesUnavailable` or `SetupError` if it has not. Invalid arguments raise ValueError or TypeError.

    Args:
        client: the server, as for `Lock`.
        prefix: the beginning of each count's key. Default ``"stock:"``. In a cluster it needs a hash tag.
        keep: for how long an id is remembered after its last change, or after its reservation has ended.
            Default a day.
        log: the key of a stream that gets each change, in the same step. Default None.
        lock: the name of the lock under which other code changes a count, such as ``"lock:{article}"``.
            A call waits while that is held. Default None.
        **options: as for `Lock`: ``replicas``, or ``blocking_timeout`` for the wait for those locks.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    _lock_type = Lock

    def add(self, cart: Mapping[Article, int], *, id: Name | None = None) -> dict[Article, int]:
        """Add goods. Returns the new counts.

        Args:
            cart: a quantity for each of at most 1,000 articles.
            id: names the delivery, so that it is added once however often it is reported.
        """
        return self._run(STOCK_ADD, cart, id)

    def take(
        self,
        cart: Mapping[Article, int],
        *,
        id: Name | None = None,
        customer: Name | None = None,
        limit: int | None = None,
    ) -> dict[Article, int]:
        """Sell a whole cart, or nothing. Returns what is left of its articles.

        Args:
            cart: a quantity for each of at most 1,000 articles.
            id: names the order. The same call again gets the same answer and deducts nothing, in any process.
                A refused call does not use up its id.
            customer: who buys. What a customer has bought or reserved counts towards ``limit``.
            limit: how much of each article the customer may get in all.

        Raises:
            OutOfStock: there is too little. ``short`` says what lacks.
            OverLimit: the customer would get too much.
            OrderMismatch: the id belongs to another cart, customer or kind of call.
            OrderEnded: the order with this id was cancelled or has expired.
        """
        return self._run(STOCK_TAKE, cart, id, customer, limit)

    def reserve(
        self,
        cart: Mapping[Article, int],
        *,
        id: Name,
        ttl: Seconds = "15m",
        customer: Name | None = None,
        limit: int | None = None,
    ) -> dict[Article, int]:
        """As `take`, but the goods are for sale again unless `confirm` is called in time.

        Args:
            cart, id, customer, limit: as for `take`.
            ttl: how long the reservation lasts, by the server's clock. Default ``"15m"``.
        """
        return self._run(STOCK_TAKE, cart, id, customer, limit, ttl)

    def confirm(self, id: Name) -> None:
        """Sell the goods of the reservation ``id``. Does nothing if they are sold already.

        Raises:
            OrderEnded: the reservation has expired, was cancelled, or is not known.
        """
        self._run(STOCK_CONFIRM, NO_GOODS, id)

    def extend(self, id: Name, ttl: Seconds) -> None:
        """Have the reservation ``id`` end ``ttl`` from now. Does nothing if its goods are sold already.

        Raises:
            OrderEnded: the reservation has expired, was cancelled, or is not known.
        """
        self._run(STOCK_CONFIRM, NO_GOODS, id, None, None, ttl)

    def cancel(self, id: Name) -> bool:
        """Put the goods of an order back, whether they are reserved or sold. Returns whether this call did.

        An unknown id is remembered as cancelled, so a call that is still on its way takes nothing.
        """
        return bool(self._run(STOCK_CANCEL, NO_GOODS, id))

    def available(self, article: Name) -> int:
        """Ask the server how much of an article is for sale."""
        return self._run(STOCK_AVAILABLE, {article: 1}, None)[article]

    def _run(self, *call: Any) -> dict[Any, int]:
        engine = self._lock._engine
        try:
            return run(self._steps(engine, *call), engine)
        except Locked as locked:
            locks = MultiLock(*self._locks(locked.args), blocking_timeout=self._lock.blocking_timeout)
        with suppress(LockLost, ReleaseUnconfirmed), locks:  # the call has been made by then
            left = self._run(*call)
        return left
