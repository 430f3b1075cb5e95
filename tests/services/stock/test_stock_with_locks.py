"""With ``lock=``, a `Stock`'s counts stay exact while other code changes them under a lock."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._services.names.mistyped_fields import _log_warning, warn_of_missing_field
from redbolt._services.stock import changes, profile
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.requests import InBackground

LOCKS = {
    "Lock": redbolt.Lock,
    "ReentrantLock": redbolt.ReentrantLock,
    "redis-py": lambda client, name: client.lock(name, timeout=60, sleep=0.002),
}


@pytest.fixture
def client(valkey):
    with redis.Redis.from_url(valkey.url) as client:
        yield client


@each_api
@pytest.mark.parametrize("kind", LOCKS)
def test_a_call_waits_while_the_lock_is_held(new_stock, client, kind):
    stock = new_stock(lock="lock:{article}")
    stock.add({"chair": 5, "lamp": 5})
    stock.reserve({"chair": 1}, id="a")
    stock.reserve({"chair": 1}, id="b")
    held, done = threading.Event(), threading.Event()

    def sell_under_lock():
        with LOCKS[kind](client, "lock:chair"):
            left = int(client.get("stock:chair"))
            held.set()
            done.wait()
            client.set("stock:chair", left - 1)

    holder = InBackground(sell_under_lock)
    try:
        assert held.wait(10)
        fail_fast = new_stock(lock="lock:{article}", blocking_timeout=0.01)
        for call in lambda: fail_fast.add({"chair": 1}), lambda: fail_fast.cancel("b"):
            with pytest.raises(redbolt.LockTimeout, match="lock:chair"):
                call()
        assert (stock.available("chair"), stock.confirm("a"), stock.take({"lamp": 1})) == (
            3,
            None,
            {"lamp": 4},
        )
        sets = client.info("commandstats")["cmdstat_set"]["calls"]
        taking = InBackground(lambda: stock.take({"chair": 1, "lamp": 1}))
        eventually(lambda: client.info("commandstats")["cmdstat_set"]["calls"] > sets)
    finally:
        done.set()
    assert taking.result(30) == {"chair": 1, "lamp": 3}
    holder.result()
    assert not client.exists("lock:chair", "lock:lamp")


@pytest.fixture
def shop(new_stock):
    """A stock with a reservation and a sale, which has 6 chairs and 7 lamps left."""
    stock = new_stock(lock="lock:{article}", log="log")
    stock.add({"chair": 10, "lamp": 10})
    stock.reserve({"chair": 2, "lamp": 1}, id="reserved")
    stock.take({"chair": 2, "lamp": 2}, id="sold")
    return stock


CHANGES_OF_CHAIRS = {
    "release": (lambda stock: stock.release("reserved"), True, 7),
    "change to more": (lambda stock: stock.change("reserved", {"chair": 3}), {"chair": 4}, 4),
    "change to none": (lambda stock: stock.change("reserved", {"lamp": 2}), {"lamp": 6}, 7),
    "refund": (lambda stock: stock.refund("sold", {"chair": 1}, id="return"), {"chair": 6}, 6),
    "set": (lambda stock: stock.set({"chair": 20}, id="recount"), {"chair": 18}, 18),
}
"""Each entry: a call, its result, and the chairs left if the lock holder sells one chair first."""


@each_api
@pytest.mark.parametrize("name", CHANGES_OF_CHAIRS)
def test_each_change_of_a_count_waits_for_its_lock(shop, new_stock, client, name):
    call, result, chairs = CHANGES_OF_CHAIRS[name]
    fail_fast = new_stock(lock="lock:{article}", log="log", blocking_timeout=0.01)

    with redbolt.Lock(client, "lock:chair", node_timeout=5):
        with pytest.raises(redbolt.LockTimeout, match="lock:chair"):
            InBackground(lambda: call(fail_fast)).result()

        sets = client.info("commandstats")["cmdstat_set"]["calls"]
        waiting = InBackground(lambda: call(shop))
        eventually(lambda: client.info("commandstats")["cmdstat_set"]["calls"] > sets)
        assert client.mget("stock:chair", "stock:lamp") == [b"6", b"7"]
        assert client.xlen("log") == 3
        client.set("stock:chair", 5)

    assert waiting.result(30) == result
    assert shop.available("chair") == chairs
    assert client.xlen("log") == 4


@each_api
def test_calls_that_leave_a_count_alone_do_not_wait_for_its_lock(shop, new_stock, client):
    fail_fast = new_stock(lock="lock:{article}", blocking_timeout=0)
    client.set("lock:chair", "token")

    assert fail_fast.counts(["chair"]) == {"chair": (6, 2)}
    assert fail_fast.reservations("chair") == [shop.order("reserved")]
    assert fail_fast.refund("sold", {"lamp": 1}) == {"lamp": 8}
    assert not fail_fast.release("sold")
    fail_fast.reset_limits()


def test_the_sweep_leaves_a_locked_count_alone(new_stock, server_clock, node, monkeypatch):
    monkeypatch.setattr(profile, "_INSPECTION_INTERVAL_NS", 0)
    stock = new_stock(lock="lock:{article}", blocking_timeout=0)
    stock.add({"chair": 5, "lamp": 10})
    stock.reserve({"chair": 2}, id="left", ttl=1)
    server_clock.ms += 1000

    def chairs_after_sales():
        for _ in range(4):
            stock.take({"lamp": 1})
        return int(raw(node, "GET", "stock:chair"))

    raw(node, "SET", "lock:chair", "token")
    assert chairs_after_sales() == 3
    raw(node, "DEL", "lock:chair")
    assert chairs_after_sales() == 5


@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.heavy
def test_counts_stay_exact_with_concurrent_lock_based_code(new_stock, client, kind):
    stock = new_stock(lock="lock:{article}")
    stock.add({"chair": 200, "lamp": 200})

    def sell(number):
        if number % 2:
            stock.take({"chair": 1, "lamp": 1})
            return
        key = "chair" if number % 4 else "lamp"
        with LOCKS[kind](client, f"lock:{key}"):
            client.set(f"stock:{key}", int(client.get(f"stock:{key}")) - 1)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(sell, range(200)))
    assert client.mget("stock:chair", "stock:lamp") == [b"50", b"50"]


@pytest.mark.parametrize("cart", [{"chair": 1}, {"chair": 1, "lamp": 1}], ids=len)
def test_stock_call_does_not_wait_for_locks_held_by_another_stock_call(new_stock, valkey, cart):
    """If stock calls waited for each other's locks, a single wait would serialize all later calls."""
    stock = new_stock(lock="lock:{article}", blocking_timeout=0)
    with redbolt.MultiLock(*stock._make_item_locks([f"lock:{article}" for article in cart])):
        assert raw(valkey, "EXISTS", "lock:chair")
        assert InBackground(lambda: stock.add(cart)).result() == cart


