"""MySQL and MariaDB, by PyMySQL."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol
from urllib.parse import parse_qsl, unquote, urlsplit

from redbolt._base.clock import now_ns
from redbolt._base.extras import missing_extra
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
    import pymysql
except ModuleNotFoundError:
    raise missing_extra("a lock on MySQL", "pymysql", '"PyMySQL[rsa]"') from None

__all__ = ["DRIVERS", "PRODUCT", "STATEMENTS", "Connection", "read_settings", "read_url"]


def _update(changes: str, condition: str) -> str:
    """A plain UPDATE would wait for a transaction that has verified the lock, and block its connection."""
    return (
        "UPDATE (SELECT id AS wanted FROM redbolt_locks WHERE id = %(id)s LIMIT 1 FOR UPDATE SKIP LOCKED)"
        " AS unlocked STRAIGHT_JOIN redbolt_locks FORCE INDEX (PRIMARY) ON id = wanted"
        f" SET {changes} WHERE {condition}"
    )


PRODUCT: Final = "MySQL"
DRIVERS: Final = ("pymysql",)
STATEMENTS: Final = Statements.of(
    "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))",
    _update,
    create="CREATE TABLE redbolt_locks (id binary(32) PRIMARY KEY, name mediumblob NOT NULL, token blob NOT"
    " NULL, fence bigint NOT NULL, expires bigint NOT NULL, record blob NOT NULL, heir blob NOT NULL,"
    " heir_since bigint NOT NULL, heir_until bigint NOT NULL) ENGINE = InnoDB",
    # No upsert: for a client with FOUND_ROWS, as Django is, its refusal counts a row like its success.
    take=(
        _update(TAKE.format(fence="LAST_INSERT_ID(GREATEST(fence + 1, {now}))"), FREE),
        f"INSERT IGNORE INTO {COLUMNS} VALUES ({ADD.format(fence='LAST_INSERT_ID({now})')})",
    ),
    verify="SELECT 1 FROM redbolt_locks WHERE id = x'{id}' AND fence = {fence} AND token <> ''"
    " LOCK IN SHARE MODE",
    delete="DELETE redbolt_locks FROM redbolt_locks FORCE INDEX (PRIMARY)",
)
_KEYWORDS: Final = frozenset(inspect.signature(pymysql.connections.Connection).parameters)
_OURS: Final = {"autocommit": True, "connect_timeout": 10, "read_timeout": 10, "write_timeout": 10}
_SSL_MODES: Final[dict[str, dict[str, Any]]] = {
    "DISABLED": {"ssl_disabled": True},
    "PREFERRED": {},
    "REQUIRED": {"ssl": {"check_hostname": False}},
    "VERIFY_CA": {"ssl_verify_cert": True},
    "VERIFY_IDENTITY": {"ssl_verify_cert": True, "ssl_verify_identity": True},
}
_STANDBY: Final = "it is a standby or read-only, and locks need the primary"
_NO_TABLE: Final = 1146
_READ_ONLY: Final = (1290, 1792, 1836)
_CONFLICTS: Final = (1050, 1205, 1213)  # the table was just created, a lock wait, a deadlock
_OUTAGES: Final = (0, 1040, 1047, 1053, 1152, 1158, 1159, 1160, 1161, 1203, 1226, 1317, 1927, 3024, 4031)


def read_url(url: str) -> Settings:
    """The settings in a URL."""
    parts = urlsplit(url)
    try:
        port = parts.port or 3306
    except ValueError:
        raise ValueError("the URL of MySQL has one host, and a port from 1 to 65535") from None

    texts = {"host": parts.hostname, "user": parts.username, "password": parts.password}
    named = {name: unquote(text) for name, text in {**texts, "database": parts.path[1:]}.items() if text}

    booleans = {"true": True, "1": True, "false": False, "0": False}
    options = {
        name.replace("-", "_"): booleans.get(text.lower(), text) if name.startswith("ssl") else text
        for name, text in parse_qsl(parts.query)
    }
    return read_settings({"port": port, **named, **options})


def read_settings(given: Mapping[str, Any]) -> Settings:
    """The arguments for PyMySQL, from its own or from those of mysqlclient."""
    settings = {name: value for name, value in given.items() if name not in ("conv", "ssl_mode")}
    mode = _SSL_MODES.get(str(given.get("ssl_mode", "PREFERRED")).upper())
    if mode is None:
        raise ValueError(f"ssl_mode must be one of {', '.join(_SSL_MODES)}")
    if unknown := sorted(settings.keys() - _KEYWORDS):
        raise ValueError(f"PyMySQL has no option {unknown[0]!r}")
    if mode.get("ssl_verify_cert") and isinstance(files := settings.get("ssl"), dict):
        mode = mode | {f"ssl_{name}": files.get(name) for name in ("ca", "cert", "key")}  # they replace `ssl`
    return mode | settings


class _PyMySqlConnection(Protocol):
    """What is used of a connection. PyMySQL has no public way to change its timeouts."""

    _read_timeout: float
    _write_timeout: float

    def autocommit(self, value: bool, /) -> None: ...

    def cursor(self, kind: type[pymysql.cursors.Cursor], /) -> pymysql.cursors.Cursor: ...

    def close(self) -> None: ...


class Connection:
    """See `redbolt._sql.dialect.Connection`. ``borrow`` returns a connection of an SQLAlchemy engine."""

    def __init__(self, settings: Mapping[str, Any], borrow: Borrow | None = None) -> None:
        try:
            connect: Borrow = borrow or partial(pymysql.connect, **{**settings, **_OURS})
            self._opened: _PyMySqlConnection = connect()
            self._opened.autocommit(True)
        except Exception as error:
            raise _meaning(error) from error

        if self.run("SELECT @@read_only + 0", {}, now_ns() + 10**10)[0][0]:  # an administrator could write
            self.close()
            raise SetupError(_STANDBY)

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        literals = {name: _literal(value) for name, value in values.items()}
        self._opened._read_timeout = self._opened._write_timeout = max(0.001, (until_ns - now_ns()) / 1e9)
        try:
            cursor = self._opened.cursor(pymysql.cursors.Cursor)
            count = cursor.execute(statement % literals)
        except (pymysql.Error, OSError) as error:
            raise _meaning(error) from error

        if cursor.description:
            return list(cursor.fetchall())
        return [(cursor.lastrowid,)] if count else []  # LAST_INSERT_ID has put the fence there

    def close(self) -> None:
        with suppress(pymysql.Error):  # it has closed itself
            self._opened.close()


def _literal(value: bytes | int | None) -> str | int:
    """The driver has no parameters on the server. Hexadecimal digits are safe in any character set."""
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return "NULL" if value is None else int(value)


def _meaning(error: Exception) -> Exception:
    """The error of `Connection` for one of the driver."""
    code = error.args[0] if isinstance(error, pymysql.Error) and error.args else None
    text = str(error.args[-1] if error.args else error) or "the connection is closed"
    if code == _NO_TABLE:
        return NoTable()
    if code in _CONFLICTS:
        return Conflict(text)

    is_of_network = isinstance(error, OSError) or (isinstance(code, int) and 2000 <= code < 2020)
    if code in _OUTAGES or (is_of_network and "CERTIFICATE" not in text):
        return Unavailable(text)
    return SetupError(f"{_STANDBY} ({text})" if code in _READ_ONLY else text)
