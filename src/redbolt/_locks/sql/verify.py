"""Checks in the user's transaction that a lock is held, and locks its row until that transaction ends.

If a wrapper hides the driver, setting a savepoint shows whether there is a transaction. MariaDB's
``innodb_snapshot_isolation`` is turned off for the verifying statement only.
"""

from __future__ import annotations

import inspect
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.loss import log_loss
from redbolt._locks.sessions.lock_algorithms import SessionLock
from redbolt._locks.sql.driver_protocols import (
    AlchemyResult,
    Cursor,
    is_alchemy_session,
    is_asyncpg,
    is_db_api,
    is_in_transaction,
    is_pool,
)
from redbolt._locks.sql.framework_protocols import is_django
from redbolt._locks.sql.pinned_rows import Transaction, record_pin
from redbolt._locks.sql.row import RowGrant
from redbolt.errors import LockError, LockLost, LockNotOwned, NodesUnavailable, quoted

__all__ = ["call_and_await", "call_sync", "verify_calls"]

type DriverCaller = Callable[[Callable[[], object]], object]
"""`call_sync` or `call_and_await`: calls a method of the user's driver, which may return an awaitable."""

_NOT_VISIBLE_MESSAGE: Final = (
    "the transaction does not see the lock: begin the transaction after acquiring the lock, and in the same"
    " database as the lock"
)
_NO_TRANSACTION_MESSAGE: Final = "verify() protects nothing in autocommit mode: call it inside a transaction"


class _Reply(NamedTuple):
    """A statement's first row (or None), and the driver connection on which the statement ran."""

    row: Any  # a sequence or a mapping, depending on the driver's configuration
    driver: object
    framework: str = ""


def verify_calls(lock: SessionLock, connection: object, call_driver: DriverCaller) -> CallGenerator:
    """Implement `redbolt.sql.Lock.verify` for both threads and tasks."""
    grant = lock._last_grant()
    if not isinstance(grant, RowGrant):
        raise LockNotOwned(
            f"cannot verify lock {quoted(lock.name)}: the caller does not hold it", lock._server_key
        )

    reply = _Reply(None, None)
    failure: Exception | None = None
    if grant.held:
        statement = grant.row.database.table.verify_statement(grant.row.id, grant.fence)
        try:
            reply = yield from _execute(connection, statement, call_driver)
        except TypeError:
            raise
        except Exception as error:
            # Under REPEATABLE READ, PostgreSQL reports a conflict if the lock has a new holder.
            failure = error

    if reply.row is None:
        with suppress(NodesUnavailable):
            yield partial(lock._call_blocking, partial(lock._is_owned, grant))
        if failure is not None and grant.held:
            raise failure
        reason = grant.reason or _NOT_VISIBLE_MESSAGE
        message = log_loss(grant, f"lock {quoted(lock.name)} cannot be verified: {reason}")
        raise LockLost(message, grant.name) from failure

    yield from _require_transaction(connection, reply.driver, call_driver)
    transaction = Transaction(_reference_to(reply.driver), _scalar_value(reply.row), reply.framework)
    record_pin(lock._current_caller(), lock._lock_identity, grant, transaction)


def _require_transaction(connection: object, driver: object, call_driver: DriverCaller) -> CallGenerator:
    """Raise `LockError` unless the statement has left a transaction open."""
    is_open = is_in_transaction(driver)
    if is_open is False:
        raise LockError(_NO_TRANSACTION_MESSAGE)

    if is_open is None:  # the driver cannot tell, so try a savepoint, which lasts only inside a transaction
        try:
            for statement in ("SAVEPOINT redbolt_verify", "RELEASE SAVEPOINT redbolt_verify"):
                yield from _execute(connection, statement, call_driver, has_rows=False)
        except Exception as error:
            raise LockError(_NO_TRANSACTION_MESSAGE) from error


def _execute(
    connection: object, statement: str, call_driver: DriverCaller, has_rows: bool = True
) -> CallGenerator:
    """Run a statement on the user's connection, and return its `_Reply`."""
    if is_pool(connection):
        raise TypeError(
            f"verify() needs the connection or session of a transaction, not {type(connection).__name__}:"
            " a pool commits each statement at once, so it would protect nothing"
        )

    if is_asyncpg(connection):
        row = yield partial(call_driver, partial(connection.fetchrow, statement))
        return _Reply(row, connection)

    if is_db_api(connection):
        cursor: Cursor = yield partial(call_driver, connection.cursor)
        yield partial(call_driver, partial(cursor.execute, statement))
        row = (yield partial(call_driver, cursor.fetchone)) if has_rows else None
        yield partial(call_driver, cursor.close)
        return (
            _Reply(row, connection.connection, "django") if is_django(connection) else _Reply(row, connection)
        )

    if is_alchemy_session(connection) and (sqlalchemy := sys.modules.get("sqlalchemy")):
        # Escape colons, which SQLAlchemy would read as the start of a bind parameter.
        text = sqlalchemy.text(statement.replace(":", r"\:"))
        result: AlchemyResult = yield partial(call_driver, partial(connection.execute, text))
        row = result.first() if has_rows else None
        return _Reply(row, result.connection.connection.driver_connection, "sqlalchemy")

    raise TypeError(
        f"verify() needs the connection or session of a transaction, not {type(connection).__name__}"
    )


def _scalar_value(row: Any) -> int:
    """Return the number in a single-column row, or 0 if the user's row factory hides it."""
    if isinstance(row, int):
        return row
    with suppress(TypeError, ValueError):
        [value] = row.values() if hasattr(row, "values") else row
        return int(value)
    return 0


def _reference_to(driver: object) -> Callable[[], object]:
    """Return a weak reference if possible, so that dropping the connection still ends its transaction."""
    try:
        return weakref.ref(driver)
    except TypeError:
        return lambda: driver


def call_sync(call: Callable[[], object]) -> object:
    """Call a method of a synchronous driver."""
    result = call()
    if inspect.isawaitable(result):
        getattr(result, "close", bool)()
        raise TypeError("this connection is for asyncio: use a lock from redbolt.asyncio.sql")
    return result


async def call_and_await(call: Callable[[], object]) -> object:
    """Call a driver method, and await the result if necessary."""
    result = call()
    return await result if inspect.isawaitable(result) else result
