"""What each call of a `Stock` does, and what it refuses."""

import enum
import json
import pickle
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import redis
import valkey as valkey_py

import redbolt
from redbolt import OrderEnded, OrderMismatch, OutOfStock, OverLimit, SetupError
from redbolt.local import isolated_locks
from tests.services.stock.helpers import dump_keys
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.monitor import Monitor


@each_api
def test_a_cart_is_taken_whole_or_not_at_all(new_stock, valkey):
    stock = new_stock()
    raw(valkey, "SET", "stock:lamp", 5, "EX", 1000)
    assert stock.add({"chair": 100}) == {"chair": 100}
    assert stock.take({"chair": 2, "lamp": 1}) == {"chair": 98, "lamp": 4}
    with pytest.raises(OutOfStock, match="short by 2 of 'lamp', 1 of 'sofa'") as caught:
        stock.take({"chair": 1, "lamp": 6, "sofa": 1})
    assert caught.value.short == pickle.loads(pickle.dumps(caught.value)).short == {"lamp": 2, "sofa": 1}
    assert raw(valkey, "MGET", "stock:chair", "stock:lamp", "stock:sofa") == [b"98", b"4", None]
    assert [stock.available(article) for article in ("chair", "sofa")] == [98, 0]
    assert raw(valkey, "TTL", "stock:lamp") > 0


@each_api
def test_repeated_id_returns_the_same_result_and_rejects_a_different_call(new_stock, valkey):
    stock, other = new_stock(), new_stock()
    assert stock.add({"chair": 9, 7: 9}, id="delivery") == other.add({"chair": 9, 7: 9}, id="delivery")
    assert stock.take({"chair": 2, 7: 1}, id=17) == {"chair": 7, 7: 8}
    stock.take({"chair": 1})
    assert other.take({"7": 1, "chair": 2}, id="17") == {"chair": 7, "7": 8}
    before = dump_keys(valkey)
    for call in (
        lambda: stock.take({"chair": 2}, id=17),
        lambda: stock.take({"chair": 2, 7: 1}, id=17, customer="ann"),
        lambda: stock.reserve({"chair": 2, 7: 1}, id=17),
        lambda: stock.add({"chair": 2, 7: 1}, id=17),
        lambda: stock.confirm("delivery"),
        lambda: stock.cancel("delivery"),
    ):
        with pytest.raises(OrderMismatch, match="use a new id"):
            call()
    assert dump_keys(valkey) == before
    assert 86_000 < raw(valkey, "TTL", "redbolt_stock:{stock:}:order:17") <= 86_400


@each_api
def test_id_can_be_reused_after_the_keep_period(new_stock, valkey):
    stock = new_stock(keep=timedelta(milliseconds=5))
    stock.add({"chair": 9})
    stock.take({"chair": 1}, id="a")
    eventually(lambda: not raw(valkey, "KEYS", "*:order:*"))
    assert stock.take({"chair": 2}, id="a") == {"chair": 6}


@each_api
def test_id_can_be_reused_after_out_of_stock(new_stock):
    stock = new_stock()
    with pytest.raises(OutOfStock):
        stock.take({"chair": 2}, id="a")
    stock.add({"chair": 1})
    assert stock.take({"chair": 1}, id="a") == {"chair": 0}


@each_api
@pytest.mark.parametrize("state", ["taken", "reserved", "confirmed"])
def test_cancel_returns_the_goods_once(new_stock, valkey, state):
    stock = new_stock()
    cart = {"chair": 3, 'a "lamp"\r\n\0é': 1}
    stock.add(cart)
    order = stock.take if state == "taken" else stock.reserve
    order(cart, id="a")
    if state == "confirmed":
        stock.confirm("a")
    assert [new_stock().cancel("a"), stock.cancel("a")] == [True, False]
    assert {article: int(raw(valkey, "GET", f"stock:{article}")) for article in cart} == cart
    for call in lambda: order(cart, id="a"), lambda: stock.confirm("a"), lambda: stock.extend("a", 5):
        with pytest.raises(OrderEnded, match="'a' was cancelled") as caught:
            call()
        assert caught.value.state == "cancelled"


