"""MySQL and MariaDB, by PyMySQL. See `redbolt._sql.dialect.Dialect`."""

from __future__ import annotations

from typing import Final

from redbolt._base.extras import missing_extra

try:
    import pymysql  # noqa: F401
except ModuleNotFoundError:
    raise missing_extra("a lock on MySQL", "pymysql", '"PyMySQL[rsa]"') from None

from redbolt._sql.mysql.connection import Connection
from redbolt._sql.mysql.login import DRIVERS, read_settings, read_url
from redbolt._sql.mysql.statements import STATEMENTS

__all__ = ["DRIVERS", "PRODUCT", "STATEMENTS", "Connection", "read_settings", "read_url"]

PRODUCT: Final = "MySQL"
