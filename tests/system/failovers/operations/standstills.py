"""Finds in the journal how long the workers stood still. The times are reported, and never judged."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from tests.system.failovers.losses.journal import Entry
from tests.system.failovers.operations.roles import BUSY_WORKERS

FREQUENT_KINDS = "sale", "update", "hot lock"


class Standstill(NamedTuple):
    seconds: float
    kind: str

    def __str__(self) -> str:
        return f"{self.seconds:.1f} s ({self.kind})"


def longest_standstill(entries: Sequence[Entry], start: int, end: int) -> Standstill:
    """The longest time within a phase in which one kind of call succeeded for none of the busy workers."""
    standstills = []
    for kind in FREQUENT_KINDS:
        successes = [entry.ended for entry in entries if entry.kind == kind and entry.worker in BUSY_WORKERS]
        times = [start, *sorted(time for time in successes if start < time < end), end]
        standstills += [Standstill((later - earlier) / 1e9, kind) for earlier, later in pairwise(times)]
    return max(standstills)


def slowest_sale(entries: Sequence[Entry], workers: set[str], start: int, end: int) -> float:
    """The seconds that these workers needed at most for a sale that ended within a phase."""
    sales = [entry for entry in entries if entry.kind == "sale" and entry.worker in workers]
    return max((sale.ended - sale.began for sale in sales if start < sale.ended <= end), default=0) / 1e9
