"""Model-based tests: random calls on a simulated clock give the same results as a simple model."""

import json
import random
from collections import Counter

import pytest

import redbolt
from redbolt import OrderEnded, OrderMismatch
from redbolt._services.stock import profile
from tests.support.actors import each_api
from tests.support.clients import raw
from tests.support.monitor import Monitor
from tests.support.stock_model import EPOCH, MILLISECOND, Model, RandomCalls, outcome, reported_count

HOLDS_KEY = "redbolt_stock:{stock:}:holds"
STATES_KEY = "redbolt_stock:{stock:}:articles"
STEPS_MS = [0, 0, 0, 0, 0, 1, 999, 1000, 2000]
SIGNS = {"add": 1, "cancel": 1, "release": 1, "refund": 1, "expire": 1, "take": -1, "reserve": -1}


@pytest.fixture
def rng(request):
    """A generator seeded by the test's name, so that each case makes different but reproducible calls."""
    return random.Random(request.node.name)


@pytest.fixture(params=["usual", "sweeping", "logged"])
def options(request, monkeypatch):
    """Stock options. Sales either take the fast path where possible, or always sweep abandoned items."""
    monkeypatch.setattr(profile, "_INSPECTION_INTERVAL_NS", 10**12 if request.param == "usual" else 0)
    return {"log": "log"} if request.param == "logged" else {}


def log_of(node):
    entries = raw(node, "XRANGE", "log", "-", "+")
    return [{field.decode(): value.decode() for field, value in entry.items()} for _, entry in entries]


def assert_log_matches_counts(node, articles):
    replayed = Counter()
    for entry in log_of(node):
        replayed.update(json.loads(entry.get("change", "{}")))
        for article, quantity in json.loads(entry["cart"]).items():
            replayed[article] += SIGNS.get(entry["event"], 0) * quantity

    stored = raw(node, "MGET", *[f"stock:{article}" for article in articles])
    assert [replayed[article] for article in articles] == [int(count or 0) for count in stored]


def assert_no_holds_remain(stock, node, articles):
    """Assert that the entries of ended reservations get deleted. Each write call deletes a few.

    No reservation may still be open.
    """
    for _ in range(10):
        stock.add(dict.fromkeys(articles, 1))
    assert not raw(node, "EXISTS", HOLDS_KEY)
    assert set(raw(node, "HKEYS", STATES_KEY)) <= {b""}


class ModelChecker:
    """Makes the same random calls on a stock and on the model."""

    def __init__(self, stock, clock, rng):
        self.model = Model(clock)
        self.calls = RandomCalls(rng, self.model.order)
        self._stock = stock
        self._clock = clock
        self._rng = rng
        self._latest_ms = clock.ms

    def run(self, count):
        for _ in range(count):
            self.move_clock(self._rng.choice(STEPS_MS))
            self.call(*self.calls.next())

    def move_clock(self, ms):
        self._clock.ms += ms
        self._latest_ms = max(self._latest_ms, self._clock.ms)
        self.model.expire()

    def set_clock_back(self, ms):
        """Touch each item first, because the stock only knows about expiries that a call has observed."""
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
        """Copy a reservation's expiry time from the stock to the model.

        After the clock was set back, the TTL may start anywhere between now and the latest time seen.
        """
        ends = (self._stock.order(id).until - EPOCH) // MILLISECOND
        assert self._clock.ms <= ends - 1000 * ttl <= self._latest_ms
        self.model.entries[id].expires_ms = ends


@pytest.mark.parametrize("setback_ms", [0, pytest.param(20_000, marks=pytest.mark.slow)])
@pytest.mark.heavy
def test_random_calls_give_the_same_results_as_the_model(server_clock, node, rng, options, setback_ms):
    stock = redbolt.Stock(node.url, node_timeout=5, **options)
    checker = ModelChecker(stock, server_clock, rng)
    articles = checker.calls.articles

    for _ in range(6):
        checker.run(75)
        if setback_ms:
            checker.set_clock_back(rng.randint(1, setback_ms))
    checker.assert_same_state()
    states = {entry.state for entry in checker.model.entries.values()}
    assert states >= {"sold", "expired", "cancelled"}

    if options:
        assert_log_matches_counts(node, articles)
        events = [
            (entry["event"], entry["id"], json.loads(entry["cart"]), entry["customer"])
            for entry in log_of(node)
        ]
        assert [event for event in events if event[0] != "expire"] == checker.model.events

    checker.move_clock(600_000)
    checker.call("counts", {"articles": articles})
    assert_no_holds_remain(stock, node, articles)


