"""Splits a CSV file of counts into rows, whichever separator the spreadsheet or the shop system has used."""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from redbolt._cli.count_numbers import looks_numeric

__all__ = ["MAX_FILE_BYTES", "SAMPLE_ROWS", "SAVE_AS_CSV", "CountFileError", "Row", "as_heading", "read_rows"]

MAX_FILE_BYTES: Final = 250_000_000
SAMPLE_ROWS: Final = 200
"""How many rows are searched for the separator and the header."""
SAVE_AS_CSV: Final = "save it as 'CSV UTF-8'"

_WORKBOOK_SIGNATURES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # .xlsx and .ods; .xls
_SEPARATORS: Final = "\t;,"


class CountFileError(Exception):
    """The file cannot be loaded. The message names each line, and what to correct."""


class Row(NamedTuple):
    """A row that is not empty: the line on which it begins, and its cells without surrounding spaces."""

    line: int
    cells: list[str]

    def cell(self, column: int) -> str:
        return self.cells[column] if column < len(self.cells) else ""

    def heading(self, column: int) -> str:
        return as_heading(self.cell(column))

    def filled_columns(self) -> list[int]:
        return [column for column, cell in enumerate(self.cells) if cell]


def as_heading(text: str) -> str:
    """Return the form in which headings are compared."""
    return " ".join(text.casefold().replace("_", " ").split())


def read_rows(data: bytes, is_header: Callable[[Row], bool]) -> list[Row]:
    """Return the rows that are not empty. Raises CountFileError."""
    if len(data) > MAX_FILE_BYTES:
        raise CountFileError(
            f"it is larger than the limit of {MAX_FILE_BYTES // 10**6} MB: split it, or export fewer columns"
        )
    csv.field_size_limit(MAX_FILE_BYTES)  # a product's description can contain images
    text = _decode(data)

    declaration = re.match(r'"?sep=([^\r\n"])"?[,;\t]*(?=[\r\n])', text, re.IGNORECASE)
    if declaration:
        return list(_split(text[declaration.end() :], declaration[1]))
    return list(_split(text, _choose_separator(text, is_header)))


def _decode(data: bytes) -> str:
    """Decode UTF-8, or what a BOM names.

    A file does not name its code page, and a wrong guess would create other items. So such bytes become
    U+FFFD, which is harmless except in an item's name.
    """
    if data.startswith(_WORKBOOK_SIGNATURES):
        raise CountFileError(f"it is a workbook (.xlsx, .xls or .ods) or an archive: {SAVE_AS_CSV}")
    return data.decode(json.detect_encoding(data), errors="replace")


def _choose_separator(text: str, is_header: Callable[[Row], bool]) -> str:
    """Prefer one that yields a header or a wide table, since descriptions in HTML have many semicolons."""
    samples = {separator: _sample(text, separator) for separator in _SEPARATORS}
    for separator, rows in samples.items():
        if any(map(is_header, rows)):
            return separator

    regular = next((separator for separator, rows in samples.items() if _table_width(rows) > 1), None)
    if regular and _is_wide_table(samples[regular]):
        return regular

    # An earlier separator wins even with a lower score, since "chair;12,0" also splits at its comma.
    scores = {separator: _score(rows) for separator, rows in samples.items()}
    candidates = (separator for separator, score in scores.items() if 2 * score > max(scores.values()))
    return next(candidates, ",")


def _sample(text: str, separator: str) -> list[Row]:
    rows: list[Row] = []
    with suppress(CountFileError):
        rows.extend(islice(_split(text, separator, strict=False), SAMPLE_ROWS))
    return rows


def _is_wide_table(rows: list[Row]) -> bool:
    """Without a number, the separator is a part of each name."""
    return _table_width(rows) > 2 and any(looks_numeric(cell) for row in rows for cell in row.cells)


def _table_width(rows: list[Row]) -> int:
    """Return the number of cells that each row has, or 0 if the rows differ."""
    widths = {len(row.cells) for row in rows}
    return widths.pop() if len(widths) == 1 else 0


def _score(rows: list[Row]) -> int:
    """Give a point for each row that is split, and another if that yields a number.

    `csv.Sniffer` is misled by titles and by decimal commas.
    """
    return sum(2 if any(map(looks_numeric, row.cells)) else 1 for row in rows if len(row.cells) > 1)


def _split(text: str, separator: str, strict: bool = True) -> Iterator[Row]:
    """Yield the rows. Unless ``strict``, an unclosed quote swallows the rest of the file."""
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=separator, skipinitialspace=True, strict=strict
    )
    line = 1
    try:
        for cells in reader:
            row = Row(line, [cell.strip() for cell in cells])
            if any(row.cells):
                yield row
            line = reader.line_num + 1
    except csv.Error as error:
        raise CountFileError(f"line {line}: it is not valid CSV ({error}): check its quotes") from None
