"""Finds the columns of a CSV file that have the items and the counts."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from redbolt._cli.count_numbers import is_whole_number, looks_numeric, parse_count
from redbolt._cli.count_rows import SAMPLE_ROWS, SAVE_AS_CSV, CountFileError, Row, as_heading

__all__ = ["BOTH_OPTIONS", "Headings", "Layout", "find_layout"]

BOTH_OPTIONS: Final = "--item-column and --count-column"

_ITEM_HEADINGS: Final = frozenset({"article", "item", "sku", "product"})
_COUNT_HEADINGS: Final = frozenset({"count", "quantity", "qty", "stock", "on hand"})
_MAX_LISTED_HEADINGS: Final = 100

# Beside such a column, the count may be an old figure, or include goods that cannot be sold.
_OTHER_COUNT_HEADING: Final = re.compile(
    r"\b(available|sellable|sale?able|fulfillable|free to use|counted|on[ -]?hand"
    r"|(new|current|actual|physical|free) (count|quantity|qty|stock))\b"
)
_SOLD_GOODS_HEADING: Final = re.compile(r"\b(committed|allocated)\b")
# A flag, a date, a person or an amount of money.
_NO_QUANTITY_HEADING: Final = re.compile(
    r"^is |\?$|\b(for order|online|date|days|from|since|until|last counted$|counted by|value|cost|price)\b"
)


class Headings(NamedTuple):
    """The headings that the user has named. For None, the usual ones are looked for."""

    item: str | None = None
    quantity: str | None = None

    @property
    def is_any_named(self) -> bool:
        return self.item is not None or self.quantity is not None

    def item_columns(self, row: Row) -> list[int]:
        return _columns_with(row, self.item, _ITEM_HEADINGS, taken=self.quantity)

    def count_columns(self, row: Row) -> list[int]:
        return _columns_with(row, self.quantity, _COUNT_HEADINGS, taken=self.item)

    def are_in(self, row: Row) -> bool:
        return bool(self.item_columns(row) and self.count_columns(row))


class Layout(NamedTuple):
    """Where the data is. ``columns`` are all that may be filled, and ``start`` is an index into the rows.

    ``header`` is None unless the columns were found by their headings.
    """

    item_column: int
    count_column: int
    columns: frozenset[int]
    start: int
    header: Row | None = None


def find_layout(rows: Sequence[Row], headings: Headings) -> Layout:
    """Return the layout by the header, or else by position. Raises CountFileError if that needs a guess."""
    for index, row in enumerate(rows[:SAMPLE_ROWS]):
        if headings.are_in(row):
            layout = _layout_by_header(row, index + 1, headings)
            if headings.quantity is None:
                _refuse_second_quantity(row, rows[layout.start :], layout)
            return layout

    if rows and headings.is_any_named:
        raise _missing_heading_error(rows[:SAMPLE_ROWS], headings)
    return _layout_by_position(rows)


# ---- by the header ----


def _columns_with(row: Row, name: str | None, usual: frozenset[str], taken: str | None) -> list[int]:
    wanted = usual - {as_heading(taken or "")} if name is None else {as_heading(name)}
    return [column for column in row.filled_columns() if row.heading(column) in wanted]


def _layout_by_header(header: Row, start: int, headings: Headings) -> Layout:
    item_column = _only_column(header, headings.item_columns(header), "--item-column")
    count_column = _only_column(header, headings.count_columns(header), "--count-column")
    if item_column == count_column:
        raise CountFileError(f"line {header.line}: {BOTH_OPTIONS} name the same column: correct one")

    columns = set(header.filled_columns())
    if headings.is_any_named:  # such as row numbers. A cell after the count may be a part of it, as in 1,000
        columns.update(range(count_column))
    return Layout(item_column, count_column, frozenset(columns), start, header)


def _only_column(header: Row, columns: list[int], option: str) -> int:
    if len(columns) == 1:
        return columns[0]
    can_be_named = len({header.heading(column) for column in columns}) > 1
    advice = f"name the right one with {option}" if can_be_named else "keep only one"
    raise CountFileError(
        f"line {header.line}: the columns {_listed(header, columns)} mean the same: {advice}"
    )


def _refuse_second_quantity(header: Row, rows: Sequence[Row], layout: Layout) -> None:
    """Refuse a file in which another column casts doubt on a count. One that always agrees is harmless."""
    others = sorted(layout.columns - {layout.item_column, layout.count_column})
    rivals = [
        column for column in others if _contradicts_counts(header.heading(column), column, rows, layout)
    ]
    if rivals:
        names = _listed(header, sorted([layout.count_column, *rivals]))
        raise CountFileError(
            f"line {header.line}: the columns {names} have different quantities: name the one that may be"
            " sold with --count-column, and if needed the items with --item-column"
        )


def _contradicts_counts(heading: str, column: int, rows: Sequence[Row], layout: Layout) -> bool:
    if _NO_QUANTITY_HEADING.search(heading):
        return False
    if _SOLD_GOODS_HEADING.search(heading):
        return any(_is_other_number(row.cell(column), "0") for row in rows)
    if _OTHER_COUNT_HEADING.search(heading):
        return any(_is_other_number(row.cell(column), row.cell(layout.count_column)) for row in rows)
    return False


def _is_other_number(cell: str, expected: str) -> bool:
    if not looks_numeric(cell):
        return False
    try:
        return parse_count(cell) != parse_count(expected)
    except ValueError:
        return is_whole_number(cell) or cell.count(".") < 2  # 10.01.2027 is a date


def _missing_heading_error(rows: Sequence[Row], headings: Headings) -> CountFileError:
    def likeness(row: Row) -> tuple[bool, int]:
        return bool(headings.item_columns(row) or headings.count_columns(row)), len(row.filled_columns())

    header = max(rows, key=likeness)
    faults = []
    if not headings.item_columns(header):
        faults.append(_describe_missing(headings.item, "the items", "--item-column"))
    if not headings.count_columns(header):
        faults.append(_describe_missing(headings.quantity, "the counts", "--count-column"))
    return CountFileError("\n".join([*faults, _describe_header(header)]))


def _describe_missing(name: str | None, contents: str, option: str) -> str:
    if name is None:
        return f"it is not clear which column has {contents}: name it with {option}"
    return f"no column has the heading {name!r:.80}: correct {option}"


def _describe_header(header: Row) -> str:
    text = f"line {header.line} has {_listed(header, header.filled_columns())}"
    if any("\ufffd" in cell for cell in header.cells):
        text += f". The file is not UTF-8: {SAVE_AS_CSV}"
    return text


def _listed(header: Row, columns: Sequence[int]) -> str:
    names = ", ".join(f"{header.cells[column]!r:.80}" for column in columns[:_MAX_LISTED_HEADINGS])
    return f"{names}, ..." if len(columns) > _MAX_LISTED_HEADINGS else names


# ---- by position ----


def _layout_by_position(rows: Sequence[Row]) -> Layout:
    """Return the layout of a file that has the item in its first column, and the count in its second."""
    for index, row in enumerate(rows):
        filled = row.filled_columns()
        if not any(looks_numeric(row.cells[column]) for column in filled[1:]):
            continue
        if len(filled) > 2:
            raise _extra_cells_error(row, rows[:index])
        layout = Layout(filled[0], filled[1], frozenset(filled), 0)
        return layout._replace(start=_count_heading_rows(rows[:index], layout))

    if len(rows) > 1 or (rows and len(rows[0].filled_columns()) > 1):
        raise CountFileError(
            f"line {rows[-1].line}: expected an item and then its count, separated by a comma, a semicolon or"
            f" a tab, but found {rows[-1].cells!r:.80}"
        )
    raise CountFileError("it has no counts")


def _extra_cells_error(row: Row, rows_above: Sequence[Row]) -> CountFileError:
    cells = len(row.filled_columns())
    header = max(rows_above, key=lambda above: len(above.filled_columns()), default=None)
    if header and len(header.filled_columns()) > 2:
        return CountFileError(
            f"it is not clear which columns have the items and the counts: name them with {BOTH_OPTIONS}\n"
            + _describe_header(header)
        )
    return CountFileError(
        f"line {row.line}: it has {cells} cells: keep only the item and its count, without thousands"
        f" separators, or add a header and name two of its columns with {BOTH_OPTIONS}"
    )


def _count_heading_rows(rows: Sequence[Row], layout: Layout) -> int:
    """Return the number of rows up to and including a header with unknown headings, or 0 if there is none."""
    for number, row in enumerate(rows, 1):
        if not _is_header(row, layout):
            continue
        if (
            row.heading(layout.item_column) in _COUNT_HEADINGS
            or row.heading(layout.count_column) in _ITEM_HEADINGS
        ):
            raise CountFileError(
                f"line {row.line}: the count must be the second column, unless you name both with"
                f" {BOTH_OPTIONS}"
            )
        return number
    return 0


def _is_header(row: Row, layout: Layout) -> bool:
    heading = row.cell(layout.count_column)
    is_word = heading[:1].isalpha() or heading.startswith("\ufffd")
    return is_word and bool(row.cell(layout.item_column))
