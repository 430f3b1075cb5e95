"""When a scheduled job runs, on any backend."""

from __future__ import annotations

from typing import NamedTuple, Protocol

__all__ = [
    "Period",
    "Schedule",
]


class Period(NamedTuple):
    """How often a job runs. All values are in milliseconds.

    Attributes:
        every: the period. For a cron schedule, the time until the run after the next one.
        min_interval: the minimum time between the starts of two runs, even if the first run failed.
        early_tolerance: how early a run may start, to allow for inexact clocks and schedulers.
        due: for a cron schedule, the Unix time of the next run; otherwise 0.
    """

    every: int
    min_interval: int
    early_tolerance: int
    due: int = 0

    def period_at(self, now_ms: int) -> Period:
        """Return this period, which never varies. This method lets a `Period` act as a `Schedule`."""
        return self

    def warn_if_off_schedule(self, name: str | bytes, now_ms: int) -> None:
        """Do nothing, since a plain period has no scheduled times that a call could miss."""


class Schedule(Protocol):
    """The times at which a job runs."""

    def period_at(self, now_ms: int) -> Period:
        """Return the period for a run that starts at ``now_ms``, the servers' Unix time in milliseconds."""

    def warn_if_off_schedule(self, name: str | bytes, now_ms: int) -> None:
        """Log a warning if ``now_ms`` is far from every scheduled time."""
