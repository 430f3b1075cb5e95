"""How the subcommands write text and JSON."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterable
from typing import Any

import click

from redbolt._admin.backends import admin_for
from redbolt.errors import quoted

__all__ = ["say", "say_where", "show"]


def show(as_json: bool, rows: Iterable[dict[str, Any]], line: Callable[[dict[str, Any]], str]) -> None:
    """Write each row at once, as a line of JSON or of text."""
    for row in rows:
        if as_json:
            click.echo(json.dumps(row))
        else:
            say(line(row))


def say_where(as_json: bool, nodes: Iterable[str], prefix: str | None = None, failed: bool = False) -> None:
    """Tell a person where a negative answer comes from. ``prefix`` is None if the command adds none.

    Unless the command has ``failed``, this is only for a terminal: cron mails whatever a job writes.
    """
    if as_json or not (failed or _is_on_terminal()):
        return
    places = "; ".join(admin_for(url).location(url) for url in nodes)
    under = "no prefix but what you typed" if prefix is None else f"the prefix {quoted(prefix)}"
    say(f"redbolt: looked on {places}, with {under}", err=True)


def _is_on_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


def say(text: str, err: bool = False) -> None:
    """Write a line without control characters, which names, addresses and errors may have."""
    click.echo("".join(char if char.isprintable() else repr(char)[1:-1] for char in text), err=err)
