"""Translates MySQL and PyMySQL errors into redbolt's errors."""

from __future__ import annotations

from typing import Final

import pymysql

from redbolt._locks.sessions.backend import NoEffect, Unavailable
from redbolt._locks.sql.dialect import (
    Conflict,
    MissingTable,
)
from redbolt.errors import SetupError

__all__ = ["STANDBY_MESSAGE", "translate_error"]

STANDBY_MESSAGE: Final = "it is a standby or read-only, and locks need the primary"
_MISSING_TABLE_CODE: Final = 1146
_READ_ONLY_CODES: Final = (1290, 1792, 1836)
# The error codes for a lost race under snapshot isolation, a table that was just created, and a deadlock.
_CONFLICT_CODES: Final = (1020, 1050, 1213)
_LOCK_WAIT_TIMEOUT_CODE: Final = 1205  # the server has given up waiting for the table or a row
_OUTAGE_CODES: Final = (
    0,
    1040,
    1047,
    1053,
    1152,
    1158,
    1159,
    1160,
    1161,
    1203,
    1226,
    1317,
    1927,
    1969,
    3024,
    4031,
)


def translate_error(error: Exception) -> Exception:
    """Translate a driver error into the error that `Connection` raises."""
    code = error.args[0] if isinstance(error, pymysql.Error) and error.args else None
    text = str(error.args[-1] if error.args else error) or "the connection is closed"
    if code == _MISSING_TABLE_CODE:
        return MissingTable()
    if code in _CONFLICT_CODES:
        return Conflict(text)
    if code == _LOCK_WAIT_TIMEOUT_CODE:
        return NoEffect(text)

    is_network_error = isinstance(error, OSError) or (isinstance(code, int) and 2000 <= code < 2020)
    if code in _OUTAGE_CODES or (is_network_error and "CERTIFICATE" not in text):
        return Unavailable(text)
    return SetupError(f"{STANDBY_MESSAGE} ({text})" if code in _READ_ONLY_CODES else text)
