"""Builds the result rows that all tables of ``python -m bench workers`` share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Any

from bench.cycles.scenarios import Result
from bench.harness.runner import summary

__all__ = ["failed_row", "measured_row", "p99_ms"]


def p99_ms(waits: Iterable[float]) -> float:
    """Return the 99th percentile of waits in seconds, as milliseconds; 0 if there are none."""
    ordered = sorted(waits)
    return ordered[len(ordered) * 99 // 100] * 1000 if ordered else 0.0


def failed_row(name: str, error: Exception) -> Result:
    """Return the result of a row whose workers failed, or whose safety check did."""
    return {"row": name, "missing": f"failed: {error}", "targets": [], "wrong": True}


def measured_row(name: str, passes: Mapping[str, Sequence[Any]], peers: Mapping[str, str]) -> Result:
    """Return a row's median figures, those of each pass, and its throughput relative to its peers.

    Args:
        name: the row.
        passes: for each row, one named tuple of figures per pass, with a ``sales`` field.
        peers: for each ratio's key in the result, the row to compare with.
    """
    own = passes[name]
    medians = map(median, zip(*own, strict=True))
    row: Result = {"row": name, **dict(zip(own[0]._fields, medians, strict=True))}
    row["per_pass"] = [one._asdict() for one in own]

    for key, peer in peers.items():
        pairs = zip(own, passes.get(peer, ()), strict=False)
        if speeds := [ours.sales / theirs.sales for ours, theirs in pairs if theirs.sales]:
            row[key] = summary(speeds)
    return row
