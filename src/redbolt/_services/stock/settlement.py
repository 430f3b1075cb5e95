"""Decides what a repair makes of each order. It sends no request."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

__all__ = ["UNKNOWN", "Entry", "Goods", "Settlement", "settle"]

type Goods = dict[str, int]

_DEFAULT_TTL_MS: Final = 900_000


@dataclass(slots=True)
class Entry:
    """An order, as the shop or the server has it.

    Attributes:
        goods: its cart, without what was refunded.
        until: when its reservation ends, in milliseconds since 1970; 0 if the shop does not say.
        refunds: the goods of each refund, by its id.
        is_from_earlier_period: whether the server has it as sold before the last `Stock.reset_limits`.
    """

    state: str
    goods: Goods
    customer: str = ""
    until: int = 0
    limit: int = 0
    refunds: dict[str, Goods] = field(default_factory=dict)
    is_from_earlier_period: bool = False

    def effect(self) -> tuple[object, ...] | None:
        """Return what matters to the counts and the limits, or None if the order holds no goods."""
        return (self.state, self.goods, self.customer) if self.state in ("reserved", "sold") else None


UNKNOWN: Final = Entry("unknown", {})


class Settlement(NamedTuple):
    """What each order becomes, what is then left of each item, and the ids of the carts that do not fit."""

    orders: dict[str, Entry]
    left: Goods
    dropped: list[str]


def settle(listed: dict[str, Entry], stored: dict[str, Entry], on_hand: Goods, now: int) -> Settlement:
    """Merge the shop's orders with the server's. Sales come first, and carts are kept as far as they fit."""
    orders = {id: _merged(order, stored.get(id, UNKNOWN), now) for id, order in (stored | listed).items()}
    left = defaultdict(int, on_hand)
    owned: Counter[tuple[str, str]] = Counter()

    def deduct(order: Entry, from_goods: bool, from_limit: bool) -> None:
        for article, quantity in order.goods.items():
            left[article] -= quantity if from_goods else 0
            owned[order.customer, article] += quantity if from_limit else 0

    def fits(order: Entry) -> bool:
        is_in_stock = all(quantity <= left[article] for article, quantity in order.goods.items())
        totals = [owned[order.customer, article] + quantity for article, quantity in order.goods.items()]
        return is_in_stock and (not order.limit or max(totals) <= order.limit)

    def rank(id: str) -> tuple[bool, int]:
        """A buyer whose cart the server holds may be paying now. Of the others, the latest comes first."""
        return id in stored and stored[id].state == "reserved", orders[id].until

    for id, order in orders.items():
        if order.state == "sold":
            is_subtracted = listed.get(id, UNKNOWN).state == "sold"
            deduct(
                order,
                from_goods=not is_subtracted,
                from_limit=not stored.get(id, UNKNOWN).is_from_earlier_period,
            )

    dropped = []
    carts = [id for id in reversed(orders) if orders[id].state == "reserved"]
    for id in sorted(carts, key=rank, reverse=True):
        if fits(orders[id]):
            deduct(orders[id], from_goods=True, from_limit=True)
        else:
            orders[id] = replace(orders[id], state="expired", until=now)
            dropped.append(id)
    return Settlement(orders, dict(left), dropped)


def _merged(order: Entry, stored: Entry, now: int) -> Entry:
    """The shop decides on a sold or cancelled order. For the others, the server may have later news."""
    if stored.customer and not order.customer:
        order = replace(order, customer=stored.customer)
    if order.state in ("sold", "cancelled"):
        return order
    if stored.state in ("sold", "cancelled"):
        return replace(order, state=stored.state, goods=order.goods or stored.goods)
    if order.state == "expired":
        return replace(order, until=min(order.until or now, now))

    # A cart that has expired during the stop may have been paid in time, and its webhook refused.
    held_until = stored.until if stored.state == "reserved" else 0
    until = max(order.until, held_until) or now + _DEFAULT_TTL_MS
    limit = (order.limit or stored.limit) if order.customer else 0
    return replace(order, state="reserved" if until > now else "expired", until=until, limit=limit)
