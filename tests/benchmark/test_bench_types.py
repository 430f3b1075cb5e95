"""`python -m bench --types`: cycles of every type of lock."""

from __future__ import annotations

import json
from array import array
from pathlib import Path

import pytest

import bench.__main__ as command
from bench.cycles import lock_types
from bench.cycles.lock_types import OF_REDISSON, LockTypes
from bench.cycles.scenarios import Setup
from bench.harness.runner import Plan, Slice
from redbolt.local import LocalNodes
from tests.support import redisson


def test_every_type_is_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without Java the rows of Redisson are left out of a quick run."""
    monkeypatch.setattr(lock_types, "missing", lambda: "there is no Java here")
    out = tmp_path / "figures.json"
    options = ["--types", "--quick", "--passes", "1", "--seconds", "0.01", "--json", str(out)]
    assert command.main(options) == 0
    one, several = json.loads(out.read_text())["scenarios"]
    rows = {row["row"]: row for row in one["rows"]}
    for engine_kind in ("native", "pure"):
        for what in OF_REDISSON:
            assert rows[f"redbolt {what}, {engine_kind}"]["of_lock"]["median"] > 0
    assert "there is no Java here" in rows["Redisson"]["missing"]
    assert "of_lock" in {key for row in several["rows"] for key in row}


def test_targets_are_for_the_native_engine() -> None:
    slices = {
        name: [Slice(array("q", [took]), 1.0)]
        for name, took in {
            "redbolt Lock, native": 100, "redbolt Lock, pure": 200, "redbolt FairLock, native": 140,
            "redbolt FairLock, pure": 500, "Redisson, fair": 350,
        }.items()
    }  # fmt: skip
    types = LockTypes.__new__(LockTypes)
    native = types.judge("redbolt FairLock, native", slices)
    assert native["of_lock"]["median"] == 1.4
    assert native["speed_redisson"]["median"] == 2.5
    assert [target["met"] for target in native["targets"]] == [True, True]
    assert types.judge("redbolt FairLock, pure", slices)["targets"] == []
    assert "speed_redisson" not in types.judge("Redisson, fair", slices)


@pytest.mark.skipif(redisson.missing() is not None, reason=str(redisson.missing()))
def test_a_row_of_redisson(valkeys: LocalNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_types, "WARM_UP", 0.01)
    types = LockTypes(Setup([valkeys[0].url], ("native",), Plan(1, 0.02), required=True))
    try:
        assert types.versions[0].startswith("Redisson 4.")
        rows = {row.name: row for row in types.rows}
        for type in OF_REDISSON.values():
            assert len(rows[f"Redisson, {type}"].run(0.02, 0).took_ns) > 0
    finally:
        types.close()
