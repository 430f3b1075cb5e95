"""`release`, `change`, `refund`, `set` and `reset_limits`: what each does, and what it refuses."""

import json
from collections import Counter

import pytest

from redbolt import LockTimeout, OrderEnded, OrderMismatch, OutOfStock, OverLimit
from tests.services.stock.helpers import HOLDS_KEY, assert_raises, dump_keys, expire, log_entries
from tests.support.actors import each_api
from tests.support.clients import eventually, raw

pytestmark = each_api

ANN_WITH_LIMIT = {"customer": "ann", "limit": 3}


@pytest.fixture
def stock(new_stock):
    """A stock with ten chairs and ten lamps."""
    stock = new_stock()
    stock.add({"chair": 10, "lamp": 10})
    return stock


def counts_of(stock, *articles):
    """Return the available and reserved quantities of each item."""
    return list(stock.counts(articles).values())


# ---- release ----


def test_release_ends_a_reservation_once(stock, new_stock):
    stock.reserve({"chair": 3, "lamp": 1}, id="a", **ANN_WITH_LIMIT)

    assert stock.release("a") is True
    assert new_stock().release("a") is False
    assert stock.cancel("a") is False

    assert counts_of(stock, "chair", "lamp") == [(10, 0), (10, 0)]
    assert assert_raises(OrderEnded, stock.confirm, "a").state == "cancelled"
    assert stock.take({"chair": 3}, **ANN_WITH_LIMIT) == {"chair": 7}


def test_release_does_not_undo_a_completed_sale(stock, valkey):
    stock.take({"chair": 1}, id="taken", **ANN_WITH_LIMIT)
    stock.reserve({"chair": 2}, id="confirmed", **ANN_WITH_LIMIT)
    stock.confirm("confirmed")
    before = dump_keys(valkey)

    assert stock.release("taken") is False
    assert stock.release("confirmed") is False

    assert dump_keys(valkey) == before
    assert stock.cancel("confirmed") is True


def test_release_of_an_expired_reservation_does_not_return_items_twice(stock):
    stock.reserve({"chair": 3}, id="a")
    expire(stock, "a")

    assert stock.release("a") is False
    assert stock.take({"chair": 1}) == {"chair": 9}


def test_release_that_arrives_before_its_reservation_prevents_it(stock):
    assert stock.release("a") is False

    assert assert_raises(OrderEnded, stock.reserve, {"chair": 1}, id="a").state == "cancelled"
    assert counts_of(stock, "chair") == [(10, 0)]


# ---- change ----


def test_change_replaces_the_cart_and_keeps_the_expiry_time(stock):
    stock.add({"sofa": 2})
    stock.reserve({"chair": 7, "lamp": 4}, id="a", ttl="1h", customer="ann")
    before = stock.order("a")

    assert stock.change("a", {"sofa": 1, "chair": 10}) == {"chair": 0, "sofa": 1}

    assert stock.order("a") == before._replace(cart={"chair": 10, "sofa": 1})
    assert counts_of(stock, "chair", "lamp", "sofa") == [(0, 10), (10, 0), (1, 1)]


@pytest.mark.parametrize(("end", "chairs"), [("confirm", 8), ("release", 10), ("cancel", 10), ("expire", 10)])
def test_ending_a_changed_reservation_applies_the_new_cart(stock, end, chairs):
    stock.reserve({"chair": 5, "lamp": 4}, id="a")
    stock.change("a", {"chair": 2})

    if end == "expire":
        expire(stock, "a")
    else:
        getattr(stock, end)("a")

    assert counts_of(stock, "chair", "lamp") == [(chairs, 0), (10, 0)]


def test_change_that_raises_out_of_stock_keeps_the_old_cart(stock, valkey):
    stock.reserve({"chair": 4, "lamp": 4}, id="a")
    before = dump_keys(valkey)

    assert assert_raises(OutOfStock, stock.change, "a", {"chair": 12, "sofa": 1}).short == {
        "chair": 2,
        "sofa": 1,
    }
    assert dump_keys(valkey) == before


