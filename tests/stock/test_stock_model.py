"""Random calls, on a clock that the test moves, give the answers of a plain model."""

import json
import random
from collections import Counter

import pytest

import redbolt
from redbolt import OrderEnded, OrderMismatch
from redbolt._stock import profile
from tests.support.actors import each_api
from tests.support.clients import raw
from tests.support.monitor import Monitor
from tests.support.stock_model import EPOCH, MILLISECOND, Model, RandomCalls, reported_count

HOLDS = "redbolt_stock:{stock:}:holds"
STATES = "redbolt_stock:{stock:}:articles"
STEPS_MS = [0, 0, 0, 0, 0, 1, 999, 1000, 2000]
SIGNS = {"add": 1, "cancel": 1, "release": 1, "refund": 1, "expire": 1, "take": -1, "reserve": -1}


@pytest.fixture
def chance(request):
    """Seeded by the name of the test, so each of its cases makes other calls, and the same in each run."""
    return random.Random(request.node.name)


@pytest.fixture(params=["usual", "sweeping", "logged"])
def options(request, monkeypatch):
    """Those of a stock whose sales take the short way where they can, or all look for abandoned articles."""
    monkeypatch.setattr(profile, "_INSPECTION_INTERVAL_NS", 10**12 if request.param == "usual" else 0)
    return {"log": "log"} if request.param == "logged" else {}


def outcome(target, name, arguments):
    try:
        result = getattr(target, name)(**arguments)
    except redbolt.LockError as error:
        return type(error), getattr(error, "short", None), getattr(error, "state", None)

    if name == "reservations":  # those that end together may come in any order
        return [order.until for order in result], {order.id: order for order in result}
    return result


def log_of(node):
    entries = raw(node, "XRANGE", "log", "-", "+")
    return [{field.decode(): value.decode() for field, value in entry.items()} for _, entry in entries]


def assert_log_gives_counts(node, articles):
    replayed = Counter()
    for entry in log_of(node):
        replayed.update(json.loads(entry.get("change", "{}")))
        for article, quantity in json.loads(entry["cart"]).items():
            replayed[article] += SIGNS.get(entry["event"], 0) * quantity

    stored = raw(node, "MGET", *[f"stock:{article}" for article in articles])
    assert [replayed[article] for article in articles] == [int(count or 0) for count in stored]


def assert_no_holds_stay(stock, node, articles):
    """All reservations must have ended. Each change deletes a few of their holds."""
    for _ in range(10):
        stock.add(dict.fromkeys(articles, 1))
    assert not raw(node, "EXISTS", HOLDS)
    assert set(raw(node, "HKEYS", STATES)) <= {b""}


class Comparison:
    """Makes the same random calls on a stock and on the model."""

    def __init__(self, stock, clock, chance):
        self.model = Model(clock)
        self.calls = RandomCalls(chance, self.model.order)
        self._stock = stock
        self._clock = clock
        self._chance = chance
        self._latest_ms = clock.ms

    def run(self, count):
        for _ in range(count):
            self.move_clock(self._chance.choice(STEPS_MS))
            self.call(*self.calls.next())

    def move_clock(self, ms):
        self._clock.ms += ms
        self._latest_ms = max(self._latest_ms, self._clock.ms)
        self.model.expire()

    def set_clock_back(self, ms):
        """The stock sees each article first: it cannot know of an expiry that no call has met."""
        self.call("add", {"cart": dict.fromkeys(self.calls.articles, 1)})
        self.move_clock(-ms)

    def call(self, name, arguments):
        entry = self.model.entries.get(arguments.get("id"))
        events = len(self.model.events)
        actual = outcome(self._stock, name, arguments)
        if name == "change" and actual == (redbolt.SetupError, None, None):
            assert self._clock.ms < entry.expires_ms <= self._latest_ms
            return

        assert actual == outcome(self.model, name, arguments), (name, arguments)
        has_new_end = name in ("reserve", "extend") and len(self.model.events) > events
        if has_new_end and self._clock.ms < self._latest_ms:
            self._adopt_end(arguments["id"], arguments["ttl"])

    def assert_same_state(self):
        self.call("counts", {"articles": self.calls.articles})
        for article in self.calls.articles:
            self.call("reservations", {"article": article})
        for id in self.model.entries:
            if isinstance(id, str):
                self.call("order", {"id": id})

    def _adopt_end(self, id, ttl):
        """While the clock is behind, a reservation may count from any time that the stock has seen."""
        ends = (self._stock.order(id).until - EPOCH) // MILLISECOND
        assert self._clock.ms <= ends - 1000 * ttl <= self._latest_ms
        self.model.entries[id].expires_ms = ends


@pytest.mark.parametrize("setback_ms", [0, pytest.param(20_000, marks=pytest.mark.slow)])
def test_it_agrees_with_a_model(server_clock, node, chance, options, setback_ms):
    stock = redbolt.Stock(node.url, node_timeout=5, **options)
    comparison = Comparison(stock, server_clock, chance)
    articles = comparison.calls.articles

    for _ in range(6):
        comparison.run(75)
        if setback_ms:
            comparison.set_clock_back(chance.randint(1, setback_ms))
    comparison.assert_same_state()
    states = {entry.state for entry in comparison.model.entries.values()}
    assert states >= {"sold", "expired", "cancelled"}

    if options:
        assert_log_gives_counts(node, articles)
        events = [(one["event"], one["id"], json.loads(one["cart"]), one["customer"]) for one in log_of(node)]
        assert [event for event in events if event[0] != "expire"] == comparison.model.events

    comparison.move_clock(600_000)
    comparison.call("counts", {"articles": articles})
    assert_no_holds_stay(stock, node, articles)


