"""During a rolling update, old and new processes share one stock, and one window of a rate limiter."""

import json
import pickle
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from threading import Barrier

import pytest

import redbolt
from redbolt import LockTimeout, OrderEnded, OrderMismatch, OutOfStock, OverLimit, RateLimited
from tests.stock.inspection import AT_ONCE, HOLDS, expire, logged, refusal
from tests.support import old_release
from tests.support.actors import each_way
from tests.support.clients import eventually, raw
from tests.support.old_process import OldProcess

pytestmark = [pytest.mark.gate, pytest.mark.optional, pytest.mark.every_combination, each_way]  # git


@pytest.fixture(scope="module", params=old_release.since("0.1.0-4"))
def release(request):
    return request.param


@pytest.fixture(scope="module")
def old_processes(release):
    with ExitStack() as stack:
        yield [stack.enter_context(OldProcess(release)) for _ in range(2)]


@pytest.fixture
def makers(old_processes, actors, valkey):
    """Old, new, old and new: each is called as ``make("Stock", *arguments, **options)``."""

    def old(process, kind, *arguments, **options):
        return process.create(f"redbolt.{kind}", valkey.url, *arguments, node_timeout=10, **options)

    def new(kind, *arguments, **options):
        make = getattr(actors.classes, kind)
        return make(valkey.url, *arguments, node_timeout=10, engine=actors.engine_kind, **options)

    return [make for process in old_processes for make in (partial(old, process), new)]


@pytest.fixture(params=["old first", "new first"])
def both(request, makers):
    """The makers of the two releases, in each order."""
    return makers[:2] if request.param == "old first" else makers[1:3]


@pytest.fixture
def stocks(both):
    """The same stock in both releases, with a log and ten chairs."""
    one, other = (make("Stock", log="changes") for make in both)
    one.add({"chair": 10})
    return one, other


def at_the_same_time(work, things):
    """Call ``work(number, thing)`` for each thing, in a thread of its own. Returns the results."""
    start = Barrier(len(things))

    def begin(number, thing):
        start.wait(60)
        return work(number, thing)

    with ThreadPoolExecutor(len(things)) as pool:
        return list(pool.map(begin, range(len(things)), things))


# ---- Stock ----


def test_a_cart_is_taken_whole_from_the_counts_of_the_other(stocks):
    one, other = stocks
    assert other.add({"chair": 1, 7: 2}) == {"chair": 11, 7: 2}
    assert one.take({"chair": 4, "7": 1}) == {"chair": 7, "7": 1}

    assert refusal(OutOfStock, other.take, {"chair": 1, 7: 3}).short == {7: 2}
    assert (one.available("chair"), one.available(7)) == (7, 1)


@pytest.mark.parametrize("articles", [["table", 'sofa "Zoë"\n'], list(range(100))], ids=["short", "long"])
def test_a_call_that_the_other_repeats_is_made_once(stocks, articles):
    one, other = stocks
    for call, quantity, left in [("add", 9, 9), ("take", 2, 7), ("reserve", 3, 4)]:
        cart = dict.fromkeys(articles, quantity)
        assert getattr(one, call)(cart, id=call) == dict.fromkeys(articles, left)
        assert getattr(other, call)(dict(reversed(cart.items())), id=call) == dict.fromkeys(articles, left)
        assert one.available(articles[-1]) == left

    assert other.cancel("take")
    assert other.cancel("reserve")
    assert one.available(articles[-1]) == 9


def test_an_id_of_the_other_is_not_used_for_something_else(stocks):
    one, other = stocks
    one.take({"chair": 2}, id="order", customer="ann")

    refusal(OrderMismatch, other.take, {"chair": 3}, id="order", customer="ann")
    refusal(OrderMismatch, other.take, {"chair": 2}, id="order", customer="bob")
    refusal(OrderMismatch, other.reserve, {"chair": 2}, id="order", customer="ann")
    refusal(OrderMismatch, other.add, {"chair": 2}, id="order")
    assert one.available("chair") == 8


def test_a_reservation_of_the_other_is_respected_and_confirmed(stocks, valkey):
    one, other = stocks
    one.reserve({"chair": 7}, id="order")
    assert refusal(OutOfStock, other.take, {"chair": 4}).short == {"chair": 1}

    other.confirm("order")
    one.confirm("order")
    one.extend("order", AT_ONCE)  # has no effect on goods that are sold

    assert one.available("chair") == 3
    assert not raw(valkey, "EXISTS", HOLDS)


