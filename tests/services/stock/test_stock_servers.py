"""A `Stock` with replicas, in a cluster, behind a proxy, and on other servers."""

from functools import partial

import pytest

import redbolt
from redbolt import NodesUnavailable, OutcomeUnknown, OutOfStock
from redbolt._redis.engine.slot_engine import SlotEngine
from redbolt._services.scripts import calls as script_calls
from redbolt._services.stock.stock import Count
from redbolt.local import LocalCluster
from tests.locks.redis.transaction.test_transaction_replicas import replica, servers  # noqa: F401
from tests.redis.clients.test_cluster import SlotMove
from tests.services.stock.write_calls import (
    LARGE_CART,
    WRITE_CALLS,
    contents_after,
    fast_path_calls,  # noqa: F401
    new_prefix,
    populate,
    read_contents,
)
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.other_servers import kvrocks, twemproxy  # noqa: F401
from tests.support.requests import InBackground

pytestmark = pytest.mark.usefixtures("fast_path_calls")


def run_all_calls(new_stock):
    """Run each write call and each read call. ``new_stock()`` creates an empty stock."""
    for name, (call, expected_result) in WRITE_CALLS.items():
        stock = new_stock()
        populate(stock)
        assert call(stock) == expected_result, name

    with pytest.raises(OutOfStock):
        stock.take(dict.fromkeys(LARGE_CART, 2000))
    assert stock.counts(["chair", "table"]) == {"chair": Count(43, 4), "table": Count(0, 0)}
    assert stock.order("sold").cart == {"chair": 3}
    assert {order.id for order in stock.reservations("chair")} == {"open", "other"}

    stock.reserve({"chair": 3}, id="left", ttl=0.001)
    eventually(lambda: stock.available("chair") == 43)
    assert stock.take({"chair": 43}) == {"chair": 0}


# ---- replicas ----


@each_api
@pytest.mark.heavy
def test_write_raises_outcome_unknown_unless_a_replica_confirms(new_stock, servers, replica):  # noqa: F811
    raw(servers[0], "FLUSHALL")
    replicated, fail_fast = (
        new_stock(servers[0].url, replicas=1, replica_timeout=limit) for limit in (10, 0.01)
    )
    replicated.add({"chair": 5})
    assert raw(replica, "GET", "stock:chair") == b"5"

    replica.pause()
    for _ in range(2):
        with pytest.raises(OutcomeUnknown, match="was made, but a failover can lose it: only 0 of 1"):
            fail_fast.take({"chair": 1}, id="a")
    with pytest.raises(NodesUnavailable, match="only 0 of 1") as caught:
        fail_fast.take({"chair": 1}, id="b")  # the process now knows that the replica is missing
    assert not isinstance(caught.value, OutcomeUnknown)
    assert fail_fast.available("chair") == 4

    replica.resume()
    assert replicated.take({"chair": 1}, id="a") == {"chair": 4}
    assert raw(replica, "GET", "stock:chair") == b"4"


@pytest.mark.gate
@pytest.mark.slow
def test_each_change_waits_for_the_replicas(new_stock, servers, replica):  # noqa: F811
    primary = servers[0]
    for name, (call, expected_result) in WRITE_CALLS.items():
        prefix = new_prefix()
        stock = new_stock(primary.url, prefix=prefix, replicas=1, replica_timeout=10)
        populate(stock)
        assert call(stock) == expected_result, name
        assert read_contents(replica, prefix) == read_contents(primary, prefix), name


@pytest.mark.slow
def test_write_that_no_replica_confirms_is_applied_exactly_once(new_stock, servers, replica):  # noqa: F811
    primary = servers[0]
    cases = []
    for number, (name, (call, _)) in enumerate(WRITE_CALLS.items()):
        prefix = new_prefix()
        populate(new_stock(primary.url, prefix=prefix))
        # Stocks with equal options share the knowledge of a missing replica, and would refuse the next sale.
        stock = new_stock(primary.url, prefix=prefix, replicas=1, node_timeout=10 + number)
        eventually(partial(warm_up, stock), 20, "the next sale takes the fast path")
        cases.append((name, call, stock, prefix, contents_after(primary, call)))

    replica.pause()
    for name, call, stock, prefix, expected in cases:
        if name == "change":  # its first request, which only asks for the order's items, meets the fault
            before = read_contents(primary, prefix)
            with pytest.raises(NodesUnavailable, match="cannot use"):
                call(stock)
            assert read_contents(primary, prefix) == before
            continue
        with pytest.raises(OutcomeUnknown, match="was made, but a failover can lose it"):
            call(stock)
        assert read_contents(primary, prefix) == expected, name