@each_api
@pytest.mark.heavy
def test_each_engine_matches_the_model_for_threads_and_tasks(new_stock, server_clock, rng):
    checker = ModelChecker(new_stock(), server_clock, rng)
    checker.run(150)
    checker.assert_same_state()


def shelf_after(shelf, name, arguments, before, after):
    """Return the physical counts after a call, given the call's order ``before`` and ``after`` it.

    The call must not be a retry.
    """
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
def test_clock_jumps_neither_lose_nor_duplicate_items(server_clock, node, rng, options):
    """Only the totals are checked, since clock jumps make it unpredictable which reservations expire."""
    stock = redbolt.Stock(node.url, node_timeout=5, **options)
    calls = RandomCalls(rng, stock.order)
    shelf = Counter()

    for _ in range(200):
        server_clock.ms += rng.choice([*STEPS_MS, 4000, -1, -1000, -6000])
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
    assert_no_holds_remain(stock, node, calls.articles)
    if options:
        assert_log_matches_counts(node, calls.articles)


def test_sales_of_other_items_sweep_abandoned_items(server_clock, node, rng, monkeypatch):
    monkeypatch.setattr(profile, "_INSPECTION_INTERVAL_NS", 0)
    stock = redbolt.Stock(node.url, node_timeout=5, log="log")
    checker = ModelChecker(stock, server_clock, rng)
    articles = checker.calls.articles
    checker.run(100)

    checker.call("add", {"cart": dict.fromkeys([*articles, "other"], 1000)})
    for number in range(40):
        order = {"id": f"left {number}", "customer": "x", "limit": None, "ttl": 1}
        checker.call("reserve", order | {"cart": dict.fromkeys(articles, 3)})
    checker.move_clock(600_000)
    for _ in range(60):
        checker.call("take", {"cart": {"other": 1}, "id": None, "customer": None, "limit": None})

    assert not raw(node, "EXISTS", HOLDS_KEY)
    assert set(raw(node, "HKEYS", STATES_KEY)) <= {b""}
    for article in articles:
        assert int(raw(node, "GET", f"stock:{article}")) == checker.model.shelf[article]
    assert_log_matches_counts(node, articles)
    checker.assert_same_state()


def test_change_to_the_cart_left_by_a_refund_is_not_treated_as_a_retry(new_stock):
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


def test_confirm_succeeds_until_the_last_millisecond_of_the_ttl(server_clock, node, options):
    stock = redbolt.Stock(node.url, **options)
    stock.add({"chair": 3})
    # An extra reservation is needed, since confirming an item's last reservation skips the fast path.
    stock.reserve({"chair": 1}, id="later")
    for id in "ab":
        stock.reserve({"chair": 1}, id=id, ttl=1)
    server_clock.ms += 999
    assert stock.available("chair") == 0
    stock.confirm("a")
    server_clock.ms += 1
    assert stock.available("chair") == 1
    with pytest.raises(OrderEnded):
        stock.confirm("b")


def test_setting_the_clock_back_does_not_revive_expired_reservations(server_clock, node):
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
def test_command_count_does_not_grow_with_the_number_of_reservations(server_clock, node, count):
    stock = redbolt.Stock(node.url)
    stock.add({"chair": count + 1})
    stock.reserve({"chair": 1}, id="first", ttl=1)
    [member] = raw(node, "ZRANGE", HOLDS_KEY, 0, -1)
    copies = "for i = 2, ARGV[2] + 0 do redis.call('zadd', KEYS[1], 0, ARGV[1] .. i) end"
    raw(node, "EVAL", copies, 1, HOLDS_KEY, member, count)
    raw(node, "SET", "stock:chair", 1)
    with Monitor(node) as monitor:
        assert stock.take({"chair": 1}) == {"chair": 0}
        server_clock.ms += 1000
        assert stock.available("chair") == count
        assert stock.take({"chair": count}) == {"chair": 0}
        assert stock.available("chair") == 0
        assert len(monitor.seen()) < 50
    assert raw(node, "ZCARD", HOLDS_KEY) == count - 8
