"""Computes the scheduled times of a cron expression in a time zone."""

from __future__ import annotations

import logging
import re
import time
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import islice, pairwise, takewhile
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from redbolt._base.extras import missing_extra
from redbolt._base.periods import Period
from redbolt.errors import quoted

try:
    from cronsim import CronSim, CronSimError
except ModuleNotFoundError as error:
    raise missing_extra("cron", "cronsim", "cronsim", "tzdata") from error

__all__ = ["Cron"]

_log = logging.getLogger("redbolt")
_MACROS: Final = {
    "@hourly": "0 * * * *", "@daily": "0 0 * * *", "@midnight": "0 0 * * *", "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *", "@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *",
}  # fmt: skip
_DAY_OR_MONTH_NAME: Final = re.compile(
    "(mon|tues|wednes|thurs|fri|satur|sun)day"
    "|january|february|march|april|june|july|august|september|october|november|december"
)
# The maximum length of an expression in characters, which is enough to list every value of every field.
_MAX_LENGTH: Final = 500
_MAX_EARLY_MS: Final = 60_000
# A call that is later than this logs a warning. That reveals a wrong time zone, since zones differ by at
# least 15 minutes.
_MAX_LATE_MS: Final = 600_000


class Cron:
    """A `Schedule` defined by a cron expression. Each run is attributed to the most recent scheduled time."""

    def __init__(self, expression: str, tz: str | tzinfo | None, least_ms: int) -> None:
        self._expression = _normalize_expression(expression)
        self._zone = _parse_zone(tz)
        self._least_ms = least_ms
        self._has_warned = False
        self._is_fixed = not any(field.startswith("*") for field in self._expression.split()[:2])
        try:
            self._next_time_ms(int(time.time() * 1000))
        except (CronSimError, StopIteration) as error:
            raise ValueError(
                f"cron {expression!r} is invalid: {str(error).lower() or 'no date matches'}. The fields are"
                " minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-7); ranges must ascend"
            ) from None
        self._early_ms = min(_min_interval_ms(self._expression.split()[0]) // 10, _MAX_EARLY_MS)
        if tz is None and any(_depends_on_offset(self._expression, offset) for offset in _local_offsets()):
            raise ValueError(
                f"tz is required, since {expression!r} means other times in this machine's time zone than in"
                " UTC: pass the time zone of your scheduler, such as 'Asia/Shanghai' or 'UTC'"
            )

    def period_at(self, now_ms: int) -> Period:
        """Return the `Period` for a run that begins at ``now_ms``, including when the next run is due."""
        due_ms = self._next_time_ms(now_ms + self._early_ms)
        # Let the period reach to the run after next. A run record that far ahead is still valid, because the
        # clock may have been set back across a scheduled time.
        return Period(self._next_time_ms(due_ms) - now_ms, self._least_ms, self._early_ms, due_ms)

    def warn_if_off_schedule(self, name: str | bytes, now_ms: int) -> None:
        """Warn if a call is far from any scheduled time: the external scheduler probably uses another
        schedule. It then does so at every call, so warn only once.
        """
        if not self._has_warned and self._next_time_ms(now_ms - _MAX_LATE_MS) > now_ms + self._early_ms:
            self._has_warned = True
            called = self._local_time(now_ms // 1000)
            _log.warning(
                "job %s was called at %s, but its latest scheduled time was %s (cron %r in %s), so runs may"
                " be skipped: give the job the time zone of its scheduler, and write weekdays by name",
                quoted(name),
                f"{called:%a %Y-%m-%d %H:%M}",
                f"{next(CronSim(self._expression, called, reverse=True), called):%a %Y-%m-%d %H:%M}",
                self._expression,
                self._zone,
            )

    def _next_time_ms(self, time_ms: int) -> int:
        """Return the first scheduled time after ``time_ms``."""
        # Pass naive times to cronsim. Its search may never end in zones whose clocks change off the full
        # hour.
        now = time_ms // 1000
        # Start the search earlier if the clocks go back within the next day, because local times then repeat.
        start = min(self._local_time(now), self._local_time(now + 86_400) - timedelta(days=1))
        local_times = takewhile(
            lambda local_time: local_time.year <= start.year + 50, CronSim(self._expression, start)
        )
        later: list[int] = []
        while True:
            times = self._unix_times(next(local_times))
            later += [second for second in times if second > now]
            if times and times[0] > now:
                return min(later) * 1000

    def _local_time(self, second: int) -> datetime:
        """Convert a Unix time to the naive local time in the job's time zone."""
        return datetime.fromtimestamp(second, self._zone).replace(tzinfo=None)

    def _unix_times(self, local_time: datetime) -> list[int]:
        """Return the Unix times for a matching local time. As in Debian's cron, a job with a fixed time runs
        once, even if a clock change skips or repeats that time.
        """
        candidates = (int(local_time.replace(tzinfo=self._zone, fold=fold).timestamp()) for fold in (0, 1))
        times = [second for second in candidates if self._local_time(second) == local_time]
        return (times[:1] or self._unix_times(local_time + timedelta(minutes=1))) if self._is_fixed else times


def _normalize_expression(expression: object) -> str:
    """Validate a cron expression, and convert it to the syntax that cronsim accepts."""
    if not isinstance(expression, str):
        raise TypeError(f"cron must be text such as '0 2 * * *', not {type(expression).__name__}")
    if len(expression) > _MAX_LENGTH:
        raise ValueError(f"cron must not be longer than {_MAX_LENGTH} characters")
    text = expression.strip().lower()
    fields = (
        _DAY_OR_MONTH_NAME.sub(lambda name: name[0][:3], _MACROS.get(text, text)).replace("?", "*").split()
    )
    if len(fields) != 5:
        raise ValueError(
            "cron must have five fields (minute hour day month weekday; no seconds, year or time zone), as in"
            f" '0 2 * * *', or be one of {', '.join(_MACROS)}; not {expression!r}"
        )
    # Write Sunday as 7 when it ends a range, as in sat-sun, so that the range ascends.
    fields[4] = re.sub(r"(?<!sun)(?<!0)-(sun|0)\b", "-7", fields[4])
    return " ".join(fields)


def _min_interval_ms(minutes: str) -> int:
    """Return the shortest interval between two times that match a cron minute field."""
    times = islice(CronSim(f"{minutes} * * * *", datetime.fromtimestamp(0, UTC)), 61)
    return min(later - first for first, later in pairwise(times)).seconds * 1000


def _local_offsets() -> set[int]:
    """Return this machine's offsets from UTC in seconds, in summer and in winter."""
    now = time.time()
    return {time.localtime(now + days * 86_400).tm_gmtoff for days in range(0, 365, 14)}


def _depends_on_offset(expression: str, offset: int) -> bool:
    """Return whether an expression selects other hours or days at this offset from UTC, in seconds."""
    if offset == 0:
        return False
    _, hour, *dates = expression.split()
    if not _selects_every_day(" ".join(dates)):
        return True

    times = CronSim(f"0 {hour} * * *", datetime.fromtimestamp(0, UTC))
    hours = {each.hour for each in islice(times, 24)}
    shifted = {(each + offset / 3600) % 24 for each in hours}
    return len(hours) < 24 and shifted != hours


def _selects_every_day(dates: str) -> bool:
    """Return whether the day, month and weekday fields leave out no day of a year."""
    if dates == "* * *":
        return True
    days = CronSim(f"0 0 {dates}", datetime(2023, 12, 31, 12))
    return all(next(days, None) == datetime(2024, 1, 1) + timedelta(day) for day in range(366))


def _parse_zone(tz: object) -> tzinfo:
    # Use only the name of a pytz zone, because its offsets are wrong unless pytz itself applies them.
    tz = getattr(tz, "zone", None) or tz
    if isinstance(tz, tzinfo):
        return tz
    if tz in (None, "UTC", "utc"):
        return UTC
    if not isinstance(tz, str):
        raise TypeError(f"tz must be a name such as 'Asia/Shanghai' or a tzinfo, not {type(tz).__name__}")
    try:
        return ZoneInfo(tz.strip()[:100])
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise ValueError(
            f"tz must be an IANA time zone such as 'Asia/Shanghai' (case matters), not {tz[:50]!r}"
        ) from None
