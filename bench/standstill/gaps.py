"""Computes the standstill of a lock from the times of its grants."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

__all__ = ["THRESHOLD", "Standstill", "standstill"]

THRESHOLD = 0.1  # seconds


class Standstill(NamedTuple):
    """The sum and the number of the gaps above `THRESHOLD`, and the longest of all gaps."""

    standstill: float
    gaps: int
    longest_gap: float


def standstill(grant_times: Iterable[float], begin: float, end: float) -> Standstill:
    """Return the standstill since ``begin``.

    The load stops at ``end``. If no grant follows, the last gap lasts until then.
    """
    times = [begin, *sorted(at for at in grant_times if at > begin)]
    times.append(max(end, times[-1]))
    gaps = [later - earlier for earlier, later in pairwise(times)]
    long_gaps = [gap for gap in gaps if gap > THRESHOLD]
    return Standstill(sum(long_gaps), len(long_gaps), max(gaps))
