"""Turns the outcome of an acquire or a release into an event. Used only while there are observers."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Any, TypeVar

from redbolt._base.clock import now_ns
from redbolt._base.events import Source, What, report
from redbolt._engine import Renewal
from redbolt._engine.drivers import Step
from redbolt._holders.fast_blocks import FastBlock
from redbolt._holders.states import HolderState
from redbolt.errors import LockError, LockLost, LockTimeout, NodesUnavailable, SetupError, TransactionError
from redbolt.lease import Lease

__all__ = ["AcquireReport", "ReleaseReport", "outcome_of_release", "report_fast_release"]

T = TypeVar("T")


class AcquireReport:
    """Reports one acquire for a holder state. It is created before that changes."""

    def __init__(self, lock: Source, state: HolderState, began_ns: int = 0) -> None:
        self._lock, self._state, self._began_ns = lock, state, began_ns or now_ns()
        held = state.lease
        self._before = None if held is None else (held, held.count, held.holds)

    def returned(self, acquired: bool) -> None:
        """Report the result."""
        lease = self._state.lease
        if acquired and lease is not None and lease.count == 1:
            lease.acquired_ns = now_ns()
        report("acquired" if acquired else "refused", self._lock, self._began_ns)

    def raised(self, error: BaseException) -> None:
        """Report an error. If it has interrupted an observer, undo the further hold of a reentrant lock."""
        if self._before is not None:
            held, count, holds = self._before
            if held.count > count:
                held.count, held.holds = count, holds
        if isinstance(error, LockTimeout):
            report("refused", self._lock, self._began_ns)
        elif isinstance(error, (NodesUnavailable, SetupError)):
            report("failed", self._lock, self._began_ns, 0, error.causes)


class ReleaseReport:
    """Reports the release of leases or fast blocks, except inner holds. It is created before they end."""

    def __init__(self, held: Iterable[tuple[Source, Lease | FastBlock | None]]) -> None:
        self._holds: list[tuple[Source, int, Renewal | None, bool]] = []
        for lock, hold in held:
            if isinstance(hold, Lease):
                if hold.count == 1:
                    self._holds.append((lock, hold.acquired_ns, hold.renewal, bool(hold.lost_reason)))
            elif hold is not None:
                votes, renewal = hold.votes, hold.renewal
                is_lost = now_ns() >= votes.valid_until_ns if renewal is None else bool(renewal.lost)
                self._holds.append((lock, votes.started_ns, renewal, is_lost))

    def ended(self, error: Exception | None = None) -> None:
        """Report the outcome."""
        what, causes = outcome_of_release(error), getattr(error, "causes", None)
        for lock, began_ns, renewal, is_lost in self._holds:
            report(
                "lost" if is_lost else what, lock, began_ns, 0 if renewal is None else renewal.renewed, causes
            )

    def after(self, steps: Generator[Step, Any, T]) -> Generator[Step, Any, T]:
        """Run the steps that release, and report their outcome."""
        try:
            result = yield from steps
        except (LockError, ValueError) as error:
            self.ended(error)
            raise
        self.ended()
        return result


def outcome_of_release(error: BaseException | None) -> What:
    """The event for a release or a commit. A transaction whose data is refused still releases its lock."""
    if not isinstance(error, LockError) or isinstance(error, TransactionError):
        return "released"
    return "lost" if isinstance(error, LockLost) else "failed"


def report_fast_release(lock: Source, block: FastBlock, error: LockError | None = None) -> None:
    """Report a fast block that has ended without a promotion."""
    began_ns, renewals = block.votes.started_ns, 0 if block.renewal is None else block.renewal.renewed
    if error is None:
        report("released", lock, began_ns, renewals)
    else:
        report(outcome_of_release(error), lock, began_ns, renewals, error.causes)