def test_change_enforces_the_customer_limit_of_the_reservation(stock):
    stock.take({"chair": 1}, **ANN_WITH_LIMIT)
    stock.reserve({"chair": 1}, id="a", **ANN_WITH_LIMIT)

    assert stock.change("a", {"chair": 2}) == {"chair": 7}
    assert assert_raises(OverLimit, stock.change, "a", {"chair": 3, "lamp": 5}).short == {
        "chair": 1,
        "lamp": 2,
    }
    assert assert_raises(OverLimit, stock.take, {"chair": 1}, **ANN_WITH_LIMIT).short == {"chair": 1}

    stock.change("a", {"lamp": 3})
    assert stock.take({"chair": 2}, **ANN_WITH_LIMIT) == {"chair": 7}


def test_late_retries_do_not_undo_a_change(stock, new_stock, valkey):
    stock.reserve({"chair": 1, "lamp": 2}, id="a")
    stock.change("a", {"chair": 2})
    stock.change("a", {"chair": 4})
    stock.take({"chair": 1})

    for state in "reserved", "sold":
        assert stock.order("a").state == state
        before = dump_keys(valkey)

        assert new_stock().change("a", {"chair": 4}) == {"chair": 6}
        assert new_stock().reserve({"chair": 1, "lamp": 2}, id="a") == {"chair": 9, "lamp": 8}

        assert dump_keys(valkey) == before
        stock.confirm("a")


def test_only_an_open_reservation_is_changed(stock):
    stock.add({"chair": 1}, id="delivery")
    stock.take({"chair": 1}, id="taken")
    for id in "confirmed", "cancelled", "expired":
        stock.reserve({"chair": 1}, id=id)
    stock.confirm("confirmed")
    stock.release("cancelled")
    expire(stock, "expired")

    for id in "delivery", "taken", "confirmed":
        assert repr(id) in str(assert_raises(OrderMismatch, stock.change, id, {"lamp": 2}))
    for id in "cancelled", "expired", "unknown":
        assert assert_raises(OrderEnded, stock.change, id, {"lamp": 2}).state == id
    assert counts_of(stock, "chair", "lamp") == [(9, 0), (10, 0)]


# ---- refund ----


def test_a_refund_is_made_once_for_each_id(stock, new_stock):
    stock.take({"chair": 5, "lamp": 1}, id="a")

    assert stock.refund("a", {"chair": 1, "lamp": 1}, id="first") == {"chair": 6, "lamp": 10}
    assert stock.refund("a", {"chair": 1}, id="second") == {"chair": 7}
    assert new_stock().refund("a", {"lamp": 1, "chair": 1}, id="first") == {"chair": 6, "lamp": 10}
    assert new_stock().take({"chair": 5, "lamp": 1}, id="a") == {"chair": 5, "lamp": 9}

    assert stock.order("a").cart == {"chair": 3}
    assert counts_of(stock, "chair", "lamp") == [(7, 0), (10, 0)]


def test_cancel_returns_only_the_unrefunded_items(stock):
    stock.reserve({"chair": 5, "lamp": 2}, id="a")
    stock.confirm("a")
    assert stock.refund("a", {"chair": 2}) == {"chair": 7}
    assert stock.refund("a", {"chair": 2}) == {"chair": 9}

    assert stock.cancel("a") is True
    assert counts_of(stock, "chair", "lamp") == [(10, 0), (10, 0)]


def test_a_full_refund_ends_the_order(stock):
    stock.take({"chair": 2}, id="a")

    for _ in range(2):
        assert stock.refund("a", {"chair": 2}, id="return") == {"chair": 10}

    assert stock.order("a").state == "cancelled"
    assert assert_raises(OrderEnded, stock.refund, "a", {"chair": 1}).state == "cancelled"
    assert stock.cancel("a") is False
    assert stock.available("chair") == 10


def test_a_refund_never_returns_more_than_was_sold(stock, valkey):
    stock.take({"chair": 3, "lamp": 1}, id="a")
    stock.refund("a", {"chair": 1})
    before = dump_keys(valkey)

    error = assert_raises(OrderMismatch, stock.refund, "a", {"chair": 3, "lamp": 1, "sofa": 2}, id="return")

    assert "by 1 of 'chair', 2 of 'sofa'" in str(error)
    assert dump_keys(valkey) == before
    assert stock.refund("a", {"chair": 2}, id="return") == {"chair": 10}


