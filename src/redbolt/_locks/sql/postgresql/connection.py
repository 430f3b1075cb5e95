"""Executes statements on PostgreSQL through psycopg's libpq binding, since its cursors have no timeout."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final

import psycopg
from psycopg.errors import Diagnostic

from redbolt._base import greenlets
from redbolt._base.clock import now_ns
from redbolt._base.system import select
from redbolt._locks.sessions.backend import NoEffect, Unavailable
from redbolt._locks.sql.dialect import (
    Conflict,
    Connector,
    MissingTable,
    Rows,
    Values,
)
from redbolt._locks.sql.postgresql.connector import open_connection
from redbolt.errors import SetupError

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

__all__ = ["Connection"]

_BYTEA: Final = 17  # the type OIDs of bytea and bigint
_BIGINT: Final = 20
_FATAL_ERROR_STATUS: Final = int(psycopg.pq.ExecStatus.FATAL_ERROR)
_MISSING_TABLE_CODE: Final = "42P01"
_READ_ONLY_CODE: Final = "25006"
# The SQLSTATE prefixes of conflicts that can be retried. The last three mean that another session has just
# created the table.
_CONFLICT_CODES: Final = ("40", "55P03", "23505", "42P07", "42710")
_OUTAGE_CODES: Final = ("08", "53", "57", "58")
_CANCELLED_CODE: Final = "57014"
# Resend cancel requests at this interval: one that arrives before its statement is ignored.
_CANCEL_RETRY_INTERVAL_NS: Final = 500_000_000
_FROM_RUNNING_STATEMENTS: Final = (
    "FROM pg_catalog.pg_stat_activity WHERE pid = %(session)s AND pid <> pg_backend_pid()"
    " AND state = 'active' AND strpos(query, 'redbolt_locks') > 0"
)
# Dropping, renaming, moving or copying a database locks it, and then waits 5 s for its sessions to end.
_FIND_MAINTENANCE_LOCK: Final = (
    "SELECT 1 FROM pg_catalog.pg_locks JOIN pg_catalog.pg_database AS own"
    " ON classid = own.tableoid AND objid = own.oid WHERE datname = current_database()"
    " AND locktype = 'object' AND mode IN ('ShareLock', 'AccessExclusiveLock')"
)


@lru_cache(64)
def _number_placeholders(statement: str) -> tuple[bytes, list[str]]:
    """Convert named placeholders to libpq's $n form. Return the statement, and the names in order."""
    names = sorted(set(re.findall(r"%\((\w+)\)s", statement)))
    return (statement % {name: f"${index}" for index, name in enumerate(names, 1)}).encode(), names


