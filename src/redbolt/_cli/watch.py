"""What ``redbolt watch`` counts as a change."""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from redbolt import admin
from redbolt._admin.held import Held

__all__ = ["Sample", "take_sample"]

_TOLERANCE: Final = 0.05  # seconds by which rounding and clock drift may seem to move the end of a lease


class Sample(NamedTuple):
    """The state of a lock, and the monotonic times between which the server has reported it."""

    held: Held
    asked_at: float
    answered_at: float

    @property
    def state(self) -> tuple[object, ...]:
        """All that does not change by the mere passing of time."""
        held = self.held
        booked = held.limiter and (held.limiter["used"], held.limiter["ahead"])
        holders = held.token, held.kind, held.holds, held.others
        return holders, held.waiting, held.other, held.error, held.next_run, booked

    def is_renewal_of(self, earlier: Sample) -> bool:
        """Whether the lease of the same holder now ends later, however slow the two answers were."""
        if self.held.token != earlier.held.token or self.held.left is None or earlier.held.left is None:
            return False
        return self.asked_at + self.held.left > earlier.answered_at + earlier.held.left + _TOLERANCE


def take_sample(url: str, name: str | bytes) -> Sample:
    """Ask one server about a lock."""
    asked_at = time.monotonic()
    [held] = admin.who(url, name)
    return Sample(held, asked_at, time.monotonic())
