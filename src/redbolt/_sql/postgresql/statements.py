"""The SQL for PostgreSQL."""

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
