"""After a restart from a snapshot, a stock sells only once a surviving seller or a person vouches for it."""

from contextlib import contextmanager

import pytest

from redbolt import SalesStopped
from redbolt.local import LocalNodes
from tests.services.stock.helpers import assert_raises
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.data_loss import crash
from tests.support.script_editor import InfoEditor

CHAIR = {"chair": 1}


@pytest.fixture(autouse=True)
def _needs_redis_7(durable):
    if durable.version.startswith(("redis 5", "redis 6")):
        pytest.skip("only Redis 7 tells whether it has loaded a snapshot")


@pytest.fixture
def seller(new_worker, durable):
    stock = new_worker(durable.url)
    stock.add({"chair": 12})
    stock.reserve(CHAIR, id="held")
    return stock


def restart(node):
    raw(node, "SAVE")
    crash(node)


def assert_in_doubt(stock):
    error = assert_raises(SalesStopped, stock.take, CHAIR)
    assert "the server has restarted from a snapshot" in str(error)
    assert stock.why_stopped() in str(error)


@each_api
def test_new_workers_sell_from_a_snapshot_only_after_resume(seller, new_worker, durable):
    raw(durable, "SAVE")
    seller.take({"chair": 11})
    crash(durable)

    worker = new_worker(durable.url)
    assert_in_doubt(worker)
    assert new_worker(durable.url).resume() is True
    assert worker.take(CHAIR) == {"chair": 10}


def test_sale_of_a_survivor_ends_the_doubt(seller, new_worker, durable, clock):
    restart(durable)
    worker = new_worker(durable.url)
    assert_in_doubt(worker)

    clock(1)
    assert seller.take(CHAIR) == {"chair": 10}
    assert worker.take(CHAIR) == {"chair": 9}


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda stock: stock.add(CHAIR), id="add"),
        pytest.param(lambda stock: stock.confirm("held"), id="confirm"),
        pytest.param(lambda stock: stock.release("held"), id="release"),
        pytest.param(lambda stock: stock.why_stopped(), id="why_stopped"),
    ],
)
def test_other_calls_of_a_survivor_do_not_end_it(seller, new_worker, durable, clock, call):
    restart(durable)
    clock(1)
    call(seller)

    assert_in_doubt(new_worker(durable.url))


def test_new_worker_cannot_vouch_after_a_delivery_of_its_own(seller, new_worker, durable):
    restart(durable)
    worker = new_worker(durable.url)
    worker.add(CHAIR)

    assert_in_doubt(worker)


def test_doubt_outlasts_a_failover(seller, new_worker, durable, server):
    restart(durable)
    assert_in_doubt(new_worker(durable.url))

    with promoted_replica(durable, server) as replica:
        assert_in_doubt(new_worker(replica.url))


def test_failover_raises_no_doubt(seller, new_worker, durable, server):
    with promoted_replica(durable, server) as replica:
        assert new_worker(replica.url).take(CHAIR) == {"chair": 10}


@contextmanager
def promoted_replica(primary, server):
    raw(primary, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
    with LocalNodes(server=server) as [replica]:
        raw(replica, "REPLICAOF", primary.host, primary.port)
        eventually(lambda: raw(replica, "INFO", "replication")["master_link_status"] == "up", 30)
        raw(replica, "REPLICAOF", "NO", "ONE")
        yield replica


@pytest.mark.parametrize("info", ["+info", "-info"])
def test_restart_with_an_append_only_file_raises_no_doubt(new_worker, server, info):
    with LocalNodes(server=server, aof=True) as [node]:
        raw(node, "ACL", "SETUSER", "importer", "on", ">secret", "~*", "+@all", info)
        new_worker(node.url.replace("//", "//importer:secret@"), replicas=0).add({"chair": 12})
        raw(node, "BGREWRITEAOF")  # the file then begins with a snapshot
        eventually(lambda: not raw(node, "INFO", "persistence")["aof_rewrite_in_progress"], 30)
        node.kill()
        node.start(empty=False)

        assert new_worker(node.url).take(CHAIR) == {"chair": 11}


def test_restart_of_memorydb_raises_no_doubt(new_worker, durable):
    with InfoEditor(durable, r"(info:gsub('\nos:', '\nos:Amazon MemoryDB '))") as memorydb:
        new_worker(memorydb.url).add({"chair": 12})
        restart(durable)

        assert new_worker(memorydb.url).take(CHAIR) == {"chair": 11}


def test_opt_out_sells_and_leaves_the_doubt(seller, new_worker, durable):
    restart(durable)

    assert new_worker(durable.url, fail_on_data_loss=False).take(CHAIR) == {"chair": 10}
    assert_in_doubt(new_worker(durable.url))