@pytest.mark.parametrize("call", ["take", "reserve"])
def test_an_order_of_the_other_is_cancelled_once(stocks, call):
    one, other = stocks
    getattr(one, call)({"chair": 7}, id="order")

    assert other.cancel("order")
    assert not one.cancel("order")

    assert refusal(OrderEnded, one.confirm, "order").state == "cancelled"
    assert one.available("chair") == 10


def test_a_cancellation_stops_a_late_call_of_the_other(stocks):
    one, other = stocks
    assert not one.cancel("order")

    assert refusal(OrderEnded, other.take, {"chair": 1}, id="order").state == "cancelled"
    assert one.available("chair") == 10


def test_the_expired_goods_of_the_other_come_back_once(stocks):
    one, other = stocks
    one.reserve({"chair": 2}, id="lasting")
    one.reserve({"chair": 7}, id="expiring", ttl=AT_ONCE, customer="ann", limit=7)
    eventually(lambda: other.available("chair") != 1, what="the reservation has expired")

    assert other.take({"chair": 5}, customer="ann", limit=7) == {"chair": 3}
    assert one.take({"chair": 1}) == {"chair": 2}

    assert refusal(OrderEnded, other.confirm, "expiring").state == "expired"
    assert refusal(OrderEnded, one.extend, "expiring", "1h").state == "expired"
    assert not one.cancel("expiring")
    assert other.available("chair") == 2


def test_the_other_moves_the_end_of_a_reservation(stocks, valkey):
    one, other = stocks
    one.reserve({"chair": 7}, id="order", ttl="1h")

    other.extend("order", "3h")
    reserved, extended = (int(entry["until"]) for entry in logged(valkey)[1:])
    assert extended - reserved == pytest.approx(2 * 3_600_000, abs=600_000)
    assert one.available("chair") == 3

    other.extend("order", AT_ONCE)
    eventually(lambda: one.available("chair") != 3, what="the reservation has expired")
    assert one.take({"chair": 1}) == {"chair": 9}
    assert not raw(valkey, "EXISTS", HOLDS)


def test_the_limit_of_a_customer_counts_the_orders_of_the_other(stocks):
    one, other = stocks
    ann = {"customer": "ann", "limit": 5}
    one.take({"chair": 2}, id="bought", **ann)
    one.reserve({"chair": 3}, id="held", **ann)
    assert refusal(OverLimit, other.take, {"chair": 1}, **ann).short == {"chair": 1}

    other.confirm("held")
    assert refusal(OverLimit, one.reserve, {"chair": 2}, id="more", **ann).short == {"chair": 2}

    other.cancel("bought")
    assert one.take({"chair": 2}, **ann) == {"chair": 5}
    assert other.take({"chair": 5}, customer="bob", limit=5) == {"chair": 0}


def test_both_write_one_log_in_one_format(stocks, valkey):
    one, other = stocks
    other.take({"chair": 1}, id="a", customer="ann")
    one.reserve({"chair": 2}, id="b", customer="bob")
    other.extend("b", "1h")
    one.confirm("b")
    other.cancel("b")
    one.reserve({"chair": 3}, id="c", ttl=AT_ONCE)
    eventually(lambda: other.available("chair") != 6, what="the reservation has expired")
    other.add({"chair": 4}, id="d")

    entries = [
        (entry["event"], entry["id"], json.loads(entry["cart"]), entry["customer"], entry["until"].isdigit())
        for entry in logged(valkey)
    ]
    assert entries == [
        ("add", "", {"chair": 10}, "", False),
        ("take", "a", {"chair": 1}, "ann", False),
        ("reserve", "b", {"chair": 2}, "bob", True),
        ("extend", "b", {"chair": 2}, "bob", True),
        ("confirm", "b", {"chair": 2}, "bob", False),
        ("cancel", "b", {"chair": 2}, "bob", False),
        ("reserve", "c", {"chair": 3}, "", True),
        ("expire", "", {"chair": 3}, "", True),
        ("add", "d", {"chair": 4}, "", False),
    ]


def test_a_stock_waits_for_a_lock_of_the_other(both):
    one, other = both
    lock = one("Lock", "lock:chair", 600)
    stock = other("Stock", lock="lock:{article}", blocking_timeout=0.01)
    stock.add({"chair": 10})

    assert lock.acquire()
    refusal(LockTimeout, stock.take, {"chair": 1})
    lock.release()

    assert stock.take({"chair": 1}) == {"chair": 9}


