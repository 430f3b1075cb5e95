"""``redbolt stock set --from``: shows what a file would change, asks, and sets the counts in batches."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from itertools import batched
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import click

from redbolt._cli.count_file import CountFile, Entry, read_count_file
from redbolt._cli.count_rows import MAX_FILE_BYTES, CountFileError
from redbolt._cli.output import print_line, print_rows
from redbolt._cli.stock_access import ITEMS_PER_CALL, address_of, open_stock, require_terminal
from redbolt._services.stock.validation import checked_name
from redbolt._tools.admin.stock_items import existing_items
from redbolt.errors import OrderMismatch, quoted

if TYPE_CHECKING:
    from redbolt._services.stock.stock import Count, Stock

__all__ = ["load_counts"]

_BYTES_PER_CALL: Final = 200_000  # a Stock refuses a request of more than 240 KB
_OVERHEAD_BYTES_PER_ITEM: Final = 100

type _Batch = tuple[Entry, ...]


def load_counts(
    file: BinaryIO,
    headings: tuple[str | None, str | None],
    nodes: tuple[str, ...],
    prefix: str,
    as_json: bool,
    id: str | bytes | None,
    yes: bool,
    options: dict[str, Any],
) -> None:
    """Set the counts that a CSV file has.

    ``headings`` are those of the items and the counts, if the user has named them. ``options`` are
    arguments of `Stock`.
    """
    with _refusing_file(), open_stock(nodes, prefix, as_json, **options) as stock:
        contents = read_count_file(file.read(MAX_FILE_BYTES + 1), *headings)
        entries = contents.entries
        batches = _split_into_batches(entries, prefix, options["lock"] or "")
        ids = _batch_ids(id, len(batches))
        _check_presumed_headings(contents, nodes[0], prefix)
        before = _read_existing_counts(stock, batches, nodes[0], prefix)

    _show_changes(entries, before)
    _show_reading(contents)
    _show_summary(contents, before, f"{address_of(nodes)}, prefix {quoted(prefix)}")
    if id is not None:
        print_line(f"Items that were already set with --id {quoted(id)} will not be set again", err=True)
    if not yes:
        require_terminal()
        click.confirm("Set these counts?", abort=True, err=True)

    available: dict[str, int] = {}
    with open_stock(nodes, prefix, as_json, **options) as stock:
        try:
            with _progress(batches, "Setting") as pending:
                for batch, batch_id in zip(pending, ids, strict=True):
                    available |= stock.set({entry.article: entry.quantity for entry in batch}, id=batch_id)
        except OrderMismatch:  # the id belongs to another file, so a repetition would fail again
            print_line(f"redbolt: nothing from line {entries[len(available)].line} on was set", err=True)
            raise
        except BaseException:
            if len(available) < len(entries):
                _report_interruption(entries, len(available), len(batches[0]), has_id=id is not None)
            raise

    if as_json:
        print_rows(as_json, (_result_row(entry, available, before) for entry in entries), str)
    else:
        print_line(f"{quoted(prefix)}  {len(entries)} set, {len(entries) - len(before)} of them new")


@contextmanager
def _refusing_file() -> Iterator[None]:
    try:
        yield
    except CountFileError as error:
        print_line("redbolt: cannot load the file. Nothing was changed", err=True)
        for line in str(error).split("\n"):
            print_line(f"  {line}", err=True)
        sys.exit(click.UsageError.exit_code)


def _split_into_batches(entries: Sequence[Entry], prefix: str, lock: str) -> list[_Batch]:
    """Split by the file alone, not by what has changed, so that a repeated load has the same batches."""
    longest_name = max(len(entry.article.encode()) for entry in entries)
    copies = 4 + lock.count("{article}")  # in the key, as an argument, and escaped in JSON
    item_bytes = copies * longest_name + len((prefix + lock).encode()) + _OVERHEAD_BYTES_PER_ITEM
    size = max(1, min(ITEMS_PER_CALL, _BYTES_PER_CALL // item_bytes))
    return list(batched(entries, size, strict=False))


def _batch_ids(id: str | bytes | None, count: int) -> list[bytes | None]:
    if id is None:
        return [None] * count
    stem = checked_name(id, "id")
    return [checked_name(b"%b:part-%d" % (stem, number), "id") for number in range(1, count + 1)]


def _progress(batches: list[_Batch], label: str) -> AbstractContextManager[Iterable[_Batch]]:
    return click.progressbar(batches, label=label, file=sys.stderr, hidden=len(batches) == 1)


def _check_presumed_headings(contents: CountFile, url: str, prefix: str) -> None:
    """Name the lines that are skipped. Refuse one that is an item with a faulty count, as in "chair,n/a"."""
    names = [row.cell(row.filled_columns()[0]) for row in contents.presumed_headings]
    items = existing_items(url, prefix, names) if names else set()
    for row, name in zip(contents.presumed_headings, names, strict=True):
        if name in items:
            raise CountFileError(f"line {row.line}: the item {quoted(name)} has no valid count")
        cells = ", ".join(quoted(cell) for cell in row.cells if cell)
        print_line(f"line {row.line} is skipped as a heading: {cells}", err=True)


def _read_existing_counts(stock: Stock, batches: list[_Batch], url: str, prefix: str) -> dict[str, Count]:
    """Return the counts of the items that are not new. Raises SetupError if a key holds something else."""
    counts: dict[str, Count] = {}
    with _progress(batches, "Reading") as pending:
        for batch in pending:
            counts |= stock.counts([entry.article for entry in batch])

    # Only an item with nothing available or reserved can lack its key.
    empty = [article for article, count in counts.items() if not any(count)]
    new = set(empty) - existing_items(url, prefix, empty)
    return {article: count for article, count in counts.items() if article not in new}


def _show_changes(entries: Sequence[Entry], before: dict[str, Count]) -> None:
    """List the changes, and then the new items, which are most often mistyped names."""
    for line in _changes(entries, before):
        print_line(line, err=True)
    for entry in entries:
        if entry.article not in before:
            print_line(f"{quoted(entry.article)}  new: {entry.quantity}", err=True)


def _show_reading(contents: CountFile) -> None:
    """Say how the file was read. This follows the changes, so that it is on the screen at the question."""
    for row in contents.skipped:
        print_line(f"line {row.line} is skipped: {row.reason}", err=True)
    for entry in contents.entries:
        if entry.stated < 0:
            note = f"{quoted(entry.article)} has {entry.stated}, which is stored as 0: none is for sale"
            print_line(f"line {entry.line}: {note}", err=True)
    print_line(f"items are read from {contents.item_column}, counts from {contents.count_column}", err=True)


def _show_summary(contents: CountFile, before: dict[str, Count], location: str) -> None:
    changed = len(_changes(contents.entries, before))
    new = len(contents.entries) - len(before)
    summary = f"{changed} to change, {new} new, {len(before) - changed} unchanged"
    if contents.skipped:
        summary += f", {len(contents.skipped)} skipped"
    print_line(f"{location}: {summary}", err=True)


def _changes(entries: Sequence[Entry], before: dict[str, Count]) -> list[str]:
    lines = (_describe_change(entry, before[entry.article]) for entry in entries if entry.article in before)
    return [line for line in lines if line is not None]


def _describe_change(entry: Entry, before: Count) -> str | None:
    """Return the line for an existing item, or None if it has the file's count already."""
    # With reservations and nothing available, there may be less on hand than is reserved.
    is_on_hand_known = before.available > 0 or not before.reserved
    if is_on_hand_known and before.available + before.reserved == entry.quantity:
        return None

    line = f"{quoted(entry.article)}  {before.available} available, {before.reserved} reserved"
    line += f" -> {entry.quantity} on hand"
    if entry.quantity < before.reserved:
        line += f"; the reservations will lack {before.reserved - entry.quantity}"
    return line


def _report_interruption(entries: Sequence[Entry], done: int, batch_size: int, has_id: bool) -> None:
    uncertain = entries[done : done + batch_size]
    print_line(
        f"redbolt: the load has stopped. {done} of {len(entries)} items are set: those above line"
        f" {uncertain[0].line}. Those from there to line {uncertain[-1].line} may be set",
        err=True,
    )
    effect = (
        "The same --id skips what is set" if has_id else "That sets all items again, and undoes sales since"
    )
    print_line(f"redbolt: repeat the command to finish. {effect}", err=True)


def _result_row(entry: Entry, available: dict[str, int], before: dict[str, Count]) -> dict[str, Any]:
    article = entry.article
    return {
        "article": article,
        "count": entry.quantity,
        "available": available[article],
        "new": article not in before,
    }
