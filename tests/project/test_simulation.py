"""The library in virtual time, on simulated nodes that fail: see `tests.simulation`. `make simulate` plays
many more seeds.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.programs import finish
from tests.simulation import MUTANTS, play, play_transactions

FOUND = {
    0: "a waiting acquire kept the loop busy until its last try was due",
    1: "a round was given the time that its loop had seemed to be late",
    9: "what waited for a connection was given more time with each look",
    51: "a waiter stormed a node that would have granted the lock, and must not",
}
"""Seeds that have found a bug, and the bug."""


FIRST = {"own-key": 160}
"""Where to begin to look for a mistake that few seeds find."""


def simulate(*arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "tests.simulation", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.parametrize("seed", FOUND)
def test_what_was_found(seed: int) -> None:
    play(seed)


@pytest.mark.slow
def test_transactions() -> None:
    """A list was replaced by a string when another transaction followed under the same lease."""
    play_transactions(0)


@pytest.mark.slow
def test_a_simulation_depends_only_on_its_seed() -> None:
    """The result depends only on the seed, not on earlier runs or on the process."""
    first, second = play(3), play_transactions(3)
    play(4)
    assert (play(3), play_transactions(3)) == (first, second)
    with simulate("--first", "3", "--seeds", "1", "--processes", "1") as process:
        assert f" {first.events + second.events} events" in finish(process)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_mistakes_are_found(mutant: str) -> None:
    with simulate("--first", str(FIRST.get(mutant, 0)), "--seeds", "200", "--mutant", mutant) as process:
        finish(process, 100)