def test_old_and_new_sellers_together_sell_exactly_what_there_is(makers, valkey):
    sellers = [make("Stock", log="changes") for make in makers]
    sellers[0].add({"chair": 100, "table": 250})

    def sell(number, stock):
        """Take and reserve in turn. Returns the orders that got their goods."""
        sold = []
        for turn in range(40):
            order = f"{number}-{turn}"
            call = stock.reserve if turn % 2 else stock.take
            with suppress(OutOfStock):
                call({"chair": 1, "table": 2}, id=order)
                sold.append(order)
        return sold

    sold = at_the_same_time(sell, sellers)
    assert sum(map(len, sold)) == 100
    at_the_same_time(lambda number, stock: [stock.confirm(order) for order in sold[number - 1]], sellers)

    assert [(stock.available("chair"), stock.available("table")) for stock in sellers] == [(0, 50)] * 4
    sales = [entry["id"] for entry in logged(valkey) if entry["event"] in ("take", "confirm")]
    assert Counter(sales) == Counter(order for orders in sold for order in orders)


def test_old_and_new_sellers_that_race_for_the_same_orders_make_each_change_once(makers):
    sellers = [make("Stock") for make in makers]
    sellers[0].add({"chair": 100})
    orders = range(30)

    def take(_, stock):
        return [stock.take({"chair": 2}, id=order)["chair"] for order in orders]

    assert at_the_same_time(take, sellers) == [list(range(98, 38, -2))] * 4

    cancelled = at_the_same_time(lambda _, stock: [stock.cancel(order) for order in orders], sellers)
    assert [sum(answers) for answers in zip(*cancelled, strict=True)] == [1] * len(orders)
    assert sellers[1].available("chair") == 100


def test_a_customer_gets_no_more_from_old_and_new_sellers_together(makers):
    sellers = [make("Stock") for make in makers]
    sellers[0].add({"chair": 100})

    def buy(number, stock):
        for turn in range(15):
            call = stock.reserve if turn % 2 else stock.take
            with suppress(OverLimit):
                call({"chair": 1}, id=f"{number}-{turn}", customer="ann", limit=25)

    at_the_same_time(buy, sellers)
    assert sellers[1].available("chair") == 75


# ---- the calls that 0.1.0-4 does not have ----

ANN = {"customer": "ann", "limit": 5}


@pytest.fixture
def old(makers):
    """The stock in the old release, with ten chairs and ten lamps."""
    stock = makers[0]("Stock")
    stock.add({"chair": 10, "lamp": 10})
    return stock


@pytest.fixture
def new(makers):
    """The same stock in this release."""
    return makers[1]("Stock")


def test_the_orders_of_an_old_process_are_read_and_released(old, new):
    old.take({"chair": 1}, id="sold", **ANN)
    old.reserve({"chair": 3, "lamp": 1}, id="held", **ANN)
    assert new.order("sold") == ("sold", "sold", {"chair": 1}, "ann", None)
    assert [order[:4] for order in new.reservations("lamp")] == [
        ("held", "reserved", {"chair": 3, "lamp": 1}, "ann")
    ]
    assert new.counts(["chair"]) == {"chair": (6, 3)}

    assert not new.release("sold")
    assert new.release("held")
    assert not new.release("late")

    assert refusal(OrderEnded, old.confirm, "held").state == "cancelled"
    assert refusal(OrderEnded, old.reserve, {"chair": 1}, id="late").state == "cancelled"
    assert old.take({"chair": 4}, **ANN) == {"chair": 5}


@pytest.mark.parametrize("reserved_by", ["old", "new"])
@pytest.mark.parametrize(("end", "lamps"), [("confirm", 5), ("cancel", 10), ("expire", 10)])
def test_an_old_process_ends_a_changed_reservation(old, new, valkey, reserved_by, end, lamps):
    (old if reserved_by == "old" else new).reserve({"chair": 3, "lamp": 1}, id="order", **ANN)
    new.change("order", {"lamp": 5})
    assert refusal(OverLimit, old.take, {"lamp": 1}, **ANN).short == {"lamp": 1}

    if end == "expire":
        old.extend("order", AT_ONCE)
        eventually(lambda: old.available("lamp") != 5, what="the reservation has expired")
    else:
        getattr(old, end)("order")

    assert old.take({"chair": 5}, **ANN) == {"chair": 5}
    assert old.take({"lamp": 1}) == {"lamp": lamps - 1}
    assert new.counts(["chair", "lamp"]) == {"chair": (5, 0), "lamp": (lamps - 1, 0)}
    assert not raw(valkey, "EXISTS", HOLDS)