@pytest.mark.parametrize("kind", ["Lock", "ReentrantLock"])
def test_call_by_the_lock_holder_raises_instead_of_deadlocking(new_stock, client, engine_kind, kind):
    with (
        LOCKS[kind](client, "lock:chair", engine=engine_kind),
        pytest.raises(redbolt.LockError, match="itself"),
    ):
        new_stock(lock="lock:{article}").add({"chair": 1})


@each_api
@pytest.mark.parametrize("cart", [{"chair": 1}, {"chair": 1, "lamp": 1}], ids=len)
def test_call_returns_its_result_even_if_its_lock_is_lost(new_stock, valkey, monkeypatch, cart):
    stock = new_stock(lock="lock:{article}")
    steps = changes.add

    def add_then_delete_lock(*call):
        try:
            return (yield from steps(*call))
        finally:
            raw(valkey, "DEL", "lock:chair")

    monkeypatch.setattr(changes, "add", add_then_delete_lock)
    raw(valkey, "SET", "lock:chair", "token")
    assert stock.add(cart) == cart


@pytest.mark.parametrize("stock_type", [redbolt.Stock, redbolt.asyncio.Stock])
def test_lock_name_with_a_mistyped_placeholder_warns_once(valkey, caplog, stock_type):
    warn_of_missing_field.cache_clear()
    _log_warning.cache_clear()
    for ending in (
        "%s",
        "%d",
        "%(article)s",
        "%(sku)s",
        "$article",
        "<article>",
        "\uff5bsku\uff5d",
        "",
        "*",
        "%s:",
    ):
        caplog.clear()
        stock_type(valkey.url, lock=f"lock:{ending}")
        stock_type(valkey.url, "other:", lock=f"lock:{ending}".encode())
        (message,) = caplog.messages
        assert f"'lock:{ending}' does not fill in article" in message


def test_correct_lock_name_does_not_warn(valkey, caplog):
    for lock in "stock", "lock:article", "lock:all", "lock:{article}", "lock:{article}:", b"lock:{article}":
        redbolt.Stock(valkey.url, lock=lock)
    redbolt.Stock(valkey.url, "{shop}:", lock="{shop}:stock")
    redbolt.Stock(redbolt.connect(valkey.url, prefix="$shop_id:"), lock="stock")
    assert caplog.messages == []