def warm_up(stock):
    """Make a sale that fails. Return whether the replica has answered in time."""
    with pytest.raises((OutOfStock, NodesUnavailable)):
        stock.take({"table": 1})
    return not stock._stock_profile.may_lack_replicas


# ---- a cluster ----


@pytest.fixture(scope="module")
def cluster():
    config = "--cluster-allow-replica-migration", "no"
    with LocalCluster(replicas=0, node_timeout=30, config=config) as cluster:
        yield cluster
        redbolt.close()


@pytest.mark.slow
@each_api
def test_stock_and_limiter_work_in_a_cluster(new_stock, actors, cluster):
    name = f"{actors.api} {actors.engine_kind}"
    tag = f"{{{name}}}"
    for options in {}, {"prefix": "{}:"}, {"prefix": tag, "log": "log"}, {"prefix": tag, "lock": "{article}"}:
        with pytest.raises(ValueError, match="hash tag"):
            new_stock(cluster.url, **options)

    def with_log_and_lock():
        prefix = new_prefix(name)
        return new_stock(cluster.url, prefix=prefix, log=prefix + "log", lock=prefix + "lock:{article}")

    run_all_calls(lambda: new_stock(cluster.url, prefix=new_prefix(name)))
    limiter = actors.classes.RateLimiter(cluster.url, tag, "1/h", engine=actors.engine_kind)
    assert limiter.acquire()
    assert not limiter.acquire(blocking=False)

    options = {
        "quotas": {"tokens": "5/h"},
        "blocking": False,
        "engine": actors.engine_kind,
        "node_timeout": 5,
    }
    llm = actors.classes.RateLimiter(cluster.url, "llm " + name, "9/h", **options)
    assert [bool(llm.acquire(uses={"tokens": 3})) for _ in range(2)] == [True, False]

    move = SlotMove(cluster, tag)
    move.begin()
    using = InBackground(lambda: run_all_calls(with_log_and_lock))
    move.keys()
    move.end()
    using.result(30)


@pytest.mark.slow
def test_writes_are_refused_while_the_slot_migrates(new_stock, engine_kind, cluster, monkeypatch):
    """During a migration, a script would fail halfway if it emptied a key and then wrote to it again."""
    tag = f"moving {engine_kind}"
    prefixes = {name: new_prefix(tag) for name in WRITE_CALLS}
    stocks = {name: new_stock(cluster.url, prefix=prefix) for name, prefix in prefixes.items()}
    for stock in stocks.values():
        populate(stock)

    move = SlotMove(cluster, tag)
    move.begin()
    with monkeypatch.context() as patch:
        patch.setattr(script_calls, "max_timeout_ns", lambda timeout_ns: 0)
        patch.setattr(script_calls, "SLOT_MIGRATION_TIMEOUT_NS", 0)
        patch.setattr(SlotEngine, "next_retry", lambda *_: None)  # as if the retries had timed out
        for name, (call, _) in WRITE_CALLS.items():
            with pytest.raises(NodesUnavailable) as caught:
                call(stocks[name])
            assert not isinstance(caught.value, OutcomeUnknown), name
    move.keys()
    move.end()

    for name, (call, expected_result) in WRITE_CALLS.items():
        stock = stocks[name]
        assert stock.counts(["chair", "lamp"]) == {"chair": Count(43, 4), "lamp": Count(48, 2)}, name
        assert call(stock) == expected_result, name


# ---- other servers ----


@pytest.mark.slow
@pytest.mark.optional
@pytest.mark.parametrize("other", ["kvrocks", "twemproxy"])
def test_stock_and_limiter_work_on_redis_compatible_servers(engine_kind, other, request):
    url = request.getfixturevalue(other)

    def new_stock(has_log):
        prefix = new_prefix()
        log = prefix + "log" if has_log else None
        return redbolt.Stock(url, prefix, log=log, engine=engine_kind, node_timeout=5)

    run_all_calls(lambda: new_stock(has_log=False))
    run_all_calls(lambda: new_stock(has_log=True))

    name = new_prefix() + "sms"
    limiter = redbolt.RateLimiter(url, name, "2/h", blocking=False, engine=engine_kind, node_timeout=5)
    assert [bool(limiter.acquire()) for _ in range(3)] == [True, True, False]
