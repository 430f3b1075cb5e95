"""What `Stock.repair` makes of the shop's records, and what it refuses."""

from datetime import UTC, datetime, timedelta
from enum import Enum

import pytest

import redbolt
from redbolt import Differences, OrderEnded, OutOfStock, OverLimit, SalesStopped, SetupError
from redbolt._services.stock import reads, repair
from tests.services.stock.helpers import assert_raises, dump_keys, expire
from tests.support.actors import each_api
from tests.support.clients import raw
from tests.support.data_loss import Snapshot, crash, evicting
from tests.support.round_trips import Network

SEAT = {"seat": 1}
NOTHING = Differences({}, [], [], [], {})


@pytest.fixture
def stock(new_worker, quick_pause):
    stock = new_worker()
    stock.add({"seat": 2})
    return stock


def order(id, state="sold", cart=SEAT, **fields):
    return {"id": id, "state": state, "cart": cart, **fields}


def in_minutes(minutes):
    return datetime.now(UTC) + timedelta(minutes=minutes)


def repaired(stock, orders, on_hand, **options):
    stock.pause()
    found = stock.repair(orders, on_hand, **options)
    stock.resume()
    return found


# ---- the rules ----


@each_api
def test_dry_run_reports_what_a_repair_does_and_changes_nothing(stock, valkey):
    stock.take(SEAT, id="known")
    records = [order("known"), order(7)], {"seat": 0}
    before = dump_keys(valkey)

    found = stock.repair(*records, dry_run=True)
    assert found == Differences({}, [], [], ["7"], {"seat": (1, 0)})
    assert dump_keys(valkey) == before

    assert repaired(stock, *records) == found
    assert stock.repair(*records, dry_run=True) == NOTHING


def test_refund_first_fills_an_oversale(stock):
    found = repaired(stock, map(order, "abc"), {"seat": -1})
    assert found.oversold == {"seat": 1}

    assert stock.cancel("c")
    assert_raises(OutOfStock, stock.take, SEAT)
    assert stock.cancel("b")
    assert stock.take(SEAT) == {"seat": 0}


def test_sale_that_the_shop_has_not_recorded_stays_sold(stock):
    stock.reserve(SEAT, id="paid")
    stock.confirm("paid")

    found = repaired(stock, [order("paid", "reserved")], {"seat": 2})
    assert found == NOTHING._replace(unrecorded=["paid"])
    assert (stock.order("paid").state, stock.available("seat")) == ("sold", 1)


@pytest.mark.parametrize("prefix", ["stock:", "sale [1]*\\é:"])
def test_sale_that_the_shop_does_not_list_stays_sold(new_worker, quick_pause, prefix):
    stock = new_worker(prefix=prefix)
    stock.add({"seat": 2}, id="van")
    stock.take(SEAT, id="returned")
    stock.cancel("returned")
    stock.take(SEAT, id="unsaved")

    assert repaired(stock, [], {"seat": 2}) == NOTHING._replace(unrecorded=["unsaved"])
    assert stock.available("seat") == 1


def test_sale_that_may_be_too_old_to_be_listed_is_not_subtracted_again(stock, valkey):
    repaired(stock, [order("repaired")], {"seat": 2})
    stock.take(SEAT, id="old")
    raw(valkey, "EXPIRE", "redbolt_stock:{stock:}:order:old", 3600)

    assert stock.repair([], {"seat": 1}, dry_run=True) == NOTHING


def test_scan_begins_again_on_another_server(new_worker, quick_pause, durable, monkeypatch):
    stock = new_worker(durable.url)
    stock.add({"seat": 50})
    for id in range(50):
        stock.take(SEAT, id=id)
    raw(durable, "EVAL", "for i = 1, 12000 do redis.call('set', i, '') end", 0)
    read = reads.read
    scripts = []

    def read_after_a_crash(engine, profile, what, request):
        scripts.append(what)
        if scripts == ["ids", "ids"]:
            raw(durable, "SAVE")
            crash(durable)
        return read(engine, profile, what, request)

    monkeypatch.setattr(reads, "read", read_after_a_crash)

    assert len(repaired(stock, [], {"seat": 50}).unrecorded) == 50


