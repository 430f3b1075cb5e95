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
from redbolt._sessions.backend import NoEffect, Unavailable
from redbolt._sql.dialect import (
    Borrow,
    Conflict,
    NoTable,
    Rows,
    Values,
)
from redbolt._sql.postgresql.login import log_in
from redbolt.errors import SetupError

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

__all__ = ["Connection"]

_BYTEA: Final = 17  # the type OIDs of bytea and bigint
_BIGINT: Final = 20
_FAILED: Final = int(psycopg.pq.ExecStatus.FATAL_ERROR)
_NO_TABLE: Final = "42P01"
_READ_ONLY: Final = "25006"
# The SQLSTATE prefixes of conflicts that can be retried. The last three mean that another session has just
# created the table.
_CONFLICTS: Final = ("40", "55P03", "23505", "42P07", "42710")
_OUTAGES: Final = ("08", "53", "57", "58")
_CANCELLED: Final = "57014"
# Resend cancel requests at this interval: one that arrives before its statement is ignored.
_CANCEL_RETRY_INTERVAL_NS: Final = 500_000_000
_RUNNING: Final = (
    "FROM pg_catalog.pg_stat_activity WHERE pid = %(session)s AND pid <> pg_backend_pid()"
    " AND state = 'active' AND strpos(query, 'redbolt_locks') > 0"
)
# Dropping, renaming, moving or copying a database locks it, and then waits 5 s for its sessions to end.
_MAINTENANCE: Final = (
    "SELECT 1 FROM pg_catalog.pg_locks JOIN pg_catalog.pg_database AS own"
    " ON classid = own.tableoid AND objid = own.oid WHERE datname = current_database()"
    " AND locktype = 'object' AND mode IN ('ShareLock', 'AccessExclusiveLock')"
)


@lru_cache(64)
def _numbered(statement: str) -> tuple[bytes, list[str]]:
    """Convert named placeholders to libpq's $n form. Return the statement, and the names in order."""
    names = sorted(set(re.findall(r"%\((\w+)\)s", statement)))
    return (statement % {name: f"${at}" for at, name in enumerate(names, 1)}).encode(), names


class Connection:
    """A PostgreSQL connection that implements `redbolt._sql.link.Session`.

    If ``borrow`` is given, it opens the connection through Django or SQLAlchemy.
    """

    # No server-side timeout is set. It would be session state, which a pooler leaks to other clients.
    server_timeout_ns = 0

    def __init__(self, settings: Mapping[str, Any], borrow: Borrow | None = None) -> None:
        self._opened = log_in(settings, borrow)
        self._link = self._opened.pgconn
        self.id = self._link.backend_pid
        self.is_busy = False
        self._results: list[PGresult] = []
        # Warnings that the outstanding statement may not have reached the standby.
        self._doubts: list[str] = []
        self._opened.add_notice_handler(partial(_note_doubt, self._doubts))
        self._poll = greenlets.poll()
        self._poll.register(self._link.socket, select.POLLIN)

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        self.send(statement, values)
        return self.receive(until_ns)

    def send(self, statement: str, values: Values) -> None:
        text, names = _numbered(statement)
        given = [values[name] for name in names]
        data = [one.to_bytes(8, signed=True) if isinstance(one, int) else one for one in given]
        types = [_BIGINT if isinstance(one, int) else _BYTEA for one in given]

        self.is_busy = True
        self._doubts.clear()
        try:
            self._link.send_query_params(text, data, types, [1] * len(data), 1)
        except psycopg.Error as error:
            raise self._broken(error) from error

    def wait(self, until_ns: int) -> bool:
        link = self._link
        try:
            while self.is_busy:
                while (is_unsent := link.flush()) or link.is_busy():
                    left = max(0, until_ns - now_ns()) / 1e6
                    if not self._poll.poll(min(1, left) if is_unsent else left) and not left:
                        return False
                    link.consume_input()

                if (result := link.get_result()) is None:
                    self.is_busy = False
                else:
                    self._results.append(result)
        except psycopg.Error as error:
            raise self._broken(error) from error
        return True

    def receive(self, until_ns: int) -> Rows:
        rows = self._receive(until_ns)
        if self._doubts:
            raise Unavailable(self._doubts[0])
        return rows

    def _receive(self, until_ns: int) -> Rows:
        if not self.wait(until_ns):
            raise Unavailable("no reply in time")

        results, self._results = self._results, []
        if not results:
            raise Unavailable("the reply was lost")  # an interrupt discarded it
        return _rows(results[-1])  # use the last result, since a commit error arrives after the rows

    def _broken(self, error: psycopg.Error) -> Unavailable:
        self.is_busy = False
        return Unavailable(str(error).partition("\n")[0])

    def cancel(self, until_ns: int) -> None:
        if psycopg.capabilities.has_cancel_safe():  # before libpq 17, cancelling has no timeout
            with suppress(psycopg.Error):
                self._request_cancel(until_ns)

    def _request_cancel(self, until_ns: int) -> None:
        self._opened.cancel_safe(timeout=max(0.001, (until_ns - now_ns()) / 1e9))

    def end_statement(self, until_ns: int) -> None:
        while self.is_busy and now_ns() < until_ns:
            # Let errors propagate: a failed cancel request may still hit a later statement.
            self._request_cancel(until_ns)
            self.wait(min(until_ns, now_ns() + _CANCEL_RETRY_INTERVAL_NS))
        self._receive(until_ns)

    def has_input(self) -> bool:
        return bool(self._poll.poll(0))

    def blocks_maintenance(self, until_ns: int) -> bool:
        return bool(self.run(_MAINTENANCE, {}, until_ns))

    def is_running(self, session_id: int, until_ns: int) -> bool:
        return bool(self.run(f"SELECT count(*) {_RUNNING}", {"session": session_id}, until_ns)[0][0])

    def stop(self, session_id: int, until_ns: int) -> None:
        self.run(f"SELECT count(pg_cancel_backend(pid)) {_RUNNING}", {"session": session_id}, until_ns)

    def close(self) -> None:
        self._opened.close()


def _note_doubt(doubts: list[str], notice: Diagnostic) -> None:
    """Record the warning that a commit's wait for the standby was cancelled.

    Such a commit still succeeds. The warning's text is localised, so match its source function instead.
    """
    if notice.source_function == "SyncRepWaitForLSN":
        doubts.append(notice.message_primary or "")


def _error_of(result: PGresult) -> Exception:
    code = (result.error_field(psycopg.pq.DiagnosticField.SQLSTATE) or b"08").decode()
    text = result.error_message.decode(errors="replace").partition("\n")[0]
    if code == _NO_TABLE:
        return NoTable()
    if code == _READ_ONLY:
        return SetupError(f"it is a standby or read-only, and locks need the primary ({text})")
    if code == _CANCELLED:
        return NoEffect(text)
    if code.startswith(_CONFLICTS):
        return Conflict(text)
    return Unavailable(text) if code.startswith(_OUTAGES) else SetupError(text)


def _rows(result: PGresult) -> Rows:
    if result.status == _FAILED:
        raise _error_of(result)

    def value(row: int, column: int) -> bytes | int:
        data = bytes(result.get_value(row, column) or b"")  # no column can be NULL
        return int.from_bytes(data, signed=True) if result.ftype(column) == _BIGINT else data

    return [tuple(value(row, at) for at in range(result.nfields)) for row in range(result.ntuples)]
