"""Sets a pooled connection aside for the first query of a SQLAlchemy transaction."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import Connection, Engine, Pool
from sqlalchemy.orm import SessionTransaction

__all__ = ["Reservation", "has_ended"]

_RESERVATION_ATTRIBUTE: Final = "_redbolt_reservation"


def has_ended(transaction: Any) -> bool:
    """Return whether a session has committed, rolled back or closed this transaction."""
    is_real = isinstance(transaction, SessionTransaction)  # a mock's transaction never ends
    return is_real and transaction.session.get_transaction() is not transaction


class Reservation:
    """The connection, if any, that is set aside for a transaction.

    ``session.connection()`` would fix the isolation level too early, and would look like a query to the check
    for ``REPEATABLE READ``. So the session gets this object in place of the engine when it connects.
    """

    def __init__(self, transaction: Any) -> None:
        self._transaction = transaction
        # A list, because another thread may close the session.
        self._reserved_connections: list[Connection] = []

    @classmethod
    def of(cls, transaction: Any) -> Reservation:
        """Return the transaction's reservation, which is empty until `reserve` is called."""
        return getattr(transaction, _RESERVATION_ATTRIBUTE, None) or cls(transaction)

    @property
    def pools(self) -> set[Pool]:
        """The pool of the reserved connection; empty if there is none."""
        return {connection.engine.pool for connection in self._reserved_connections.copy()}

    def reserve(self, engine: Engine) -> None:
        """Wait for a connection from the engine's pool, and set it aside."""
        self._store_connection(engine.connect())

    def connect(self) -> Connection:
        """Give the connection to the session."""
        return self._reserved_connections.pop()

    def cancel(self) -> None:
        """Return the connection to the pool, unless the session has taken it."""
        if (connection := self._pop_connection()) is not None:
            connection.close()

    def cancel_if_dead(self) -> None:
        """Drop the connection if the server has closed it since the pool's checks at the checkout."""
        if not any(map(_has_pre_ping_or_recycle, self.pools)):
            return
        if (connection := self._pop_connection()) is None:
            return

        is_alive = False
        try:
            is_alive = _is_alive(connection)
        finally:
            if is_alive:
                self._store_connection(connection)
            else:
                connection.invalidate()
                connection.close()

    def _pop_connection(self) -> Connection | None:
        try:
            return self._reserved_connections.pop()
        except IndexError:
            return None

    def _store_connection(self, connection: Connection) -> None:
        transaction = self._transaction
        if Reservation.of(transaction)._reserved_connections:  # a concurrent call was faster
            connection.close()
            return

        reservation = getattr(transaction, _RESERVATION_ATTRIBUTE, self)
        reservation._reserved_connections.append(connection)
        if not hasattr(transaction, _RESERVATION_ATTRIBUTE):
            self._connection_for_bind = transaction._connection_for_bind
            self._close = transaction.close
            transaction._connection_for_bind = self._use_reserved_connection
            transaction.close = self._close_transaction
            setattr(transaction, _RESERVATION_ATTRIBUTE, self)
        if has_ended(transaction):
            reservation.cancel()

    def _use_reserved_connection(self, bind: Any, *args: Any, **kwargs: Any) -> Any:
        if any(bind is connection.engine for connection in self._reserved_connections.copy()):
            bind = self
        elif bind.engine.pool in self.pools:
            self.cancel()  # a session must not wait for a pool from which it has a connection
        return self._connection_for_bind(bind, *args, **kwargs)

    def _close_transaction(self, *args: Any, **kwargs: Any) -> None:
        try:
            self._close(*args, **kwargs)
        finally:
            if has_ended(self._transaction):
                self.cancel()


def _has_pre_ping_or_recycle(pool: Pool) -> bool:
    """Return whether the pool has ``pool_pre_ping`` or ``pool_recycle``."""
    return bool(getattr(pool, "_pre_ping", False)) or getattr(pool, "_recycle", -1) > -1


def _is_alive(connection: Connection) -> bool:
    """Ping the server. A ping can also fail on a live connection, if a listener has begun a transaction."""
    driver_connection: Any = connection.connection.dbapi_connection
    try:
        return connection.dialect.do_ping(driver_connection)
    except connection.dialect.loaded_dbapi.Error as error:
        return not connection.dialect.is_disconnect(error, driver_connection, None)
    except Exception:
        return False