def test_refund_raises_unless_the_order_was_sold(stock):
    stock.add({"chair": 1}, id="delivery")
    for id in "reserved", "cancelled", "expired":
        stock.reserve({"chair": 1}, id=id)
    stock.release("cancelled")
    expire(stock, "expired")

    for id in "delivery", "reserved":
        assert repr(id) in str(assert_raises(OrderMismatch, stock.refund, id, {"chair": 1}))
    for id in "cancelled", "expired", "unknown":
        assert assert_raises(OrderEnded, stock.refund, id, {"chair": 1}).state == id
    assert counts_of(stock, "chair") == [(10, 1)]


def test_refund_frees_up_the_customer_limit(stock):
    stock.take({"chair": 3}, id="a", **ANN_WITH_LIMIT)
    stock.refund("a", {"chair": 2})

    assert assert_raises(OverLimit, stock.take, {"chair": 3}, **ANN_WITH_LIMIT).short == {"chair": 1}
    assert stock.take({"chair": 2}, **ANN_WITH_LIMIT) == {"chair": 7}


def test_id_of_a_refund_or_set_cannot_be_reused_for_another_call(stock, valkey):
    one = {"chair": 1}
    stock.take({"chair": 3}, id="a")
    stock.take({"chair": 3}, id="b")
    stock.add(one, id="delivery")
    stock.refund("a", one, id="return")
    stock.set(one, id="recount")
    before = dump_keys(valkey)

    assert_raises(OrderMismatch, stock.refund, "a", {"chair": 2}, id="return")
    assert_raises(OrderMismatch, stock.refund, "b", one, id="return")
    assert_raises(OrderMismatch, stock.set, {"chair": 2}, id="recount")
    for id in "a", "b", "delivery", "recount":
        assert_raises(OrderMismatch, stock.refund, "a", one, id=id)
    for id in "a", "delivery", "return":
        assert_raises(OrderMismatch, stock.set, one, id=id)
    for id in "return", "recount":
        assert_raises(OrderMismatch, stock.add, one, id=id)
        assert_raises(OrderMismatch, stock.take, one, id=id)
        assert_raises(OrderMismatch, stock.cancel, id)
        assert_raises(OrderMismatch, stock.release, id)

    assert dump_keys(valkey) == before


# ---- set ----


def test_set_count_includes_reserved_items(stock):
    stock.reserve({"chair": 5}, id="a")

    assert stock.set({"chair": 40, "lamp": 0, "sofa": 3}) == {"chair": 35, "lamp": 0, "sofa": 3}

    assert counts_of(stock, "chair", "lamp", "sofa") == [(35, 5), (0, 0), (3, 0)]
    assert stock.release("a")
    assert stock.available("chair") == 40


def test_expired_reservations_are_not_added_on_top_of_a_set_count(stock):
    stock.set({"chair": 100})
    for id in range(30):
        stock.reserve({"chair": 1 + id % 3}, id=id)
    expire(stock, *range(30))

    assert stock.set({"chair": 20}) == {"chair": 20}

    assert stock.release(0) is False
    assert [stock.take({"chair": 4})["chair"] for _ in range(5)] == [16, 12, 8, 4, 0]
    assert assert_raises(OutOfStock, stock.take, {"chair": 1}).short == {"chair": 1}


def test_nothing_is_available_while_reservations_exceed_the_count(stock):
    for id in "abc":
        stock.reserve({"chair": 3}, id=id)

    assert stock.set({"chair": 4}) == {"chair": 0}
    assert counts_of(stock, "chair") == [(0, 9)]
    assert_raises(OutOfStock, stock.change, "a", {"chair": 4})
    assert stock.change("a", {"chair": 2}) == {"chair": 0}

    stock.release("a")
    assert stock.available("chair") == 0
    assert_raises(OutOfStock, stock.take, {"chair": 1})

    expire(stock, "b")
    assert counts_of(stock, "chair") == [(1, 3)]
    assert stock.take({"chair": 1}) == {"chair": 0}


def test_confirming_more_than_the_count_makes_the_count_negative(stock):
    stock.reserve({"chair": 3}, id="a")
    stock.set({"chair": 1})
    stock.confirm("a")

    assert stock.available("chair") == -2
    assert stock.add({"chair": 3}) == {"chair": 1}


