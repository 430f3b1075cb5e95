"""Builds the messages for lost leases."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbolt._base.arguments import format_seconds
from redbolt._base.clock import now_ns
from redbolt._locks.holders.loss import log_loss
from redbolt.errors import quoted

if TYPE_CHECKING:
    from redbolt._locks.redis.lease.lease import Lease

__all__ = ["explain_loss", "missing_token_reason"]


def explain_loss(lease: Lease, message: str) -> str:
    """Log and return a lost-lease message, adding advice if the lock was held for longer than its TTL."""
    if lease._inherited:  # the lease was inherited through a fork, and the parent process still holds it
        return message
    message = message.replace(repr(lease.key), quoted(lease.key))
    advice = _overrun_advice(lease)
    return log_loss(lease, f"{message}. {advice}" if advice else message)


def missing_token_reason(lease: Lease) -> str:
    """Explain why the servers no longer have a lease's token."""
    return "it ran out" if _overrun_advice(lease) else "its token is gone from the servers"


def _overrun_advice(lease: Lease) -> str:
    """Return advice if the lock was held for longer than its fixed lease, or "" otherwise."""
    lock = lease._lock_object
    if lease.renewed or (lock is not None and lock._lease_terms.renewed):
        return ""

    began_ns = min(lease.acquired_ns, lease._ttl_set_ns)
    held_ns = now_ns() - began_ns
    allowed_ns = lease._ttl_set_ns - began_ns + lease._ttl_ms * 1_000_000
    drift_ns = 0 if lock is None else lock._lease_terms.drift_ns
    if held_ns < allowed_ns - drift_ns:
        return ""

    timeout = "a timeout of" if lease._ttl_set_ns == began_ns else "a timeout that was extended to"
    return (
        f"It was held for {format_seconds(held_ns / 1e9)}, with {timeout} {format_seconds(allowed_ns / 1e9)}:"
        " pass renew=True, or a longer timeout"
    )
