"""Parses rate limits such as ``"10/s"``, ``"30k tokens per minute"`` and ``"5/10s"``."""

from __future__ import annotations

import re
from typing import Final

from redbolt._base.arguments import Seconds, as_int, milliseconds

__all__ = ["Limit", "check_name", "parse_limits"]

type Limit = str | tuple[int, Seconds]
"""A rate limit: a string such as ``"10/s"``, ``"30k per minute"`` or ``"5/10s"``, or (count, period)."""

_MAX_LIMITS: Final = 16
_MAX_COUNT: Final = 10**15  # numbers in Lua are exact up to 2**53
_MAX_CACHED: Final = 1024
_MAX_LIMIT_LENGTH: Final = 200  # the maximum length of a limit string, in characters
_SUFFIX_MULTIPLIERS: Final = {"k": 1000, "K": 1000, "M": 1_000_000}

# The patterns are compiled at their first use, which keeps the import quick.
_LIMIT_PATTERN: Final = r"(?i)(\d[^/]*?)\s*(?:/|\bper\b)\s*([^/\s][^/]*)"
_AMOUNT_PATTERN: Final = r"(?P<number>[\d_.,'\s]*[\d_])\s*(?:(?P<factor>[kKM])\b\s*)?(?P<noun>[a-zA-Z]*)"
_INTEGER_PATTERN: Final = (
    r"\d[\d_]*"
    r"|(?!0)\d[\d_]*(?:,\d{3})+"
    r"|(?!0)\d{1,3}(?:['\s]\d{3})+"
    r"|(?!0)\d\d?(?:,\d\d)+,\d{3}"  # matches Indian digit grouping, as in 1,00,000
)
_MANTISSA_PATTERN: Final = r"(\d[\d_]*)(?:\.(\d\d?))?"  # rejects the ambiguous "1.500k" and "1,500k"
_COMMON_NOUN: Final = (
    r"(?:r|x|req|request|call|tok|token|op|msg|message|hit|time|query|querie|rp[smd]|qp[smd])s?"
)
_NUMBER_WORD: Final = (
    r"(?:[bceghklmtw]|kk|mm|[mbt]n|[mb]ln|ml?rd|mld|[mb]io?|[mb]ill?|tsd|thou|cr|doz|dz"
    r"|ten|hundred|thousand|myriad|dozen|gross|score|grand|pair|couple|half|halve|third|quarter|percent|pct"
    r"|[a-z]*(?:illion|illiard)(?:en?)?|mille|mila|mill?(?:on|one|oni|ione|ioni|joen|hao|hoe)|cent|cien|ciento"
    r"|hundert|tausend|dutzend|douzaine|docena|duizend|lakh|lac|crore|bai|qian|wan|yi|man|oku"
    r"|(?:hundred|thousand|dozen|[mb]illion|kilo|mega|giga|tera|kibi|mebi|gibi)[a-z]*"
    rf"|[kmgt]i?(?:b|bit|byte|bp)?|[km]{_COMMON_NOUN})s?"
)
"""Words that could be meant to scale the preceding number, such as "dozen" or "million"."""
_CALENDAR_PERIOD: Final = r"(?i)[\d.\s]*(?:mo|mon|month|quarter|y|yr|year)s?"

_cache: Final[dict[tuple[Limit, ...], tuple[tuple[int, int], ...]]] = {}


def parse_limits(limits: tuple[Limit, ...]) -> tuple[tuple[int, int], ...]:
    """Parse limits into pairs of a count and a period in milliseconds.

    Raises:
        ValueError, TypeError: a limit is invalid, or can be read in two ways.
    """
    try:
        return _cache[limits]
    except KeyError, TypeError:  # TypeError: a limit is not hashable
        pass

    if not 0 < len(limits) <= _MAX_LIMITS:
        raise ValueError(f"a RateLimiter needs from 1 to {_MAX_LIMITS} limits, such as '10/s'")
    parsed = tuple(map(_parse_limit, limits))

    # Cache only strings. As a cache key, the invalid tuple (1.0, 1) would equal the valid (1, 1).
    if all(type(limit) is str for limit in limits):
        if len(_cache) >= _MAX_CACHED:
            _cache.clear()
        _cache[limits] = parsed
    return parsed


