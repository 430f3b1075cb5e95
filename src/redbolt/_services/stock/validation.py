"""Validates the names and quantities that are passed to a `Stock`."""

from __future__ import annotations

from decimal import Decimal
from typing import Final
from uuid import UUID

from redbolt._base.arguments import _encoded, as_int

__all__ = [
    "MAX_NAME_BYTES",
    "MAX_QUANTITY",
    "Name",
    "Quantity",
    "checked_name",
    "checked_quantity",
]

type Name = str | int | bytes | UUID
"""An item's name, an order id or a customer. ``7`` and ``"7"`` are the same name."""
type Quantity = int | Decimal
"""An integer quantity of an item. ``Decimal`` is accepted because database drivers return it for ``SUM``."""

MAX_NAME_BYTES: Final = 4096
MAX_QUANTITY: Final = 10**15  # numbers in Lua are exact up to 2**53


def checked_name(value: object, label: str) -> bytes:
    """Validate an item name, order id or customer, and return it as UTF-8 bytes."""
    if type(value) is str and 0 < len(value) <= MAX_NAME_BYTES and value.isascii():
        return value.encode()

    if isinstance(value, bytes):
        value = value.decode(errors="surrogateescape")
    elif isinstance(value, UUID):
        value = str(value)
    elif not isinstance(value, str):
        try:
            return b"%d" % as_int(value, label)
        except TypeError:
            raise TypeError(f"{label} must be a str, an int or a UUID, not {type(value).__name__}") from None

    encoded = _encoded(value, label)
    if not 0 < len(encoded) <= MAX_NAME_BYTES:
        raise ValueError(f"{label} must not be empty or longer than {MAX_NAME_BYTES} bytes")
    return encoded


def checked_quantity(value: object, label: str, minimum: int = 1) -> int:
    """Validate that a quantity is an integer from ``minimum`` to `MAX_QUANTITY`, and return it as an int."""
    number = _check_integral(value, label) if isinstance(value, Decimal) else as_int(value, label)
    if not minimum <= number <= MAX_QUANTITY:
        given = f", not {number}" if -MAX_QUANTITY <= number < minimum else ""
        lowest = "-10**15" if minimum < 0 else minimum
        raise ValueError(f"{label} must be from {lowest} to 10**15{given}")
    return int(number)  # convert after the range check: a Decimal with a huge exponent converts slowly


def _check_integral(value: Decimal, label: str) -> Decimal:
    if not value.is_finite() or value != value.to_integral_value():
        raise TypeError(
            f"{label} must be a whole number, not {value!r:.60}: count fractions in a smaller unit, such as"
            " grams"
        )
    return value