def test_a_repeated_recount_does_not_undo_later_sales(stock, new_stock):
    stock.set({"chair": 40}, id="recount")
    stock.take({"chair": 1})

    assert new_stock().set({"chair": 40}, id="recount") == {"chair": 40}
    assert stock.available("chair") == 39


# ---- reset_limits ----


def test_reset_limits_lets_a_customer_buy_again(stock):
    for left in 7, 4, 1:
        assert stock.take({"chair": 3}, **ANN_WITH_LIMIT) == {"chair": left}
        assert_raises(OverLimit, stock.take, {"chair": 1}, **ANN_WITH_LIMIT)
        assert stock.reset_limits() is None


@pytest.mark.parametrize("earlier_resets", [0, 1])
def test_refund_of_an_order_from_before_reset_limits_frees_no_limit(stock, earlier_resets):
    for _ in range(earlier_resets):
        stock.reset_limits()
    stock.take({"chair": 3}, id="earlier", **ANN_WITH_LIMIT)
    stock.reset_limits()
    stock.take({"chair": 3}, id="current", **ANN_WITH_LIMIT)

    stock.refund("earlier", {"chair": 1})
    stock.cancel("earlier")
    assert assert_raises(OverLimit, stock.take, {"chair": 3}, **ANN_WITH_LIMIT).short == {"chair": 3}

    stock.refund("current", {"chair": 1})
    assert assert_raises(OverLimit, stock.take, {"chair": 3}, **ANN_WITH_LIMIT).short == {"chair": 2}
    stock.cancel("current")
    assert stock.take({"chair": 3}, **ANN_WITH_LIMIT) == {"chair": 7}


def test_open_reservation_still_counts_after_reset_limits(stock):
    stock.reserve({"chair": 2}, id="a", **ANN_WITH_LIMIT)
    stock.reset_limits()
    assert assert_raises(OverLimit, stock.take, {"chair": 2}, **ANN_WITH_LIMIT).short == {"chair": 1}

    stock.confirm("a")
    assert assert_raises(OverLimit, stock.take, {"chair": 2}, **ANN_WITH_LIMIT).short == {"chair": 1}

    stock.cancel("a")
    assert stock.take({"chair": 3}, **ANN_WITH_LIMIT) == {"chair": 7}


# ---- properties that all of these calls share ----


@pytest.mark.parametrize("was_cancelled_late", [False, True])
def test_sale_whose_record_expired_is_reported_as_unknown_not_cancelled(
    stock, new_stock, valkey, was_cancelled_late
):
    new_stock(keep="5ms").take({"chair": 2}, id="old")
    eventually(lambda: not raw(valkey, "KEYS", "*:order:old"), what="the order is forgotten")
    if was_cancelled_late:
        assert stock.cancel("old") is False

    errors = [
        assert_raises(OrderEnded, stock.confirm, "old"),
        assert_raises(OrderEnded, stock.extend, "old", "1h"),
        assert_raises(OrderEnded, stock.change, "old", {"chair": 1}),
        assert_raises(OrderEnded, stock.refund, "old", {"chair": 1}),
    ]

    for error in errors:
        assert error.state == "unknown"
        assert "check your own records" in str(error)
        assert "new id" not in str(error)
    assert stock.order("old") is None
    assert stock.available("chair") == 8


def test_log_has_each_change_once_and_can_be_replayed_to_the_counts(new_stock, valkey):
    stock = new_stock(log="changes")
    stock.add({"chair": 10, "lamp": 10})
    stock.take({"chair": 3}, id="a", customer="ann")
    stock.reserve({"chair": 2, "lamp": 1}, id="b", customer="bob")
    stock.reserve({"lamp": 4}, id="c")
    for _ in range(2):
        stock.refund("a", {"chair": 1}, id="return")
        stock.change("b", {"chair": 5})
        stock.set({"chair": 20}, id="recount")
        stock.release("c")
        stock.release("a")
    stock.reset_limits()

    entries = log_entries(valkey)
    assert [
        (entry["event"], entry["id"], json.loads(entry["cart"]), entry["customer"]) for entry in entries[4:]
    ] == [
        ("refund", "a", {"chair": 1}, "ann"),
        ("change", "b", {"chair": 5}, "bob"),
        ("set", "recount", {"chair": 20}, ""),
        ("release", "c", {"lamp": 4}, ""),
        ("reset_limits", "", {}, ""),
    ]
    assert entries[4]["refund"] == "return"
    assert entries[5]["until"] == entries[2]["until"]

    replayed = Counter()
    for entry in entries:
        apply = replayed.subtract if entry["event"] in ("take", "reserve") else replayed.update
        apply(json.loads(entry.get("change", entry["cart"])))
    assert replayed == {"chair": 15, "lamp": 10}
    assert counts_of(stock, "chair", "lamp") == [(15, 5), (10, 0)]