def test_an_old_process_passes_on_the_limit_and_the_first_cart(old, new):
    new.reserve({"chair": 1}, id="order", **ANN)
    assert old.reserve({"chair": 1}, id="order", **ANN) == {"chair": 9}
    new.change("order", {"chair": 2})

    old.extend("order", "3h")
    assert refusal(OverLimit, new.change, "order", {"chair": 6}).short == {"chair": 1}

    old.confirm("order")
    assert new.reserve({"chair": 1}, id="order", **ANN) == {"chair": 9}
    assert refusal(OverLimit, new.take, {"chair": 4}, **ANN).short == {"chair": 1}


@pytest.mark.parametrize("sold_by", ["old", "new"])
def test_an_old_process_cancels_only_what_a_refund_has_left(release, old, new, sold_by):
    (old if sold_by == "old" else new).take({"chair": 5, "lamp": 1}, id="order", **ANN)
    new.refund("order", {"chair": 2, "lamp": 1}, id="return")
    assert refusal(OverLimit, old.take, {"chair": 3}, **ANN).short == {"chair": 1}
    if release == "0.1.0-4":  # it does not know the first cart of an order with a refund
        refusal(OrderMismatch, old.take, {"chair": 5, "lamp": 1}, id="order", **ANN)
    refusal(OrderMismatch, old.cancel, "return")

    assert old.cancel("order")

    assert new.counts(["chair", "lamp"]) == {"chair": (10, 0), "lamp": (10, 0)}
    assert old.take({"chair": 5}, **ANN) == {"chair": 5}


def test_an_old_process_sells_no_more_than_a_recount_has_found(old, new):
    old.reserve({"chair": 4}, id="expired")
    old.reserve({"chair": 3}, id="open")
    expire(new, "expired")

    new.set({"chair": 2})
    refusal(OutOfStock, old.take, {"chair": 1})

    assert old.cancel("open")
    assert not old.cancel("expired")
    assert old.take({"chair": 2}) == {"chair": 0}


def test_an_old_process_counts_limits_from_a_reset(old, new):
    old.take({"chair": 5}, id="earlier", **ANN)
    new.reset_limits()
    assert old.take({"chair": 4}, **ANN) == {"chair": 1}

    new.cancel("earlier")

    for stock in old, new:
        assert refusal(OverLimit, stock.take, {"chair": 2}, **ANN).short == {"chair": 1}


def test_an_old_process_does_not_return_goods_that_were_cleared(old, new, valkey, clock):
    old.reserve({"chair": 7}, id="abandoned")
    expire(new, "abandoned")
    for _ in range(3):
        clock(1.1)
        new.take({"lamp": 1})
    assert not raw(valkey, "EXISTS", HOLDS)

    assert not old.cancel("abandoned")
    assert old.reserve({"chair": 1}, id="next") == {"chair": 9}
    assert new.counts(["chair"]) == {"chair": (9, 1)}


PICKLED = {"prefix": "shop:", "keep": "1h", "log": "changes", "lock": "lock:{article}", "blocking_timeout": 0}


@pytest.mark.parametrize("options", [{}, PICKLED], ids=["defaults", "options"])
@pytest.mark.parametrize("loaded_by", ["old", "new"])
def test_a_pickle_of_the_other_has_the_same_settings(old_processes, actors, valkey, options, loaded_by):
    process = old_processes[0]
    if loaded_by == "old":
        pickled = pickle.dumps(redbolt.Stock(valkey.url, node_timeout=10, **options))
        stock = process.create("pickle.loads", pickled)
    else:
        made_there = process.create(
            "functools.partial", redbolt.Stock, valkey.url, node_timeout=10, **options
        )
        stock = made_there.__call__()  # the result travels as a pickle

    stock.add({"chair": 3})
    assert stock.reserve({"chair": 1}, id="order", **ANN) == {"chair": 2}
    stock.confirm("order")

    prefix = options.get("prefix", "stock:")
    keep = 3600 if options else 86_400
    assert raw(valkey, "GET", f"{prefix}chair") == b"2"
    assert keep - 600 < raw(valkey, "TTL", f"redbolt_stock:{{{prefix}}}:order:order") <= keep
    assert len(logged(valkey)) == (3 if options else 0)
    if options:
        raw(valkey, "SET", "lock:chair", "token")
        refusal(LockTimeout, stock.take, {"chair": 1})