class Connection:
    """A PostgreSQL connection that implements `redbolt._locks.sql.managed_connection.Session`.

    If ``connector`` is given, it opens the connection through Django or SQLAlchemy.
    """

    # No server-side timeout is set. It would be session state, which a pooler leaks to other clients.
    server_timeout_ns = 0

    def __init__(self, settings: Mapping[str, Any], connector: Connector | None = None) -> None:
        self._driver_connection = open_connection(settings, connector)
        self._pgconn = self._driver_connection.pgconn
        self.id = self._pgconn.backend_pid
        self.is_busy = False
        self._results: list[PGresult] = []
        # Warnings that the outstanding statement may not have reached the standby.
        self._replication_warnings: list[str] = []
        self._driver_connection.add_notice_handler(
            partial(_record_replication_warning, self._replication_warnings)
        )
        self._poll = greenlets.poll()
        self._poll.register(self._pgconn.socket, select.POLLIN)

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        self.send(statement, values)
        return self.receive(until_ns)

    def send(self, statement: str, values: Values) -> None:
        text, names = _number_placeholders(statement)
        parameters = [values[name] for name in names]
        data = [value.to_bytes(8, signed=True) if isinstance(value, int) else value for value in parameters]
        types = [_BIGINT if isinstance(value, int) else _BYTEA for value in parameters]

        self.is_busy = True
        self._replication_warnings.clear()
        try:
            self._pgconn.send_query_params(text, data, types, [1] * len(data), 1)
        except psycopg.Error as error:
            raise self._connection_error(error) from error

    def wait(self, until_ns: int) -> bool:
        pgconn = self._pgconn
        try:
            while self.is_busy:
                while (is_unsent := pgconn.flush()) or pgconn.is_busy():
                    left = max(0, until_ns - now_ns()) / 1e6
                    if not self._poll.poll(min(1, left) if is_unsent else left) and not left:
                        return False
                    pgconn.consume_input()

                if (result := pgconn.get_result()) is None:
                    self.is_busy = False
                else:
                    self._results.append(result)
        except psycopg.Error as error:
            raise self._connection_error(error) from error
        return True

    def receive(self, until_ns: int) -> Rows:
        rows = self._receive(until_ns)
        if self._replication_warnings:
            raise Unavailable(self._replication_warnings[0])
        return rows

    def _receive(self, until_ns: int) -> Rows:
        if not self.wait(until_ns):
            raise Unavailable("no reply in time")

        results, self._results = self._results, []
        if not results:
            raise Unavailable("the reply was lost")  # an interrupt discarded it
        return _decode_rows(results[-1])  # use the last result, since a commit error arrives after the rows

    def _connection_error(self, error: psycopg.Error) -> Unavailable:
        self.is_busy = False
        return Unavailable(str(error).partition("\n")[0])

    def cancel(self, until_ns: int) -> None:
        if psycopg.capabilities.has_cancel_safe():  # before libpq 17, cancelling has no timeout
            with suppress(psycopg.Error):
                self._request_cancel(until_ns)

    def _request_cancel(self, until_ns: int) -> None:
        self._driver_connection.cancel_safe(timeout=max(0.001, (until_ns - now_ns()) / 1e9))

    def end_statement(self, until_ns: int) -> None:
        while self.is_busy and now_ns() < until_ns:
            # Let errors propagate: a failed cancel request may still hit a later statement.
            self._request_cancel(until_ns)
            self.wait(min(until_ns, now_ns() + _CANCEL_RETRY_INTERVAL_NS))
        self._receive(until_ns)

    def has_input(self) -> bool:
        return bool(self._poll.poll(0))

    def blocks_maintenance(self, until_ns: int) -> bool:
        return bool(self.run(_FIND_MAINTENANCE_LOCK, {}, until_ns))

    def is_running(self, session_id: int, until_ns: int) -> bool:
        return bool(
            self.run(f"SELECT count(*) {_FROM_RUNNING_STATEMENTS}", {"session": session_id}, until_ns)[0][0]
        )

    def stop(self, session_id: int, until_ns: int) -> None:
        self.run(
            f"SELECT count(pg_cancel_backend(pid)) {_FROM_RUNNING_STATEMENTS}",
            {"session": session_id},
            until_ns,
        )

    def close(self) -> None:
        self._driver_connection.close()


def _record_replication_warning(warnings: list[str], notice: Diagnostic) -> None:
    """Record the warning that a commit's wait for the standby was cancelled.

    Such a commit still succeeds. The warning's text is localised, so match its source function instead.
    """
    if notice.source_function == "SyncRepWaitForLSN":
        warnings.append(notice.message_primary or "")


def _error_of(result: PGresult) -> Exception:
    code = (result.error_field(psycopg.pq.DiagnosticField.SQLSTATE) or b"08").decode()
    text = result.error_message.decode(errors="replace").partition("\n")[0]
    if code == _MISSING_TABLE_CODE:
        return MissingTable()
    if code == _READ_ONLY_CODE:
        return SetupError(f"it is a standby or read-only, and locks need the primary ({text})")
    if code == _CANCELLED_CODE:
        return NoEffect(text)
    if code.startswith(_CONFLICT_CODES):
        return Conflict(text)
    return Unavailable(text) if code.startswith(_OUTAGE_CODES) else SetupError(text)


def _decode_rows(result: PGresult) -> Rows:
    if result.status == _FATAL_ERROR_STATUS:
        raise _error_of(result)

    def value(row: int, column: int) -> bytes | int:
        data = bytes(result.get_value(row, column) or b"")  # no column can be NULL
        return int.from_bytes(data, signed=True) if result.ftype(column) == _BIGINT else data

    return [tuple(value(row, index) for index in range(result.nfields)) for row in range(result.ntuples)]
