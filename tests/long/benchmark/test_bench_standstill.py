"""``python -m bench standstill``, and its arithmetic."""

import pytest

from bench.standstill.gaps import standstill
from tests.long.benchmark.helpers import bench, bench_json

SHORT_RUN = """
from bench.standstill import command, faults, load
command.WORKERS = 3
load.BEFORE_FAULT = load.AFTER_FAULT = faults.DOWNTIME = 0.2
load.MAX_DURATION = 1
faults.SYNC_DELAY = 0
faults.KEYS = 10
"""


@pytest.mark.parametrize(
    ("grant_times", "expected"),
    [
        pytest.param([10.05, 10.1, 10.15], (0, 0, 0.05), id="short gaps are no standstill"),
        pytest.param([13, 10.05, 12.05, 12.1], (2.9, 2, 2), id="long gaps add up in any order"),
        pytest.param([1, 9, 12], (2, 1, 2), id="the first gap starts at the fault"),
        pytest.param([10.01], (0.19, 1, 0.19), id="the last gap lasts until the load stops"),
        pytest.param([], (0.2, 1, 0.2), id="no grant at all"),
    ],
)
def test_standstill_is_the_sum_of_the_long_gaps(grant_times, expected):
    assert standstill(grant_times, begin=10, end=10.2) == pytest.approx(expected)


def test_command_measures_both_faults_on_both_engines():
    [rows] = bench_json("standstill", setup=SHORT_RUN).values()

    assert [*rows] == [
        f"replica {fault}, {engine}" for fault in ("killed", "restarted") for engine in ("native", "pure")
    ]
    for row in rows.values():
        assert row["longest_gap"] > 0
        assert row["grants"] >= row["workers_served"] > 0
        assert row["failed"] == 0


def test_rows_option_that_matches_nothing_is_a_usage_error():
    assert "matches no row" in bench("standstill --rows paused", status=2).stderr
