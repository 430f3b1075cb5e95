"""The result of checking a history."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Self

__all__ = ["HistoryResult"]

_MAX_PRINTED_VIOLATIONS = 5


@dataclass
class HistoryResult:
    """The violations in a history, and whether it has enough events to be conclusive.

    Attributes:
        title: the name of the history.
        violations: a description of each violation.
        event_counts: how often each event has occurred.
        min_event_counts: how often an event has to occur.
    """

    title: str
    violations: list[str]
    event_counts: Counter[str]
    min_event_counts: dict[str, int]

    def __add__(self, other: Self) -> HistoryResult:
        return HistoryResult(
            self.title,
            self.violations + other.violations,
            self.event_counts + other.event_counts,
            self.min_event_counts,
        )

    def rare_events(self) -> dict[str, int]:
        """The events that have occurred too rarely."""
        return {
            event: self.event_counts[event]
            for event, count in self.min_event_counts.items()
            if self.event_counts[event] < count
        }

    def print_summary(self) -> None:
        """Print the event counts and the first violations."""
        print(", ".join(f"{count} {event}" for event, count in self.event_counts.most_common()))
        for text in self.violations[:_MAX_PRINTED_VIOLATIONS]:
            print(text)
        print(f"{len(self.violations)} violations in the {self.title}")
