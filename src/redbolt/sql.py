"""Locks on PostgreSQL, MySQL and MariaDB, for threads. Needs the extra ``postgresql`` or ``mysql``.

    lock = redbolt.sql.Lock("postgresql://shop@host/shop", "order:17")
    with lock:
        ...

A lock is a lease in a row of the table ``redbolt_locks``. It is renewed while it is held, and is tied to no
connection, so it also works behind PgBouncer.
"""

from __future__ import annotations

from typing import Any, ClassVar, Generic, TypeVar, Unpack, cast

from redbolt._base.arguments import Seconds
from redbolt._base.signatures import lists_options
from redbolt._clients.client_types import DatabaseClient
from redbolt._holders.calls import make_calls
from redbolt._profile.keywords import SqlConnectKeywords, SqlKeywords
from redbolt._sessions.holding import hold_count
from redbolt._sessions.servers import SessionServers
from redbolt._sessions.threads import Lost, ThreadLock, ThreadMultiLock
from redbolt._sql.base import SqlBase
from redbolt._sql.verify import call_now, verify_calls

__all__ = ["Lock", "Lost", "MultiLock", "ReentrantLock", "Servers", "connect"]


class Lock(SqlBase, ThreadLock):
    """A mutual exclusion lock in a database.

    Args:
        database: a ``postgresql://`` or ``mysql://`` URL, a connection of Django or an engine of SQLAlchemy.
            Only their settings are used: redbolt has two connections of its own.
        name: the name of the lock.
        timeout: the length of the lease in seconds: the lock stays held this long if the process dies. Unlike
            on Redis, the lease is always renewed until the release. None (the default): 30.
        schema: the schema of the table ``redbolt_locks``; on MySQL, its database. It must exist. None (the
            default): the ``?schema=`` of the URL, or else the schema in which the database user finds the
            table.
        blocking, blocking_timeout, prefix, thread_local, max_hold, on_lost: as for `redbolt.Lock`.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
    """

    def verify(self, connection: Any) -> None:
        """Check that the lock is still held, and keep the next holder out until your transaction ends.

        Call this as the last step before the commit.

        If the transaction is still open after the lock is released, the same thread may acquire the lock
        again. Other callers wait for the transaction to end, and get `LockTimeout` after the length of a
        lease.

        Args:
            connection: the connection that runs the transaction, in the lock's database: a connection of
                Django or of a driver, or a connection or session of SQLAlchemy.

        Raises:
            LockLost: the lock is lost, so the transaction must be rolled back.
            LockError: the caller does not hold the lock, or there is no transaction.
            TypeError: ``connection`` is a pool, an engine, or something else that cannot have a transaction.
        """
        make_calls(verify_calls(self, connection, call_now))


class ReentrantLock(Lock):
    """A `Lock` that the thread that holds it may acquire again, through any object with the same name."""

    _is_reentrant = True
    hold_count = hold_count


class MultiLock(ThreadMultiLock[Lock]):
    """Several locks at once, or none of them. They are acquired in the order of their names."""

    __slots__ = ()

    _member_type = Lock

    def verify(self, connection: Any) -> None:
        """Call `Lock.verify` for each lock."""
        for lock in self.locks:
            lock.verify(connection)


_Lock = TypeVar("_Lock")
_Reentrant = TypeVar("_Reentrant")
_Multi = TypeVar("_Multi")


class Servers(SessionServers[_Multi], Generic[_Lock, _Reentrant, _Multi]):
    """Creates locks in the same database; see `redbolt.connect`. Methods take their class's arguments."""

    _types: ClassVar[dict[str, Any]] = {"Lock": Lock, "ReentrantLock": ReentrantLock, "MultiLock": MultiLock}
    _offers = "on a database there are lock, reentrant_lock and multi_lock"

    @lists_options(Lock)
    def lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[SqlKeywords]
    ) -> _Lock:
        """A `Lock`."""
        return cast(_Lock, self._make("Lock", timeout, options, name))

    @lists_options(Lock)
    def reentrant_lock(
        self, name: str | bytes, timeout: Seconds | None = None, **options: Unpack[SqlKeywords]
    ) -> _Reentrant:
        """A `ReentrantLock`."""
        return cast(_Reentrant, self._make("ReentrantLock", timeout, options, name))


@lists_options(Lock)
def connect(
    database: str | DatabaseClient, **options: Unpack[SqlConnectKeywords]
) -> Servers[Lock, ReentrantLock, MultiLock]:
    """Return an object that creates locks in this database. `redbolt.connect` calls this for a database."""
    Lock(database, "name", **options)  # reject invalid arguments early
    return Servers(database, options)
