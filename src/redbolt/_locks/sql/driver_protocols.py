"""Protocols for the driver and SQLAlchemy objects that ``verify()`` uses. No driver is imported here.

The objects are recognized with ``hasattr``, since ``isinstance`` does not see through a proxy such as
Django's. A method whose result is typed ``object`` may return an awaitable.
"""

from __future__ import annotations

from typing import Final, Protocol, TypeGuard

from redbolt._locks.sql.framework_protocols import AlchemyPooledConnection

__all__ = [
    "AlchemyResult",
    "Cursor",
    "is_alchemy_session",
    "is_asyncpg",
    "is_db_api",
    "is_in_transaction",
    "is_pool",
]

# ---- drivers ----


class Cursor(Protocol):
    """A DB-API cursor, or its asyncio counterpart."""

    def execute(self, statement: str, /) -> object: ...

    def fetchone(self) -> object: ...

    def close(self) -> object: ...


class DbApiConnection(Protocol):
    """A DB-API connection, or its asyncio counterpart."""

    def cursor(self) -> object:
        """Return a `Cursor`."""


class AsyncpgConnection(Protocol):
    """An asyncpg connection, which does not follow the DB-API."""

    def fetchrow(self, statement: str, /) -> object: ...


def is_db_api(obj: object) -> TypeGuard[DbApiConnection]:
    return hasattr(obj, "cursor")


def is_asyncpg(obj: object) -> TypeGuard[AsyncpgConnection]:
    return hasattr(obj, "fetchrow")


def is_pool(obj: object) -> bool:
    """Return whether the object is a connection pool. Some pools also have a connection's methods."""
    return hasattr(obj, "acquire") and hasattr(obj, "release")


# The values that libpq's PQtransactionStatus returns for an idle and for a closed connection.
_PQTRANS_IDLE: Final = 0
_PQTRANS_UNKNOWN: Final = 4


def is_in_transaction(driver: object) -> bool | None:
    """Return whether a driver connection is in a transaction after a statement, or None if unknown."""
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return bool(driver.is_in_transaction())
    # This is a MySQL driver. BEGIN sets the lowest bit of `server_status`.
    if hasattr(driver, "get_autocommit"):
        return not driver.get_autocommit() or bool(getattr(driver, "server_status", 0) & 1)

    info: object = getattr(driver, "info", None)
    if hasattr(info, "transaction_status"):  # psycopg
        return info.transaction_status not in (_PQTRANS_IDLE, _PQTRANS_UNKNOWN)

    in_transaction: object = getattr(driver, "in_transaction", None)
    if isinstance(in_transaction, bool):
        return in_transaction
    return True if getattr(driver, "autocommit", None) is False else None


# ---- SQLAlchemy ----


class AlchemyConnection(Protocol):
    connection: AlchemyPooledConnection


class AlchemyResult(Protocol):
    connection: AlchemyConnection

    def first(self) -> object: ...


class AlchemySession(Protocol):
    """An SQLAlchemy session or connection, synchronous or asynchronous."""

    def execute(self, statement: object, /) -> object:
        """Return an `AlchemyResult`."""


def is_alchemy_session(obj: object) -> TypeGuard[AlchemySession]:
    return hasattr(obj, "scalar")
