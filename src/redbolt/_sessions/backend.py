"""What ZooKeeper and the SQL databases provide for a lock. Their calls block."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple, Protocol, TypeAlias

from redbolt._base import process
from redbolt._base.background import in_foreground
from redbolt._base.clock import now_ns
from redbolt._holders import dropped
from redbolt._holders.loss_messages import log_loss
from redbolt._holders.unanswered_release import IN_DOUBT, Outcome, ReleaseEvidence, judge_release
from redbolt._sessions.workers import Pauses, Wake, Workers
from redbolt.errors import LockLost, ReleaseUnconfirmed, quoted

__all__ = ["Entry", "NoEffect", "PendingAcquire", "Removal", "SessionBackend", "SessionGrant", "Unavailable"]

Removal: TypeAlias = Generator[float, None, ReleaseEvidence]
"""`Pauses` that end with what a release has found on the servers."""


class Unavailable(Exception):
    """The servers have not answered. The request may still be executed, even later."""


class NoEffect(Unavailable):
    """The request was not sent, or the servers have ended it before it changed anything."""


class Entry(NamedTuple):
    """A holder or a waiter, as the servers know it. Of all but the first, only kind and name are read.

    Attributes:
        kind: "lock", "read", "write" or "permit".
        name: unique among all that ever have this lock.
        token: has the holder's label, unless another library has written it.
        created_ms: when it was written, by the servers' clock.
        left: seconds until it expires; None if it lasts as long as a session.
    """

    kind: str
    name: str
    token: bytes = b""
    created_ms: int = 0
    left: float | None = None


class SessionBackend(Protocol):
    """One name on the servers. Calls raise `NodesUnavailable` or `SetupError` if they get no answer."""

    @property
    def fault(self) -> str:
        """Why the servers are known to be unavailable; otherwise empty. Sends nothing."""

    @property
    def workers(self) -> Workers:
        """The threads for the calls of tasks."""

    def acquire(self, label: bytes, deadline_ns: int | None, waiter: PendingAcquire) -> Pauses:
        """Set ``waiter.granted``, unless the lock stays taken. A deadline in the past allows one attempt."""

    def free(self) -> int:
        """How many more callers can acquire the lock; at least 0."""

    def entries(self) -> list[Entry]:
        """The holders, and after them the waiters that the servers list."""

    def evict(self, entry: Entry) -> None:
        """Remove an entry, whoever has written it."""

    def names(self) -> list[bytes]:
        """The names on the same servers, among them all that are held."""

    def read_record(self) -> bytes:
        """The record of the job with this name; empty if there is none."""

    def clear_record(self) -> None:
        """Empty that record."""


@dataclass(eq=False, kw_only=True)
class SessionGrant:
    """An acquired lock. A backend adds the calls to its servers.

    Attributes:
        fence: higher than that of each earlier holder.
        ended: whether it was released.
        lost: why it was lost, once that is known.
        over: set when it is released, or gone from the servers.
        hold_until_ns: the end of ``max_hold``.
        record_until_ns: its release waits for the servers at least until then, to record a job's run.
        claims: how many claims share it.
        is_with_worker: whether a worker has its release, which goes on even if the task is cancelled.
    """

    fence: int = 0
    ended: bool = False
    lost: str = ""
    over: threading.Event = field(default_factory=threading.Event)
    on_over: Callable[[], object] | None = None  # is called when the servers report that it is gone
    hold_until_ns: int | None = None
    record_until_ns: int = 0
    claims: int = 0
    is_with_worker: bool = False
    _generation: int = field(default_factory=lambda: process.generation)

    ends_when_freed: ClassVar[bool] = False  # whether it is renewed only while something refers to it
    _silence: ClassVar[str]  # the reason of a loss by the clock
    _gone: ClassVar[str]  # and of one that the servers report

    @property
    def name(self) -> str | bytes:
        """The lock, for errors."""
        raise NotImplementedError

    @property
    def workers(self) -> Workers:
        """The threads for the calls of tasks."""
        raise NotImplementedError

    def confirmed_until_ns(self) -> int:
        """The time until which the servers are known to keep it."""
        raise NotImplementedError

    def is_there(self) -> bool:
        """Ask the servers whether they still have it."""
        raise NotImplementedError

    def last_run(self) -> tuple[bytes, int]:
        """The record of the job with this name, and the servers' time of this run in milliseconds."""
        raise NotImplementedError

    def remove_now(self, record: bytes | None, is_lost: bool) -> Removal:
        """Store the record of a job, and end it. Raises `Unavailable` if the servers do not answer.

        A record is waited for much longer than other answers, so that wait must yield its pauses.
        """
        raise NotImplementedError

    def withdraw(self) -> None:
        """Release it before anybody has used it. Raises nothing if the servers do not answer."""
        raise NotImplementedError

    def abandon(self) -> None:
        """Give it up without waiting for the servers. They remove it as soon as they answer."""
        raise NotImplementedError

    @property
    def is_inherited(self) -> bool:
        """Whether it belongs to the parent of this process."""
        return self._generation != process.generation

    def valid_until_ns(self) -> int:
        """The time until which the lock is guaranteed; 0 after it has ended."""
        until_ns = 0 if self.ended or self.lost or self.is_inherited else self.confirmed_until_ns()
        return until_ns if self.hold_until_ns is None else min(until_ns, self.hold_until_ns)

    @property
    def held(self) -> bool:
        """Whether it is held, by the local clock. Once lost, it stays lost, even if the servers answer."""
        if now_ns() < self.valid_until_ns():
            return True
        if not self.ended and not self.lost:
            is_overdue = self.hold_until_ns is not None and now_ns() >= self.hold_until_ns
            self.lost = "max_hold has elapsed" if is_overdue else self._silence
            dropped.forget(self)
        return False

    @property
    def reason(self) -> str:
        """Why the lock was lost; empty if it was not."""
        return "" if self.held else self.lost

    def lost_in_block(self, name: str | bytes, reason: str) -> LockLost:
        """Log that it was lost during a block, and return the error for that."""
        message = log_loss(self, f"lock {quoted(name)} was lost while its block ran: {reason}")
        return LockLost(message)

    def note_gone(self) -> None:
        """The servers no longer have it. That is a loss, unless it was released."""
        if not self.ended and not self.lost:
            self.lost = self._gone
            dropped.forget(self)
            in_foreground(self.over.set)
            if self.on_over is not None:
                in_foreground(self.on_over)

    def release(self, record: bytes | None = None) -> Pauses:
        """Release it. Without an answer, it is removed as soon as the servers are back."""
        reason = self.reason
        name = self.name
        try:
            outcome = judge_release((yield from self.remove_now(record, bool(reason))))
        except BaseException as error:
            self.abandon()
            if not isinstance(error, Unavailable):
                raise
            if not reason:
                raise ReleaseUnconfirmed(f"cannot release {quoted(name)}: {error}", name) from error

        if reason or outcome is Outcome.LOST:
            self.lost = reason or self._gone
            message = log_loss(self, f"lock {quoted(name)} was lost before it was released: {self.lost}")
            raise LockLost(message, name)
        if outcome is Outcome.UNCONFIRMED:
            raise ReleaseUnconfirmed(f"cannot confirm the release of {quoted(name)}: {IN_DOUBT}", name)

    def end(self) -> None:
        """Note that it is no longer held."""
        self.ended = True
        dropped.forget(self)
        in_foreground(self.over.set)


class PendingAcquire:
    """One acquire, which another thread may cancel. ``granted`` is its result."""

    def __init__(self) -> None:
        self.granted: SessionGrant | None = None
        self.cancelled = False
        self.wake = Wake()

    def grant(self, granted: SessionGrant) -> None:
        """Set the result, or give it up if the acquire was cancelled meanwhile."""
        self.granted = granted
        if self.cancelled:
            granted.abandon()

    def cancel(self) -> None:
        """Stop waiting, and give up what was granted."""
        self.cancelled = True
        self.wake.set()
        if (granted := self.granted) is not None:
            granted.abandon()