def check_name(name: object, limits: tuple[Limit, ...] = ()) -> None:
    """Raise ValueError if the name looks like a limit. If the caller forgets the name, the first limit takes
    its position and would not be enforced. A name that also appears in ``limits`` is allowed.
    """
    # `name < ":"` is a cheap first test: a limit starts with a digit, and all digits sort before ":".
    if isinstance(name, str) and name < ":" and name not in limits and _looks_like_limit(name):
        raise ValueError(
            f"the name {name!r} looks like a limit: the name comes first, as in"
            f" RateLimiter(client, 'api', {name!r}); if it is the name, pass it as bytes"
        )


def _looks_like_limit(name: str) -> bool:
    if "/" not in name and "per" not in name.lower():
        return False
    parts = _split_limit(name)
    if parts is None:
        return False

    amount, period = parts
    # Do not mistake valid names such as "42:ann/day", "3fa/d" and "2024/12" for limits.
    if not re.fullmatch(rf"(?i)[\d_.,'\s]+(?:{_NUMBER_WORD}|{_COMMON_NOUN})?(?:\s+[a-z]+)*", amount):
        return False
    if not period[-1].isalpha():
        return False
    if re.fullmatch(_CALENDAR_PERIOD, period):
        return True
    try:
        _parse_period_ms(period.lower())
    except ValueError:
        return False
    return True


def _parse_limit(limit: Limit) -> tuple[int, int]:
    if isinstance(limit, tuple) and len(limit) == 2:
        count = as_int(limit[0], "the count of a limit")
        period_ms = milliseconds(limit[1], "the period of a limit")
    else:
        text = str(limit)
        parts = _split_limit(text)
        if parts is None:
            raise ValueError(f"each limit must be one argument such as '10/s' or '5/10s', not {text[:50]!r}")
        count = _parse_count(parts[0], text)
        period_ms = _parse_period_ms(parts[1])

    if not 0 < count <= _MAX_COUNT:
        raise ValueError("the count of a limit must be from 1 to 10**15")
    return count, period_ms


def _split_limit(text: str) -> tuple[str, str] | None:
    """Split a limit into the amount before the "/" or "per", and the period after it."""
    match = re.fullmatch(_LIMIT_PATTERN, text.strip()) if len(text) <= _MAX_LIMIT_LENGTH else None
    return (match[1], match[2]) if match else None


def _parse_count(amount: str, limit: str) -> int:
    """Parse an amount such as "1,000 calls" or "1.5k"."""
    match = re.fullmatch(_AMOUNT_PATTERN, amount)
    if match and not re.fullmatch(_NUMBER_WORD, match["noun"].lower()):
        if match["factor"] is None:
            if re.fullmatch(_INTEGER_PATTERN, match["number"]):
                return int(re.sub(r"\D", "", match["number"]))
        elif number := re.fullmatch(_MANTISSA_PATTERN, match["number"]):
            decimals = number[2] or ""
            digits = int(number[1].replace("_", "") + decimals)
            return digits * _SUFFIX_MULTIPLIERS[match["factor"]] // int(10 ** len(decimals))

    raise ValueError(
        f"the count of the limit {limit[:50]!r} is not clear: write a whole number such as '1500', '1,500',"
        " '1_500', '1.5k' (thousands) or '2M' (millions), and at most one noun, as in '1.5k requests/min'"
    )


def _parse_period_ms(period: str) -> int:
    if re.fullmatch(_CALENDAR_PERIOD, period):
        raise ValueError(
            "the period of a limit is a sliding window, so it needs a fixed length: write days, such as"
            f" '1.5M per 30 days', not {period!r}"
        )
    return milliseconds(period if period[0].isdigit() else "1" + period, "the period of a limit")