def test_user_without_scan_is_told_what_a_repair_misses(new_worker, quick_pause, node, caplog):
    raw(node, "ACL", "SETUSER", "clerk", "on", ">secret", "~*", "+@all", "-scan")
    stock = new_worker(node.url.replace("//", "//clerk:secret@"))

    assert repaired(stock, [order(1)], {"seat": 1}).orders == ["1"]
    assert "Allow SCAN" in caplog.text


def test_paid_order_takes_its_seat_back_from_a_cart(stock):
    stock.reserve({"seat": 2}, id="paid")
    expire(stock, "paid")
    stock.reserve({"seat": 2}, id="unlisted")

    found = repaired(stock, [order("paid", cart={"seat": 2})], {"seat": 0})
    assert (found.dropped, found.oversold) == (["unlisted"], {})
    assert assert_raises(OrderEnded, stock.confirm, "unlisted").state == "expired"
    assert stock.counts(["seat"])["seat"] == (0, 0)


def test_carts_of_the_server_come_first_and_then_the_latest(stock):
    stock.reserve(SEAT, id="held", ttl="1m")
    carts = [order(id, "reserved", until=in_minutes(n)) for id, n in [("late", 9), ("held", 1), ("early", 5)]]

    assert repaired(stock, carts, {"seat": 2}).dropped == ["early"]
    assert [each.id for each in stock.reservations("seat")] == ["held", "late"]


def test_carts_are_kept_only_within_the_customers_limit(stock):
    ann = {"customer": "ann", "limit": 1}

    assert repaired(stock, [order(1, **ann), order(2, "reserved", **ann)], {"seat": 5}).dropped == ["2"]
    assert_raises(OverLimit, stock.take, SEAT, **ann)


def test_order_that_is_listed_without_its_customer_keeps_them(stock):
    stock.add({"seat": 10})
    stock.take(SEAT, id="ann", customer="ann", limit=1)
    for name in "bob", "cem":
        stock.reserve(SEAT, id=name, customer=name, limit=1)

    orders = [order("ann"), order("bob", "reserved"), order("cem", "reserved")]
    assert repaired(stock, orders, {"seat": 11}) == NOTHING
    assert_raises(OverLimit, stock.take, SEAT, customer="ann", limit=1)


@pytest.mark.parametrize("customer", ["ann", None])
def test_sale_before_reset_limits_does_not_count_against_a_cart(stock, customer):
    stock.take(SEAT, id=1, customer="ann", limit=1)
    stock.reset_limits()
    stock.reserve(SEAT, id=2, customer="ann", limit=1)

    orders = [order(1, customer=customer), order(2, "reserved", customer="ann", limit=1)]
    assert repaired(stock, orders, {"seat": 1}) == NOTHING


def test_expired_cart_is_revived_unless_the_shop_knows_its_end(stock):
    for id in "abandoned", "paid in time":
        stock.reserve(SEAT, id=id)
    expire(stock, "abandoned", "paid in time")

    orders = [order("abandoned", "reserved", until=in_minutes(-5)), order("paid in time", "reserved")]
    assert repaired(stock, orders, {"seat": 2}).orders == ["paid in time"]
    stock.confirm("paid in time")


def test_ordered_item_that_is_not_on_hand_counts_as_zero_and_others_stay(stock):
    stock.add({"lamp": 3})

    assert repaired(stock, [order(1)], {}).counts == {"seat": (2, 0)}
    assert stock.available("lamp") == 3


def test_state_can_be_an_enum(stock):
    state = Enum("State", {"SOLD": "sold"}, type=str).SOLD
    repaired(stock, [order(1, state)], {"seat": 1})

    assert stock.order(1).state == "sold"


def test_payment_during_a_repair_is_kept(stock, new_worker, valkey, monkeypatch):
    stock.reserve(SEAT, id="paying")
    stock.reserve(SEAT, id="unlisted")
    webhook = redbolt.Stock(valkey.url, node_timeout=5)
    settle = repair.settle

    def settle_and_pay(*arguments):
        settled = settle(*arguments)
        webhook.confirm("paying")
        return settled

    monkeypatch.setattr(repair, "settle", settle_and_pay)
    found = repaired(stock, [order("paying", "reserved"), order("lost", cart={"seat": 2})], {"seat": 0})

    assert (found.dropped, found.unrecorded, found.oversold) == (["unlisted"], ["paying"], {"seat": 1})
    assert stock.counts(["seat"])["seat"] == (-1, 0)


