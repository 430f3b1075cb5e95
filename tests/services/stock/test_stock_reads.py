"""The read methods of `Stock`: `order`, `counts` and `reservations`."""

import pickle
import uuid
from datetime import UTC, datetime, timedelta

import pytest

from redbolt import Count, Order
from tests.services.stock.helpers import dump_keys, expire
from tests.support.actors import each_api
from tests.support.clients import raw
from tests.support.monitor import Monitor

pytestmark = each_api


@pytest.fixture
def stock(new_stock):
    """A stock with a thousand chairs and ten lamps."""
    stock = new_stock()
    stock.add({"chair": 1000, "lamp": 10})
    return stock


def server_time(server):
    seconds, microseconds = raw(server, "TIME")
    return datetime.fromtimestamp(seconds, UTC) + timedelta(milliseconds=microseconds // 1000)


def page_sizes(monitor):
    """Return the number of GET commands in each script call, omitting calls that have none."""
    scripts = " ".join(arguments[0] for arguments in monitor.seen()).split("EVAL")
    return [script.count(".GET") for script in scripts if ".GET" in script]


def test_reserved_order_has_its_expiry_time_in_utc(stock, valkey):
    began = server_time(valkey)
    stock.reserve({"chair": 2}, id="a", ttl="1h", customer="ann")
    ended = server_time(valkey)

    order = stock.order("a")

    assert order == Order("a", "reserved", {"chair": 2}, "ann", order.until)
    assert began <= order.until - timedelta(hours=1) <= ended
    assert order.until.utcoffset() == timedelta(0)


def test_order_reports_sold_cancelled_and_expired_states(stock, valkey):
    stock.take({"chair": 1}, id="taken")
    for id in "confirmed", "released", "cancelled", "expired":
        stock.reserve({"chair": 2}, id=id, customer="ann")
    stock.confirm("confirmed")
    stock.release("released")
    stock.cancel("cancelled")
    expire(stock, "expired")

    assert stock.order("taken") == Order("taken", "sold", {"chair": 1}, None, None)
    assert stock.order("confirmed") == Order("confirmed", "sold", {"chair": 2}, "ann", None)
    for id in "released", "cancelled":
        assert stock.order(id) == Order(id, "cancelled", {}, "ann", None)

    expired = stock.order("expired")
    assert expired == Order("expired", "expired", {}, "ann", expired.until)
    assert expired.until <= server_time(valkey)
    stock.release("expired")  # this stores the expiry in the order's record
    assert stock.order("expired") == expired


def test_an_id_without_an_order_gives_none(stock):
    stock.take({"chair": 2}, id="a")
    stock.add({"chair": 1}, id="delivery")
    stock.set({"chair": 1}, id="recount")
    stock.refund("a", {"chair": 1}, id="return")
    stock.release("released")
    stock.cancel("cancelled")

    for id in "unknown", "delivery", "recount", "return", "released", "cancelled":
        assert stock.order(id) is None


def test_order_returns_id_items_and_customer_as_strings(stock):
    id = uuid.uuid4()
    stock.add({7: 1})
    stock.reserve({7: 1}, id=id, customer=5)

    assert stock.order(id)[:4] == (str(id), "reserved", {"7": 1}, "5")
    assert stock.reservations(7) == [stock.order(str(id))]


def test_counts_separates_available_from_reserved(stock):
    stock.reserve({"chair": 5, "lamp": 1}, id="a", customer="ann")
    stock.reserve({"chair": 7}, id="b")
    stock.reserve({"chair": 100}, id="expired")
    stock.take({"chair": 20})
    expire(stock, "expired")

    counts = stock.counts(iter(["lamp", 7, b"chair", "lamp"]))

    assert list(counts.items()) == [("lamp", (9, 1)), (7, (0, 0)), (b"chair", (968, 12))]
    assert counts["lamp"] == Count(available=9, reserved=1)
    assert stock.counts([]) == {}


@pytest.mark.parametrize(("size", "requests"), [(1000, 1), (2001, 3)])
def test_counts_takes_one_request_per_thousand_items(stock, valkey, size, requests):
    raw(valkey, "MSET", *[word for number in range(size) for word in (f"stock:{number}", number)])
    stock.counts(["chair"])  # load the script, so that no counted request is sent twice

    with Monitor(valkey) as monitor:
        assert stock.counts(range(size)) == {number: (number, 0) for number in range(size)}
        assert len(page_sizes(monitor)) == requests


def test_counts_splits_long_names_over_several_requests(stock):
    articles = [f"{number:x>4096}" for number in range(100)]
    stock.add({articles[-1]: 3})

    assert stock.counts(articles) == dict.fromkeys(articles, (0, 0)) | {articles[-1]: (3, 0)}


def test_reservations_lists_open_orders_by_expiry_time(stock):
    stock.reserve({"chair": 7, "lamp": 1}, id="last", ttl="3h", customer="ann")
    stock.reserve({"chair": 1}, id="second", ttl="9h")
    stock.reserve({"chair": 4}, id="first", ttl="1h")
    stock.extend("second", "2h")
    for id in "confirmed", "released", "changed", "expired":
        stock.reserve({"chair": 1}, id=id)
    stock.confirm("confirmed")
    stock.release("released")
    stock.change("changed", {"lamp": 1})
    expire(stock, "expired")

    assert stock.reservations("chair") == [stock.order(id) for id in ("first", "second", "last")]
    assert [order.id for order in stock.reservations("lamp")] == ["changed", "last"]
    assert stock.reservations("chai") == []


@pytest.mark.parametrize(("size", "id_length"), [(450, 5), (40, 4096)], ids=["many", "long ids"])
@pytest.mark.slow
def test_reservations_are_read_in_pages(stock, valkey, size, id_length):
    ids = [f"{number:0{id_length}}" for number in range(size)]
    for number, id in enumerate(ids):
        stock.reserve({"chair": 1 if number % 50 else 3}, id=id, ttl=3600 + 60 * number)

    with Monitor(valkey) as monitor:
        found = stock.reservations("chair")
        assert max(page_sizes(monitor)) <= 100

    assert [order.id for order in found] == ids


def test_reading_changes_nothing(new_stock, valkey):
    stock = new_stock(log="changes")
    stock.add({"chair": 5})
    stock.reserve({"chair": 1}, id="open")
    stock.reserve({"chair": 2}, id="expired")
    expire(stock, "expired")
    before = dump_keys(valkey)

    assert stock.counts(["chair", "sofa"]) == {"chair": (4, 1), "sofa": (0, 0)}
    assert stock.reservations("chair") == [stock.order("open")]
    assert stock.order("unknown") is None

    assert dump_keys(valkey) == before


def test_results_can_be_pickled(stock):
    stock.reserve({"chair": 1}, id="a")

    for result in stock.order("a"), stock.counts(["chair"])["chair"]:
        pickled = pickle.dumps(result)
        assert repr(pickle.loads(pickled)) == repr(result)
