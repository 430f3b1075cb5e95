"""Reads a count as spreadsheets and shop systems write it."""

from __future__ import annotations

import re
from typing import Final

from redbolt._services.stock.validation import MAX_QUANTITY

__all__ = ["is_whole_number", "looks_numeric", "parse_count"]

_MINUS: Final = r"'?[-\u2212]"  # exports add the apostrophe, so that a spreadsheet sees no formula
_NUMERIC: Final = re.compile(rf"(?:{_MINUS}|\+)?\d[\d\s.,'\u2019]*")
_AMBIGUOUS_NUMBER: Final = re.compile(rf"(?:{_MINUS})?\d{{1,3}}[.,]\d{{3}}")
_WHOLE_NUMBER: Final = re.compile(
    rf"(?P<minus>{_MINUS})?"
    r"""
    (?P<digits> \d+ | [1-9]\d{0,2} (?P<thousands>[ \xa0\u202f.,'\u2019]) \d{3} (?:(?P=thousands)\d{3})* )
    (?: (?!(?P=thousands)) [.,] 0+ )?
    """,
    re.VERBOSE,
)
_MAX_DIGITS: Final = len(str(MAX_QUANTITY))


def looks_numeric(text: str) -> bool:
    """Return whether a cell is meant as a number, even if it is no valid count."""
    return _NUMERIC.fullmatch(text) is not None


def is_whole_number(text: str) -> bool:
    return _WHOLE_NUMBER.fullmatch(text) is not None


def parse_count(text: str) -> int:
    """Return the count in a cell, which may be negative. Raises ValueError."""
    if _AMBIGUOUS_NUMBER.fullmatch(text):
        raise ValueError(
            f"the count {text!r} has a thousands separator or decimals, depending on the country: write it"
            " with digits only"
        )
    number = _WHOLE_NUMBER.fullmatch(text)
    if number is None:
        raise ValueError(f"the count {text!r:.80} is not a whole number: write it with digits only")

    digits = re.sub(r"\D", "", number["digits"]).lstrip("0") or "0"
    if len(digits) > _MAX_DIGITS or int(digits) > MAX_QUANTITY:  # int() refuses a very long text
        raise ValueError(f"the count has {len(digits)} digits, but the largest is 10**15: correct it")
    return -int(digits) if number["minus"] else int(digits)