@each_api
def test_cancel_that_arrives_before_its_order_prevents_the_sale(new_stock):
    stock = new_stock()
    stock.add({"chair": 1})
    with pytest.raises(OrderEnded, match="is not known"):
        stock.confirm("a")
    assert stock.cancel("a") is False
    with pytest.raises(OrderEnded):
        stock.take({"chair": 1}, id="a")
    assert stock.available("chair") == 1


@each_api
def test_reservation_expires_after_its_ttl(new_stock):
    stock = new_stock()
    stock.add({"chair": 3})
    assert stock.reserve({"chair": 1}, id="kept", ttl="1h") == {"chair": 2}
    assert stock.reserve({"chair": 2}, id="left", ttl=3600) == {"chair": 0}
    stock.extend("left", "5ms")
    eventually(lambda: stock.available("chair") == 2)
    with pytest.raises(OrderEnded, match="'left' has expired"):
        stock.confirm("left")
    assert stock.cancel("left") is False
    assert stock.take({"chair": 2}) == {"chair": 0}
    stock.confirm("kept")
    stock.confirm("kept")
    assert stock.available("chair") == 0


@each_api
def test_a_customer_gets_no_more_than_the_limit(new_stock):
    stock = new_stock()
    stock.add({"chair": 9, "lamp": 9})
    stock.take({"chair": 1}, id="a", customer="ann", limit=3)
    stock.reserve({"chair": 2}, id="b", customer="ann", limit=3)
    with pytest.raises(OverLimit, match="'ann' would exceed the limit by 2 of 'chair'") as caught:
        stock.take({"chair": 2, "lamp": 3}, customer="ann", limit=3)
    assert caught.value.short == {"chair": 2}
    stock.take({"chair": 3}, customer="bob", limit=3)
    stock.cancel("a")
    assert stock.take({"chair": 1, "lamp": 3}, customer="ann", limit=3) == {"chair": 3, "lamp": 6}


@each_api
def test_the_log_has_each_change_once(new_stock, valkey):
    stock = new_stock(log="changes")
    stock.add({"chair": 9})
    for _ in range(2):
        stock.take({"chair": 1}, id="a", customer=5)
        stock.reserve({"chair": 2}, id="b")
        stock.confirm("b")
    stock.cancel("a")
    stock.reserve({"chair": 4}, id="c")
    stock.extend("c", 0.001)
    eventually(lambda: stock.available("chair") == 7)
    with pytest.raises(OutOfStock):
        stock.take({"chair": 8})
    with redis.Redis.from_url(valkey.url, decode_responses=True) as client:
        entries = [entry for _, entry in client.xrange("changes")]
    events = [
        (entry["event"], entry["id"], json.loads(entry["cart"])["chair"], entry["customer"])
        for entry in entries
    ]
    assert events == [
        ("add", "", 9, ""), ("take", "a", 1, "5"), ("reserve", "b", 2, ""), ("confirm", "b", 2, ""),
        ("cancel", "a", 1, "5"), ("reserve", "c", 4, ""), ("extend", "c", 4, ""), ("expire", "", 4, ""),
    ]  # fmt: skip
    assert int(entries[-2]["until"]) <= int(entries[-1]["until"]) < int(entries[-3]["until"])


@each_api
def test_a_call_is_one_request_that_declares_its_keys(new_stock, valkey):
    stock, cart = new_stock(log="changes", lock="lock:{article}"), {"chair": 1, "lamp": 3}
    stock.add({"chair": 9, "lamp": 20})
    stock.take(cart)
    stock.reserve(cart, id="first")
    stock.confirm("first")
    with Monitor(valkey) as monitor:
        stock.take(cart, id="a", customer="ann", limit=9)
        stock.reserve(cart, id="b", customer="ann", limit=9)
        stock.confirm("b")
        seen = [arguments for arguments in monitor.seen() if arguments[0] != "PING"]
    assert [arguments[0] for arguments in seen if arguments[0][0] != "."] == ["EVALSHA"] * 3
    for name, *arguments in seen:
        if name == "EVALSHA":
            declared = arguments[2 : 2 + int(arguments[1])]
        elif name != ".TIME":
            assert arguments[0] in declared


