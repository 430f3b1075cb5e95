"""The MySQL and MariaDB dialect, using PyMySQL. See `redbolt._locks.sql.connect_interface.ConnectInterface`.

On its own connections, redbolt turns ``autocommit`` on, even if ``init_connect`` turns it off, and sets
``sql_mode`` to ``STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION``. It lifts the restrictions of
``sql_safe_updates``, ``sql_big_selects`` and ``sql_select_limit``. Each acquire and renewal checks
``read_only``; with ``binlog_format = STATEMENT``, it is checked only when connecting. A statement that loses
a race under ``innodb_snapshot_isolation`` is retried.
"""

from __future__ import annotations

from typing import Final

from redbolt._base.extras import missing_extra
from redbolt._base.versions import require_version

try:
    import pymysql  # noqa: F401
except ModuleNotFoundError:
    raise missing_extra("a lock on MySQL", "pymysql", '"PyMySQL[rsa]"') from None
else:
    require_version("pymysql")

from redbolt._locks.sql.mysql.connection import Connection
from redbolt._locks.sql.mysql.connector import read_settings, read_url
from redbolt._locks.sql.mysql.driver_conversion import adopt, connect_django, restore_table_access
from redbolt._locks.sql.mysql.statements import STATEMENTS

__all__ = [
    "PRODUCT",
    "STATEMENTS",
    "Connection",
    "adopt",
    "connect_django",
    "read_settings",
    "read_url",
    "restore_table_access",
]

PRODUCT: Final = "MySQL"
