"""Each change of a `Stock`, on each of its ways through the scripts, for tests that apply a fault to all."""

import itertools
from typing import NamedTuple

import pytest

import redbolt
from redbolt._stock import profile
from tests.support.clients import raw

MANY = {f"seat {number:02}": 1 for number in range(60)}
"""A cart whose answer is too long for a vote."""
PLENTY = dict.fromkeys(MANY, 1000)
ORDERS = "open", "other", "ann's", "sold", "new"

CHANGES = {
    "add": (lambda stock: stock.add({"chair": 5}), {"chair": 48}),
    "add many": (lambda stock: stock.add(MANY, id="new"), dict.fromkeys(MANY, 1001)),
    "set": (lambda stock: stock.set({"chair": 9, "lamp": 2}), {"chair": 5, "lamp": 0}),
    "adjust": (lambda stock: stock.adjust({"chair": -3, "lamp": 2}), {"chair": 40, "lamp": 50}),
    "take": (lambda stock: stock.take({"chair": 1}), {"chair": 42}),
    "take with an id": (lambda stock: stock.take({"chair": 1}, id="new"), {"chair": 42}),
    "take for a customer": (lambda stock: stock.take({"chair": 1}, id="new", customer="ann"), {"chair": 42}),
    "take many": (lambda stock: stock.take(MANY), dict.fromkeys(MANY, 999)),
    "reserve": (lambda stock: stock.reserve({"chair": 3}, id="new"), {"chair": 40}),
    "reserve more than ever": (lambda stock: stock.reserve({"chair": 8}, id="new"), {"chair": 35}),
    "confirm": (lambda stock: stock.confirm("open"), None),
    "confirm the last": (lambda stock: stock.confirm("ann's"), None),
    "extend": (lambda stock: stock.extend("ann's", "2h"), None),
    "change": (lambda stock: stock.change("ann's", {"chair": 1}), {"chair": 42}),
    "release": (lambda stock: stock.release("ann's"), True),
    "cancel": (lambda stock: stock.cancel("sold"), True),
    "refund": (lambda stock: stock.refund("sold", {"chair": 1}), {"chair": 44}),
    "refund with an id": (lambda stock: stock.refund("sold", {"chair": 1}, id="new"), {"chair": 44}),
    "reset_limits": (lambda stock: stock.reset_limits(), None),
}
"""A call, and what it returns after `fill`."""

_numbers = itertools.count()


def fill(stock):
    stock.add({"chair": 50, "lamp": 50} | PLENTY)
    stock.reserve({"chair": 2}, id="open")
    stock.reserve({"chair": 2}, id="other")
    stock.reserve({"lamp": 2}, id="ann's", customer="ann", limit=9)
    stock.take({"chair": 3}, id="sold", customer="ann")


def new_prefix(tag=None):
    """A prefix that no stock has had."""
    number = next(_numbers)
    return f"{{{tag or number}}}:{number}:"


class Contents(NamedTuple):
    """What a stock holds, without the times, which differ between two stocks."""

    counts: dict
    orders: list
    purchases: list
    holds: int
    events: int


def contents(node, prefix):
    """Read the stock with this prefix, whose log is ``prefix + "log"`` if it has one."""
    stock = redbolt.Stock(node.url, prefix, node_timeout=5)
    keys = stock._stock_profile
    orders = filter(None, map(stock.order, ORDERS))
    fields = raw(node, "HKEYS", keys.bought)
    return Contents(
        counts=stock.counts(["chair", "lamp", "seat 00", "seat 59"]),
        orders=[(order.id, order.state, order.cart, _is_extended(order, stock)) for order in orders],
        purchases=sorted(
            (field, field == b"sale" or raw(node, "HGET", keys.bought, field)) for field in fields
        ),
        holds=raw(node, "ZCARD", keys.holds),
        events=raw(node, "XLEN", prefix + "log"),
    )


def _is_extended(order, stock):
    return (
        order.id == "ann's"
        and bool(order.until)
        and (order.until - stock.order("other").until).seconds > 3600
    )


def contents_after(node, call, has_log=False):
    """What a call leaves if nothing goes wrong."""
    prefix = new_prefix()
    stock = redbolt.Stock(node.url, prefix, log=prefix + "log" if has_log else None, node_timeout=5)
    fill(stock)
    call(stock)
    return contents(node, prefix)


@pytest.fixture
def fast_path_calls(monkeypatch):
    """Only the first sale of a stock inspects it, so later ones are usual however slow the machine is."""
    inspected = []
    note_nothing_abandoned = profile.StockProfile.note_nothing_abandoned

    def note(one):
        inspected.append(one)
        note_nothing_abandoned(one)

    monkeypatch.setattr(profile.StockProfile, "note_nothing_abandoned", note)
    monkeypatch.setattr(profile, "_INSPECTION_INTERVAL_NS", 3600 * 10**9)
    yield
    for one in inspected:  # equal stocks of later tests share these profiles
        one.inspect_ns = 0
        one.uses_fast_path = False
