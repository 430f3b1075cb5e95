"""Statements on PostgreSQL, by psycopg's binding of libpq. Its cursors would wait without a limit."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import psycopg

from redbolt._base.clock import now_ns
from redbolt._base.system import select
from redbolt._sessions.backend import Unavailable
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

_BYTEA: Final = 17  # the OIDs of the two types
_BIGINT: Final = 20
_FAILED: Final = int(psycopg.pq.ExecStatus.FATAL_ERROR)
_NO_TABLE: Final = "42P01"
_READ_ONLY: Final = "25006"
_CONFLICTS: Final = ("40", "55P03", "23505", "42P07", "42710")  # the last three: the table was just created
_OUTAGES: Final = ("08", "53", "57", "58")


@lru_cache(64)
def _numbered(statement: str) -> tuple[bytes, list[str]]:
    """A statement with libpq's parameters, and their names in order."""
    names = sorted(set(re.findall(r"%\((\w+)\)s", statement)))
    return (statement % {name: f"${at}" for at, name in enumerate(names, 1)}).encode(), names


class Connection:
    """See `redbolt._sql.dialect.Connection`. ``borrow`` returns a connection of an SQLAlchemy engine."""

    def __init__(self, settings: Mapping[str, Any], borrow: Borrow | None = None) -> None:
        self._opened = log_in(settings, borrow)
        self._link = self._opened.pgconn
        self._poll = select.poll()
        self._poll.register(self._link.socket, select.POLLIN)

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        text, names = _numbered(statement)
        given = [values[name] for name in names]
        data = [one.to_bytes(8, signed=True) if isinstance(one, int) else one for one in given]
        types = [_BIGINT if isinstance(one, int) else _BYTEA for one in given]

        link = self._link
        results: list[PGresult] = []
        try:
            link.send_query_params(text, data, types, [1] * len(data), 1)
            while True:
                while (is_unsent := link.flush()) or link.is_busy():
                    if (left := (until_ns - now_ns()) / 1e6) <= 0:
                        raise Unavailable("no reply in time")
                    self._poll.poll(1 if is_unsent else left)
                    link.consume_input()
                if (result := link.get_result()) is None:
                    return _rows(results[-1])  # an error of the commit follows the rows
                results.append(result)
        except psycopg.Error as error:
            raise Unavailable(str(error).partition("\n")[0]) from error

    def close(self) -> None:
        self._opened.close()


def _error_of(result: PGresult) -> Exception:
    code = (result.error_field(psycopg.pq.DiagnosticField.SQLSTATE) or b"08").decode()
    text = result.error_message.decode(errors="replace").partition("\n")[0]
    if code == _NO_TABLE:
        return NoTable()
    if code == _READ_ONLY:
        return SetupError(f"it is a standby or read-only, and locks need the primary ({text})")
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
