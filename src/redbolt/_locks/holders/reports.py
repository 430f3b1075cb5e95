"""Turns the error of an acquire or a release into an event, on any backend."""

from __future__ import annotations

from redbolt._base.events import Source, What, report, report_span
from redbolt.errors import LockError, LockLost, LockTimeout, NodesUnavailable, SetupError, TransactionError

__all__ = ["outcome_of_release", "report_failure"]


def report_failure(lock: Source, error: BaseException, began_ns: int) -> None:
    """Report the error of an acquire."""
    if isinstance(error, LockTimeout):
        report("refused", lock, began_ns)
    elif isinstance(error, (NodesUnavailable, SetupError)):
        report("failed", lock, began_ns, 0, error)
    else:
        report_span(lock, began_ns, error)


def outcome_of_release(error: BaseException | None) -> What:
    """Return the event type for a release or commit. A `TransactionError` counts as "released", because a
    transaction releases its lock even if its writes are rejected.
    """
    if not isinstance(error, LockError) or isinstance(error, TransactionError):
        return "released"
    return "lost" if isinstance(error, LockLost) else "failed"
