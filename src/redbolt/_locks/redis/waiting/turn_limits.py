"""Limits on how long one process keeps a lock before it lets other processes go first.

A turn lasts from an acquire on the servers until the release to the servers, and includes all hand-offs in
between. It serves the callers that were waiting when it began, up to ``max_handoffs`` (gated service). Later
arrivals share the turn only within a time limit. docs/internals/tuning.md gives the reasons for the values.
"""

from __future__ import annotations

from typing import Final

__all__ = ["LONG_TURN_NS", "MAX_HANDOFFS", "turn_limit_ns", "updated_round_trip_ns"]

MAX_HANDOFFS: Final = 16
"""The default number of consecutive hand-offs. A larger ``max_handoffs`` turns the time limits off."""
LONG_TURN_NS: Final = 500_000_000
"""How long a process that has seen no contention holds a lock before it checks the server-side queue."""
_CONTENDED_TURN_NS: Final = 16_000_000
_ROUND_TRIPS_PER_TURN: Final = 14


def turn_limit_ns(is_contended: bool, round_trip_ns: int) -> int:
    """Return for how long later arrivals may share a turn. The limit grows with the round-trip time, because
    passing the lock to another process takes more round trips than a hand-off.
    """
    return max(_CONTENDED_TURN_NS if is_contended else LONG_TURN_NS, _ROUND_TRIPS_PER_TURN * round_trip_ns)


def updated_round_trip_ns(estimate_ns: int, sample_ns: int) -> int:
    """Update the round-trip time estimate, which is 0 before the first sample. The estimate rises slowly, so
    that a single late reply does not let the process keep the lock for longer.
    """
    return min(sample_ns, estimate_ns + estimate_ns // 8) if estimate_ns > 0 else sample_ns
