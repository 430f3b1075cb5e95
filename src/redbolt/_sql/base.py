"""The arguments of the locks on a database, and their check in a user's transaction."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias, Unpack

from redbolt._base.arguments import Seconds, lease_ms
from redbolt._base.connected import Connected, one_server, prefix_for
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._clients.client_types import DatabaseClient
from redbolt._holders.calls import Calls
from redbolt._profile.keywords import SessionKeywords
from redbolt._sessions.base import SessionBase
from redbolt._sessions.holding import SessionLock
from redbolt._sql.address import read_address
from redbolt._sql.database import database_at
from redbolt._sql.drivers import (
    AlchemyResult,
    Cursor,
    is_alchemy_session,
    is_asyncpg,
    is_db_api,
    is_in_transaction,
)
from redbolt._sql.frameworks import is_django
from redbolt._sql.row import Row
from redbolt.errors import LockError, LockLost, LockNotOwned, NodesUnavailable, quoted

__all__ = ["SqlBase", "call_and_await", "call_now"]

Finish: TypeAlias = Callable[[Callable[[], object]], object]
"""`call_now` or `call_and_await`: makes a call of the user's driver, which may return an awaitable."""

_LEASE: Final = 30.0  # seconds
_UNSEEN: Final = "the transaction does not see it: begin that inside the lock, and in the lock's database"


class SqlBase(SessionLock):
    """A lock on PostgreSQL or MySQL. Its fence is the server's time in microseconds, or the last one + 1."""

    _lifetime_hint = (
        "a lock on a database is renewed until its release, so it has no {what}: max_hold sets a limit"
    )

    @lists_options(SessionBase)
    @constructor_of("Lock")
    def __init__(
        self,
        database: str | DatabaseClient | Connected,
        name: str | bytes,
        timeout: Seconds | None = None,
        **options: Unpack[SessionKeywords],
    ) -> None:
        self._address = read_address(one_server(database))
        self._hosts = self._address.shown
        self._product_name = self._address.dialect.PRODUCT

        options["prefix"] = prefix_for(database, options.get("prefix", ""))
        super().__init__(name, _LEASE if timeout is None else lease_ms(timeout, 0.01) / 1000, **options)

    @property
    def _session_backend(self) -> Row:
        return Row(database_at(self._address), self._server_key, self.timeout)

    @property
    def _lock_identity(self) -> tuple[str, bytes]:
        return self._address.table, self._server_key

    def _verify_calls(self, connection: object, finish: Finish) -> Calls:
        """Check in the user's transaction that the lock is held, and keep successors out until it ends."""
        grant = self._last_grant()
        row = self._session_backend
        if grant is None:
            raise LockNotOwned(
                f"cannot verify lock {quoted(self.name)}: the caller does not hold it", self._server_key
            )

        found = None
        failure: Exception | None = None
        if grant.held:
            try:
                statement = row.statements.verify.format(id=row.id.hex(), fence=grant.fence)
                found, driver = yield from _select(connection, statement, finish)
            except TypeError:
                raise
            except Exception as error:  # under REPEATABLE READ, PostgreSQL reports a successor as a conflict
                failure = error

        if found is None:
            with suppress(NodesUnavailable):
                yield partial(self._call_blocking, partial(self._is_owned, grant))
            if failure is not None and grant.held:
                raise failure
            reason = grant.reason or _UNSEEN
            raise LockLost(
                f"lock {quoted(self.name)} cannot be verified: {reason}", self._server_key
            ) from failure

        if not is_in_transaction(driver):
            raise LockError("verify() protects nothing in autocommit mode: call it inside a transaction")


def _select(connection: object, statement: str, finish: Finish) -> Calls:
    """The first row of a statement, and the connection of the driver on which it has run."""
    if is_asyncpg(connection):
        row = yield partial(finish, partial(connection.fetchrow, statement))
        return row, connection

    if is_db_api(connection):
        cursor: Cursor = yield partial(finish, connection.cursor)
        yield partial(finish, partial(cursor.execute, statement))
        row = yield partial(finish, cursor.fetchone)
        yield partial(finish, cursor.close)
        return row, connection.connection if is_django(connection) else connection

    if is_alchemy_session(connection) and (sqlalchemy := sys.modules.get("sqlalchemy")):
        result: AlchemyResult = yield partial(finish, partial(connection.execute, sqlalchemy.text(statement)))
        return result.first(), result.connection.connection.driver_connection

    raise TypeError(
        f"verify() needs the connection or session of a transaction, not {type(connection).__name__}"
    )


def call_now(call: Callable[[], object]) -> object:
    """Make a call of a driver for threads."""
    result = call()
    if inspect.isawaitable(result):
        getattr(result, "close", bool)()
        raise TypeError("this connection is for asyncio: use a lock of redbolt.asyncio.sql")
    return result


async def call_and_await(call: Callable[[], object]) -> object:
    """Make a call of any driver."""
    result = call()
    return await result if inspect.isawaitable(result) else result
