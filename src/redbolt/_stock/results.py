"""The results of a stock's read-only calls."""

from __future__ import annotations

from datetime import datetime
from typing import Literal, NamedTuple, TypeAlias

__all__ = ["Count", "Order", "OrderState"]

OrderState: TypeAlias = Literal["reserved", "sold", "expired", "cancelled"]


class Count(NamedTuple):
    """How much there is of an article. What is on the shelf is the sum of the two.

    It is a named tuple, so call ``_asdict()`` to get a JSON object rather than a list.

    Attributes:
        available: how much is for sale.
        reserved: how much the open reservations hold.
    """

    available: int
    reserved: int


class Order(NamedTuple):
    """An order, as a `Stock` remembers it. The id, the articles and the customer are strings.

    It is a named tuple, so call ``_asdict()`` to get a JSON object rather than a list.

    Attributes:
        id: the id of its `Stock.take` or `Stock.reserve`.
        state: "reserved", "sold", "expired" or "cancelled". An order that was released, or refunded in full,
            is cancelled.
        cart: what it holds now, after changes and refunds. Empty if it has expired or was cancelled.
        customer: the customer who placed the order, or None.
        until: when a reservation ends or has expired, in UTC. None in the other states.
    """

    id: str
    state: OrderState
    cart: dict[str, int]
    customer: str | None
    until: datetime | None


Count.__module__ = Order.__module__ = "redbolt.stock"  # their public names, also in pickles