# ---- RateLimiter ----


def test_limiters_share_one_window(both):
    one, other = (make("RateLimiter", "sms", "100/min", "5/h", blocking=False) for make in both)
    assert one.acquire(3)
    assert not other.acquire(3)
    assert other.acquire(2)

    for limiter in (one, other):
        admission = limiter.acquire()
        assert type(admission) is redbolt.Admission
        assert not admission
        assert 3000 < admission.retry_after <= 3600


def test_a_limiter_waits_for_the_bookings_of_the_other(both):
    one, other = (make("RateLimiter", "sms", (1, 0.05)) for make in both)

    began = time.time()  # the server's clock, by which it books
    for limiter in (one, other, one, other, one):
        assert limiter.acquire()
    assert time.time() - began >= 0.199


def test_a_short_period_does_not_discard_the_bookings_of_the_other(both):
    one, other = both
    hourly = one("RateLimiter", "sms", "12/h", blocking=False)
    brief = other("RateLimiter", "sms", (1, 0.001))

    assert hourly.acquire(2)
    for _ in range(10):
        assert brief.acquire()

    assert 3000 < hourly.acquire().retry_after <= 3600


def test_old_and_new_callers_together_get_exactly_the_limit(makers):
    limiters = [make("RateLimiter", "sms", "70/h", blocking=False) for make in makers]

    granted = at_the_same_time(lambda _, limiter: sum(bool(limiter.acquire()) for _ in range(30)), limiters)

    assert sum(granted) == 70
    with pytest.raises(RateLimited), limiters[1]:
        pass


# ---- what is new in 0.2.0 ----

since_0_2_0 = pytest.mark.parametrize("release", old_release.since("0.2.0"), indirect=True)


@since_0_2_0
def test_the_changes_and_refunds_of_the_other_are_read_and_made_once(stocks):
    one, other = stocks
    one.reserve({"chair": 2}, id="order")
    other.change("order", {"chair": 4})
    assert one.counts(["chair"]) == {"chair": (6, 4)}

    one.confirm("order")
    for stock in stocks:
        stock.refund("order", {"chair": 1}, id="refund")
    assert one.order("order") == other.order("order")
    assert other.available("chair") == 7


@since_0_2_0
def test_a_recount_of_the_other_is_made_once(stocks):
    one, other = stocks
    one.set({"chair": 5}, id="recount")
    other.take({"chair": 2})
    other.set({"chair": 5}, id="recount")
    assert one.available("chair") == 3


@since_0_2_0
def test_the_other_sells_what_an_adjustment_has_left_and_respects_its_id(stocks, request):
    new, old = stocks if "new first" in request.node.name else stocks[::-1]
    old.reserve({"chair": 2}, id="order")
    assert new.adjust({"chair": -7}, id="till") == {"chair": 1}
    assert old.take({"chair": 1}) == {"chair": 0}
    with pytest.raises(Exception, match="already used"):
        old.add({"chair": 2}, id="till")


@since_0_2_0
def test_limiters_share_their_quotas(both):
    one, other = (
        make("RateLimiter", "api", "9/h", quotas={"tokens": "5/h"}, blocking=False) for make in both
    )
    assert one.acquire(uses={"tokens": 4})
    assert not other.acquire(uses={"tokens": 2})
    assert other.acquire(uses={"tokens": 1})
    assert not one.peek(uses={"tokens": 1})


# ---- what is new in 0.3.0 ----


@pytest.mark.parametrize("release", old_release.since("0.3.0"), indirect=True)
def test_an_adjustment_of_the_other_is_made_once_and_logged_alike(both, valkey):
    one, other = (make("Stock", log="changes") for make in both)
    one.add({"chair": 10})

    for stock in one, other:
        assert stock.adjust({"chair": -3}, id="till") == {"chair": 7}
    assert other.adjust({"chair": -3}, id="breakage") == {"chair": 4}

    _, first, second = logged(valkey)
    assert first.keys() == second.keys()
    assert [(entry["event"], entry["call"]) for entry in (first, second)] == [("set", "adjust")] * 2