@each_api
def test_each_engine_agrees_for_threads_and_tasks(new_stock, server_clock, chance):
    comparison = Comparison(new_stock(), server_clock, chance)
    comparison.run(150)
    comparison.assert_same_state()


def shelf_after(shelf, name, arguments, before, after):
    """What is on the shelf after a call without a known id. ``before`` and ``after`` are its order."""
    shelf = shelf.copy()
    if name == "set":
        return Counter({**shelf, **arguments["counts"]})

    if name in ("add", "adjust"):
        shelf.update(arguments.get("cart") or arguments["differences"])
    elif name == "take" and arguments["id"] is None:
        shelf.subtract(arguments["cart"])
    else:
        shelf.update(before.cart if before and before.state == "sold" else {})
        shelf.subtract(after.cart if after and after.state == "sold" else {})
    return shelf


@pytest.mark.slow
def test_a_clock_that_jumps_loses_and_doubles_nothing(server_clock, node, chance, options):
    """Which reservations have expired then depends on what the stock has seen. The sums must hold anyway."""
    stock = redbolt.Stock(node.url, node_timeout=5, **options)
    calls = RandomCalls(chance, stock.order)
    shelf = Counter()

    for _ in range(200):
        server_clock.ms += chance.choice([*STEPS_MS, 4000, -1, -1000, -6000])
        name, arguments = calls.next()
        if name in ("add", "set", "adjust"):
            arguments = arguments | {"id": None}
        id = arguments.get("order") or arguments.get("id")

        before = id and stock.order(id)
        is_refused = isinstance(outcome(stock, name, arguments), tuple)
        if not is_refused:
            shelf = shelf_after(shelf, name, arguments, before, id and stock.order(id))

        for article, (available, reserved) in stock.counts(calls.articles).items():
            assert available == reported_count(shelf[article] - reserved, reserved), (name, arguments)

    server_clock.ms += 600_000
    assert stock.counts(calls.articles) == {article: (shelf[article], 0) for article in calls.articles}
    assert_no_holds_stay(stock, node, calls.articles)
    if options:
        assert_log_gives_counts(node, calls.articles)


def test_sales_of_other_articles_sweep_the_abandoned_ones(server_clock, node, chance, monkeypatch):
    monkeypatch.setattr(profile, "_INSPECTION_INTERVAL_NS", 0)
    stock = redbolt.Stock(node.url, node_timeout=5, log="log")
    comparison = Comparison(stock, server_clock, chance)
    articles = comparison.calls.articles
    comparison.run(100)

    comparison.call("add", {"cart": dict.fromkeys([*articles, "other"], 1000)})
    for number in range(40):
        order = {"id": f"left {number}", "customer": "x", "limit": None, "ttl": 1}
        comparison.call("reserve", order | {"cart": dict.fromkeys(articles, 3)})
    comparison.move_clock(600_000)
    for _ in range(60):
        comparison.call("take", {"cart": {"other": 1}, "id": None, "customer": None, "limit": None})

    assert not raw(node, "EXISTS", HOLDS)
    assert set(raw(node, "HKEYS", STATES)) <= {b""}
    for article in articles:
        assert int(raw(node, "GET", f"stock:{article}")) == comparison.model.shelf[article]
    assert_log_gives_counts(node, articles)
    comparison.assert_same_state()


def test_what_a_refund_has_left_is_no_repeat_of_a_change(new_stock):
    stock = new_stock()
    stock.add({"chair": 10, "lamp": 50})
    stock.reserve({"chair": 1, "lamp": 1}, id="a")
    stock.confirm("a")
    stock.refund("a", {"chair": 1})
    with pytest.raises(OrderMismatch):
        stock.change("a", {"lamp": 1})


def test_a_change_reports_what_is_available_after_it(new_stock):
    stock = new_stock()
    stock.add({"chair": 10})
    stock.reserve({"chair": 5}, id="a")
    stock.reserve({"chair": 5}, id="b")
    stock.set({"chair": 4})
    stock.confirm("a")
    assert stock.change("b", {"chair": 1}) == {"chair": -2}
    assert stock.available("chair") == -2


def test_a_confirm_wins_until_the_last_millisecond(server_clock, node, options):
    stock = redbolt.Stock(node.url, **options)
    stock.add({"chair": 3})
    stock.reserve({"chair": 1}, id="later")  # the last reservation of an article never takes the short way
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
    [member] = raw(node, "ZRANGE", HOLDS, 0, -1)
    copies = "for i = 2, ARGV[2] + 0 do redis.call('zadd', KEYS[1], 0, ARGV[1] .. i) end"
    raw(node, "EVAL", copies, 1, HOLDS, member, count)
    raw(node, "SET", "stock:chair", 1)
    with Monitor(node) as monitor:
        assert stock.take({"chair": 1}) == {"chair": 0}
        server_clock.ms += 1000
        assert stock.available("chair") == count
        assert stock.take({"chair": count}) == {"chair": 0}
        assert stock.available("chair") == 0
        assert len(monitor.seen()) < 50
    assert raw(node, "ZCARD", HOLDS) == count - 8