def test_each_write_waits_for_the_locks_of_all_affected_items(stock, new_stock, valkey):
    stock.take({"lamp": 2}, id="sold")
    stock.reserve({"chair": 1, "lamp": 1}, id="changed")
    stock.reserve({"lamp": 1}, id="released")
    guarded = new_stock(lock="lock:{article}", blocking_timeout=0)
    calls = [
        lambda: guarded.refund("sold", {"lamp": 1}, id="return"),
        lambda: guarded.change("changed", {"chair": 2}),
        lambda: guarded.release("released"),
        lambda: guarded.set({"lamp": 3}, id="recount"),
    ]

    raw(valkey, "SET", "lock:lamp", "token")
    before = dump_keys(valkey)
    for call in calls:
        assert_raises(LockTimeout, call)
    assert {key: dump_keys(valkey)[key] for key in before} == before
    assert counts_of(guarded, "lamp") == [(6, 2)]

    raw(valkey, "DEL", "lock:lamp")
    assert [call() for call in calls] == [{"lamp": 7}, {"chair": 8}, True, {"lamp": 3}]


MAX_QUANTITY = 10**15 - 1
MAX_NAME_BYTES = 4096

EXTREMES = {
    "most articles": ([f"article-{number}" for number in range(1000)], "order", 3),
    "largest quantities": (["chair", "lamp"], "order", MAX_QUANTITY),
    "longest names": (
        [f"{number:x>{MAX_NAME_BYTES}}" for number in range(8)],
        "é" * (MAX_NAME_BYTES // 2),
        3,
    ),
    "odd names": (['a "b":1,', "\\", '\\"', "\r\n\0\1\2", "é/💺", "sale", "1:~"], ' "1:\n first=é\\', 3),
}


@pytest.mark.parametrize(("articles", "name", "quantity"), EXTREMES.values(), ids=EXTREMES)
@pytest.mark.slow
def test_order_lifecycle_works_with_extreme_sizes_and_names(new_stock, valkey, articles, name, quantity):
    stock = new_stock(log="changes", lock="lock:{article}")
    first, second = articles[::2], articles[1::2]
    full = dict.fromkeys(articles, quantity)
    assert stock.set(full) == full

    stock.reserve(dict.fromkeys(first, quantity), id=name, customer=name, limit=quantity)
    assert stock.change(name, dict.fromkeys(second, 1)) == dict.fromkeys(second, quantity - 1)
    assert stock.change(name, full) == dict.fromkeys(articles, 0)
    assert stock.counts(articles) == dict.fromkeys(articles, (0, quantity))
    [order] = stock.reservations(articles[-1])
    assert order[:4] == (name, "reserved", full, name)

    stock.confirm(name)
    for _ in range(2):
        assert stock.refund(name, dict.fromkeys(articles, 1), id=name[1:]) == dict.fromkeys(articles, 1)
    stock.refund(name, dict.fromkeys(first, quantity - 1))
    assert stock.order(name).cart == dict.fromkeys(second, quantity - 1)
    assert stock.cancel(name)

    stock.reserve(full, id="again", customer=name, limit=quantity)
    assert stock.release("again")
    assert stock.counts(articles) == dict.fromkeys(articles, (quantity, 0))
    assert not raw(valkey, "EXISTS", HOLDS_KEY)


@pytest.mark.slow
def test_change_swaps_two_disjoint_carts_of_the_maximum_size(new_stock):
    stock = new_stock()
    old, new = (dict.fromkeys(range(start, start + 1000), 1) for start in (0, 1000))
    stock.set(old)
    stock.set(new)
    stock.reserve(old, id="a")

    assert stock.change("a", new) == dict.fromkeys(new, 0)
    assert stock.counts(range(2000)) == dict.fromkeys(old, (1, 0)) | dict.fromkeys(new, (0, 1))
