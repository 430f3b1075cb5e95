"""The library in virtual time, on simulated nodes that fail: see `tests.system.simulation`. `make simulate`
runs many more seeds.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
from collections import Counter

import pytest

from tests.support.programs import finish
from tests.system.simulation import (
    MUTANTS,
    simulate_exclusion,
    simulate_hot_lock,
    simulate_turns,
)
from tests.system.simulation.__main__ import scenarios_for
from tests.system.simulation.mutual_exclusion import simulate_unconfirmed


def simulate(*arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "tests.system.simulation", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
def test_hot_lock_simulation_exercises_the_queue_and_all_its_faults() -> None:
    seen = sum((simulate_hot_lock(seed).seen for seed in range(6)), Counter[str]())
    assert seen["told 'reserved'"] >= 10
    faults = {"messages late", "messages lost", "frozen", "evicted", "foreign holders"}
    assert faults | {"told 'first'", "told 'again'"} <= set(seen)


@pytest.mark.slow
def test_each_waiter_gets_its_turns() -> None:
    assert simulate_turns(6).seen["turns counted"] >= 60


@pytest.mark.slow
def test_a_simulation_depends_only_on_its_seed() -> None:
    """The result depends only on the seed, not on earlier runs or on the process."""
    scenarios = scenarios_for(None)
    outcomes = [scenario(3) for scenario in scenarios]
    simulate_exclusion(4)
    assert [scenario(3) for scenario in scenarios] == outcomes
    with simulate("--first", "3", "--seeds", "1", "--processes", "1") as process:
        assert f" {sum(one.events for one in outcomes)} events" in finish(process, 150)


@pytest.mark.slow
def test_a_simulation_ignores_the_wall_clock(monkeypatch) -> None:
    outcome = simulate_hot_lock(3)
    monkeypatch.setattr(
        "redbolt._locks.redis.operations.contended_fast_path.time", itertools.count().__next__
    )
    assert simulate_hot_lock(3) == outcome


# Seed 30 is the first that detects this mutant: with earlier seeds, something else wakes the waiter.
FIRST_SEEDS = {"never-asking": 30}


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_simulation_detects_each_mutant(mutant: str) -> None:
    first = str(FIRST_SEEDS.get(mutant, 0))
    with simulate("--first", first, "--seeds", "200", "--processes", "1", "--mutant", mutant) as process:
        finish(process, 250)


@pytest.mark.slow
@pytest.mark.gate
def test_simulation_with_unconfirmed_releases_finds_no_violation():
    assert sum(simulate_unconfirmed(seed).seen["grants"] for seed in range(3)) > 10
