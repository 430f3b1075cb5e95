"""What is used of the objects of drivers and SQLAlchemy to verify a lock. None is imported here.

They are recognized by ``hasattr``, since ``isinstance`` does not look through a proxy such as Django's. A
method whose result is typed ``object`` may return an awaitable.
"""

from __future__ import annotations

from typing import Final, Protocol, TypeGuard

from redbolt._sql.frameworks import AlchemyPooledConnection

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
    """A cursor of the Python Database API, or its counterpart for asyncio."""

    def execute(self, statement: str, /) -> object: ...

    def fetchone(self) -> object: ...

    def close(self) -> object: ...


class DbApiConnection(Protocol):
    """A connection of the Python Database API, or its counterpart for asyncio."""

    def cursor(self) -> object:
        """A `Cursor`."""


class AsyncpgConnection(Protocol):
    """A connection of asyncpg, which has an API of its own."""

    def fetchrow(self, statement: str, /) -> object: ...


def is_db_api(given: object) -> TypeGuard[DbApiConnection]:
    return hasattr(given, "cursor")


def is_asyncpg(given: object) -> TypeGuard[AsyncpgConnection]:
    return hasattr(given, "fetchrow")


def is_pool(given: object) -> bool:
    """Whether it lends connections. Some pools also have the methods of one."""
    return hasattr(given, "acquire") and hasattr(given, "release")


_IDLE: Final = 0  # two values of libpq's PQtransactionStatus
_CLOSED: Final = 4


def is_in_transaction(driver: object) -> bool | None:
    """Whether a driver's connection is in a transaction after a statement; None if it does not tell."""
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return bool(driver.is_in_transaction())
    if hasattr(driver, "get_autocommit"):  # MySQL; the lowest bit is set by BEGIN
        return not driver.get_autocommit() or bool(getattr(driver, "server_status", 0) & 1)

    info: object = getattr(driver, "info", None)
    if hasattr(info, "transaction_status"):  # psycopg
        return info.transaction_status not in (_IDLE, _CLOSED)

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
    """A session or a connection, for threads or for asyncio."""

    def execute(self, statement: object, /) -> object:
        """An `AlchemyResult`."""


def is_alchemy_session(given: object) -> TypeGuard[AlchemySession]:
    return hasattr(given, "scalar")
