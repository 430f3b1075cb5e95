"""Change detection for ``redbolt watch``."""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from redbolt import admin
from redbolt._tools.admin.held import Held

__all__ = ["Sample", "take_sample"]

# Rounding and clock drift may appear to move a lease's expiry by this many seconds.
_EXPIRY_TOLERANCE: Final = 0.05


class Sample(NamedTuple):
    """The state of a lock, with the monotonic times of the request and the reply."""

    held: Held
    requested_at: float
    replied_at: float

    @property
    def state(self) -> tuple[object, ...]:
        """The fields that do not change merely because time passes."""
        held = self.held
        booked = held.limiter and (held.limiter["used"], held.limiter["ahead"])
        result = held.result and held.result["state"]
        holders = held.token, held.kind, held.holds, held.others
        return holders, held.waiting, held.other, held.error, held.next_run, booked, result

    def is_renewal_of(self, earlier: Sample) -> bool:
        """Return whether the same holder's lease now expires later, allowing for both samples' latency."""
        if self.held.token != earlier.held.token or self.held.left is None or earlier.held.left is None:
            return False
        return self.requested_at + self.held.left > earlier.replied_at + earlier.held.left + _EXPIRY_TOLERANCE


def take_sample(url: str, name: str | bytes) -> Sample:
    """Read a lock's state from one server, and record when the request began and ended."""
    requested_at = time.monotonic()
    [held] = admin.who(url, name)
    return Sample(held, requested_at, time.monotonic())
