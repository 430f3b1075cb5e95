"""The commands of ``python -m bench`` that sell stock: it adds up, and overselling fails the run."""

import shutil

import pytest
import redis

from bench.workers.shop import LUA_WITH_ID, RESERVE, SCRIPT_WITH_ID, TAKE
from redbolt.local import LocalNodes
from tests.long.benchmark.helpers import bench, figures, number, printed

STOCK = "stock --passes 1 --contenders 6 --processes 2 --work 120"
ASYNCIO = "--asyncio stock --passes 1 --engine native"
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
    """An environment in which each ``Lock`` object of each process has a key of its own."""
    (tmp_path / "sitecustomize.py").write_text(BROKEN_LOCK)
    return {"PYTHONPATH": str(tmp_path)}


def ours(rows):
    """The rows of redbolt that have several contenders."""
    return [row for name, row in rows.items() if name.startswith("redbolt") and "alone" not in name]


def test_stock_adds_up():
    tables = printed(bench(STOCK))
    rows, alone = (
        tables["6 contenders in 2 processes, 1 node, 120 deductions"],
        tables["one contender alone, 1 node"],
    )
    assert number(rows.pop(BASELINE)["deductions/s"]) > 0
    assert number(rows.pop("no lock")["oversold"]) > 0
    assert rows["redbolt Lock, one thread alone"]["max"] == "120"
    assert (len(ours(rows)), len(rows)) == (8, 10)
    for row in rows.values():
        assert (row["oversold"], row.get("notes", "")) == ("0", "")
        assert 20 <= number(row["max"]) <= 120
        assert number(row["deductions/s"]) > 0
        assert row["x alone"]
        assert row["x C baseline"]
    assert all(0 <= number(row["processes min/max"]) <= 1 for row in ours(rows))
    assert [number(row["transaction us"]) > 0 for row in alone.values()] == [True, True]


def test_stock_reports_a_lock_that_oversells(broken_lock):
    rows, _ = printed(bench(STOCK, status=1, env=broken_lock)).values()
    row = rows["redbolt Lock, native, fixed lease"]
    assert number(row["oversold"]) > 0
    assert "**sold what was not there**" in row["notes"]
    assert (rows["redis-py Lock"]["oversold"], rows["redis-py Lock"]["notes"]) == ("0", "")


def test_stock_in_even_shares_on_five_nodes():
    [rows] = printed(bench(f"{STOCK} --nodes 5 --even --peers --quick")).values()
    assert len(ours(rows)) == 4
    for row in ours(rows):
        assert [row[head] for head in ("starved", "median", "max", "oversold")] == ["0", "20", "20", "0"]
        assert number(row["time max/median"]) >= 1
    assert rows["node redlock"]["notes"] == "not run: no network"


def test_stock_is_sold_on_while_a_node_is_stopped():
    [rows] = printed(bench(f"{STOCK} --nodes 5 --stop --work 1000 --targets")).values()
    assert len(ours(rows)) == len(rows) - 1 == 4
    for row in ours(rows):
        assert row["oversold"] == "0"
        assert number(row["longest gap ms"]) > 0
        assert row["targets and notes"].startswith("longest gap ms <= 150: ")
        assert "nothing was sold" not in row["targets and notes"]


def test_stock_is_left_when_the_time_is_over():
    [rows] = printed(bench("stock --quick --nodes 5 --contenders 1 --work 9999999 --limit 0.05")).values()
    assert all(row["notes"].startswith("time was over with 9,99") for row in ours(rows))
    assert len(ours(rows)) == 4


@pytest.mark.peers
@pytest.mark.skipif(shutil.which("npm") is None, reason="Node is not installed")
@pytest.mark.parametrize(
    ("nodes", "peers"), [(1, ["python-redis-lock"]), (5, ["redlock-ng", "node redlock"])]
)
def test_stock_is_sold_by_peers(nodes, peers):
    rows, *_ = printed(bench(f"{STOCK} --nodes {nodes} --even --peers", peers=True)).values()
    for peer in peers:
        assert [rows[peer][head] for head in ("starved", "max", "oversold")] == ["0", "20", "0"]


