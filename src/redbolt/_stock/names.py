"""Checks the names and quantities that a stock is given."""

from __future__ import annotations

from typing import Final, TypeAlias, TypeVar
from uuid import UUID

from redbolt._base.arguments import _encoded, whole

__all__ = ["LONGEST_NAME", "MAX_QUANTITY", "Article", "Name", "checked_name", "checked_quantity"]

Name: TypeAlias = str | int | bytes | UUID
"""An article, the id of an order, or a customer. ``7`` and ``"7"`` are the same."""
Article = TypeVar("Article", bound=Name)

LONGEST_NAME: Final = 4096
MAX_QUANTITY: Final = 10**15  # numbers in Lua are exact up to 2**53


def checked_name(value: object, what: str) -> bytes:
    """Check a `Name`, and return it in UTF-8."""
    if type(value) is str and 0 < len(value) <= LONGEST_NAME and value.isascii():
        return value.encode()

    if isinstance(value, bytes):
        value = value.decode(errors="surrogateescape")
    elif isinstance(value, UUID):
        value = str(value)
    elif not isinstance(value, str):
        try:
            return b"%d" % whole(value, what)
        except TypeError:
            raise TypeError(f"{what} must be a str, an int or a UUID, not {type(value).__name__}") from None

    encoded = _encoded(value, what)
    if not 0 < len(encoded) <= LONGEST_NAME:
        raise ValueError(f"{what} must not be empty, nor longer than {LONGEST_NAME} bytes")
    return encoded


def checked_quantity(value: object, what: str, least: int = 1) -> int:
    number = whole(value, what)
    if not least <= number <= MAX_QUANTITY:
        given = f", not {number}" if -MAX_QUANTITY <= number < least else ""
        lowest = "-10**15" if least < 0 else least
        raise ValueError(f"{what} must be from {lowest} to 10**15{given}")
    return number
