"""Random calls, on a clock that the test moves, give the answers of a plain model."""

import json
import random
from collections import Counter
from dataclasses import dataclass

import pytest

import redbolt
from redbolt import OrderEnded, OrderMismatch, OutOfStock, OverLimit
from tests.support.clients import raw
from tests.support.monitor import Monitor

ARTICLES = ["a", "a:", "1:a", "é\0"]
CUSTOMERS = [None, "x", "1:x"]


@dataclass
class Order:
    kind: str
    cart: dict
    customer: str | None
    answer: dict
    state: str = "sold"
    ends: int = 0


class Model:
    """Keeps all orders, and computes the rest from them."""

    def __init__(self, clock):
        self.clock, self.added, self.orders = clock, Counter(), {}

    def state(self, order):
        return "expired" if order.state == "reserved" and order.ends <= self.clock.ms else order.state

    def out(self, article, **only):
        return sum(
            order.cart.get(article, 0)
            for order in self.orders.values()
            if self.state(order) in ("sold", "reserved")
            and only.get("customer", order.customer) == order.customer
        )

    def available(self, article):
        return self.added[article] - self.out(article)

    def add(self, cart):
        self.added.update(cart)
        return {article: self.available(article) for article in cart}

    def take(self, cart, id, customer, limit, ttl=None):
        kind = "take" if ttl is None else "reserve"
        if id in self.orders:
            order = self.live(id)
            if (order.kind, order.cart, order.customer) != (kind, cart, customer):
                raise OrderMismatch
            return order.answer
        left = {article: self.available(article) - cart[article] for article in cart}
        room = {one: limit - self.out(one, customer=customer) - cart[one] for one in cart} if limit else {}
        for kind_of_error, numbers in (OverLimit, room), (OutOfStock, left):
            error = kind_of_error()
            error.short = {article: -number for article, number in numbers.items() if number < 0}
            if error.short:
                raise error
        order = self.orders[id or object()] = Order(kind, cart, customer, left)
        if ttl is not None:
            order.state, order.ends = "reserved", self.clock.ms + 1000 * ttl
        return left

    reserve = take

    def live(self, id):
        error = OrderEnded()
        error.state = self.state(self.orders[id]) if id in self.orders else "unknown"
        if error.state not in ("sold", "reserved"):
            raise error
        return self.orders[id]

    def confirm(self, id):
        self.live(id).state = "sold"

    def extend(self, id, ttl):
        self.live(id).ends = self.clock.ms + 1000 * ttl

    def cancel(self, id):
        order = self.orders.setdefault(id, Order("", {}, None, {}, "cancelled"))
        had_goods = self.state(order) in ("sold", "reserved")
        if had_goods:
            order.state = "cancelled"
        return had_goods


def outcome(target, name, arguments):
    try:
        return getattr(target, name)(**arguments)
    except redbolt.LockError as error:
        return type(error), getattr(error, "short", None), getattr(error, "state", None)


def calls(chance, count):
    earlier = []
    for number in range(count):
        cart = {
            one: chance.choice([1, 1, 2, 3, 7, 21]) for one in chance.sample(ARTICLES, chance.randint(1, 3))
        }
        customer = chance.choice(CUSTOMERS)
        order = {"cart": cart, "id": f"{number}", "customer": customer}
        order["limit"] = customer and chance.choice([None, 5, number // 2 + 1])
        id, ttl = f"{number - chance.randint(-1, 12)}", chance.randint(1, 30)
        call = chance.choice([
            ("add", {"cart": cart}), ("take", order | {"id": chance.choice([None, id, order["id"]])}),
            *[("reserve", order | {"ttl": ttl})] * 3, ("confirm", {"id": id}), ("cancel", {"id": id}),
            ("extend", {"id": id, "ttl": ttl}), ("available", {"article": chance.choice(ARTICLES)}),
            *earlier[-2:],
        ])  # fmt: skip
        earlier.insert(chance.randint(max(0, number - 20), number), call)
        yield call


def replayed(node):
    counts = Counter()
    signs = {b"add": 1, b"cancel": 1, b"expire": 1, b"take": -1, b"reserve": -1}
    for _, entry in raw(node, "XRANGE", "log", "-", "+"):
        for article, quantity in json.loads(entry[b"cart"]).items():
            counts[article] += signs.get(entry[b"event"], 0) * quantity
    return counts


@pytest.mark.parametrize("seed", range(8))
def test_it_agrees_with_a_model(server_clock, node, seed):
    stock, model, chance = redbolt.Stock(node.url, log="log"), Model(server_clock), random.Random(seed)
    for name, arguments in calls(chance, 500):
        server_clock.ms += chance.choice([0, 0, 1, 999, 1000, 2000])
        assert outcome(stock, name, arguments) == outcome(model, name, arguments), (name, arguments)
    assert {model.state(order) for order in model.orders.values()} >= {"sold", "expired", "cancelled"}
    server_clock.ms += 60_000
    for _ in range(10):
        assert stock.add(dict.fromkeys(ARTICLES, 1)) == model.add(dict.fromkeys(ARTICLES, 1))
    assert replayed(node) == {article: int(raw(node, "GET", f"stock:{article}")) for article in ARTICLES}
    assert not raw(node, "EXISTS", "redbolt_stock:{stock:}:holds")


def test_a_confirm_wins_until_the_last_millisecond(server_clock, node):
    stock = redbolt.Stock(node.url)
    stock.add({"chair": 2})
    for id in "ab":
        stock.reserve({"chair": 1}, id=id, ttl=1)
    server_clock.ms += 999
    assert stock.available("chair") == 0
    stock.confirm("a")
    server_clock.ms += 1
    assert stock.available("chair") == 1
    with pytest.raises(OrderEnded):
        stock.confirm("b")


def test_a_clock_that_is_set_back_revives_nothing(server_clock, node):
    stock = redbolt.Stock(node.url)
    stock.add({"chair": 20, "lamp": 20})
    for id in range(20):
        stock.reserve({"chair": 1, "lamp": 1}, id=id, ttl=1)
    server_clock.ms += 1000
    stock.take({"chair": 19})
    server_clock.ms -= 3_600_000
    with pytest.raises(OrderEnded):
        stock.confirm(19)
    stock.reserve({"chair": 1}, id="new", ttl=1)
    assert stock.available("chair") == 0
    server_clock.ms += 3_601_000
    assert stock.add({"chair": 1, "lamp": 1}) == {"chair": 2, "lamp": 21}


@pytest.mark.parametrize("count", [100, pytest.param(100_000, marks=pytest.mark.slow)])
def test_many_reservations_cost_a_call_nothing(server_clock, node, count):
    stock = redbolt.Stock(node.url)
    stock.add({"chair": count + 1})
    stock.reserve({"chair": 1}, id="first", ttl=1)
    [member] = raw(node, "ZRANGE", "redbolt_stock:{stock:}:holds", 0, -1)
    copies = "for i = 2, ARGV[2] + 0 do redis.call('zadd', KEYS[1], 0, ARGV[1] .. i) end"
    raw(node, "EVAL", copies, 1, "redbolt_stock:{stock:}:holds", member, count)
    raw(node, "SET", "stock:chair", 1)
    with Monitor(node) as monitor:
        assert stock.take({"chair": 1}) == {"chair": 0}
        server_clock.ms += 1000
        assert stock.available("chair") == count
        assert stock.take({"chair": count}) == {"chair": 0}
        assert stock.available("chair") == 0
        assert len(monitor.seen()) < 50
    assert raw(node, "ZCARD", "redbolt_stock:{stock:}:holds") == count - 8
