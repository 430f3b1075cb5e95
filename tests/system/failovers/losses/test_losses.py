"""The seed that the CI checks run, and what the witness counts as a loss."""

import subprocess
import sys
from itertools import product

import pytest
import redis

from tests.support.old_release import ROOT
from tests.system.failovers.losses import journal, plans, witness
from tests.system.failovers.losses.journal import Entry

SEED = 2


@pytest.mark.gate
@pytest.mark.slow
def test_planned_failover_with_two_replicas_loses_nothing_that_was_reported():
    plan = plans.draw(SEED)
    assert (plan.deployment, plan.failover, plan.replicas) == ("sentinel", "planned", 2)
    assert plan.server == "valkey"
    command = [sys.executable, "-m", "tests.system.failovers", "--losses", str(SEED)]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert run.returncode == 0, run.stdout + run.stderr
    assert run.stdout.endswith("1 passed\n")


def test_the_nightly_seeds_draw_each_failover_with_one_replica_and_with_two():
    drawn = {(plan.deployment, plan.failover, plan.replicas) for plan in map(plans.draw, plans.SEEDS)}
    assert drawn >= set(product(("sentinel", "cluster"), ("planned", "crash", "hang"), (1, 2)))


@pytest.mark.parametrize(
    ("kind", "results", "is_lost"),
    [
        ("sale", [], False),
        ("sale", [journal.UNITS - 1], True),
        ("transaction", [("ledger", 0)], False),
        ("transaction", [("ledger", 1)], True),
        ("hot lock", [(1, 3, None), (3, 5, None)], False),
        ("hot lock", [(1, 4, None), (3, 5, None)], True),
        ("fenced lock", [(1, 2, 7), (3, 4, 8)], False),
        ("fenced lock", [(1, 2, 7), (3, 4, 7)], True),
    ],
)
def test_witness_reports_only_what_the_primary_or_another_entry_contradicts(valkey, kind, results, is_lost):
    entries = [Entry(kind, "worker", f"call {index}", 0, 0, result) for index, result in enumerate(results)]
    with redis.Redis.from_url(valkey.url, decode_responses=True) as primary:
        primary.set(journal.STOCK + journal.ARTICLE, journal.UNITS)
        primary.rpush("ledger", "call 0")
        assert {lost for lost, _ in witness.losses(entries, primary)} == ({kind} if is_lost else set())
