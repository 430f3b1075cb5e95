"""Statements on MySQL and MariaDB."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Protocol

import pymysql

from redbolt._base.clock import now_ns
from redbolt._sql.dialect import (
    Borrow,
    Rows,
    Values,
)
from redbolt._sql.mysql.errors import STANDBY, meaning
from redbolt._sql.mysql.login import log_in
from redbolt.errors import SetupError

__all__ = ["Connection"]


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
        self._opened: _PyMySqlConnection = log_in(settings, borrow)
        if self.run("SELECT @@read_only + 0", {}, now_ns() + 10**10)[0][0]:  # an administrator could write
            self.close()
            raise SetupError(STANDBY)

    def run(self, statement: str, values: Values, until_ns: int) -> Rows:
        literals = {name: _literal(value) for name, value in values.items()}
        self._opened._read_timeout = self._opened._write_timeout = max(0.001, (until_ns - now_ns()) / 1e9)
        try:
            cursor = self._opened.cursor(pymysql.cursors.Cursor)
            count = cursor.execute(statement % literals)
        except (pymysql.Error, OSError) as error:
            raise meaning(error) from error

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
