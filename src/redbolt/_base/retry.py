"""The retry policy for a blocking acquire."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

from redbolt._base.arguments import Seconds, check_tries, seconds

__all__ = ["Retry"]

# SystemRandom has no state, so neither a fork nor random.seed() can make workers retry in lockstep.
_random = random.SystemRandom()


@dataclass(frozen=True, slots=True)
class Retry:
    """An immutable retry policy, for ``Lock(..., retry=)``.

    Args:
        count: number of attempts, including the first. None (the default): only the timeout limits attempts.
        delay: seconds between attempts, default 0.1. With ``backoff``, the upper bound of the first delay.
        backoff: None (the default) for a fixed delay, or a factor of at least 1. The upper bound grows
            by this factor after each retry, and each delay is random between 0 and the bound ("full jitter").
        max_delay: with ``backoff``, the cap on the upper bound in seconds, default 5.

    Raises:
        ValueError, TypeError: a value is out of range or has the wrong type.
    """

    count: int | None = None
    delay: float = 0.1
    backoff: float | None = None
    max_delay: float = 5.0

    # Tell type checkers that the constructor also accepts timedeltas, which it converts to seconds.
    if TYPE_CHECKING:

        def __init__(
            self,
            count: int | None = None,
            delay: Seconds = 0.1,
            backoff: float | None = None,
            max_delay: Seconds = 5.0,
        ) -> None: ...

    def __post_init__(self) -> None:
        if self.count is not None:
            check_tries(self.count, "count")
        # `seconds` validates a duration, and converts a timedelta to a number.
        object.__setattr__(self, "delay", seconds(self.delay, "delay", zero=True))
        object.__setattr__(self, "max_delay", seconds(self.max_delay, "max_delay"))
        if isinstance(self.backoff, str):
            raise TypeError("backoff must be a number, not str")
        if self.backoff is not None and seconds(self.backoff, "backoff") < 1:
            raise ValueError(f"backoff must be at least 1, not {self.backoff}")

    def pause(self, tries: int) -> float:
        """Return the seconds to wait after the given number of attempts."""
        if self.backoff is None:
            return self.delay
        try:
            bound = min(self.max_delay, self.delay * float(self.backoff) ** (tries - 1))
        except OverflowError:
            bound = self.max_delay
        return _random.uniform(0, bound)


def jitter(bound: float) -> float:
    """Return a random number between 0 and ``bound``, uniformly distributed."""
    return _random.uniform(0, bound)
