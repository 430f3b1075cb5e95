"""Executes statements on MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from socket import socket
from typing import Any, Final, Protocol

import pymysql
from pymysql.constants.COMMAND import COM_QUERY

from redbolt._base import greenlets
from redbolt._base.clock import now_ns
from redbolt._base.system import select
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sql.dialect import (
    Connector,
    Rows,
    Values,
)
from redbolt._locks.sql.mysql.connector import open_connection
from redbolt._locks.sql.mysql.errors import STANDBY_MESSAGE, translate_error
from redbolt._locks.sql.mysql.statements import IS_WRITABLE
from redbolt.errors import SetupError

__all__ = ["Connection"]


_SETUP_TIMEOUT_NS: Final = 10_000_000_000
# After a write that changed nothing, recheck whether the server is read-only, but at most this often.
_READ_ONLY_CHECK_INTERVAL_NS: Final = 1_000_000_000

# The session settings that the statements rely on. Set autocommit explicitly: PyMySQL trusts the value in the
# server's greeting, but init_connect runs later and may change it.
_AUTOCOMMIT: Final = "autocommit = 1"
_SETTINGS: Final = (
    # A statement can only be cancelled through another connection. So use server-side timeouts, which also
    # work if this process dies.
    "lock_wait_timeout = 1, innodb_lock_wait_timeout = 1",
    "sql_mode = 'STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION'",
    "sql_safe_updates = 0, sql_big_selects = 1, sql_select_limit = 18446744073709551615",
)
_READ_SERVER_STATE: Final = f"SELECT {IS_WRITABLE}, @@log_bin AND @@binlog_format = 'STATEMENT'"
_FIND_RUNNING_STATEMENT: Final = (
    "SELECT 1 FROM information_schema.processlist"
    " WHERE id = %(session)s AND id <> CONNECTION_ID() AND LOCATE('redbolt_locks', info)"
)


class _Result(Protocol):
    rows: tuple[tuple[Any, ...], ...] | None
    insert_id: int


class _PyMySqlConnection(Protocol):
    """The PyMySQL internals used here. With the public methods, a late reply would close the connection."""

    _sock: socket
    _result: _Result
    _read_timeout: float
    _write_timeout: float

    def _execute_command(self, command: int, text: str, /) -> None: ...

    def _read_query_result(self) -> int: ...

    def thread_id(self) -> int: ...

    def close(self) -> None: ...


class Connection:
    """A MySQL connection that implements `redbolt._locks.sql.managed_connection.Session`.

    If ``connector`` is given, it opens the connection through Django or SQLAlchemy.
    """

    server_timeout_ns = 1_000_000_000

    def __init__(self, settings: Mapping[str, Any], connector: Connector | None = None) -> None:
        self._driver_connection: _PyMySqlConnection = open_connection(settings, connector)
        self._driver_connection._write_timeout = 1.0
        self.id = self._driver_connection.thread_id()
        self.is_busy = False
        self._poll = greenlets.poll()
        self._poll.register(self._driver_connection._sock.fileno(), select.POLLIN)

        self._read_only_checked_ns = 0
        # Whether to suspect a read-only server if the outstanding statement changes nothing.
        self._may_be_read_only = False
        self._has_statement_replication = False
        try:
            until_ns = now_ns() + _SETUP_TIMEOUT_NS
            self._set_up_session(until_ns)
            self._check_server(until_ns)
        except BaseException:
            self.close()
            raise

    def _set_up_session(self, until_ns: int) -> None:
        try:
            self.run(f"SET SESSION {', '.join((_AUTOCOMMIT, *_SETTINGS))}", {}, until_ns)
        except SetupError:  # a proxy may not know some of the settings
            self.run(f"SET SESSION {_AUTOCOMMIT}", {}, until_ns)
            for setting in _SETTINGS:
                with suppress(SetupError):
                    self.run(f"SET SESSION {setting}", {}, until_ns)

    def _check_server(self, until_ns: int) -> None:
        self._read_only_checked_ns = now_ns()
        [(is_writable, self._has_statement_replication)] = self.run(_READ_SERVER_STATE, {}, until_ns)
        if not is_writable:
            raise SetupError(STANDBY_MESSAGE)

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        self.send(statement, values)
        return self.receive(until_ns)

    def send(self, statement: str, values: Values) -> None:
        # With statement-based replication, the read_only check would make a read-only replica skip the write.
        if self._has_statement_replication and statement is not _READ_SERVER_STATE:
            statement = statement.replace(IS_WRITABLE, "TRUE")
        # Skip the read-only check for an acquire's UPDATE, which contains GREATEST. For a new lock name, that
        # UPDATE always changes nothing, and an INSERT follows anyway.
        self._may_be_read_only = IS_WRITABLE in statement and "GREATEST" not in statement
        text = statement % {name: _sql_literal(value) for name, value in values.items()}
        self.is_busy = True
        try:
            self._driver_connection._execute_command(COM_QUERY, text)
        except (pymysql.Error, OSError) as error:
            self.is_busy = False
            raise translate_error(error) from error

    def wait(self, until_ns: int) -> bool:
        return bool(self._poll.poll(max(0, until_ns - now_ns()) / 1e6))

    def receive(self, until_ns: int) -> Rows:
        if not self.wait(until_ns):
            raise Unavailable("no reply in time")

        self.is_busy = False
        self._driver_connection._read_timeout = max(0.001, (until_ns - now_ns()) / 1e9)
        try:
            count = self._driver_connection._read_query_result()
        except (pymysql.Error, OSError) as error:
            raise translate_error(error) from error

        result = self._driver_connection._result
        if result.rows is not None:
            return list(result.rows)
        if (
            not count
            and self._may_be_read_only
            and now_ns() > self._read_only_checked_ns + _READ_ONLY_CHECK_INTERVAL_NS
        ):
            self._check_server(max(until_ns, now_ns() + _READ_ONLY_CHECK_INTERVAL_NS))
        return [(result.insert_id,)] * count  # LAST_INSERT_ID() has stored the fencing token in insert_id

    def cancel(self, until_ns: int) -> None:
        """Do nothing: the server times out the statement by itself."""

    def end_statement(self, until_ns: int) -> None:
        self.receive(until_ns)

    def has_input(self) -> bool:
        return bool(self._poll.poll(0))

    def blocks_maintenance(self, until_ns: int) -> bool:
        return False  # on MySQL, statements such as DROP DATABASE do not wait for idle connections

    def is_running(self, session_id: int, until_ns: int) -> bool:
        return bool(self.run(_FIND_RUNNING_STATEMENT, {"session": session_id}, until_ns))

    def stop(self, session_id: int, until_ns: int) -> None:
        self.run("KILL QUERY %(session)s", {"session": session_id}, until_ns)

    def close(self) -> None:
        with suppress(pymysql.Error):  # the connection may already be closed
            self._driver_connection.close()


def _sql_literal(value: bytes | int | None) -> str | int:
    """Format a value as an SQL literal, since PyMySQL has no server-side parameters.

    Hexadecimal literals are safe in any character set.
    """
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return "NULL" if value is None else int(value)
