"""The scheduled times of a cron expression in a time zone."""

from __future__ import annotations

import re
from datetime import UTC, datetime, tzinfo
from itertools import islice, pairwise
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from redbolt._operations.once import Period

try:
    from cronsim import CronSim, CronSimError
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "cron schedules need the package cronsim: install redbolt with the extra 'cron'", name="cronsim"
    ) from error

__all__ = ["Cron"]

_MACROS: Final = {
    "@hourly": "0 * * * *", "@daily": "0 0 * * *", "@midnight": "0 0 * * *", "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *", "@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *",
}  # fmt: skip
_FULL_NAME: Final = re.compile(
    "(mon|tues|wednes|thurs|fri|satur|sun)day"
    "|january|february|march|april|june|july|august|september|october|november|december"
)
_MAX_LENGTH: Final = 500  # characters; enough to list every value of every field
_MAX_EARLY_MS: Final = 60_000


class Cron:
    """A `Schedule` by the calendar. A run counts for the latest scheduled time."""

    def __init__(self, expression: str, tz: str | tzinfo | None, least_ms: int) -> None:
        self._expression, self._zone, self._least_ms = _normalized(expression), _zone(tz), least_ms
        try:
            next(CronSim(self._expression, datetime.now(self._zone)))
        except (CronSimError, StopIteration) as error:
            raise ValueError(
                f"cron {expression!r} is invalid: {str(error).lower() or 'no date matches'}. The fields are"
                " minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-7); ranges must ascend"
            ) from None
        self._early_ms = min(_shortest_step_ms(self._expression.split()[0]) // 10, _MAX_EARLY_MS)

    def period_at(self, now_ms: int) -> Period:
        """The rules for a run that begins at this time."""
        due_ms = self._after(now_ms + self._early_ms)
        # A record that is one run ahead stays valid: a clock may step back across a scheduled time.
        return Period(self._after(due_ms) - now_ms, self._least_ms, self._early_ms, due_ms)

    def _after(self, time_ms: int) -> int:
        """The first scheduled time after this one."""
        times = CronSim(self._expression, datetime.fromtimestamp(time_ms // 1000, self._zone))
        # In the repeated hour at the end of summer time, the first results may be in the past.
        return next(ms for time in times if (ms := int(time.timestamp()) * 1000) > time_ms)


def _normalized(expression: object) -> str:
    """The expression in the spelling of cronsim."""
    if not isinstance(expression, str):
        raise TypeError(f"cron must be text such as '0 2 * * *', not {type(expression).__name__}")
    if len(expression) > _MAX_LENGTH:
        raise ValueError(f"cron must not be longer than {_MAX_LENGTH} characters")
    text = expression.strip().lower()
    fields = _FULL_NAME.sub(lambda name: name[0][:3], _MACROS.get(text, text)).replace("?", "*").split()
    if len(fields) != 5:
        raise ValueError(
            "cron must have five fields (minute hour day month weekday; no seconds, year or time zone), as in"
            f" '0 2 * * *', or be one of {', '.join(_MACROS)}; not {expression!r}"
        )
    fields[4] = re.sub(r"(?<!sun)(?<!0)-(sun|0)\b", "-7", fields[4])  # Sunday ends a range, as in sat-sun
    return " ".join(fields)


def _shortest_step_ms(minutes: str) -> int:
    """The shortest time between two matches of a minute field."""
    times = islice(CronSim(f"{minutes} * * * *", datetime.fromtimestamp(0, UTC)), 61)
    return min(later - time for time, later in pairwise(times)).seconds * 1000


def _zone(tz: object) -> tzinfo:
    tz = getattr(tz, "zone", tz)  # a zone of pytz has wrong offsets unless pytz itself applies it
    if isinstance(tz, tzinfo):
        return tz
    if tz in (None, "UTC", "utc"):
        return UTC
    if not isinstance(tz, str):
        raise TypeError(f"tz must be a name such as 'Asia/Shanghai' or a tzinfo, not {type(tz).__name__}")
    try:
        return ZoneInfo(tz.strip()[:100])
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise ValueError(
            f"tz must be an IANA time zone such as 'Asia/Shanghai' (case matters), not {tz[:50]!r}"
        ) from None
