"""Row names of earlier releases still select their rows, and sections have stable ids."""

import json

import pytest

from tests.long.benchmark.helpers import bench


@pytest.mark.parametrize(
    ("options", "ids"),
    [
        ("sales --rows one.article:.tasks,.with,.new", ["100-contenders-for-one-article"]),
        ("sales --rows one.item:.tasks,.update,.kept", ["100-contenders-for-one-article"]),
        ("workers --rows workers,.0.5.ms.away:.Lock$", ["2-workers-0.5-ms-away"]),
    ],
)
def test_rows_filter_accepts_row_names_of_earlier_releases(options, ids):
    results = json.loads(bench(f"{options} --seconds 0.05 --json -").stdout)

    assert [scenario["id"] for scenario in results["scenarios"]] == ids
