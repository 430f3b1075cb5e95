"""What a history has shown."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Self

__all__ = ["Found"]

_TOLD = 5


@dataclass
class Found:
    """The violations in a history, and whether enough has happened in it to say that there are none.

    Attributes:
        what: what was recorded.
        wrong: the violations.
        seen: how often each event has occurred.
        least: how often an event has to occur.
    """

    what: str
    wrong: list[str]
    seen: Counter[str]
    least: dict[str, int]

    def __add__(self, other: Self) -> Found:
        return Found(self.what, self.wrong + other.wrong, self.seen + other.seen, self.least)

    def few(self) -> dict[str, int]:
        """The events that have occurred too rarely."""
        return {event: self.seen[event] for event, count in self.least.items() if self.seen[event] < count}

    def tell(self) -> None:
        """Print what has happened, and the first violations."""
        print(", ".join(f"{count} {event}" for event, count in self.seen.most_common()))
        for text in self.wrong[:_TOLD]:
            print(text)
        print(f"{len(self.wrong)} violations in the {self.what}")