@each_api
@pytest.mark.slow
def test_calls_without_an_id_share_one_expiring_receipt(new_stock, valkey):
    new_stock().add({"chair": 300})
    for _ in range(300):
        new_stock().take({"chair": 1})
    [receipt] = raw(valkey, "KEYS", "*:receipt:*")
    assert 0 < raw(valkey, "TTL", receipt) <= 600
    assert raw(valkey, "DBSIZE") == 4  # also the count, the history and the number of this process's checks


@each_api
def test_cart_of_the_maximum_size_can_be_added_taken_and_cancelled(new_stock):
    stock = new_stock(lock="lock:{article}")
    cart = {uuid.UUID(int=number): 10**15 - 1 for number in range(1000)}
    with pytest.raises(OutOfStock) as caught:
        stock.take(cart)
    assert caught.value.short == cart
    assert len(str(caught.value)) < 500
    assert stock.add(cart) == cart
    assert stock.take(cart, id="a") == stock.take(cart, id="a") == dict.fromkeys(cart, 0)
    assert stock.cancel("a")
    assert stock.available(uuid.UUID(int=999)) == 10**15 - 1


def test_concurrent_buyers_never_oversell(new_stock):
    new_stock().add({"chair": 150})

    def buy(number):
        try:
            return new_stock().take({"chair": 1}, id=number % 200)["chair"]
        except OutOfStock:
            return None

    with ThreadPoolExecutor(16) as pool:
        results = list(pool.map(buy, range(400)))
    assert sorted(left for left in results[:200] if left is not None) == list(range(150))
    assert results[:200] == results[200:]


@pytest.mark.parametrize(
    ("cart", "options", "error", "text"),
    [
        *[({"chair": 1, "lamp": number}, {}, ValueError, "quantity") for number in (0, -1, 10**15 + 1)],
        *[({"chair": number}, {}, TypeError, "quantity") for number in (1.0, "1", True, None)],
        *[({article: 1}, {}, TypeError, "item name") for article in (None, 1.5, True, ("a",))],
        *[({article: 1}, {}, ValueError, "item name") for article in ("", "\ud800", b"\xff")],
        ({7: 1, "7": 1}, {}, ValueError, "twice"),
        ({}, {}, ValueError, "from 1 to 1000 items"),
        (dict.fromkeys(range(1001), 1), {}, ValueError, "from 1 to 1000 items"),
        ({f"{number:200}": 1 for number in range(1000)}, {}, ValueError, "too long"),
        ("chair", {}, TypeError, "such as"),
        ({"chair": 1}, {"id": ""}, ValueError, "id must not be empty"),
        ({"chair": 1}, {"customer": ""}, ValueError, "customer must not be empty"),
        ({"chair": 1}, {"limit": 1}, ValueError, "needs customer"),
        ({"chair": 1}, {"limit": 0, "customer": "ann"}, ValueError, "limit"),
    ],
)
def test_a_wrong_argument_changes_nothing(valkey, cart, options, error, text):
    stock = redbolt.Stock(valkey.url)
    raw(valkey, "SET", "stock:chair", 5)
    for call in stock.take, lambda cart, **options: stock.reserve(cart, **{"id": "a"} | options):
        with pytest.raises(error, match=text):
            call(cart, **options)
    assert raw(valkey, "KEYS", "*") == [b"stock:chair"]
    assert stock.available("chair") == 5


def test_reserve_requires_an_id_and_a_valid_ttl(valkey):
    stock = redbolt.Stock(valkey.url)
    with pytest.raises(TypeError, match="id must be"):
        stock.reserve({"chair": 1}, id=None)
    for ttl in 0, "soon":
        with pytest.raises(ValueError, match="ttl"):
            stock.reserve({"chair": 1}, id="a", ttl=ttl)


