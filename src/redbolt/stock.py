"""Stock that is deducted by one script, without a lock, and exactly once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TypeVar, TypeVarTuple

from redbolt._base import events
from redbolt._base.arguments import Seconds
from redbolt._engine.drivers import Operation, Sender, run
from redbolt._lock.call_reports import CallReport
from redbolt._stock import changes, reads, sales
from redbolt._stock.answers import Locked
from redbolt._stock.base import StockBase
from redbolt._stock.names import Article, Name
from redbolt._stock.profile import StockProfile
from redbolt._stock.results import Count, Order
from redbolt.errors import LockLost, ReleaseUnconfirmed
from redbolt.lock import Lock
from redbolt.multi import MultiLock

__all__ = ["Count", "Order", "Stock"]

_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")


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
        return self._run_steps("add", changes.add, cart, id)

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
        return self._run_steps("take", sales.sell, cart, id, customer, limit)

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
        return self._run_steps("reserve", sales.reserve, cart, id, customer, limit, ttl)

    def confirm(self, id: Name) -> None:
        """Sell the goods of the reservation ``id``. Does nothing if they are sold already.

        Raises:
            OrderEnded: the reservation has expired, was cancelled, or is not known.
        """
        self._run_steps("confirm", changes.confirm, id)

    def extend(self, id: Name, ttl: Seconds) -> None:
        """Have the reservation ``id`` end ``ttl`` from now. Does nothing if its goods are sold already.

        Raises:
            OrderEnded: the reservation has expired, was cancelled, or is not known.
        """
        self._run_steps("extend", changes.extend, id, ttl)

    def change(self, id: Name, cart: Mapping[Article, int]) -> dict[Article, int]:
        """Give the reservation ``id`` another cart: whole, or it keeps the old one. Returns what is left of
        the new cart's articles. Its end and its customer's limit stay. The same call again changes nothing.

        Raises:
            OutOfStock: there is too little. ``short`` says what lacks.
            OverLimit: the customer would get more than the ``limit`` of the reservation.
            OrderMismatch: the order is sold already.
            OrderEnded: the reservation has expired, was cancelled, or is not known.
        """
        return self._run_steps("change", changes.change, id, cart)

    def release(self, id: Name) -> bool:
        """End the reservation ``id``, as after a payment that has failed. A sale stays as it is. Returns
        whether this call has ended the reservation.

        An unknown id is remembered as cancelled, so a `reserve` that is still on its way takes nothing.
        """
        return self._run_steps("release", changes.release, id)

    def cancel(self, id: Name) -> bool:
        """Put the goods of an order back, whether they are reserved or sold. Returns whether this call did.

        An unknown id is remembered as cancelled, so a call that is still on its way takes nothing. If the
        order is older than ``keep``, its goods do not come back: `order` gives None for it, and `add` helps.
        """
        return self._run_steps("cancel", changes.cancel, id)

    def refund(
        self, order: Name, cart: Mapping[Article, int], *, id: Name | None = None
    ) -> dict[Article, int]:
        """Put a part of a sale back, and give the customer's limit back for it. Returns the new counts.

        Args:
            order: the id of the sale.
            cart: a quantity for each article that comes back.
            id: names the refund, so that it is made once however often it is reported.

        Raises:
            OrderMismatch: the order has less, or is only reserved; or ``id`` belongs to another call.
            OrderEnded: the order has expired, was cancelled, or is not known.
        """
        return self._run_steps("refund", changes.refund, order, cart, id)

    def set(self, counts: Mapping[Article, int], *, id: Name | None = None) -> dict[Article, int]:
        """Say how much is on the shelf, reserved goods included. Returns how much is for sale.

        Open reservations stay. If they hold more than is there, nothing is for sale until enough is back.

        Args:
            counts: a number from 0 for each of at most 1,000 articles.
            id: names the recount, so that a late repeat does not undo the sales since.
        """
        return self._run_steps("set", changes.set_counts, counts, id)

    def reset_limits(self) -> None:
        """Begin a new sale: earlier purchases no longer count towards a customer's ``limit``, and their
        refunds no longer raise it. Open reservations go on counting.
        """
        self._run_steps("reset_limits", changes.reset_limits)

    def available(self, article: Name) -> int:
        """Ask the server how much of an article is for sale."""
        return self._run_steps("available", reads.available, article)

    def counts(self, articles: Iterable[Article]) -> dict[Article, Count]:
        """Ask the server how much of each article is for sale, and how much is reserved. Each 1,000 articles
        take one request.
        """
        return self._run_steps("counts", reads.counts, articles)

    def order(self, id: Name) -> Order | None:
        """Ask the server for an order. None if the id is not known, or is not that of an order."""
        return self._run_steps("order", reads.order, id)

    def reservations(self, article: Name) -> list[Order]:
        """Ask the server for the open reservations of an article, the first to end first.

        They are read in pages, so one that is made or changed meanwhile may be missing.
        """
        return self._run_steps("reservations", reads.reservations, article)

    def _run_steps(
        self,
        method: str | None,
        steps: Callable[[Sender, StockProfile, *_Arguments], Operation[_Result]],
        *arguments: *_Arguments,
    ) -> _Result:
        """Make a call, which observers see as ``method``. None: it is a part of one that they see."""
        if events.has_observers and method:
            with CallReport(self, method):
                return self._run_steps(None, steps, *arguments)

        engine = self._lock._lock_engine
        try:
            return run(steps(engine, self._stock_profile, *arguments), engine)
        except Locked as locked:
            locks = MultiLock(*self._article_locks(locked.args), blocking_timeout=self._lock.blocking_timeout)

        with suppress(LockLost, ReleaseUnconfirmed), locks:  # the call has been made by then
            result = self._run_steps(None, steps, *arguments)
        return result
