"""Stores a lock in a table row. `Row` implements `redbolt._locks.sessions.backend.SessionBackend`.

An acquire and a release take two statements in total, or three for a new lock name on MySQL.

If PgBouncer's pool is full, an acquire in a Django transaction raises ``NodesUnavailable`` after about three
seconds, with a message that mentions the pool. With SQLAlchemy or a URL, redbolt cannot detect the
transaction, so the acquire keeps retrying.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from redbolt._base.clock import NEVER, now_ns
from redbolt._base.retry import jitter
from redbolt._base.tokens import fresh_token, new_token
from redbolt._locks.holders.release_outcome import ReleaseEvidence
from redbolt._locks.sessions.backend import (
    Entry,
    NoEffect,
    PendingAcquire,
    ReleaseSteps,
    SessionGrant,
    Unavailable,
)
from redbolt._locks.sessions.workers import BlockingSteps, Workers, run_blocking_steps, timeout_start_ns
from redbolt._locks.sql.database import Database
from redbolt._locks.sql.dialect import Conflict, Rows, Values
from redbolt._locks.sql.pinned_row_timeout import check_pinned_row_timeout
from redbolt._locks.sql.priority_lock import Purpose
from redbolt.errors import LockLost, NodesUnavailable, ReleaseUnconfirmed, SetupError, quoted

if TYPE_CHECKING:
    from redbolt._locks.sql.pinned_rows import Pin

__all__ = ["Row", "RowGrant"]

_MS: Final = 1_000_000
_BACKOFF_NS: Final = 50 * _MS  # the backoff after a failure
_REGISTER_WAITER_AFTER_NS: Final = 100 * _MS  # how long a waiter waits before it registers as the next waiter
# How long a registration as the next waiter keeps other waiters out. A live waiter refreshes it.
_NEXT_WAITER_TTL_US: Final = 1_000_000
# If a row stays locked for longer, assume that a user's transaction locks it.
_MAX_ROW_LOCK_WAIT_NS: Final = 250 * _MS
_POOL_FULL_HINT: Final = (
    ". The caller is in a transaction behind a pooler such as PgBouncer, whose pool may be full of such"
    " callers: give the locks a pool of their own, as in docs/sql.md"
)
# Delete stale rows once per this many acquires, on average: when this number divides the fencing token, which
# is a timestamp. The number is prime because some clocks tick in coarse steps.
_SWEEP_EVERY: Final = 101


class RowState(NamedTuple):
    """A row's contents, with times relative to the server's ``now_us``. The defaults mean a missing row."""

    token: bytes = b""
    fence: int = 0
    left_us: int = 0
    record: bytes = b""
    next_waiter: bytes = b""
    next_waiter_waited_us: int = 0
    next_waiter_left_us: int = 0
    now_us: int = 0


class Row:
    """The database row for one lock name.

    Attributes:
        id: a hash of the name, so that neither a collation nor an index length limit makes two names equal.
        lease_ns: the length of a lease.
        reply_timeout_ns: the timeout for a reply from the database.
    """

    def __init__(self, database: Database, key: bytes, timeout: float) -> None:
        self.database = database
        self.statements = database.statements
        self.key = key
        self.id = hashlib.sha256(key).digest()
        self.lease_ns = int(timeout * 1e9)
        # Whether the caller's transaction occupies a connection in the PgBouncer pool that the lock needs.
        self.occupies_pool_slot = False
        self.reply_timeout_ns = min(max(self.lease_ns // 10, 1000 * _MS), 3000 * _MS)

    @property
    def fault(self) -> str:
        return self.database.fault

    @property
    def workers(self) -> Workers:
        return self.database.workers

    def run(
        self, statement: str, until_ns: int, purpose: Purpose = Purpose.CALL, **values: bytes | int | None
    ) -> Rows:
        """Execute a statement on this row."""
        return self.database.run(
            statement, {"id": self.id, **values}, until_ns, self.reply_timeout_ns, purpose
        )

    def state(self, until_ns: int, purpose: Purpose = Purpose.CALL) -> RowState:
        """Read the row."""
        rows = self.run(self.statements.state, until_ns, purpose)
        return RowState(*rows[0]) if rows else RowState()

    def deadline_excluding_queueing(self, until_ns: int) -> int:
        """Extend a deadline to exclude the time spent queued while other statements were executed."""
        return max(until_ns, self.database.last_call_ns + self.reply_timeout_ns)

    def retry_until_reply[T](self, request: Callable[[int], T], at_least_until_ns: int = 0) -> T:
        """Retry ``request(until_ns)`` until it gets a reply or times out."""
        until_ns = max(
            timeout_start_ns(self.database.last_call_ns) + self.reply_timeout_ns, at_least_until_ns
        )
        has_failed = False
        while True:
            try:
                return request(until_ns)
            except Unavailable as error:
                if not has_failed:
                    until_ns = self.deadline_excluding_queueing(until_ns)
                    has_failed = True
                if now_ns() + _BACKOFF_NS >= until_ns:
                    raise
                time.sleep(0.002 if isinstance(error, Conflict) else _BACKOFF_NS / 1e9)

    def query[T](self, request: Callable[[int], T]) -> T:
        """Retry a query as `retry_until_reply` does, but raise the public `NodesUnavailable` on failure."""
        try:
            return self.retry_until_reply(request)
        except Unavailable as error:
            raise self.unavailable_error(str(error)) from error

    def unavailable_error(self, cause: str) -> NodesUnavailable:
        """Return the error for a database that does not answer."""
        text = (
            f"the database {self.database.display_name} is unavailable for lock {quoted(self.key)}: {cause}"
        )
        if self.occupies_pool_slot:
            text += _POOL_FULL_HINT
        return NodesUnavailable(text, self.key)

    def acquire(self, label: bytes, deadline_ns: int | None, waiter: PendingAcquire) -> BlockingSteps:
        return _Acquire(self, label, waiter).run(deadline_ns)

    def available_permits(self) -> int:
        return int(not self.entries())

    def entries(self) -> list[Entry]:
        token, fence, left_us, *_ = self.query(self.state)
        return [Entry("lock", token.decode(), token, fence // 1000, left_us / 1e6)] if left_us > 0 else []

    def evict(self, entry: Entry) -> None:
        self.query(RowGrant(self, entry.token).remove)

    def names(self) -> list[bytes]:
        return [name for (name,) in self.query(partial(self.run, self.statements.names))]

    def read_record(self) -> bytes:
        return self.query(self.state).record

    def clear_record(self) -> None:
        def clear(until_ns: int) -> None:
            if not self.run(self.statements.clear_record, until_ns) and self.state(until_ns).record:
                raise Conflict("a transaction has locked its row")

        self.query(clear)


@dataclass(eq=False)
class RowGrant(SessionGrant):
    """A lease, stored as a token in a row.

    Each attempt uses a new token, so that the late cleanup of one attempt cannot release another attempt's
    lease.

    Attributes:
        until_ns: when the lease expires. Once it is abandoned, when to stop trying to remove it.
        due_ns: when the next renewal or retry is due.
        record: the job record that the release stores.
        is_cleaned_up: whether the renewal thread has removed the abandoned lease.
        pin: set once the lock is verified in a transaction.
    """

    row: Row
    token: bytes
    until_ns: int = 0
    due_ns: int = 0
    record: bytes | None = None
    is_abandoned: bool = False
    is_cleaned_up: bool = False
    pin: Pin | None = None

    ends_when_collected = True
    _expired_reason = "it could not be renewed before its lease ended"
    _gone_reason = "its row is gone from the database, or has another holder"

    @property
    def name(self) -> bytes:
        return self.row.key

    @property
    def workers(self) -> Workers:
        return self.row.workers

    def confirm(self, sent_ns: int) -> None:
        """Record that a statement sent at ``sent_ns`` has granted a full lease. Allow for 1% clock drift."""
        lease_ns = self.row.lease_ns
        self.until_ns = sent_ns + lease_ns - lease_ns // 100
        self.due_ns = sent_ns + lease_ns // 3

    def is_renewable(self, now: int) -> bool:
        # Include leases that are nearly due, so that their renewals are batched.
        return self.due_ns <= now + self.row.lease_ns // 30 and self.held

    def note_renewal(self, sent_ns: int) -> None:
        if self.held:
            self.confirm(sent_ns)

    def confirmed_until_ns(self) -> int:
        return self.until_ns

    def _update_if_owner(self, statement: str, until_ns: int, purpose: Purpose) -> bool:
        """Update the row if it contains this token. Return whether it did."""
        row = self.row
        values: Values = {"token": self.token, "length": row.lease_ns // 1000, "record": self.record}
        if row.run(statement, until_ns, purpose, **values):
            return True
        # MySQL skips a locked row, so the row may be unchanged although it still has our token.
        if row.state(until_ns, purpose).token == self.token:
            raise Conflict("a transaction has locked its row")
        return False

    def remove(self, until_ns: int, purpose: Purpose = Purpose.RELEASE) -> bool:
        """Release the row if it contains this token. Return whether it did."""
        release = self.row.statements.release
        if self.pin is None:
            found = self._update_if_owner(release, until_ns, purpose)
        else:
            found = self.pin.release(self, partial(self._update_if_owner, release, until_ns, purpose))
        self.row.database.wake_first(self.row.id)
        return found

    def renew_or_remove(self) -> bool:
        """Renew the lease, or remove it if it is abandoned. Return whether to keep tracking it."""
        row = self.row
        sent_ns = now_ns()
        if self.due_ns > sent_ns and not self.is_renewable(sent_ns):
            return True

        try:
            if self.is_abandoned:
                self.remove(sent_ns + row.reply_timeout_ns, Purpose.BACKGROUND)
                self.is_cleaned_up = True
                return False
            if not self.held:
                self.due_ns = sent_ns + row.lease_ns
            elif not self._update_if_owner(
                row.statements.renew, sent_ns + row.reply_timeout_ns, Purpose.BACKGROUND
            ):
                self.mark_gone()
            else:
                self.note_renewal(sent_ns)
        except (Unavailable, SetupError) as error:
            self.due_ns = now_ns() + self._backoff_after(error)
        return not self.is_abandoned or sent_ns < self.until_ns

    def _backoff_after(self, error: Exception) -> int:
        """Return the backoff before the next retry.

        It starts short if a transaction blocks the release, because that transaction is usually about to
        commit.
        """
        if not self.is_abandoned or not isinstance(error, Conflict):
            return _BACKOFF_NS
        abandoned_ns = self.until_ns - self.row.lease_ns
        return min(max((now_ns() - abandoned_ns) // 4, 2 * _MS), _BACKOFF_NS)

    def exists_on_servers(self) -> bool:
        if self.row.query(self.row.state).token != self.token:
            self.mark_gone()
        return self.held

    def last_run(self) -> tuple[bytes, int]:
        state = self.row.query(self.row.state)
        return state.record, state.now_us // 1000

    def abandon(self) -> None:
        self.end()
        if self.is_cleaned_up or self.lost == self._gone_reason:
            # There is nothing to remove. On MySQL, trying would lock the row, and so refuse an acquire.
            self.row.database.forget(self)
            return

        self.until_ns = now_ns() + self.row.lease_ns
        self.due_ns = 0
        self.is_abandoned = True
        self.row.database.track(self, is_abandoned=True)

    def withdraw(self) -> None:
        with suppress(LockLost, ReleaseUnconfirmed):
            run_blocking_steps(self.release())

    def remove_now(self, record: bytes | None, is_lost: bool) -> ReleaseSteps:
        row = self.row
        began_ns = now_ns()
        is_in_doubt = False

        def remove(until_ns: int) -> ReleaseEvidence:
            nonlocal is_in_doubt
            try:
                was_present = self.remove(until_ns)
                if was_present or not is_in_doubt:
                    return ReleaseEvidence(was_present)
                # A release leaves the fencing token in the row, and each later holder increases it.
                is_loss_ruled_out = row.state(until_ns, Purpose.RELEASE).fence == self.fence
                return ReleaseEvidence(False, is_retry=True, is_loss_ruled_out=is_loss_ruled_out)
            except Conflict:
                is_pinned = self.pin is not None and self.pin.transaction.is_surely_open
                if not is_pinned and now_ns() < began_ns + _MAX_ROW_LOCK_WAIT_NS:
                    raise
                # Finish the release in the background. The next holder has to wait for the transaction that
                # locks the row anyway.
                self.abandon()
                return ReleaseEvidence(True)
            except Unavailable as error:
                is_in_doubt |= not isinstance(error, NoEffect)
                raise

        self.record = record
        row.database.forget(self)
        self.end()
        while now_ns() + row.reply_timeout_ns < self.record_deadline_ns:
            try:
                return remove(timeout_start_ns(row.database.last_call_ns) + row.reply_timeout_ns)
            except Unavailable as error:
                if not isinstance(error, Conflict):
                    began_ns = now_ns()
            yield _BACKOFF_NS / 1e9
        return row.retry_until_reply(remove, self.record_deadline_ns)


class _Acquire:
    """The state of one acquire.

    Waiters poll, so a waiter could starve while others overtake it. To prevent that, the longest-waiting
    caller registers in the row as the next waiter (the ``heir`` column), and only that caller may acquire.
    """

    def __init__(self, row: Row, label: bytes, waiter: PendingAcquire) -> None:
        self._row = row
        self._label = label
        self._waiter = waiter
        self._id = fresh_token()
        # The polling interval grows with the time since `_backoff_reset_ns`.
        self._began_ns = self._backoff_reset_ns = 0
        self._has_tried = False
        self._has_registered = False
        self._in_doubt_grant: RowGrant | None = None

    def run(self, deadline_ns: int | None) -> BlockingSteps:
        """Wait until the lock is granted, the deadline passes or the waiter is cancelled, then clean up."""
        row = self._row
        database = row.database
        waiter = self._waiter
        self._began_ns = self._backoff_reset_ns = timeout_start_ns(database.last_call_ns)
        try:
            queue = database.enqueue_waiter(row.id, waiter)
            yield from self._wait(queue, NEVER if deadline_ns is None else max(deadline_ns, self._began_ns))
            if self._has_registered and waiter.granted is None:
                until_ns = timeout_start_ns(database.last_call_ns) + row.reply_timeout_ns
                with suppress(Unavailable):
                    row.run(row.statements.unregister_waiter, until_ns, heir=self._id)
        finally:
            database.dequeue_waiter(row.id, waiter)
            if self._in_doubt_grant is not None:
                self._in_doubt_grant.abandon()

    def _wait(self, queue: list[PendingAcquire], end_ns: int) -> BlockingSteps:
        row = self._row
        database = row.database
        waiter = self._waiter
        reply_deadline_ns = end_ns + row.reply_timeout_ns
        is_deadline_extended = False
        requested_ns = self._began_ns
        while not waiter.cancelled:
            now = now_ns()
            silence_ns = now - max(self._began_ns, database.replied_ns)
            if end_ns == NEVER and database.fault and silence_ns > max(row.lease_ns, row.reply_timeout_ns):
                raise row.unavailable_error(row.fault)
            if row.occupies_pool_slot and database.fault and silence_ns >= row.reply_timeout_ns:
                raise row.unavailable_error(row.fault)

            # Only the first waiter in this process polls. The others sleep until they are woken.
            backoff_ns = max(1000, len(queue)) * _MS
            if queue[0] is waiter or now >= end_ns:
                try:
                    if (
                        self._poll(min(requested_ns + row.reply_timeout_ns, reply_deadline_ns), now >= end_ns)
                        or now >= end_ns
                    ):
                        return
                    backoff_ns = min(max((now - self._backoff_reset_ns) // 8, 2 * _MS), 100 * _MS)
                except Unavailable as error:
                    if not is_deadline_extended and now_ns() >= end_ns:
                        reply_deadline_ns = row.deadline_excluding_queueing(reply_deadline_ns)
                        is_deadline_extended = True
                    if now_ns() >= reply_deadline_ns:
                        raise row.unavailable_error(str(error)) from error
                    backoff_ns = 2 * _MS if isinstance(error, Conflict) else _BACKOFF_NS

            backoff_ns = int((0.8 + jitter(0.2)) * backoff_ns)
            yield (backoff_ns if now >= end_ns else min(backoff_ns, end_ns - now_ns())) / 1e9
            waiter.wake.clear()
            requested_ns = timeout_start_ns(database.last_call_ns)

    def _poll(self, until_ns: int, is_last: bool) -> bool:
        """Acquire the lock if it may be free, or else register as the next waiter.

        Return whether the lock was granted.
        """
        # An unanswered attempt may have succeeded, and would block this one.
        if self._in_doubt_grant is not None:
            self._in_doubt_grant.remove(until_ns)
            self._in_doubt_grant = None
            self._has_tried = False
        if is_last or not self._has_tried:
            return self._try_acquire(until_ns)

        waited_ns = now_ns() - self._began_ns
        state = self._row.state(until_ns, Purpose.POLL)
        next_waiter = state.next_waiter if state.next_waiter_left_us > 0 else None
        if state.left_us <= 0 and next_waiter in (None, self._id) and self._try_acquire(until_ns):
            return True
        check_pinned_row_timeout(self._row, state, self._began_ns, self._id)

        if next_waiter == self._id:
            is_due = state.next_waiter_left_us < _NEXT_WAITER_TTL_US // 2
        else:
            is_due = waited_ns > _REGISTER_WAITER_AFTER_NS and (
                next_waiter is None or state.next_waiter_waited_us < waited_ns // 1000
            )
        if is_due:
            self._register_as_next_waiter(until_ns, is_next_waiter=next_waiter == self._id)
        return False

    def _register_as_next_waiter(self, until_ns: int, is_next_waiter: bool) -> None:
        """Register as the next waiter, or refresh the registration.

        A new registration resets the polling backoff.
        """
        row = self._row
        self._has_registered = True
        waited_us = (now_ns() - self._began_ns) // 1000
        changed = row.run(
            row.statements.register_waiter,
            until_ns,
            Purpose.POLL,
            heir=self._id,
            waited=waited_us,
            length=_NEXT_WAITER_TTL_US,
        )
        if changed and not is_next_waiter:
            self._backoff_reset_ns = now_ns()

    def _try_acquire(self, until_ns: int) -> bool:
        """Try to write a new token into the row. Returns whether the lock was granted."""
        row = self._row
        lease = self._in_doubt_grant = RowGrant(row, new_token(self._label))
        values: Values = {
            "id": row.id,
            "name": row.key,
            "token": lease.token,
            "heir": self._id,
            "length": row.lease_ns // 1000,
        }
        for statement in row.statements.acquire:
            try:
                rows = row.database.run(
                    statement, values, until_ns, row.reply_timeout_ns, on_send=lease.confirm
                )
            except NoEffect:
                self._in_doubt_grant = None
                raise

            if rows:
                lease.fence = rows[0][0]
                if not lease.held:
                    raise Unavailable("the lease expired before the reply arrived")
                row.database.needs_sweep |= lease.fence % _SWEEP_EVERY == 0
                row.database.track(lease)
                self._waiter.grant(lease)
                break

        self._in_doubt_grant = None
        self._has_tried = True
        return bool(rows)