@pytest.mark.parametrize(
    "command",
    [
        *[("SET", "stock:lamp", text) for text in ("", "five", "5.0", " 5", "05", "0x5", "1e3", "9" * 18)],
        ("HSET", "stock:lamp", "count", 5),
        ("SET", "changes", "text"),
        ("SET", "redbolt_stock:{stock:}:holds", "text"),
        ("SET", "redbolt_stock:{stock:}:bought", "text"),
        ("SET", "redbolt_stock:{stock:}:order:a", "text"),
    ],
    ids=str,
)
@pytest.mark.every_case
@pytest.mark.heavy
def test_key_with_foreign_data_raises_setup_error_and_changes_nothing(new_stock, valkey, command):
    raw(valkey, "MSET", "stock:chair", 5, "stock:lamp", 5)
    raw(valkey, "DEL", command[1])
    raw(valkey, *command)
    before = dump_keys(valkey)
    with pytest.raises(SetupError, match="Nothing was changed") as caught:
        new_stock(log="changes").reserve({"chair": 1, "lamp": 1}, id="a", customer="ann", limit=5)
    assert command[1].startswith("redbolt") or repr(command[1]) in str(caught.value)
    assert dump_keys(valkey) == before


def test_large_counts_stay_exact_and_overflow_is_refused(new_stock):
    stock = new_stock()
    for _ in range(4):
        stock.add({"grain": 10**15})
    with pytest.raises(ValueError, match="'grain' would exceed"):
        stock.add({"chair": 1, "grain": 10**15})
    assert stock.reserve({"grain": 10**15 - 1}, id="a") == {"grain": 3 * 10**15 + 1}
    assert stock.available("chair") == 0


def test_item_names_may_be_enums_bytes_or_integers(valkey):
    class Colour(enum.StrEnum):
        RED = "red"

    stock = redbolt.Stock(valkey.url, "")
    assert stock.add({Colour.RED: 1, b"blue": 2, 0: 3}, id=uuid.uuid4()) == {"red": 1, b"blue": 2, 0: 3}
    assert raw(valkey, "MGET", "red", "blue", "0") == [b"1", b"2", b"3"]


@pytest.mark.parametrize("lock", ["lock:{sku}", "lock:{}", "stock:{article}"])
def test_invalid_lock_name_template_is_refused(valkey, lock):
    with pytest.raises(ValueError, match="lock must"):
        redbolt.Stock(valkey.url, lock=lock)


def test_stock_and_limiter_inherit_the_options_of_connect(valkey):
    servers = redbolt.connect(valkey.url, prefix="shop:", timeout=5, blocking_timeout=0)
    stock = servers.stock(log="changes", lock="lock:{article}")
    stock.add({"chair": 1})
    assert servers.rate_limiter("sms", "1/h").acquire()
    assert not servers.rate_limiter("sms", "1/h").acquire()
    assert raw(valkey, "EXISTS", "shop:stock:chair", "shop:changes", "shop:sms") == 3
    raw(valkey, "SET", servers.lock("lock:chair")._server_key, "token")
    with pytest.raises(redbolt.LockTimeout):
        stock.take({"chair": 1})


@pytest.mark.slow
def test_stock_and_limiter_support_pickling_and_isolated_locks(valkey):
    stock = pickle.loads(pickle.dumps(redbolt.Stock(valkey.url, lock="lock:{article}")))
    limiter = pickle.loads(pickle.dumps(redbolt.RateLimiter(valkey.url, "sms", "1/s")))
    with isolated_locks() as server:
        raw(server, "SET", "lock:chair", "token", "PX", 50)
        stock.add({"chair": 1})
        assert limiter.acquire()
        assert raw(server, "GET", "stock:chair") == b"1"
    assert raw(valkey, "KEYS", "*") == []
    assert repr(stock) == f"<Stock b'stock:*' on {valkey.host}:{valkey.port}>"


def test_errors_derive_from_the_base_error_of_the_client_library(valkey):
    with valkey_py.Valkey.from_url(valkey.url) as client, pytest.raises(valkey_py.ValkeyError) as caught:
        redbolt.Stock(client).take({"chair": 1})
    assert pickle.loads(pickle.dumps(caught.value)).short == {"chair": 1}


class StockWithSetstate(redbolt.Stock):
    def __setstate__(self, state):
        vars(self).update(state)


class StockWithGetstate(redbolt.Stock):
    def __getstate__(self):
        return dict(vars(self))


@pytest.mark.parametrize("subclass", [StockWithSetstate, StockWithGetstate])
def test_subclass_with_custom_getstate_or_setstate_can_be_pickled(valkey, subclass):
    stock = subclass(valkey.url, node_timeout=5)
    stock.add({"chair": 2})
    assert pickle.loads(pickle.dumps(stock)).take({"chair": 1}) == {"chair": 1}
