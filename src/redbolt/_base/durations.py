"""Parses human-readable durations, such as ``"24h"``, ``"1h 30m"`` and ``"PT15M"``."""

from __future__ import annotations

import logging
import re
from functools import lru_cache
from typing import Final

__all__ = ["begins_like_a_duration", "parse_duration"]

_UNITS: Final = {
    "ms": 0.001, "millisecond": 0.001, "s": 1, "sec": 1, "second": 1, "m": 60, "min": 60, "minute": 60,
    "h": 3600, "hr": 3600, "hour": 3600, "d": 86_400, "day": 86_400, "w": 604_800, "week": 604_800,
}  # fmt: skip
_NUMBER = r"\d+(?:\.\d+)?"
_NUMBER_WITH_UNIT = re.compile(rf"({_NUMBER})\s*([a-z]+)[\s,]*(?:and\s+)?")
_ISO = re.compile(
    rf"P(?:({_NUMBER})W)?(?:({_NUMBER})D)?(?:T(?:({_NUMBER})H)?(?:({_NUMBER})M)?(?:({_NUMBER})S)?)?",
    re.IGNORECASE,
)
_MAX_LENGTH = 100  # the maximum length of a duration string
_DURATION_PREFIX = re.compile(r"\s*(?:[-+.]|PT?)?\d", re.IGNORECASE)


def begins_like_a_duration(text: str) -> bool:
    """Return whether a text seems to be meant as a duration, even if it is not a valid one."""
    return _DURATION_PREFIX.match(text) is not None


def parse_duration(value: str, what: str) -> float:
    """Parse numbers with units, or an ISO 8601 duration, into seconds. ``what`` names the argument."""
    found = None if len(value) > _MAX_LENGTH else _parse(value.strip().lower())
    if found is None:
        raise ValueError(f"{what} must be a duration such as '24h', '1h 30m' or '90s', not {value[:50]!r}")
    if "M" in value and re.fullmatch(rf"{_NUMBER}\s*M", value.strip()):
        logging.getLogger("redbolt").warning(
            "%r means minutes, not months: write 'min', or use the cron schedule '@monthly'", value
        )
    return found


@lru_cache(maxsize=64)
def _parse(text: str) -> float | None:
    if re.fullmatch(_NUMBER, text):
        return float(text)
    if text.startswith("p"):
        iso = _ISO.fullmatch(text)
        if iso is None or not any(iso.groups()):
            return None
        sizes = (604_800, 86_400, 3600, 60, 1)
        return sum(float(number or 0) * size for number, size in zip(iso.groups(), sizes, strict=True))
    total = 0.0
    offset = 0
    while offset < len(text):
        part = _NUMBER_WITH_UNIT.match(text, offset)
        if part is None:
            return None
        unit = part[2] if part[2] in _UNITS else part[2].removesuffix("s")
        if unit not in _UNITS:
            return None
        total += float(part[1]) * _UNITS[unit]
        offset = part.end()
    return total if text else None
