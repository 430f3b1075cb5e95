"""The tables of ``python -m bench usage`` and ``sales``: rows, targets, and the checks of a sale."""

import asyncio
import json
import shutil
from array import array
from contextlib import closing

import pytest
import redis

import redbolt
from bench import __main__ as command
from bench.cycles.scenarios import Setup
from bench.harness.runner import Plan, Slice
from bench.usage import blocks, sales
from bench.usage.callers import TaskCallers
from redbolt.local import LocalNodes

needs_cc = pytest.mark.skipif(not shutil.which("cc"), reason="the C baseline needs a compiler")


@pytest.fixture
def setup():
    with LocalNodes() as nodes:
        yield Setup([nodes[0].url], ("native", "pure"), Plan(1, 60, 3))
        redbolt.close()


def rows_of(table):
    with closing(table):
        return {row["row"]: row for row in table.run(lambda: None)["rows"]}


def test_every_form_of_a_sale_is_exact(setup):
    rows = rows_of(sales.Sales(setup, 4))
    assert [(row["cycles"], row["starved"], row.get("wrong")) for row in rows.values()] == [
        (12, 0, None)
    ] * 10
    assert rows["tasks, update, new lock"]["peer"] == "tasks, Lua script"


def test_a_sale_that_deducts_nothing_fails_its_row(setup, monkeypatch):
    monkeypatch.setattr(sales, "deduct", lambda stock, tx: int(tx[stock]))
    for name, row in rows_of(sales.Sales(setup, 4)).items():
        assert ("the stock fell by 0 in 12 sales" in str(row.get("notes"))) == ("Lua" not in name)


def test_callers_that_another_one_crowds_out_are_starved():
    async def greedy(number):
        pass

    async def fair(number):
        await asyncio.sleep(0)

    with asyncio.Runner() as loop:
        for call, starved in ((greedy, 4), (fair, 0)):
            row = TaskCallers("row", call, 5, loop)
            row.run(0, 1000)
            assert row.starved == [starved]


@needs_cc
@pytest.mark.parametrize(
    ("times", "verdicts"), [(3.9, [False, False]), (4, [True, False]), (6, [True, True])]
)
def test_targets_compare_the_times_of_one_caller_and_the_rates_of_many(setup, times, verdicts):
    name = "with Lock(client, name)"
    slices = {
        name: [Slice(array("q", [10]), times)],
        blocks.REDIS_PY: [Slice(array("q", [int(10 * times)]), 1)],
    }
    with closing(blocks.Blocks(setup)) as one, closing(blocks.OnOwnKeys(setup, 2)) as many:
        assert [table.judge(name, slices)["targets"][0]["met"] for table in (one, many)] == verdicts


@needs_cc
def test_every_block_runs_and_leaves_no_data(setup):
    pytest.importorskip("prometheus_client")
    assert {row["cycles"] for row in rows_of(blocks.Blocks(setup)).values()} == {3}
    with redis.Redis.from_url(setup.urls[0]) as client:
        assert [key for key in client.scan_iter() if client.ttl(key) == -1] == []


def test_memory_is_counted_for_each_object():
    assert blocks.bytes_each(lambda number: bytes(5000)) == pytest.approx(5000, rel=0.05)


def test_the_filter_keeps_a_row_and_its_peer(setup, capsys):
    options = ["usage", "--nodes", *setup.urls, "--cycles", "2", "--json", "-", "--rows"]
    assert command.main([*options, "making.*URL"]) == 0
    [table] = json.loads(capsys.readouterr().out)["scenarios"]
    assert [row["row"] for row in table["rows"]] == [blocks.Making.peer, "Lock(url, name)"]
    assert command.main([*options, "no such row"]) == 1
    assert "no row of redbolt matches" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["usage", "--rows", "("], ["--rows", "x"], ["sales", "--types"]])
def test_bad_options_are_refused(words):
    with pytest.raises(SystemExit, match="2"):
        command.arguments(words)
