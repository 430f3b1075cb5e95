"""The SQL for MySQL and MariaDB."""

from __future__ import annotations

from typing import Final

from redbolt._sql.dialect import (
    ADD,
    COLUMNS,
    FREE,
    TAKE,
    Statements,
)

__all__ = ["STATEMENTS"]


def _update(changes: str, condition: str) -> str:
    """A plain UPDATE would wait for a transaction that has verified the lock, and block its connection."""
    return (
        "UPDATE (SELECT id AS wanted FROM redbolt_locks WHERE id = %(id)s LIMIT 1 FOR UPDATE SKIP LOCKED)"
        " AS unlocked STRAIGHT_JOIN redbolt_locks FORCE INDEX (PRIMARY) ON id = wanted"
        f" SET {changes} WHERE {condition}"
    )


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
