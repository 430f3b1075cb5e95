"""The overview's sections on a primary with a replica."""

import json

from tests.long.benchmark.helpers import bench

SHORT_RUN = "overview --seconds 0.4"
REPLICA_RTT = 0.02
SLOW_REPLICA = f"""
from bench.harness.replication import replicated_server
from bench.overview import command
command.replicated_server = lambda client_rtt, replica_rtt: replicated_server(client_rtt, {REPLICA_RTT})
"""
ONE_UNIT_TOO_MANY = """
from bench.overview import sections
sections.INITIAL_STOCK += 1
"""


def test_each_comparison_runs_on_loopback_and_with_added_rtt():
    sections = json.loads(bench(f"{SHORT_RUN} --rows replica --json -").stdout)["sections"]

    expected = {
        "replica-lock": {"redis-py + WAIT": "peer", "Lock": "ours"},
        "replica-transaction": {"redis-py + WAIT": "peer", "transaction": "ours"},
        "replica-stock": {"script + WAIT": "peer", "Stock.take": "ours"},
    }
    measured = {
        section["id"]: {row["name"]: row["kind"] for row in section["rows"] if row["value"] is not None}
        for section in sections
    }
    assert measured == expected | {f"{name}-on-loopback": rows for name, rows in expected.items()}


def test_every_row_waits_for_a_slow_replica():
    output = bench("overview --seconds 2 --rows replica.*loopback --json -", SLOW_REPLICA).stdout
    lock, *sales = json.loads(output)["sections"]

    assert all(row["value"] >= REPLICA_RTT * 1e6 for row in lock["rows"])
    # Two workers sell at most once per round trip each. The margin allows for the edges of a slice.
    assert all(row["value"] <= 2 * 2 / REPLICA_RTT for section in sales for row in section["rows"])


def test_wrong_stock_ends_the_run_with_an_error():
    result = bench(f"{SHORT_RUN} --rows replica..Stock", ONE_UNIT_TOO_MANY, status=1)

    assert "the stock fell by" in result.stderr
