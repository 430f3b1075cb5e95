"""Shared by the tests of leases of tasks."""

from __future__ import annotations

from collections.abc import Callable

GONE = "its token is gone from the servers"
UNANSWERED = "no quorum of nodes answered a renewal in time"
RAN_OUT = "it ran out"
DUE = 10.1
"""Seconds after which a lease of 30 seconds is renewed."""
END = 30 * 0.99 - 0.002
"""When the validity of a lease of 30 seconds ends."""

Clock = Callable[[float], None]
