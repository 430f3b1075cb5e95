"""The table of ``python -m bench switch`` in which migrated and unmigrated processes share a lock."""

import json

import pytest

from bench import manual
from bench.switch import mixed_fleet
from tests.long.benchmark.helpers import bench


def test_share_compares_the_unmigrated_process_with_the_average_migrated_one():
    assert mixed_fleet.summarise([[1, 10, 20, 30], [3, 20, 20, 20]], seconds=2) == (31, 0.1)


def test_slice_without_sales_has_a_share_of_zero():
    assert mixed_fleet.summarise([[0, 0, 0, 0]], seconds=0.001) == (0, 0)


@pytest.mark.slow
def test_every_fleet_sells_and_gets_a_row_in_the_report_and_the_manual(monkeypatch):
    result = bench("switch --only fleet --passes 1 --seconds 0.5 --json -")
    figures = json.loads(result.stdout)
    monkeypatch.setattr(manual, "read", lambda run: figures)

    assert [*figures] == ["fleet"]
    assert [(row["unmigrated"], row["migrated"]) for row in figures["fleet"]] == [*mixed_fleet.FLEETS]
    assert all(0 < row["rate"] <= 1 / mixed_fleet.HOLD for row in figures["fleet"])
    assert all(lock in result.stderr for lock in mixed_fleet.LOCKS)
    assert manual.fleet_table().count("%") == len(mixed_fleet.FLEETS)
