"""The SQL for MySQL and MariaDB."""

from __future__ import annotations

from typing import Final

from redbolt._locks.sql.dialect import (
    ACQUIRE_ASSIGNMENTS,
    COLUMNS,
    INSERT_VALUES,
    IS_FREE,
    Statements,
)

__all__ = ["IS_WRITABLE", "STATEMENTS"]

IS_WRITABLE: Final = "CAST(@@read_only AS BINARY) IN ('0', 'OFF')"
"""An SQL condition that is true unless the server is read-only.

Writes check it explicitly, since read_only does not apply to administrators.

From MariaDB 12 on, the value of read_only is a word rather than a number.
"""


def _update(changes: str, condition: str, rows: str = "id = %(id)s LIMIT 1") -> str:
    """Build an UPDATE that skips locked rows.

    A plain UPDATE would block the connection while it waits for a transaction that has verified the lock.
    """
    return (
        f"UPDATE (SELECT id AS wanted FROM redbolt_locks WHERE {rows} FOR UPDATE SKIP LOCKED)"
        " AS unlocked STRAIGHT_JOIN redbolt_locks FORCE INDEX (PRIMARY) ON id = wanted"
        f" SET {changes} WHERE {condition}"
    )


def _quote(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


# Find the lock table and read the server's settings. Ignore the server's other databases, which belong to
# other applications. Only MariaDB executes the part in /*M! ... */.
_READ_CATALOG: Final = (
    "SELECT _binary'default', CAST(table_schema AS BINARY), 1 FROM information_schema.tables"
    " WHERE table_schema = DATABASE() AND table_name = 'redbolt_locks'"
    " UNION ALL SELECT _binary'table', %(schema)s, 1 FROM information_schema.tables"
    " WHERE table_schema = CONVERT(%(schema)s USING utf8) AND table_name = 'redbolt_locks'"
    " UNION ALL SELECT _binary'setting', _binary'innodb_flush_log_at_trx_commit',"
    " @@innodb_flush_log_at_trx_commit"
    " UNION ALL SELECT _binary'setting', _binary'binlog_format', @@log_bin AND @@binlog_format = 'STATEMENT'"
    " UNION ALL SELECT _binary'setting', _binary'session', CONNECTION_ID()"
    " /*M! UNION ALL SELECT _binary'setting', _binary'innodb_snapshot_isolation', 1"
    " FROM information_schema.session_variables WHERE variable_name = 'INNODB_SNAPSHOT_ISOLATION' */"
)

STATEMENTS: Final = Statements.of(
    "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))",
    _update,
    create="CREATE TABLE redbolt_locks (id binary(32) PRIMARY KEY, name mediumblob NOT NULL, token blob NOT"
    " NULL, fence bigint NOT NULL, expires bigint NOT NULL, record blob NOT NULL, heir blob NOT NULL,"
    " heir_since bigint NOT NULL, heir_until bigint NOT NULL) ENGINE = InnoDB",
    # An upsert would not work: with FOUND_ROWS, which Django sets, it reports one row whether or not it
    # succeeds.
    acquire=(
        _update(
            ACQUIRE_ASSIGNMENTS.format(fence="LAST_INSERT_ID(GREATEST(fence + 1, {now}))"),
            f"{IS_FREE} AND {IS_WRITABLE}",
        ),
        f"INSERT IGNORE INTO {COLUMNS} SELECT {INSERT_VALUES.format(fence='LAST_INSERT_ID({now})')}"
        f" FROM DUAL WHERE {IS_WRITABLE}",
    ),
    resume="",
    renew_condition=f" AND {IS_WRITABLE}",
    verify="SELECT 0 FROM redbolt_locks WHERE id = x'{id}' AND fence = {fence} AND LENGTH(token) > 0"
    " LOCK IN SHARE MODE",
    renew_all=_update(
        "expires = {now} + %(length)s", f"token IN ({{tokens}}) AND {IS_WRITABLE}", "id IN ({ids}) LIMIT 1000"
    ),
    delete="DELETE redbolt_locks FROM redbolt_locks FORCE INDEX (PRIMARY)",
    read_catalog=_READ_CATALOG,
    quote=_quote,
)
