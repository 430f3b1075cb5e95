"""Validates the name of the lock table's schema (a database on MySQL). The name is never treated as SQL."""

from __future__ import annotations

from typing import Final

__all__ = ["check_schema"]

_MAX_POSTGRESQL_NAME_BYTES: Final = 63  # PostgreSQL silently truncates longer names


def check_schema(schema: object, kind: str) -> None:
    """Raise an error if ``schema`` is not a valid schema name."""
    if not isinstance(schema, str):
        raise TypeError(f"schema must be a str or None, not {type(schema).__name__}")
    if not schema:
        raise ValueError("schema must not be empty")
    if any(char == "\0" or "\ud800" <= char <= "\udfff" for char in schema):
        raise ValueError("schema must be valid Unicode without NUL")
    if kind == "postgresql" and len(schema.encode()) > _MAX_POSTGRESQL_NAME_BYTES:
        raise ValueError(f"schema must be at most {_MAX_POSTGRESQL_NAME_BYTES} bytes long on PostgreSQL")
