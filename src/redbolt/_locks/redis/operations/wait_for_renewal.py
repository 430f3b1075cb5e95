"""Waits for an in-flight renewal before the holder writes the token.

Otherwise the holder's write would be queued behind the renewal, and the watchdog would read its reply.
"""

from __future__ import annotations

from typing import Final

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.engine.drivers import Operation, Sleep

__all__ = ["wait_for_renewal"]

_POLL_INTERVAL_NS: Final = 100_000


def wait_for_renewal(lease: Lease, until_ns: int) -> Operation[None]:
    """Wait until a quorum has replied to any in-flight renewal of the lease, or until ``until_ns``. The
    caller must stop or pause renewal first.
    """
    renewal = lease.renewal
    while renewal is not None and renewal.awaits_quorum and (now := now_ns()) < until_ns:
        yield Sleep(now + _POLL_INTERVAL_NS)
