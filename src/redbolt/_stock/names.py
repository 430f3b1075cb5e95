"""Validates the names and quantities that are passed to a `Stock`."""

from __future__ import annotations

from decimal import Decimal
from typing import Final, TypeAlias, TypeVar
from uuid import UUID

from redbolt._base.arguments import _encoded, whole

__all__ = ["LONGEST_NAME", "MAX_QUANTITY", "Article", "Name", "Quantity", "checked_name", "checked_quantity"]

Name: TypeAlias = str | int | bytes | UUID
"""An item's name, an order id or a customer. ``7`` and ``"7"`` are the same name."""
Article = TypeVar("Article", bound=Name)
Quantity: TypeAlias = int | Decimal
"""An integer quantity of an item. ``Decimal`` is accepted because database drivers return it for ``SUM``."""

LONGEST_NAME: Final = 4096
MAX_QUANTITY: Final = 10**15  # numbers in Lua are exact up to 2**53


def checked_name(value: object, what: str) -> bytes:
    """Validate an item name, order id or customer, and return it as UTF-8 bytes."""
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
        raise ValueError(f"{what} must not be empty or longer than {LONGEST_NAME} bytes")
    return encoded


def checked_quantity(value: object, what: str, least: int = 1) -> int:
    """Validate that a quantity is an integer from ``least`` to `MAX_QUANTITY`, and return it as an int."""
    number = _whole_decimal(value, what) if isinstance(value, Decimal) else whole(value, what)
    if not least <= number <= MAX_QUANTITY:
        given = f", not {number}" if -MAX_QUANTITY <= number < least else ""
        lowest = "-10**15" if least < 0 else least
        raise ValueError(f"{what} must be from {lowest} to 10**15{given}")
    return int(number)  # convert after the range check: a Decimal with a huge exponent converts slowly


def _whole_decimal(value: Decimal, what: str) -> Decimal:
    if not value.is_finite() or value != value.to_integral_value():
        raise TypeError(
            f"{what} must be a whole number, not {value!r:.60}: count fractions in a smaller unit, such as"
            " grams"
        )
    return value
