"""Validates the shop's own records, which it passes to `Stock.repair`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from typing import Any, Final, NamedTuple

from redbolt._services.stock.requests import checked_cart
from redbolt._services.stock.settlement import Entry, Goods
from redbolt._services.stock.validation import MAX_QUANTITY, checked_name, checked_quantity

__all__ = ["ShopRecords", "checked_records", "error_about"]

_FIELDS: Final = ("id", "state", "cart", "customer", "until", "limit", "refunds")
_STATES: Final = ("reserved", "sold", "cancelled", "expired")
_MAX_CART_BYTES: Final = 100_000  # more than a sale accepts; escaped, it still fits into one request


class ShopRecords(NamedTuple):
    """The orders and the deliveries by their ids, and what is on hand of each item."""

    orders: dict[str, Entry]
    on_hand: Goods
    deliveries: dict[str, Goods]


def checked_records(
    orders: Iterable[Mapping[str, Any]], on_hand: Mapping[Any, Any], deliveries: Mapping[Any, Any] | None
) -> ShopRecords:
    """Validate the arguments of `Stock.repair`.

    Raises:
        TypeError, ValueError: the message names the order, the delivery or the item.
    """
    if isinstance(orders, (Mapping, str)) or not isinstance(orders, Iterable):
        raise TypeError(f"orders must be a list of dicts, not {type(orders).__name__}")
    records = ShopRecords({}, {}, {})
    for row in orders:
        try:
            order_id = _order_id(row)
            order = _checked_order(row)
            if records.orders.setdefault(order_id, order) != order:
                raise ValueError("it has two rows that differ, but needs one with its whole cart")
        except (TypeError, ValueError) as error:
            id = row.get("id") if isinstance(row, Mapping) else None
            raise error_about("order", row if id is None else id, error) from None

    for article, count in _checked_mapping(on_hand, "on_hand").items():
        with _about("item", article):
            name = _name(article, "an item name")
            if name in records.on_hand:
                raise ValueError("it is in on_hand twice")
            records.on_hand[name] = checked_quantity(count, "what is on hand", -MAX_QUANTITY)
    for id, cart in _checked_mapping({} if deliveries is None else deliveries, "deliveries").items():
        with _about("delivery", id):
            records.deliveries[_name(id, "id")] = _checked_goods(cart)

    _check_ids(records)
    return records


def error_about(kind: str, name: object, error: Exception) -> Exception:
    """Return an error of the same kind, which names the record that has caused it."""
    error_type = TypeError if isinstance(error, TypeError) else ValueError
    return error_type(f"cannot use the {kind} {name!r:.200}: {error}. Nothing was changed")


@contextmanager
def _about(kind: str, name: object) -> Iterator[None]:
    try:
        yield
    except (TypeError, ValueError) as error:
        raise error_about(kind, name, error) from None


def _checked_mapping(value: object, label: str) -> Mapping[Any, Any]:
    if not isinstance(value, Mapping):
        raise TypeError(f"{label} must be a dict, not {type(value).__name__}")
    return value


def _name(value: object, label: str) -> str:
    return checked_name(value, label).decode()


def _checked_goods(cart: Any) -> Goods:
    checked = checked_cart(cart)
    if len(checked.json) > _MAX_CART_BYTES:
        raise ValueError("the names in its cart are too long")
    return {line.name.decode(): line.quantity for line in checked.lines}


def _order_id(row: object) -> str:
    fields = _checked_mapping(row, "an order")
    if unknown := [name for name in fields if name not in _FIELDS]:
        raise ValueError(f"it has the field {unknown[0]!r:.60}, but the fields are {', '.join(_FIELDS)}")
    return _name(fields.get("id"), "id")


def _checked_order(row: Mapping[str, Any]) -> Entry:
    state = row.get("state")
    if state not in _STATES:
        raise ValueError(f"state must be one of {', '.join(_STATES)}, not {state!r:.60}")
    has_goods = row.get("cart") or state in ("reserved", "sold")
    order = Entry(_STATES[_STATES.index(state)], _checked_goods(row.get("cart")) if has_goods else {})

    if row.get("customer") is not None:
        order.customer = _name(row["customer"], "customer")
    if row.get("limit") is not None:
        order.limit = checked_quantity(row["limit"], "limit")
    if row.get("until") is not None:
        order.until = _checked_time(row["until"])
    for id, cart in _checked_mapping(row.get("refunds") or {}, "refunds").items():
        _add_refund(order, _name(id, "a refund's id"), _checked_goods(cart))
    return order


def _checked_time(until: object) -> int:
    if not isinstance(until, datetime):
        raise TypeError(f"until must be a datetime, not {type(until).__name__}")
    if until.utcoffset() is None:
        raise ValueError("until has no time zone: pass until.replace(tzinfo=UTC) if it is in UTC")
    return max(1, round(until.timestamp() * 1000))


def _add_refund(order: Entry, id: str, returned: Goods) -> None:
    order.refunds[id] = returned
    if order.state == "cancelled":
        return
    if not Counter(returned) <= Counter(order.goods):
        raise ValueError(f"the refund {id!r:.200} exceeds the cart, which must be given before any refund")
    order.goods = dict(Counter(order.goods) - Counter(returned))
    if not order.goods:
        order.state = "cancelled"


def _check_ids(records: ShopRecords) -> None:
    """Orders, refunds and deliveries share their ids on the server."""
    refunds = [id for order in records.orders.values() for id in order.refunds]
    for id, uses in Counter([*records.orders, *refunds, *records.deliveries]).most_common(1):
        if uses > 1:
            error = ValueError("each order, refund and delivery needs an id of its own")
            raise error_about("id", id, error)
