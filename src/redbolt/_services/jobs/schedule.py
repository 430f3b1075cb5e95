"""Checks the arguments that say when a job runs."""

from __future__ import annotations

from datetime import tzinfo

from redbolt._base.arguments import Seconds, milliseconds, seconds
from redbolt._base.periods import Period, Schedule

__all__ = ["schedule_of"]


def schedule_of(
    every: Seconds | None, cron: str | None, tz: str | tzinfo | None, at_least: Seconds = 0
) -> Schedule:
    """Validate the scheduling arguments of `redbolt.once`, and return the schedule."""
    least_ms = int(seconds(at_least, "at_least", zero=True) * 1000)
    if cron is not None and every is None:
        from redbolt._services.jobs.cron import Cron  # imported lazily, as it needs the "cron" extra

        return Cron(cron, tz, least_ms)
    if cron is not None or every is None:
        raise TypeError("a job needs exactly one of cron and every, such as cron='0 2 * * *' or every='24h'")
    if tz is not None:
        raise TypeError("tz needs cron: a period has no time zone")
    if isinstance(every, str) and ("*" in every or every.startswith("@")):
        raise ValueError(f"every must be a duration; for a cron expression write cron={every[:50]!r}")
    every_ms = milliseconds(every, "every")
    return Period(every_ms, least_ms, every_ms // 10)
