"""Validates a limiter's limits and quotas, and computes how much of each a call consumes."""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Final

from redbolt._base.arguments import as_int
from redbolt._redis.protocol.packing import pack_arguments
from redbolt._services.limiter.limits import Limit, parse_limits

__all__ = ["MAIN_LIMIT", "Demand", "Limits", "Quotas", "Rules", "new_rules", "rules_cache"]

type Quotas = Mapping[str, Limit | Sequence[Limit]]
"""Maps each quota's name to one or more limits."""
type Limits = tuple[tuple[int, int], ...]
"""Parsed limits, as pairs of a count and a period in milliseconds."""
type Demand = dict[str, int]
"""The capacity that a call consumes. The first entry maps `MAIN_LIMIT` to the call's weight, and the other
entries map quota names to amounts. No amount is 0.
"""

MAIN_LIMIT: Final = ""
"""The dict key that stands for the limiter's main limits, in dicts that are otherwise keyed by quota name."""

_MAX_QUOTAS: Final = 16
_MAX_CACHE_SIZE: Final = 1024

rules_cache: Final[dict[object, Rules]] = {}
"""Cached rules for limiters without quotas. Only limits given as strings are cached: as a dict key, the
invalid limit (True, 1) would equal the valid (1, 1).
"""


class Rules:
    """A limiter's parsed limits and quotas. Limiters with the same limits can share one instance.

    Attributes:
        limits: the limiter's own limits under `MAIN_LIMIT`, and the limits of each quota under its name.
        max_per_call: the smallest count for each entry of ``limits``, which is the most that one call can
            use.
        shortest_period_ns: the shortest of all periods.
        max_grant_age_ns: a grant is discarded if its request started more than this long ago.
        fast_path_arguments: the arguments of the script for a call of weight 1 that does not wait.
    """

    def __init__(self, limits: dict[str, Limits]) -> None:
        self.limits = limits
        self.max_per_call = {name: min(pairs)[0] for name, pairs in limits.items()}
        self.shortest_period_ns = 1_000_000 * min(period for pairs in limits.values() for _, period in pairs)
        self.max_grant_age_ns = max(self.shortest_period_ns // 2, 500_000_000)
        self.fast_path_arguments = (b"", b"1", pack_arguments((self.encode_demand({MAIN_LIMIT: 1}),)))

    def demand(self, weight: int, uses: Mapping[str, int] | None, limiter: object) -> Demand:
        """Validate ``weight`` and ``uses``, and return the capacity that the call consumes."""
        demand = {MAIN_LIMIT: as_int(weight, "weight")}
        if not 0 < demand[MAIN_LIMIT] <= self.max_per_call[MAIN_LIMIT]:
            raise ValueError(
                f"weight must be from 1 to {self.max_per_call[MAIN_LIMIT]}, the lowest limit of {limiter!r}"
            )
        if uses is None:
            return demand
        if not isinstance(uses, Mapping):
            raise TypeError(f"uses must be a mapping such as {{'tokens': 1200}}, not {type(uses).__name__}")

        for name, value in uses.items():
            if name == MAIN_LIMIT or name not in self.max_per_call:
                known = ", ".join(repr(quota) for quota in self.max_per_call if quota != MAIN_LIMIT) or "none"
                raise ValueError(f"{limiter!r} has no quota {name!r}: it has {known}")
            amount = as_int(value, f"uses[{name!r}]")
            if not 0 <= amount <= self.max_per_call[name]:
                raise ValueError(
                    f"uses[{name!r}] must be from 0 to {self.max_per_call[name]},"
                    " the lowest limit of that quota"
                )
            if amount:
                demand[name] = amount
        return demand

    def encode_demand(self, demand: Demand) -> bytes:
        """Encode a call's weight and quota amounts, each with its limits, as ARGV[1] of ``rate.lua``."""
        numbers: list[int] = []
        for name, amount in demand.items():
            limits = self.limits[name]
            numbers += amount, len(limits)
            numbers += chain.from_iterable((count, 1000 * period) for count, period in limits)
        return struct.pack(f">{len(numbers)}d", *numbers)

    def min_duration_ns(self, demand: Demand) -> int:
        """Return the minimum time over which the limits spread calls that together consume ``demand``."""
        return 1_000_000 * max(
            (amount - 1) // count * period
            for name, amount in demand.items()
            for count, period in self.limits[name]
        )


def new_rules(limits: tuple[Limit, ...], quotas: Quotas | None) -> Rules:
    """Validate a limiter's limits and quotas, and return them as `Rules`."""
    parsed = {MAIN_LIMIT: parse_limits(limits)}
    if quotas is not None:
        return Rules(parsed | _parse_quotas(quotas))

    rules = Rules(parsed)
    if all(type(limit) is str for limit in limits):
        if len(rules_cache) >= _MAX_CACHE_SIZE:
            rules_cache.clear()
        rules_cache[limits] = rules
    return rules


def _parse_quotas(quotas: Quotas) -> dict[str, Limits]:
    if not isinstance(quotas, Mapping):
        raise TypeError(
            f"quotas must be a mapping such as {{'tokens': '30k/min'}}, not {type(quotas).__name__}"
        )
    if len(quotas) > _MAX_QUOTAS:
        raise ValueError(f"a RateLimiter can have at most {_MAX_QUOTAS} quotas")

    parsed = {}
    for name, value in quotas.items():
        if not isinstance(name, str):
            raise TypeError(f"the name of a quota must be a str, not {type(name).__name__}")
        if not name:
            raise ValueError("the name of a quota must not be empty")
        if ":" in name:  # with a colon, the key could collide with another limiter's quota
            raise ValueError(f"the name of a quota must have no colon: write {name.replace(':', '_')!r}")
        parsed[name] = parse_limits(_as_limit_tuple(value))
    return parsed


def _as_limit_tuple(value: object) -> tuple[Limit, ...]:
    """Return the limits of a quota as a tuple. A tuple that begins with a number is a single limit."""
    if isinstance(value, list) or (isinstance(value, tuple) and value and isinstance(value[0], str | tuple)):
        return tuple(value)
    return (value,)  # type: ignore[return-value]  # `parse_limits` refuses other types
