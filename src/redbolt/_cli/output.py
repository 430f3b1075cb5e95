"""Text and JSON output for the subcommands."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from typing import Any

import click

from redbolt._tools.admin.backends import admin_for
from redbolt.errors import quoted

__all__ = ["print_line", "print_location", "print_rows"]


def print_rows(
    as_json: bool, rows: Iterable[dict[str, Any]], format_line: Callable[[dict[str, Any]], str]
) -> None:
    """Write each row as soon as it is available, as a line of JSON or text."""
    for row in rows:
        if as_json:
            click.echo(json.dumps(row))
        else:
            print_line(format_line(row))


def print_location(
    as_json: bool, nodes: Iterable[str], prefix: str | None = None, failed: bool = False
) -> None:
    """Print which servers and key prefix were used, to explain a negative result.

    ``prefix`` is None if the command adds no prefix. Unless the command has ``failed``, the note is printed
    only on a terminal, because cron emails any output of a job.
    """
    if as_json or not (failed or _is_on_terminal()):
        return
    locations = "; ".join(admin_for(url).location(url) for url in nodes)
    prefix_text = "no prefix but what you typed" if prefix is None else f"the prefix {quoted(prefix)}"
    print_line(f"redbolt: looked on {locations}, with {prefix_text}", err=True)


def _is_on_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


def print_line(text: str, err: bool = False) -> None:
    """Write a line, escaping any control characters that names, addresses or errors contain."""
    click.echo("".join(char if char.isprintable() else repr(char)[1:-1] for char in text), err=err)
