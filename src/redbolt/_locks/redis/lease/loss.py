"""Reports whether a lease was lost, and lets a thread wait for the loss."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from redbolt._base.arguments import Seconds
from redbolt._base.clock import now_ns, sleep_until
from redbolt._locks.holders.loss import Loss

if TYPE_CHECKING:
    from redbolt._locks.redis.lease.lease import Lease

__all__ = ["LeaseLoss", "Lost"]

_POLL_INTERVAL_NS = 100_000_000  # polling interval for loss detection if the renewal cannot wake the thread


class LeaseLoss(Loss):
    """The part of `Lost` that threads and tasks share."""

    __slots__ = ("_lease",)

    def __init__(self, lease: Lease | None) -> None:
        self._lease = lease

    @property
    def reason(self) -> str:
        """The reason for the loss; empty if the lease is not lost."""
        return "" if self._lease is None else self._lease._lost_reason

    def _expiry_ns(self) -> int | None:
        lease = self._lease
        return lease._expiry_ns if lease is not None and lease._is_claimed() else None


class Lost(LeaseLoss):
    """Reports whether a lease was lost, and lets a thread wait for the loss."""

    __slots__ = ()

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Block until the lease is lost or released, or the timeout expires.

        Args:
            timeout: seconds; None (the default) to wait without a limit.

        Returns:
            True if the lease is lost, False if it was released or the timeout expired.
        """
        lease = self._lease
        for end_ns in self._wake_times(timeout):
            assert lease is not None
            lease._expect()
            has_changed = partial(lease._ends_before, end_ns)
            renewal = lease.renewal
            if renewal is None:
                sleep_until(end_ns, unless=has_changed)
            elif not renewal.wait(end_ns, has_changed):
                sleep_until(min(end_ns, now_ns() + _POLL_INTERVAL_NS), unless=has_changed)
        return self.is_set()