def test_tasks_sell_the_stock():
    tables = figures(ASYNCIO, before=LESS_WORK)
    assert [*tables] == [f"stock, 8 contenders, {nodes}, 80 deductions" for nodes in ("one node", "5 nodes")]
    for rows in tables.values():
        assert rows["no lock, asyncio"]["oversold"] > 0
        assert [(row["oversold"], row["deductions"] > 0) for row in ours(rows)] == [(0, True)] * 4


def test_tasks_report_a_lock_that_oversells(broken_lock):
    rows, _ = figures(ASYNCIO, before=LESS_WORK, status=1, env=broken_lock).values()
    assert rows["redbolt Lock, native, asyncio, fixed lease"]["wrong"]
    assert not rows["redis.asyncio Lock, asyncio"]["wrong"]


def test_sales_add_up():
    [rows] = figures("sales --passes 1 --cycles 2 --seconds 60").values()
    assert [(row["cycles"], row["starved"]) for row in rows.values()] == [(200, 0)] * 10
    assert rows["tasks, update, new lock"]["speed_script"]["median"] > 0


def test_sales_report_a_piece_that_is_sold_twice():
    """Transactions refuse to commit under a broken lock, so it is the sale that is broken here."""
    before = "from bench.usage import sales; sales.deduct = lambda stock, tx: int(tx[stock])"
    [rows] = figures("sales --passes 1 --cycles 2 --rows with,.new", before=before, status=1).values()
    assert "the stock fell by 0 in 200 sales" in rows["tasks, with, new lock"]["notes"][0]
    assert "wrong" not in rows["tasks, Lua script"]


def test_workers_add_up():
    pytest.importorskip("gunicorn")
    tables = figures("workers --passes 1 --seconds 0.05")
    for threads, hold in ("4 x 4", 2), ("4 x 4", 20), ("16,1,1,1,1", 20), ("12,6,3,1", 20):
        rows = tables.pop(f"{threads} threads, {hold} ms holds, +0.5 ms RTT")
        assert all(rows[name]["wait_p99_ms"] > 0 for name in ("Lock", "ReentrantLock", "redis-py lock"))
    assert [*tables] == [
        "2 workers",
        "4 workers",
        "2 workers, +0.5 ms RTT",
        "4 gunicorn workers under HTTP load",
    ]
    for rows in tables.values():
        assert rows.pop("python-redis-lock")["missing"] == "not run: no network"
        assert [*rows][:5] == ["transaction", "update", "Lock", "ReentrantLock", "RedLock"]
        assert [*rows][5:7] == [TAKE, RESERVE]
        assert any(row["sales"] and row["requests"] for row in rows.values())


def test_workers_take_and_reserve_without_leaving_ids():
    with LocalNodes(1) as [node], redis.Redis.from_url(node.url) as client:
        options = f"workers --passes 1 --seconds 0.2 --rows ^4.workers:.Stock --nodes {node.url}"
        [rows] = figures(options).values()
        assert client.keys("redbolt_stock:*") == []
    for name, other in ((TAKE, "Lua script"), (RESERVE, "transaction")):
        assert [target["target"].partition(" x ")[2] for target in rows[name]["targets"]] == [other]
    assert rows[TAKE]["targets"][0]["target"] == ">= 2.00 x Lua script"
    assert rows[TAKE]["speed_script_with_id"]["median"] == pytest.approx(
        rows[TAKE]["sales"] / rows[LUA_WITH_ID]["sales"]
    )


def test_the_script_with_an_id_deducts_an_order_once_and_never_oversells():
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


def test_workers_report_a_lock_that_oversells(broken_lock):
    [rows] = figures("workers --quick", status=1, env=broken_lock).values()
    assert "the stock fell by" in rows["Lock"]["missing"]
    assert "wrong" not in rows["redis-py lock"]
    assert "wrong" not in rows[TAKE]
