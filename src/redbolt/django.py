"""A Redis lock that ends with a Django transaction. Needs Django 4.2 or later."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, SupportsIndex

from django.db import Error, transaction

from redbolt._base.log import warn_once
from redbolt._lock.sync import SyncLock
from redbolt._until_commit import TransactionLocks, check_type
from redbolt.errors import LockLost
from redbolt.lease import Lease

__all__ = ["hold_until_commit"]


def hold_until_commit(lock: SyncLock, using: str | None = "default") -> Lease:
    """Acquire a lock, and release it after the outermost commit or rollback.

        def buy(request, sku):  # under ATOMIC_REQUESTS, or inside atomic()
            hold_until_commit(redbolt.Lock(url, f"lock:item:{sku}"))
            item = Item.objects.get(sku=sku)

    If the lease is known to be lost at the commit, the transaction rolls back and raises `LockLost`.
    ``on_commit`` callbacks run after the release. A failed release is only logged. If the commit itself is
    interrupted, its outcome is unknown, so the lock is left to expire.

    The transaction holds the lock, not the thread: use the returned lease instead of ``lock.held``, and call
    this function again instead of nesting ``with lock``. A repeated call returns the same lease. In a
    ``TestCase``, the lock ends with the application's outermost ``atomic``, or else with the test.

    Args:
        lock: a Redis lock that has a lease. Without a ``blocking_timeout``, the call waits for one lease
            length plus a second.
        using: the database alias. An isolation level above ``READ COMMITTED`` logs a warning.

    Returns:
        The lease.

    Raises:
        LockTimeout: the lock was not acquired in time. The errors of `Lock.acquire` also apply.
        LockError: the caller already holds the lock outside the transaction.
        TransactionManagementError: no transaction is open, or it is marked for rollback.
        TypeError: this type of lock is not supported.
    """
    check_type(lock, SyncLock)
    connection = transaction.get_connection(using)
    if connection.get_autocommit():
        raise transaction.TransactionManagementError(
            "hold_until_commit cannot be used outside of a transaction: use atomic(), or ATOMIC_REQUESTS"
        )
    connection.validate_no_broken_transaction()
    _warn_of_snapshots(connection)

    blocks = connection.atomic_blocks
    depth = max((index for index, block in enumerate(blocks, 1) if block._from_testcase), default=0)
    if depth == len(blocks) > 0:  # the test itself calls, so its own transaction holds the lock
        depth -= 1
    if depth and connection.savepoint_ids[depth - len(blocks)] is None:
        connection.atomic_blocks = _WatchedBlocks(connection, depth)

    locks = TransactionLocks.of(connection, _HOOKS)
    return locks.lease_of(lock) or locks.acquire(lock, depth)


def _warn_of_snapshots(connection: Any) -> None:
    level = getattr(connection, "isolation_level", "read committed")  # None is MySQL's own default
    if not str(getattr(level, "name", level)).lower().endswith("committed"):
        warn_once(
            "hold_until_commit is used at an isolation level above READ COMMITTED, where a query before the"
            " lock hides the previous holder's writes: remove isolation_level from the database's OPTIONS"
        )


# Django has no signal for a rollback or before a commit, so these functions wrap the connection's methods.


def _commit(locks: TransactionLocks, commit: Callable[[], None]) -> None:
    connection = locks.target
    connection.validate_thread_sharing()
    connection.validate_no_atomic_block()
    try:
        locks.check()
        commit()
    except BaseException as error:  # atomic() rolls back only after a DatabaseError
        if not isinstance(error, Exception):
            locks.let_expire()
        try:
            connection.rollback()
        except Error:
            connection.close()
        raise
    locks.release()


def _rollback(locks: TransactionLocks, rollback: Callable[[], None]) -> None:
    rollback()  # if this fails, Django closes the connection
    locks.release()


def _close_or_set_autocommit(
    locks: TransactionLocks, call: Callable[..., None], *args: Any, **kwargs: Any
) -> None:
    connection = locks.target
    try:
        call(*args, **kwargs)
    finally:
        if connection.connection is None or connection.closed_in_transaction or connection.autocommit:
            locks.release()


# In a TestCase, the application's outermost atomic() is a savepoint. Other savepoints end no lock.


def _savepoint_commit(locks: TransactionLocks, commit: Callable[[str], None], sid: str) -> None:
    depth = len(locks.target.atomic_blocks) or 1
    try:
        locks.check(depth)
    except LockLost:
        locks.target.savepoint_rollback(sid)
        raise
    commit(sid)
    locks.release(depth)


def _savepoint_rollback(locks: TransactionLocks, rollback: Callable[[str], None], sid: str) -> None:
    try:
        rollback(sid)
    finally:
        locks.release(len(locks.target.atomic_blocks) or 1)


class _WatchedBlocks(list[object]):
    """Detects the end of an ``atomic(savepoint=False)`` in a TestCase, which calls no connection method."""

    def __init__(self, connection: Any, depth: int) -> None:
        super().__init__(connection.atomic_blocks)
        self._connection = connection
        self._depth = depth

    def pop(self, index: SupportsIndex = -1) -> object:
        block = super().pop(index)
        if len(self) <= self._depth:
            self._connection.atomic_blocks = list(self)
            TransactionLocks.of(self._connection, _HOOKS).release(self._depth)
        return block


_HOOKS: Final[dict[str, Callable[..., None]]] = {
    "commit": _commit,
    "rollback": _rollback,
    "close": _close_or_set_autocommit,
    "set_autocommit": _close_or_set_autocommit,
    "savepoint_commit": _savepoint_commit,
    "savepoint_rollback": _savepoint_rollback,
}
