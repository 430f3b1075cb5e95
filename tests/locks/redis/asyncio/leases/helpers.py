"""Constants for the tests of asyncio leases."""

from __future__ import annotations

from collections.abc import Callable

GONE = "its token is gone from the servers"
UNANSWERED = "no quorum of nodes answered a renewal in time"
RAN_OUT = "it ran out"
RENEWAL_DUE = 10.1
"""Seconds after which a lease of 30 seconds is renewed."""
VALIDITY = 30 * 0.99 - 0.002
"""The validity of a 30-second lease, in seconds."""

Clock = Callable[[float], None]
