"""PostgreSQL, by psycopg's binding of libpq. Its cursors would wait for a silent server without a limit."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from redbolt._base.clock import now_ns
from redbolt._base.extras import missing_extra
from redbolt._base.system import select
from redbolt._sessions.backend import Unavailable
from redbolt._sql.dialect import (
    ADD,
    COLUMNS,
    FREE,
    TAKE,
    Borrow,
    Conflict,
    NoTable,
    Rows,
    Settings,
    Statements,
    Values,
)
from redbolt.errors import SetupError

try:
    import psycopg
except ImportError:  # also if it finds no libpq
    raise missing_extra("a lock on PostgreSQL", "psycopg", '"psycopg[binary]"') from None

if TYPE_CHECKING:
    from psycopg.pq.abc import PGresult

__all__ = ["DRIVERS", "PRODUCT", "STATEMENTS", "Connection", "read_settings", "read_url"]

PRODUCT: Final = "PostgreSQL"
DRIVERS: Final = ("psycopg", "psycopg2")  # those of SQLAlchemy whose connections `Connection` can start from
_TAKE = TAKE.format(fence="GREATEST(fence + 1, {now})")
STATEMENTS: Final = Statements.of(
    "(extract(epoch FROM statement_timestamp()) * 1000000)::bigint",
    lambda changes, condition: (
        f"UPDATE redbolt_locks SET {changes} WHERE id = %(id)s AND {condition} RETURNING fence"
    ),
    # As part of a key, the fence cannot change while `verify` shares the row; the expiry can.
    create="CREATE TABLE redbolt_locks (id bytea PRIMARY KEY, name bytea NOT NULL, token bytea NOT NULL,"
    " fence bigint NOT NULL, expires bigint NOT NULL, record bytea NOT NULL, heir bytea NOT NULL,"
    " heir_since bigint NOT NULL, heir_until bigint NOT NULL, UNIQUE (id, fence))",
    take=(
        f"WITH taken AS (UPDATE redbolt_locks SET {_TAKE} WHERE id = (SELECT id FROM redbolt_locks"
        f" WHERE id = %(id)s AND {FREE} FOR UPDATE SKIP LOCKED) RETURNING fence), added AS (INSERT INTO"
        f" {COLUMNS} SELECT {ADD.format(fence='{now}')} WHERE NOT EXISTS (SELECT FROM taken) ON CONFLICT"
        " DO NOTHING RETURNING fence) SELECT fence FROM taken UNION ALL SELECT fence FROM added",
    ),
    verify="SELECT 1 FROM redbolt_locks WHERE id = decode('{id}', 'hex') AND fence = {fence} AND token <> ''"
    " FOR KEY SHARE",
    delete="DELETE FROM redbolt_locks",
)
_KEYWORDS: Final = frozenset(option.keyword.decode() for option in psycopg.pq.Conninfo.get_defaults())
_BYTEA: Final = 17  # the OIDs of the two types
_BIGINT: Final = 20
_FAILED: Final = int(psycopg.pq.ExecStatus.FATAL_ERROR)
# A failure to connect has no code.
_REFUSED: Final = (
    "password|authentication failed|does not exist|pg_hba|permission denied for|not permitted|no such "
    "(database|user)|certificate|not support SSL|invalid .* value|unsupported startup"
)
_NO_TABLE: Final = "42P01"
_READ_ONLY: Final = "25006"
_CONFLICTS: Final = ("40", "55P03", "23505", "42P07", "42710")  # the last three: the table was just created
_OUTAGES: Final = ("08", "53", "57", "58")


def read_url(url: str) -> Settings:
    """The settings in a URL."""
    try:
        return psycopg.conninfo.conninfo_to_dict(f"postgresql://{url.partition('://')[2]}")
    except psycopg.ProgrammingError as error:  # its message may have the password
        option = re.search(r'query parameter: "(\w+)"', str(error))
        problem = f"libpq has no option {option[1]!r}" if option else "encode special characters, as in %25"
        raise ValueError(f"the URL of PostgreSQL cannot be read: {problem}") from None


def read_settings(given: Mapping[str, Any]) -> Settings:
    """Those of a driver's arguments that are for libpq."""
    return {name: value for name, value in given.items() if name in _KEYWORDS}


@lru_cache(64)
def _numbered(statement: str) -> tuple[bytes, list[str]]:
    """A statement with libpq's parameters, and their names in order."""
    names = sorted(set(re.findall(r"%\((\w+)\)s", statement)))
    return (statement % {name: f"${at}" for at, name in enumerate(names, 1)}).encode(), names


class Connection:
    """See `redbolt._sql.dialect.Connection`. ``borrow`` returns a connection of an SQLAlchemy engine."""

    def __init__(self, settings: Mapping[str, Any], borrow: Borrow | None = None) -> None:
        try:
            self._opened = _connect(settings, borrow)
            self._opened.commit()  # what the hooks of an engine have set
        except Exception as error:
            refusal = re.search(f".*({_REFUSED}).*", str(error))  # it has a line for each address
            raise SetupError(refusal[0]) if refusal else Unavailable(str(error).partition("\n")[0]) from error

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


def _connect(settings: Mapping[str, Any], borrow: Borrow | None) -> psycopg.Connection:
    if borrow is not None:
        borrowed = borrow()
        if isinstance(borrowed, psycopg.Connection):
            return borrowed

        # A connection of psycopg2 only shows the settings that the hooks of its engine have chosen.
        settings = {**read_settings(borrowed.get_dsn_parameters()), "password": borrowed.info.password}
        borrowed.close()
    return psycopg.connect(**{"connect_timeout": 10, **settings})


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
