"""Data formats 9 and 10: a stored stock or run stays stopped as it was, and a repair is read whole."""

from contextlib import ExitStack

import pytest
import redis

import redbolt
from redbolt import OrderEnded, OutOfStock, OverLimit, SalesStopped
from redbolt.local import LocalNodes
from tests.services.stock.helpers import assert_raises, dump_keys, in_new_process
from tests.support.clients import eventually, raw
from tests.support.server_clock import ServerClock
from tests.upgrade import samples
from tests.upgrade.samples import servers
from tests.upgrade.samples.writers import ANN, PATIENT

pytestmark = [pytest.mark.every_combination, pytest.mark.usefixtures("forced_engine")]

CHAIR = {"chair": 1}
SELLING_IN_0_13_0 = "stock:", "corrected:", "adjusted:", "resumed:"


def open_stock(server, prefix):
    return in_new_process(lambda: redbolt.Stock(server.url, prefix, **PATIENT))


def has_saved(node):
    with redis.from_url(node.url) as client:
        info = client.info("persistence")
    return not (info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"])


@pytest.fixture
def restore(valkey):
    """Return a function that loads a sample, and returns the server with its clock at the sample's time."""
    with ServerClock(valkey) as clock:

        def load(name):
            data = samples.server_data(name)["redis"]
            servers.restore_redis(valkey.url, data["keys"])
            clock.ms = data["now_ms"]
            return clock

        yield load
        redbolt.close()


@pytest.fixture
def restart_with(tmp_path):
    """Return a function that returns a server which has just loaded a sample from its disk."""
    with ExitStack() as stack:

        def restart(name, *, aof):
            config = () if aof else ("--dir", str(tmp_path))
            [node] = stack.enter_context(LocalNodes(aof=aof, config=config))
            servers.restore_redis(node.url, samples.server_data(name)["redis"]["keys"])
            raw(node, "BGREWRITEAOF" if aof else "SAVE")  # either way, the server loads a snapshot
            eventually(lambda: has_saved(node), what="the server has written its data")
            node.kill()
            node.start(empty=not aof)
            return node

        yield restart
        redbolt.close()


# ---- format 9 ----


def test_stocks_of_0_13_0_open_unchanged_and_sell_without_a_stop(restore, valkey, clock):
    server = restore("0.13.0")
    keys = dump_keys(valkey)
    stocks = [open_stock(server, prefix) for prefix in SELLING_IN_0_13_0]
    assert [stock.why_stopped() for stock in stocks] == [None] * 4
    assert [stock.available("chair") for stock in stocks] == [6, 8, 8, 10]
    assert dump_keys(valkey) == keys

    for left in [5, 7, 7, 9], [4, 6, 6, 8]:  # the second check looks for the first
        assert [stock.take(CHAIR)["chair"] for stock in stocks] == left
        clock(1.1)


@pytest.mark.slow
def test_restart_during_the_upgrade_from_0_13_0_causes_no_doubt(restart_with):
    stock = open_stock(restart_with("0.13.0", aof=False), "resumed:")
    assert stock.take(CHAIR) == {"chair": 9}


# ---- format 10 ----


@pytest.mark.parametrize("prefix", ["volatile:", "durable:"])
def test_stock_that_has_moved_to_another_server_sells_and_keeps_its_history(restore, prefix):
    server = restore("format-10")
    history_key = f"redbolt_stock:{{{prefix}}}:history"
    origin, round, run, *_ = raw(server, "GET", history_key).split()

    assert open_stock(server, prefix).take(CHAIR) == {"chair": 9}

    history = raw(server, "GET", history_key).split()
    assert history[:2] == [origin, round]
    assert history[2] != run


@pytest.mark.every_case
@pytest.mark.parametrize(("prefix", "reason"), [("paused:", "was paused"), ("doubted:", "from a snapshot")])
def test_stock_stays_stopped_for_the_same_reason_until_it_is_resumed(restore, prefix, reason):
    stock = open_stock(restore("format-10"), prefix)
    assert reason in stock.why_stopped()
    assert reason in str(assert_raises(SalesStopped, stock.take, CHAIR))

    assert stock.resume()
    assert stock.take(CHAIR) == {"chair": 9}


@pytest.mark.slow
@pytest.mark.parametrize("aof", [False, True], ids=["snapshot", "aof"])
def test_restart_causes_a_doubt_unless_the_server_was_and_is_durable(restart_with, aof):
    node = restart_with("format-10", aof=aof)
    assert "from a snapshot" in open_stock(node, "volatile:").why_stopped()
    assert (open_stock(node, "durable:").why_stopped() is None) == aof


@pytest.fixture
def repaired(restore):
    return open_stock(restore("format-10"), "repaired:")


def test_repaired_orders_keep_their_states_carts_and_limits(repaired):
    orders = map(repaired.order, ["sold", "held", "paid", "dropped", "closed"])
    assert [order[1:4] for order in orders] == [
        ("sold", {"chair": 2}, "ann"),
        ("reserved", {"chair": 2}, "ann"),
        ("sold", {"lamp": 2}, None),
        ("expired", {}, None),
        ("cancelled", {}, None),
    ]
    assert assert_raises(OverLimit, repaired.take, {"chair": 2}, **ANN).short == CHAIR
    assert assert_raises(OverLimit, repaired.change, "held", {"chair": 4}).short == CHAIR
    assert assert_raises(OrderEnded, repaired.confirm, "dropped").state == "expired"

    repaired.confirm("held")
    assert repaired.cancel("sold")
    assert repaired.counts(["chair"]) == {"chair": (8, 0)}


def test_calls_with_restored_ids_return_zeros_and_change_nothing(repaired):
    assert repaired.add({"chair": 10}, id="delivery") == {"chair": 0}
    assert repaired.refund("sold", CHAIR, id="return") == {"chair": 0}
    for sell in repaired.take, repaired.reserve:
        assert sell({"chair": 3}, id="sold", **ANN) == {"chair": 0}
    assert repaired.counts(["chair"]) == {"chair": (6, 2)}


def test_negative_count_is_sold_out_until_returns_exceed_it(repaired):
    assert repaired.counts(["lamp"]) == {"lamp": (-1, 0)}
    assert repaired.refund("paid", {"lamp": 1}) == {"lamp": 0}
    assert_raises(OutOfStock, repaired.take, {"lamp": 1})

    assert repaired.cancel("oversold")
    assert repaired.take({"lamp": 1}) == {"lamp": 0}


def test_note_of_an_interrupted_run_prevents_a_second_run(restore):
    server = restore("format-10")
    pay = redbolt.idempotent(server.url, "interrupted", **PATIENT)(lambda: "paid")

    assert "has not finished" in str(assert_raises(redbolt.ResultUnavailable, pay))
    assert redbolt.forget_result(server.url, "interrupted")
    assert pay() == "paid"
