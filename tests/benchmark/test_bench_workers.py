"""``python -m bench workers``: its figures and targets, the check of the stock, and real workers."""

import json
import subprocess
import sys
import time

import pytest

from bench.cycles.scenarios import Setup
from bench.harness import environments
from bench.harness.runner import Plan
from bench.workers import tables
from bench.workers.shop import LUA, OURS, PEER, REDIS_PY, Sale
from bench.workers.tables import Measured, Workers, measured
from redbolt.local import LocalNodes

TWO_WORKERS = """
import sys
from unittest import mock
from bench.__main__ import environments, main, workers
workers.FEW, workers.MANY, workers.DISTANT, workers.WARM_UP = 1, 2, 2, 0
environments.python = mock.Mock(side_effect=environments.Unavailable("no network"))
sys.exit(main(["workers", "--passes", "1", "--seconds", "0.05", "--targets", "--json", "-"]))
"""


def setup_of(*urls):
    return Setup(list(urls), ("native",), Plan(1, 0.001))


def test_only_sales_within_the_slice_count():
    sales = [Sale(pid, 0, at) for pid, at in ((1, 0.9), (1, 1.0), (2, 1.1), (2, 1.2), (3, 1.5))]
    assert measured(sales, 2, 1.0, 1.5, 12) == (6, 4, 0.5)
    assert measured(sales, 3, 1.0, 1.5, 12).share == 0


@pytest.mark.parametrize(("mine", "met"), [(Measured(400, 3, 0.9), True), (Measured(399, 3.1, 0.89), False)])
def test_targets(mine, met):
    few, many = Workers(setup_of(), 8), Workers(setup_of(), 32)
    few.passes = {"transaction": [Measured(500, 2, 1)]}
    many.few, many.passes = few, {"transaction": [mine], PEER: [Measured(100, 9, 1)]}
    assert [target["met"] for target in many.figures("transaction")["targets"]] == [met] * 4
    assert tables.curves([few, many])["redbolt transaction"] == [(8, 500), (32, mine.sales)]


def test_the_short_form_has_one_table(monkeypatch, tmp_path):
    (tmp_path / "lib/python/site-packages").mkdir(parents=True)
    monkeypatch.setattr(environments, "python", lambda name: tmp_path / "bin/python")
    [table] = tables.tables(setup_of(), short=True)
    assert (table.count, table.names) == (32, ["transaction", "Lock", REDIS_PY, PEER, LUA])


def test_a_piece_that_is_sold_twice_fails_its_row(monkeypatch):
    def workers(stack, shop, count):
        def sell(row, until):
            return [Sale(1, shop.sellers[LUA](), time.monotonic())] * (2 if row == "Lock" else 1)

        return sell

    monkeypatch.setattr(tables, "processes", workers)
    monkeypatch.setattr(tables, "WARM_UP", 0)
    with LocalNodes() as nodes:
        rows = Workers(setup_of(nodes[0].url), 1, ["Lock"]).run(lambda: None)["rows"]
    assert [row.get("wrong") for row in rows] == [True, None, None]
    assert "the stock fell by 1 in 2 sales" in rows[0]["missing"]


@pytest.mark.slow
def test_every_table_runs_without_python_redis_lock():
    pytest.importorskip("gunicorn")
    run = subprocess.run([sys.executable, "-c", TWO_WORKERS], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    scenarios = json.loads(run.stdout)["scenarios"]
    titles = ["1 worker", "2 workers", "2 workers, 0.5 ms away", "2 gunicorn workers under HTTP load"]
    assert [table["title"].partition(" (")[0] for table in scenarios] == titles
    for table in scenarios:
        *rows, absent = table["rows"]
        assert [row["row"] for row in rows] == [*OURS, REDIS_PY, LUA]
        assert any(row["sales"] and row["requests"] for row in rows)
        assert absent == {"row": PEER, "missing": "not run: no network"}
