"""`python -m bench --ways`: TLS, Sentinel, a cluster, and latency."""

from __future__ import annotations

import json
import shutil
from array import array
from pathlib import Path

import pytest

import bench.__main__ as command
from bench.cycles.connections import FarAway, Ways
from bench.harness.runner import Slice


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
def test_every_way_is_measured(tmp_path: Path) -> None:
    out = tmp_path / "figures.json"
    assert command.main(["--ways", "--passes", "1", "--seconds", "0.01", "--json", str(out)]) == 0
    ways, far = json.loads(out.read_text())["scenarios"]
    rows = {row["row"]: row for row in ways["rows"]}
    assert rows["redbolt over TLS, native"]["speed_redis_py"]["median"] > 0
    assert rows["redbolt by cluster://"]["of_lock"]["median"] > 0
    assert [row["row"] for row in far["rows"] if row.get("notes")] == [
        "Lock, far away",
        "RedLock on 5, far away",
    ]


def test_targets() -> None:
    def slices(**took_us: int) -> dict[str, list[Slice]]:
        return {
            name.replace("_", " "): [Slice(array("q", [took * 1000]), 1.0)] for name, took in took_us.items()
        }

    tls = Ways.__new__(Ways).judge(
        "redbolt over TLS, native",
        {"redbolt over TLS, native": slices(a=50)["a"], "redis-py over TLS": slices(a=200)["a"]},
    )
    assert (tls["speed_redis_py"]["median"], tls["targets"][0]["met"]) == (4.0, True)
    five = FarAway.__new__(FarAway).judge(
        "RedLock, far away", {"RedLock, far away": slices(a=5400)["a"], "RedLock, near": slices(a=400)["a"]}
    )
    assert five["notes"] == ["5.00 latencies more for each call"]
    assert not five["targets"][0]["met"]
