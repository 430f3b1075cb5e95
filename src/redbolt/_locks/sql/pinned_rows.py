"""Lets a caller reacquire a lock whose row its own open transaction has pinned (locked with `verify`).

A pin blocks every new acquire until its transaction ends, even an acquire by the caller that owns the
transaction. That caller therefore gets a real lease again, with the same fencing token, since nobody else has
held the lock in between:

- On PostgreSQL, everything in a pinned row except the fencing token can change, so a new lease is written.
- On MySQL, a pinned row cannot change. The release was refused, so the caller takes over the rest of the
  previous lease.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from redbolt._base import process
from redbolt._base.background import real_rlock
from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.units_of_work import UnitOfWork, current_request
from redbolt._locks.sessions.backend import PendingAcquire, Unavailable
from redbolt._locks.sql.dialect import Conflict
from redbolt._locks.sql.driver_protocols import is_in_transaction
from redbolt._locks.sql.row import Row, RowGrant
from redbolt.errors import LockError, quoted

__all__ = ["Pin", "Transaction", "pins_by_owner", "record_pin"]

_POLL_INTERVAL_S: Final = 0.002  # the polling interval while a release is in progress


class Transaction(NamedTuple):
    """The user's transaction in which a lock was verified.

    Attributes:
        driver: returns the driver connection, or None once it has been garbage collected.
        number: the transaction id, to tell apart transactions on one connection; 0 if the database has none.
        framework: "django", "sqlalchemy", or empty for a bare driver.
    """

    driver: Callable[[], object]
    number: int
    framework: str

    @property
    def may_be_open(self) -> bool:
        """False if the driver knows that the transaction has ended. Does not contact the server."""
        return self._is_open() is not False

    @property
    def is_surely_open(self) -> bool:
        """Whether Django is still in ``atomic()``. MySQL drivers alone do not reveal a commit."""
        return self.framework == "django" and self._is_open() is True

    def _is_open(self) -> bool | None:
        driver = self.driver()
        try:
            return driver is not None and is_in_transaction(driver)
        except Exception:  # the connection is closed, or back in its pool
            return False

    def replaces(self, earlier: Transaction) -> bool:
        """Return whether this transaction is known to follow ``earlier`` on the same connection."""
        return self.driver() is earlier.driver() and self.number != earlier.number


class Pin:
    """A row that ``verify()`` has locked in the caller's transaction, and the caller's latest lease on it.

    Attributes:
        valid_until_ns: the lease's expiry at the time of the verification.
        is_resumed: whether the caller has reacquired the lock through this pin.
    """

    def __init__(self, grant: RowGrant, transaction: Transaction, caller: Caller) -> None:
        self.transaction = transaction
        self.is_resumed = False
        # The reference is weak, so that renewal stops once nobody can release the lock.
        self._grant = weakref.ref(grant)
        self._database = weakref.ref(grant.row.database)
        self._fence = grant.fence
        self.valid_until_ns = grant.confirmed_until_ns()
        self._can_write_lease = bool(grant.row.statements.resume)

        # A pool thread may serve the next web request before the commit, so only the current request may
        # reacquire the lock. This is unnecessary with Django, where both requests use the same connection.
        is_shared = caller.is_thread and transaction.framework != "django"
        self._request: UnitOfWork | None = current_request(caller.owner) if is_shared else None

        self._mutex = real_rlock()
        self._release_count = 0  # the number of releases that were sent and not refused

    @property
    def is_expired(self) -> bool:
        """Whether the caller can no longer reacquire the lock through this pin."""
        if not self._can_write_lease and (self._grant() is None or now_ns() >= self.valid_until_ns):
            return True
        return not self.transaction.may_be_open

    def can_resume(self, caller: Caller, row: Row, waits: bool) -> bool:
        """Return whether the caller's new acquire belongs to the transaction that pinned the row.

        A non-blocking acquire belongs to it only if the transaction runs through Django or SQLAlchemy, and
        the lock uses the same connection settings as the verified lock.
        """
        grant = self._grant()
        if self.is_expired or (grant is not None and not grant.ended):
            return False
        if not waits and not (self.transaction.framework and row.database is self._database()):
            return False
        return self._request is None or self._request == current_request(caller.owner)

    def release(self, grant: RowGrant, send: Callable[[], bool]) -> bool:
        """Send the release of a grant, unless a later grant has taken over its token."""
        with self._mutex:
            if not self._can_write_lease and self._grant() is not grant:
                return True
            self._release_count += 1

        try:
            return send()
        except Conflict:
            with self._mutex:
                self._release_count -= 1
            raise

    def resume(self, row: Row, label: bytes, pending: PendingAcquire) -> None:
        """Reacquire the lock if its row is still pinned. Otherwise the caller has to acquire it as usual."""
        grant = self._write_lease(row, label) if self._can_write_lease else self._take_over(row)
        if grant is not None:
            self.is_resumed = True
            grant.pin = self
            grant.row.database.track(grant)
            pending.grant(grant)

    def _write_lease(self, row: Row, label: bytes) -> RowGrant | None:
        """Write a new lease into the row, if it is still pinned and its fencing token is unchanged."""

        def write(until_ns: int) -> RowGrant | None:
            grant = RowGrant(row, new_token(label), fence=self._fence)
            grant.confirm(now_ns())
            length_us = row.lease_ns // 1000
            try:
                statement = row.statements.resume
                changed = row.run(statement, until_ns, token=grant.token, fence=self._fence, length=length_us)
            except BaseException:
                grant.abandon()
                raise
            return grant if changed else None

        with suppress(Unavailable):  # fall back to the normal acquire, which handles retries and timeouts
            if grant := row.retry_until_reply(write):
                self._grant = weakref.ref(grant)
                return grant
        return None

    def _take_over(self, row: Row) -> RowGrant | None:
        """Reuse the previous lease, if the transaction still blocks its release and none is in flight."""
        former = self._grant()
        until_ns = now_ns() + row.reply_timeout_ns
        if former is None or former.lost or not _is_release_blocked(former, until_ns):
            return None

        grant = RowGrant(row, former.token, fence=self._fence)
        grant.until_ns = self.valid_until_ns
        grant.due_ns = now_ns()
        while now_ns() < min(until_ns, self.valid_until_ns):
            with self._mutex:
                if not self._release_count:
                    self._grant = weakref.ref(grant)
                    return grant
            time.sleep(_POLL_INTERVAL_S)
        return None


def _is_release_blocked(grant: RowGrant, until_ns: int) -> bool:
    """Try to release a grant, and return whether a transaction prevents that."""
    try:
        grant.remove(until_ns)
    except Unavailable as error:
        return isinstance(error, Conflict)
    return False


pins_by_owner: Final[dict[int, dict[object, Pin]]] = {}
"""The pins of each thread or task, keyed by lock identity, oldest first."""

process.on_fork(pins_by_owner.clear)


def record_pin(caller: Caller, identity: object, grant: RowGrant, transaction: Transaction) -> None:
    """Remember that a caller has verified a lock.

    Raises:
        LockError: the caller reacquired the lock through the pin of a different, uncommitted transaction.
    """
    pin = grant.pin
    if pin is None:
        pin = grant.pin = Pin(grant, transaction, caller)
    elif pin.is_resumed and pin.transaction.driver() is not transaction.driver() and not pin.is_expired:
        raise LockError(
            f"lock {quoted(grant.name)} was verified in another open transaction of this {caller.noun}, whose"
            " changes this one cannot see: commit that transaction first",
            grant.name,
        )
    pin.transaction = transaction
    pin.valid_until_ns = grant.confirmed_until_ns()

    pins = _pins_of(caller)
    pins.pop(identity, None)
    while pins:
        name, oldest = next(iter(pins.items()))
        if not oldest.is_expired and not transaction.replaces(oldest.transaction):
            break
        del pins[name]
    pins[identity] = pin


def _pins_of(caller: Caller) -> dict[object, Pin]:
    """Return a caller's pins, which are kept for the lifetime of its thread or task."""
    life = caller.lifetime()
    if life is None:
        return {}
    if caller.owner not in pins_by_owner:
        weakref.finalize(life, pins_by_owner.pop, caller.owner, None)
    return pins_by_owner.setdefault(caller.owner, {})