def test_unlisted_cart_that_is_paid_after_the_scan_stays_sold(stock, valkey, monkeypatch):
    stock.reserve(SEAT, id="unlisted")
    webhook = redbolt.Stock(valkey.url, node_timeout=5)
    read_server = repair._read_server

    def pay_and_read(*arguments):
        webhook.confirm("unlisted")
        return read_server(*arguments)

    monkeypatch.setattr(repair, "_read_server", pay_and_read)

    assert repaired(stock, [], {"seat": 2}).unrecorded == ["unlisted"]
    assert stock.counts(["seat"])["seat"] == (1, 0)


# ---- what it refuses ----


@each_api
def test_selling_stock_is_not_repaired(stock, valkey):
    before = dump_keys(valkey)

    assert "call pause() first" in str(assert_raises(SetupError, stock.repair, [order(1)], {"seat": 1}))
    assert dump_keys(valkey) == before


def test_server_that_could_evict_the_repair_is_not_repaired(new_worker, quick_pause, node):
    stock = new_worker(node.url)
    with evicting(node):
        stock.pause()
        assert "noeviction" in str(assert_raises(SalesStopped, stock.repair, [order(1)], {"seat": 1}))
    assert stock.repair([order(1)], {"seat": 1}).orders == ["1"]


def test_wrong_key_or_id_on_the_server_is_found_before_an_order_is_written(stock, valkey):
    stock.add(SEAT, id="van")
    raw(valkey, "HSET", "stock:lamp", "no", "count")
    stock.pause()

    assert "'van'" in str(assert_raises(ValueError, stock.repair, [order(1), order("van")], {}))
    assert "'stock:lamp'" in str(assert_raises(SetupError, stock.repair, [order(1)], {"lamp": 1}))
    assert stock.order(1) is None


AFTER_THE_CRASH = {
    "nothing": lambda stock: None,
    "a pause": lambda stock: stock.pause(),
    "deliveries": lambda stock: [stock.add({"lamp": 1}) for _ in range(9)],
}


@each_api
@pytest.mark.parametrize("meanwhile", AFTER_THE_CRASH)
def test_resume_refuses_a_repair_that_a_second_crash_has_undone(stock, new_worker, valkey, meanwhile):
    snapshot = Snapshot(valkey)
    operator = new_worker()
    operator.pause()
    operator.repair([order(1)], {"seat": 1})
    snapshot.restore()
    AFTER_THE_CRASH[meanwhile](operator)

    assert "lost a part of the repair" in str(assert_raises(SalesStopped, operator.resume))
    assert_raises(SalesStopped, new_worker().take, SEAT)
    repaired(operator, [order(1)], {"seat": 1})
    assert stock.take(SEAT) == {"seat": 0}


def test_worker_from_before_two_empty_restarts_hides_no_undone_repair(new_worker, quick_pause, node):
    worker = new_worker(node.url)
    worker.resume()
    worker.add({"seat": 2})
    crash(node)
    operator = new_worker(node.url)
    operator.pause()
    operator.repair([order(1)], {"seat": 1})
    crash(node)
    assert_raises(SalesStopped, worker.take, SEAT)

    assert "lost a part of the repair" in str(assert_raises(SalesStopped, operator.resume))
    repaired(operator, [order(1)], {"seat": 1})
    assert worker.take(SEAT) == {"seat": 0}


def test_worker_that_notices_evictions_late_undoes_no_repair(new_worker, quick_pause, node):
    worker = new_worker(node.url)
    worker.add({"seat": 2})
    operator = new_worker(node.url)
    with evicting(node):
        raw(node, "FLUSHALL")
        operator.pause()
    operator.repair([], {"seat": 2})
    assert_raises(SalesStopped, worker.take, SEAT)

    assert operator.resume() is True
    assert worker.take(SEAT) == {"seat": 1}


