"""Turns the outcome of an acquire or a release into an event. Used only while there are observers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from redbolt._base.clock import now_ns
from redbolt._base.events import CountedWait, Source, What, is_notifying, report
from redbolt._locks.holders.reports import outcome_of_release
from redbolt._locks.redis.lease.lease import EndEvent, Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._redis.engine import Renewal
from redbolt._redis.engine.drivers import Operation
from redbolt.errors import LockError

__all__ = ["ReleaseReport", "count_as_waiting", "report_acquire", "report_interrupt", "report_loss"]


def report_acquire(lock: Source, lease: Lease, acquired: bool, began_ns: int) -> None:
    """Report the result of an acquire."""
    ended_ns = now_ns()
    lease._note_acquired(ended_ns, EndEvent.DUE if acquired and lease.value else None)
    report("acquired" if acquired else "refused", lock, began_ns, ended_ns=ended_ns)


def report_interrupt(lock: Source, lease: Lease, has_expired: bool = False) -> None:
    """Report that a lease was given up after an interrupt or a cancellation. The caller passes
    ``has_expired``, because a lease that has already ended no longer shows whether it had expired.
    """
    if lease._end_event is not EndEvent.DUE:
        return
    lease._note_end_event(EndEvent.SENT)

    is_lost = has_expired or lease._found_lost or (not lease._ended and now_ns() >= lease._expiry_ns)
    renewals = 0 if lease.renewal is None else lease.renewal.renewed
    report("lost" if is_lost else "released", lock, lease.acquired_ns, renewals, is_release=True)


def report_loss(lock: RedisLock, lease: Lease) -> None:
    """Log and count a loss once, when the holder is told of it, since the holder may now skip the release."""
    reason = lease._lost_reason
    if not reason or lease._inherited:
        return
    message = explain_loss(lease, f"lock {lease.key!r} is lost: {reason}")
    if lease._end_event is EndEvent.DUE and not is_notifying():
        lease._note_end_event(EndEvent.SENT)
        renewals = 0 if lease.renewal is None else lease.renewal.renewed
        error = lock._lock_errors.LockLost(message, lease.key)
        report("lost", lock, lease.acquired_ns, renewals, error, is_release=True)


def count_as_waiting[T](lock: Source, operation: Operation[T]) -> Operation[T]:
    """Run an operation, and count its caller as waiting meanwhile."""
    waiting = CountedWait.for_lock(lock)
    try:
        return (yield from operation)
    finally:
        waiting.end()


class _ReleaseSnapshot(NamedTuple):
    """The state of a lease just before its release."""

    lock: Source
    lease: Lease
    acquired_ns: int
    renewal: Renewal | None
    is_lost: bool


class ReleaseReport:
    """Reports releases to the observers, except nested releases of reentrant locks. Create the report before
    the leases are released.
    """

    def __init__(self, held: Iterable[tuple[RedisLock, Lease | None]]) -> None:
        self._snapshots: list[_ReleaseSnapshot] = []
        for lock, lease in held:
            if lease is not None and lease.count == 1 and lease._end_event is not EndEvent.SENT:
                is_lost = not lock._lock_steps.is_held(lease) and bool(lease._lost_reason)
                lease._note_end_event(None)  # stop `report_interrupt` from reporting the same release
                self._snapshots.append(
                    _ReleaseSnapshot(lock, lease, lease.acquired_ns, lease.renewal, is_lost)
                )

    def ended(self, error: Exception | None = None) -> None:
        """Report the outcome of the release."""
        outcome: What = "released" if error is None else outcome_of_release(error)
        for lock, _, acquired_ns, renewal, is_lost in self._snapshots:
            renewals = 0 if renewal is None else renewal.renewed
            report("lost" if is_lost else outcome, lock, acquired_ns, renewals, error, is_release=True)

    def interrupted(self) -> None:
        """Report the leases that an interrupted release has given up. `report_interrupt` reports the others
        later.
        """
        for lock, lease, *_ in self._snapshots:
            lease._note_end_event(EndEvent.DUE)
            if not lease._is_claimed():
                report_interrupt(lock, lease)

    def run_and_report[T](self, operation: Operation[T]) -> Operation[T]:
        """Run a release operation, and report its outcome."""
        try:
            result = yield from operation
        except (LockError, ValueError) as error:
            self.ended(error)
            raise
        except BaseException:
            self.interrupted()
            raise
        self.ended()
        return result
