"""PostgreSQL, by psycopg. See `redbolt._sql.logins.Logins`."""

from __future__ import annotations

from typing import Final

from redbolt._base.extras import missing_extra

try:
    import psycopg  # noqa: F401
except ImportError:  # also if it finds no libpq
    raise missing_extra("a lock on PostgreSQL", "psycopg", '"psycopg[binary]"') from None

from redbolt._sql.postgresql.adoption import adopt, connect_django, keep_former_rights
from redbolt._sql.postgresql.connection import Connection
from redbolt._sql.postgresql.login import read_settings, read_url
from redbolt._sql.postgresql.statements import STATEMENTS

__all__ = [
    "PRODUCT",
    "STATEMENTS",
    "Connection",
    "adopt",
    "connect_django",
    "keep_former_rights",
    "read_settings",
    "read_url",
]

PRODUCT: Final = "PostgreSQL"