def test_flushall_undoes_no_repair(stock, valkey):
    stock.pause()
    stock.repair([order(1)], {"seat": 1})
    raw(valkey, "FLUSHALL")

    assert stock.resume() is False


def test_repair_notices_a_crash_between_its_steps(stock, valkey, monkeypatch):
    stock.pause()
    snapshot = Snapshot(valkey)
    settle = repair.settle
    monkeypatch.setattr(repair, "settle", lambda *arguments: snapshot.restore() or settle(*arguments))

    error = assert_raises(SalesStopped, stock.repair, [order(1)], {"seat": 1}, deliveries={"van": SEAT})
    assert "lost a part of the repair" in str(error)


BAD_ORDERS = [
    (ValueError, {"state": "paid"}, "state must be one of"),
    (ValueError, {"items": SEAT}, "it has the field 'items'"),
    (TypeError, {"cart": None}, "cart"),
    (ValueError, {"cart": {"seat": 0}}, "quantity"),
    (TypeError, {"cart": {"seat": "two"}}, "quantity"),
    (TypeError, {"customer": 1.5}, "customer"),
    (ValueError, {"customer": "ann", "limit": 0}, "limit"),
    (TypeError, {"until": "tomorrow"}, "until must be a datetime"),
    (ValueError, {"until": in_minutes(1).replace(tzinfo=None)}, "no time zone"),
    (ValueError, {"id": "good", "cart": {"lamp": 1}}, "two rows that differ"),
    (ValueError, {"refunds": {"back": {"seat": 2}}}, "exceeds the cart"),
    (ValueError, {"refunds": {"order-7": SEAT}}, "an id of its own"),
]


@pytest.mark.parametrize(("error_type", "fields", "cause"), BAD_ORDERS)
def test_bad_order_is_named_before_anything_is_written(stock, valkey, error_type, fields, cause):
    stock.pause()
    before = dump_keys(valkey)
    orders = [order("good"), order("order-7") | fields]

    error = assert_raises(error_type, stock.repair, orders, {"seat": 1}, deliveries={"van": SEAT})
    assert repr(orders[1]["id"]) in str(error)
    assert cause in str(error)
    assert dump_keys(valkey) == before


@pytest.mark.parametrize(
    ("orders", "on_hand", "cause"),
    [
        (order(1), {}, "orders must be a list"),
        ([(1, "sold")], {}, r"\(1, 'sold'\).*must be a dict"),
        ([{"state": "sold", "cart": SEAT}], {}, "id"),
        ([], [("seat", 1)], "on_hand must be a dict"),
        ([], {"seat": None}, "'seat'"),
        ([], {7: 1, "7": 2}, "twice"),
    ],
)
def test_records_of_another_shape_are_refused(stock, orders, on_hand, cause):
    with pytest.raises((TypeError, ValueError), match=cause):
        stock.repair(orders, on_hand, dry_run=True)


# ---- large shops ----


@pytest.mark.slow
def test_orders_with_large_carts(stock):
    cart = {f"{number:0>40}": 1 for number in range(1000)}
    records = [order(id, cart=cart, customer="ann") for id in range(12)], dict.fromkeys(cart, 1)

    assert len(repaired(stock, *records).orders) == 12
    assert stock.repair(*records, dry_run=True) == NOTHING
    assert_raises(OverLimit, stock.take, cart, customer="ann", limit=12)


@pytest.mark.slow
@pytest.mark.heavy
def test_round_trips_of_50000_orders(new_worker, quick_pause, node):
    orders = [order(n, cart={f"item-{n % 500}": 1}, customer=f"buyer-{n % 9000}") for n in range(50_000)]
    on_hand = {f"item-{n}": 5 for n in range(500)}
    with Network() as network:
        stock = new_worker(f"redis://127.0.0.1:{network.port_for(node.host, node.port)}", replicas=0)
        stock.pause()
        with network.counting() as count:
            found = stock.repair(orders, on_hand)
        redbolt.close()

    assert len(found.orders) == len(raw(node, "KEYS", "*:order:*")) == 50_000
    assert count.round_trips <= 200
