"""Defines `Admission`, which tells a caller whether the rate limiter allows its call."""

from __future__ import annotations

from dataclasses import dataclass, field

from redbolt.errors import headers_for

__all__ = ["Admission"]


@dataclass(frozen=True, slots=True)
class Admission:
    """The result of `RateLimiter.acquire` or `RateLimiter.peek`. It is true if the call may go ahead.

    Attributes:
        retry_after: the seconds until a refused call would be granted, if no other call takes the capacity
            first. It is 0.0 for a granted call. Comparing two admissions compares only this attribute.
        limit: how many calls per period the limit allows. With several limits, this describes the limit with
            the least capacity left. Quotas are not considered.
        remaining: how many more calls that limit allows. A granted call is already deducted.
        reset_after: the seconds until the oldest call leaves that limit's window; 0.0 if it is empty.
    """

    retry_after: float = 0.0
    limit: int = field(default=0, compare=False)
    remaining: int = field(default=0, compare=False)
    reset_after: float = field(default=0.0, compare=False)

    def __bool__(self) -> bool:
        return not self.retry_after

    @property
    def headers(self) -> dict[str, str]:
        """The HTTP headers ``X-RateLimit-Limit``, ``X-RateLimit-Remaining`` and ``X-RateLimit-Reset``, plus
        ``Retry-After`` for a refused call. Times are whole seconds from now, rounded up.
        """
        return headers_for(self.retry_after, self.limit, self.remaining, self.reset_after)

    def __setstate__(self, state: list[float]) -> None:
        """Restore a pickled admission. Pickles from version 0.1.0 contain only ``retry_after``."""
        Admission.__init__(self, *state)  # type: ignore[arg-type]
