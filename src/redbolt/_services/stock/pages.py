"""Splits a long list of items or orders into pages that each fit into one request."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

__all__ = ["paginate"]

_MAX_PAGE_BYTES: Final = 220_000


def paginate[Row](rows: Iterable[Row], size_of: Callable[[Row], int], max_rows: int) -> Iterator[list[Row]]:
    """Yield pages of at most ``max_rows``. ``size_of`` gives the bytes that a row adds to a request."""
    page: list[Row] = []
    size = 0
    for row in rows:
        row_size = size_of(row)
        if page and (len(page) == max_rows or size + row_size > _MAX_PAGE_BYTES):
            yield page
            page = []
            size = 0
        page.append(row)
        size += row_size
    if page:
        yield page
