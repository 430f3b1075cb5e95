"""Reads the migration tables of the manual, so that tests run the code in their cells."""

import builtins
import re
from typing import NamedTuple

import redis

import redbolt
from tests.support.docs import ROOT


class Row(NamedTuple):
    """The pieces of code in the old library's cell, and in redbolt's."""

    old: list[str]
    new: list[str]


def code_in(text):
    return re.findall(r"`([^`]+)`", text)


def sections(page):
    """The text below each second-level heading of a page."""
    parts = re.split(r"^## (.*)\n", (ROOT / page).read_text(), flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def rows_in(text):
    """The rows of the table in a text, by their first cell."""
    lines = [line for line in text.splitlines() if line.startswith("|")][2:]
    table = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
    rows = {cells[0]: Row(code_in(cells[-2]), code_in(cells[-1])) for cells in table}
    assert len(rows) == len(table), "two rows have the same first cell"
    return rows


def error_named(name):
    """The exception class of redbolt, redis-py or Python that has this name."""
    modules = redbolt, redis.exceptions, builtins
    return next(getattr(module, name) for module in modules if hasattr(module, name))
