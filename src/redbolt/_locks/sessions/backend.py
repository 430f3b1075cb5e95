"""The interface that the ZooKeeper and SQL backends implement. Backend calls are blocking."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, Protocol

from redbolt._base import process
from redbolt._base.background import call_in_foreground
from redbolt._base.clock import now_ns
from redbolt._locks.holders import leak_warnings
from redbolt._locks.holders.loss import log_loss
from redbolt._locks.holders.release_outcome import (
    UNCONFIRMED_REASON,
    Outcome,
    ReleaseEvidence,
    classify_release,
)
from redbolt._locks.sessions.workers import BlockingSteps, WakeUpEvent, Workers
from redbolt.errors import LockLost, ReleaseUnconfirmed, quoted

__all__ = [
    "Entry",
    "NoEffect",
    "PendingAcquire",
    "ReleaseSteps",
    "SessionBackend",
    "SessionGrant",
    "Unavailable",
]

type ReleaseSteps = Generator[float, None, ReleaseEvidence]
"""A generator that releases a lock: it yields the seconds between retries, and returns the outcome."""


class Unavailable(Exception):
    """The servers have not answered. The request may still be executed, even later."""


class NoEffect(Unavailable):
    """The request was not sent, or the servers aborted it before it changed anything."""


class Entry(NamedTuple):
    """A holder or waiter, as stored on the servers.

    In a list of entries, only the first has all attributes. The others have only ``kind`` and ``name``.

    Attributes:
        kind: "lock", "read", "write" or "permit".
        name: the entry's id, which is never reused for the same lock.
        token: the holder's token. It identifies the holder's process, unless another library wrote it.
        created_ms: when it was written, by the servers' clock.
        left: seconds until it expires; None if it lasts as long as a session.
    """

    kind: str
    name: str
    token: bytes = b""
    created_ms: int = 0
    left: float | None = None


class SessionBackend(Protocol):
    """The server operations for one lock name.

    Calls raise `NodesUnavailable` or `SetupError` if they get no answer.
    """

    @property
    def fault(self) -> str:
        """Why the servers are known to be unavailable; otherwise empty. Does not contact the servers."""

    @property
    def workers(self) -> Workers:
        """The threads that make blocking calls for asyncio tasks."""

    def acquire(self, label: bytes, deadline_ns: int | None, waiter: PendingAcquire) -> BlockingSteps:
        """Try to acquire the lock, and set ``waiter.granted`` on success.

        A deadline in the past allows one attempt.
        """

    def available_permits(self) -> int:
        """Return how many more callers can acquire the lock; at least 0."""

    def entries(self) -> list[Entry]:
        """Return the holders, followed by the waiters that the servers know of."""

    def evict(self, entry: Entry) -> None:
        """Remove a holder's or waiter's entry by force, even if another process created it."""

    def names(self) -> list[bytes]:
        """Return lock names on the same servers, including at least all locks that are held."""

    def read_record(self) -> bytes:
        """Return the last-run record of the ``once`` job with this name; empty if there is none."""

    def clear_record(self) -> None:
        """Clear the last-run record of the ``once`` job with this name."""


@dataclass(eq=False, kw_only=True)
class SessionGrant:
    """An acquired lock. Each backend subclasses this to implement the server calls.

    Attributes:
        fence: the fencing token, which is higher than that of every earlier holder.
        ended: whether the lock was released.
        lost: why the lock was lost, once that is known.
        end_event: set when the lock is released or disappears from the servers.
        max_hold_deadline_ns: when ``max_hold`` elapses.
        record_deadline_ns: the release retries at least until this time, in order to record a job's run.
        claims: the number of `Claim` objects that share this grant, as nested read locks do.
        is_releasing_in_worker: whether a worker thread runs the release, which continues even if the task is
            cancelled.
    """

    fence: int = 0
    ended: bool = False
    lost: str = ""
    end_event: threading.Event = field(default_factory=threading.Event)
    on_gone: Callable[[], object] | None = None  # called when the servers report that the lock is gone
    max_hold_deadline_ns: int | None = None
    record_deadline_ns: int = 0
    claims: int = 0
    is_releasing_in_worker: bool = False
    _generation: int = field(default_factory=lambda: process.generation)

    ends_when_collected: ClassVar[bool] = False  # whether renewal stops when the grant is garbage collected
    _expired_reason: ClassVar[str]  # the loss reason if the grant expires by the local clock
    _gone_reason: ClassVar[str]  # the loss reason if the servers report that the grant is gone

    @property
    def name(self) -> str | bytes:
        """The lock's name, for error messages."""
        raise NotImplementedError

    @property
    def workers(self) -> Workers:
        """The threads that make blocking calls for asyncio tasks."""
        raise NotImplementedError

    def confirmed_until_ns(self) -> int:
        """Return the time until which the servers are known to keep this grant."""
        raise NotImplementedError

    def exists_on_servers(self) -> bool:
        """Ask the servers whether this grant still exists."""
        raise NotImplementedError

    def last_run(self) -> tuple[bytes, int]:
        """Return the ``once`` job's last-run record, and when the current run began (server time in ms)."""
        raise NotImplementedError

    def remove_now(self, record: bytes | None, is_lost: bool) -> ReleaseSteps:
        """Store the job record, if any, and remove the grant. Raises `Unavailable` if there is no reply.

        Storing a record is retried for much longer than other requests, so that loop must yield its delays
        instead of sleeping.
        """
        raise NotImplementedError

    def withdraw(self) -> None:
        """Release a grant that was never used. Does not raise if the servers do not answer."""
        raise NotImplementedError

    def abandon(self) -> None:
        """Give up the grant without waiting for the servers. It is removed as soon as they answer."""
        raise NotImplementedError

    @property
    def is_inherited(self) -> bool:
        """Whether the grant was inherited from the parent process through a fork."""
        return self._generation != process.generation

    def valid_until_ns(self) -> int:
        """Return the time until which the lock is guaranteed; 0 after it has ended."""
        until_ns = 0 if self.ended or self.lost or self.is_inherited else self.confirmed_until_ns()
        return until_ns if self.max_hold_deadline_ns is None else min(until_ns, self.max_hold_deadline_ns)

    @property
    def held(self) -> bool:
        """Whether the lock is held, by the local clock.

        A lost lock stays lost, even if the servers recover.
        """
        if now_ns() < self.valid_until_ns():
            return True
        if not self.ended and not self.lost:
            is_overdue = self.max_hold_deadline_ns is not None and now_ns() >= self.max_hold_deadline_ns
            self.lost = "max_hold has elapsed" if is_overdue else self._expired_reason
            leak_warnings.forget(self)
        return False

    @property
    def reason(self) -> str:
        """Why the lock was lost; empty if it was not."""
        return "" if self.held else self.lost

    def report_loss_in_block(self, name: str | bytes, reason: str) -> LockLost:
        """Log that the lock was lost during a ``with`` block, and return the error to raise."""
        message = log_loss(self, f"lock {quoted(name)} was lost while its block ran: {reason}")
        return LockLost(message)

    def mark_gone(self) -> None:
        """Record that the grant is gone from the servers. Unless it was released, the lock is lost."""
        if not self.ended and not self.lost:
            self.lost = self._gone_reason
            leak_warnings.forget(self)
            call_in_foreground(self.end_event.set)
            if self.on_gone is not None:
                call_in_foreground(self.on_gone)

    def release(self, record: bytes | None = None) -> BlockingSteps:
        """Release the lock. If the servers do not answer, the grant is removed as soon as they are back."""
        reason = self.reason
        name = self.name
        try:
            outcome = classify_release((yield from self.remove_now(record, bool(reason))))
        except BaseException as error:
            self.abandon()
            if not isinstance(error, Unavailable):
                raise
            if not reason:
                raise ReleaseUnconfirmed(f"cannot release {quoted(name)}: {error}", name) from error

        if reason or outcome is Outcome.LOST:
            self.lost = reason or self._gone_reason
            message = log_loss(self, f"lock {quoted(name)} was lost before it was released: {self.lost}")
            raise LockLost(message, name)
        if outcome is Outcome.UNCONFIRMED:
            raise ReleaseUnconfirmed(
                f"cannot confirm the release of {quoted(name)}: {UNCONFIRMED_REASON}", name
            )

    def end(self) -> None:
        """Mark the grant as no longer held."""
        self.ended = True
        leak_warnings.forget(self)
        call_in_foreground(self.end_event.set)


class PendingAcquire:
    """An acquire in progress, which another thread may cancel. ``granted`` is set if it succeeds."""

    def __init__(self) -> None:
        self.granted: SessionGrant | None = None
        self.cancelled = False
        self.wake = WakeUpEvent()

    def grant(self, granted: SessionGrant) -> None:
        """Store the acquired lock as the result. If the acquire was cancelled meanwhile, give it up."""
        self.granted = granted
        if self.cancelled:
            granted.abandon()

    def cancel(self) -> None:
        """Stop waiting, and abandon the grant if there is one."""
        self.cancelled = True
        self.wake.set()
        if (granted := self.granted) is not None:
            granted.abandon()
