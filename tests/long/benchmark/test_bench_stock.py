"""The commands of ``python -m bench`` that sell stock: the counts add up, and overselling fails the run."""

import shutil

import pytest
import redis

from bench.harness.patching import INSTALLED
from bench.workers.shop import LUA_WITH_ID, RESERVE, SCRIPT_WITH_ID, TAKE
from redbolt.local import LocalNodes
from tests.long.benchmark.helpers import bench, bench_json, parse_number, printed_tables

STOCK_COMMAND = "stock --passes 1 --contenders 6 --processes 2 --work 120"
ASYNCIO_COMMAND = "--asyncio stock --passes 1 --engine native"
LESS_WORK = "from bench.cycles import aio; aio.TASKS, aio.UNITS_TO_SELL, aio.LOOPS = 8, 80, ('asyncio',)"
BASELINE = "C baseline, lock cycles"
BROKEN_LOCK = """
import functools, uuid
import redbolt, redbolt.asyncio

def broken(real):
    @functools.wraps(real, updated=())
    def make(client, name, *arguments, **options):
        return real(client, f"{name}:{uuid.uuid4()}", *arguments, **options)
    return make

redbolt.Lock, redbolt.asyncio.Lock = broken(redbolt.Lock), broken(redbolt.asyncio.Lock)
"""


@pytest.fixture
def broken_lock(tmp_path):
    """Environment variables that break mutual exclusion, by giving each ``Lock`` object its own key."""
    (tmp_path / "sitecustomize.py").write_text(BROKEN_LOCK)
    return {"PYTHONPATH": str(tmp_path)}


def redbolt_rows(rows):
    """The rows of redbolt that have several contenders."""
    return [row for name, row in rows.items() if name.startswith("redbolt") and "alone" not in name]


def test_stock_command_oversells_only_without_a_lock():
    tables = printed_tables(bench(STOCK_COMMAND))
    rows, alone = (
        tables["6 contenders in 2 processes, 1 node, 120 deductions"],
        tables["one contender alone, 1 node"],
    )
    assert parse_number(rows.pop(BASELINE)["deductions/s"]) > 0
    assert parse_number(rows.pop("no lock")["oversold"]) > 0
    assert rows["redbolt Lock, one thread alone"]["max"] == "120"
    assert (len(redbolt_rows(rows)), len(rows)) == (8, 10)
    for row in rows.values():
        assert (row["oversold"], row.get("notes", "")) == ("0", "")
        assert 20 <= parse_number(row["max"]) <= 120
        assert parse_number(row["deductions/s"]) > 0
        assert row["x alone"]
        assert row["x C baseline"]
    assert all(0 <= parse_number(row["processes min/max"]) <= 1 for row in redbolt_rows(rows))
    assert [parse_number(row["transaction us"]) > 0 for row in alone.values()] == [True, True]


def test_stock_reports_a_lock_that_oversells(broken_lock):
    rows, _ = printed_tables(bench(STOCK_COMMAND, status=1, env=broken_lock)).values()
    row = rows["redbolt Lock, native, fixed lease"]
    assert parse_number(row["oversold"]) > 0
    assert "**sold what was not there**" in row["notes"]
    assert (rows["redis-py Lock"]["oversold"], rows["redis-py Lock"]["notes"]) == ("0", "")


def test_even_option_gives_each_contender_an_equal_share_on_five_nodes():
    [rows] = printed_tables(bench(f"{STOCK_COMMAND} --nodes 5 --even --peers --quick")).values()
    assert len(redbolt_rows(rows)) == 4
    for row in redbolt_rows(rows):
        assert [row[heading] for heading in ("starved", "median", "max", "oversold")] == [
            "0",
            "20",
            "20",
            "0",
        ]
        assert parse_number(row["time max/median"]) >= 1
    assert rows["node redlock"]["notes"] == "not run: no network"


def test_sales_continue_while_a_node_is_stopped():
    [rows] = printed_tables(bench(f"{STOCK_COMMAND} --nodes 5 --stop --work 1000 --targets")).values()
    assert len(redbolt_rows(rows)) == len(rows) - 1 == 4
    for row in redbolt_rows(rows):
        assert row["oversold"] == "0"
        assert parse_number(row["longest gap ms"]) > 0
        assert row["targets and notes"].startswith("longest gap ms <= 150: ")
        assert "nothing was sold" not in row["targets and notes"]


def test_stock_command_reports_unsold_stock_after_its_timeout():
    [rows] = printed_tables(
        bench("stock --quick --nodes 5 --contenders 1 --work 9999999 --limit 0.05")
    ).values()
    assert all(row["notes"].startswith("time was over with 9,99") for row in redbolt_rows(rows))
    assert len(redbolt_rows(rows)) == 4


@pytest.mark.peers
@pytest.mark.skipif(shutil.which("npm") is None, reason="Node is not installed")
@pytest.mark.parametrize(
    ("nodes", "peers"), [(1, ["python-redis-lock"]), (5, ["redlock-ng", "node redlock"])]
)
def test_stock_command_measures_peer_libraries_without_overselling(nodes, peers):
    rows, *_ = printed_tables(bench(f"{STOCK_COMMAND} --nodes {nodes} --even --peers", peers=True)).values()
    for peer in peers:
        assert [rows[peer][heading] for heading in ("starved", "max", "oversold")] == ["0", "20", "0"]


