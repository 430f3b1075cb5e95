"""The name of the schema that has the table: a database on MySQL. It is text, and never SQL."""

from __future__ import annotations

from typing import Final

__all__ = ["check_schema"]

_POSTGRESQL_BYTES: Final = 63  # it would cut a longer name without an error


def check_schema(schema: object, kind: str) -> None:
    """Refuse what cannot be the name of a schema."""
    if not isinstance(schema, str):
        raise TypeError(f"schema must be a str or None, not {type(schema).__name__}")
    if not schema:
        raise ValueError("schema must not be empty")
    if any(one == "\0" or "\ud800" <= one <= "\udfff" for one in schema):
        raise ValueError("schema must be valid Unicode without NUL")
    if kind == "postgresql" and len(schema.encode()) > _POSTGRESQL_BYTES:
        raise ValueError(f"schema must have at most {_POSTGRESQL_BYTES} bytes on PostgreSQL")
