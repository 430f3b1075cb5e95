"""How the benchmark runs its rows, and its statistics."""

from __future__ import annotations

from array import array
from typing import Any

import pytest

import redbolt
from bench.harness.runner import (
    Plan,
    Slice,
    complete,
    cycles,
    figures,
    interleave,
    order,
    percentile,
    rate,
    ratios,
    summary,
)
from tests.support.bench_workers import Lock


class Row:
    """Runs nothing, and records the order of its slices."""

    def __init__(self, name: str, turns: list[str]) -> None:
        self.name = name
        self._turns = turns

    def run(self, seconds: float, limit: int) -> Slice:
        self._turns.append(self.name)
        return Slice(array("q", [len(self._turns)]), 1.0)

    def close(self) -> None:
        pass


def test_percentiles_are_nearest_ranks() -> None:
    values = range(1, 1001)
    assert [percentile(values, p) for p in (0, 50, 99, 99.9, 100)] == [1, 500, 990, 999, 1000]
    assert percentile([7], 99.9) == 7


def test_figures_are_over_all_cycles_of_all_passes_in_microseconds() -> None:
    slices = [
        Slice(array("q", range(1000, 500_000, 1000)), 1.0),
        Slice(array("q", range(500_000, 1_000_001, 1000)), 1.0),
    ]
    expected = {"cycles": 1000, "p50_us": 500, "p99_us": 990, "p999_us": 999, "worst_us": 1000}
    assert figures(slices) == expected


def test_ratios_are_computed_for_each_pass() -> None:
    mine = [Slice(array("q", [4, 6, 100]), 10.0), Slice(array("q", [30]), 20.0)]
    baseline = [Slice(array("q", [2]), 40.0), Slice(array("q", [10, 10]), 40.0)]
    assert ratios(mine, baseline) == [3.0, 3.0]
    assert ratios(mine, baseline, rate) == [0.25, 0.5]


def test_a_summary_is_the_median_and_the_middle_half() -> None:
    values = [9.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0]
    assert summary(values) == {"median": 4.5, "low": 3.0, "high": 6.0, "per_pass": values}
    assert summary([2.0]) == {"median": 2.0, "low": 2.0, "high": 2.0, "per_pass": [2.0]}


def test_rows_run_in_a_new_order_in_each_pass_after_a_warm_up() -> None:
    turns: list[str] = []
    steps: list[None] = []
    rows = [Row(name, turns) for name in "abc"]
    slices = interleave(rows, Plan(passes=3, seconds=0), lambda: steps.append(None))
    assert [turns[at : at + 3] for at in range(0, 12, 3)] == [[*"bac"], [*"abc"], [*"acb"], [*"cab"]]
    assert {name: len(done) for name, done in slices.items()} == {"a": 3, "b": 3, "c": 3}
    assert len(steps) == 12
    assert {row.name for row in order(rows, 5)} == {*"abc"}


def test_a_slice_ends_after_its_cycles_or_its_time() -> None:
    lock = Lock()
    done = cycles(lock, 60, 3)
    assert lock.calls == ["acquire", "release"] * 3
    assert len(done.took_ns) == 3
    assert done.rate > 0
    assert len(cycles(Lock(), 0.001, 10**9).took_ns) > 3


@pytest.mark.parametrize("answer", [False, None, 1])
def test_a_cycle_that_was_not_granted_is_counted(answer: object) -> None:
    done = cycles(Lock(answer), 60, 2)
    assert ([*done.took_ns], done.failed, done.cause) == ([], 2, "it was not granted")


def test_a_slow_cycle_is_counted_and_the_others_go_on() -> None:
    class Slow(Lock):
        def acquire(self, *, blocking: bool) -> Any:
            if len(self.calls) == 2:
                self.calls.append("slow")
                raise redbolt.NodesUnavailable("no answer")
            return super().acquire(blocking=blocking)

    done = cycles(Slow(), 60, 4)
    assert (len(done.took_ns), done.failed, done.cause) == (3, 1, "NodesUnavailable: no answer")


def test_passes_in_which_a_row_did_nothing_are_not_compared() -> None:
    def done(*took_ns: int) -> Slice:
        return Slice(array("q", took_ns), 1.0)

    slices = {"a": [done(1), done(2), done(3)], "b": [done(4), done(), done(6)], "never": [done()] * 3}
    assert complete(slices) == {"a": [done(1), done(3)], "b": [done(4), done(6)]}
    assert complete({"a": [done(1), done()], "b": [done(), done(1)]}) == {}