def test_asyncio_stock_command_oversells_only_without_a_lock():
    tables = bench_json(ASYNCIO_COMMAND, setup=LESS_WORK)
    assert [*tables] == [f"stock, 8 contenders, {nodes}, 80 deductions" for nodes in ("one node", "5 nodes")]
    for rows in tables.values():
        assert rows["no lock, asyncio"]["oversold"] > 0
        assert [(row["oversold"], row["deductions"] > 0) for row in redbolt_rows(rows)] == [(0, True)] * 4


def test_asyncio_stock_command_reports_a_lock_that_oversells(broken_lock):
    rows, _ = bench_json(ASYNCIO_COMMAND, setup=LESS_WORK, status=1, env=broken_lock).values()
    assert rows["redbolt Lock, native, asyncio, fixed lease"]["wrong"]
    assert not rows["redis.asyncio Lock, asyncio"]["wrong"]


def test_sales_command_completes_all_sales_and_starves_no_caller():
    [rows] = bench_json("sales --passes 1 --cycles 2 --seconds 60").values()
    assert [(row["cycles"], row["starved"]) for row in rows.values()] == [(200, 0)] * 10
    assert rows["tasks, lock.update()"]["speed_script"]["median"] > 0


def test_sales_command_reports_sales_that_do_not_reduce_the_stock():
    """Transactions refuse to commit under a broken lock, so this test breaks the sale instead."""
    setup = "from bench.usage import sales; sales.deduct = lambda stock, tx: int(tx[stock])"
    [rows] = bench_json("sales --passes 1 --cycles 2 --rows transaction..$", setup=setup, status=1).values()
    assert "the stock fell by 0 in 200 sales" in rows["tasks, with lock.transaction()"]["notes"][0]
    assert "wrong" not in rows["tasks, Lua script"]


def test_workers_command_reports_all_tables_and_rows():
    pytest.importorskip("gunicorn")
    tables = bench_json("workers --passes 1 --seconds 0.05")
    for threads, hold in ("4 x 4", 2), ("4 x 4", 20), ("16,1,1,1,1", 20), ("12,6,3,1", 20):
        rows = tables.pop(f"{threads} threads, {hold} ms holds, +0.5 ms RTT")
        for name in "Lock", "ReentrantLock", INSTALLED, "redis-py lock":
            assert rows[name]["wait_p99_ms"] > 0
            assert "requests" in rows[name]

    rush = tables.pop("a rush on 4 gunicorn workers, held for 2 ms, 1 s timeout")
    assert [*rush] == ["Lock", INSTALLED, "redis-py lock"]
    assert all(row.keys() >= {"sales", "wait_p99_ms", "requests", "timeouts"} for row in rush.values())
    assert [target["target"] for target in rush[INSTALLED]["targets"]][-2:] == [
        "<= 10 requests",
        "<= 0 timeouts",
    ]

    assert [*tables] == [
        "2 workers",
        "4 workers",
        "2 workers, +0.5 ms RTT",
        "4 gunicorn workers under HTTP load",
    ]
    for rows in tables.values():
        assert rows.pop("python-redis-lock")["missing"] == "not run: no network"
        assert [*rows][:5] == ["transaction", "update", "Lock", "ReentrantLock", "RedLock"]
        assert [*rows][5:8] == [TAKE, RESERVE, INSTALLED]
        assert any(row["sales"] and row["requests"] for row in rows.values())


def test_workers_command_compares_stock_rows_with_peers_and_leaves_no_order_keys():
    with LocalNodes(1) as [node], redis.Redis.from_url(node.url) as client:
        options = f"workers --passes 1 --seconds 0.2 --rows ^4.workers:.Stock --nodes {node.url}"
        [rows] = bench_json(options).values()
        assert client.keys("redbolt_stock:*") == []
    for name, other in ((TAKE, "Lua script"), (RESERVE, "transaction")):
        assert [target["target"].partition(" x ")[2] for target in rows[name]["targets"]] == [other]
    assert rows[TAKE]["targets"][0]["target"] == ">= 2.00 x Lua script"
    assert rows[TAKE]["speed_script_with_id"]["median"] == pytest.approx(
        rows[TAKE]["sales"] / rows[LUA_WITH_ID]["sales"]
    )


def test_idempotent_lua_script_deducts_an_order_once_and_never_oversells():
    with LocalNodes(1) as [node], redis.Redis.from_url(node.url) as client:
        client.set("chair", 2)
        sell = client.register_script(SCRIPT_WITH_ID)

        assert [sell(["chair", order], [1]) for order in ("first", "first", "second", "first")] == [
            1,
            1,
            0,
            1,
        ]
        with pytest.raises(redis.ResponseError, match="sold out"):
            sell(["chair", "third"], [1])
        assert client.get("chair") == b"0"


def test_workers_command_reports_a_lock_that_oversells(broken_lock):
    [rows] = bench_json("workers --quick", status=1, env=broken_lock).values()
    assert "the stock fell by" in rows["Lock"]["missing"]
    assert "wrong" not in rows["redis-py lock"]
    assert "wrong" not in rows[TAKE]
