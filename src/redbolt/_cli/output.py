"""How the subcommands write text and JSON."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any

import click

__all__ = ["say", "show"]


def show(as_json: bool, rows: Iterable[dict[str, Any]], line: Callable[[dict[str, Any]], str]) -> None:
    """Write each row at once, as a line of JSON or of text."""
    for row in rows:
        if as_json:
            click.echo(json.dumps(row))
        else:
            say(line(row))


def say(text: str, err: bool = False) -> None:
    """Write a line without control characters, which names, addresses and errors may have."""
    click.echo("".join(char if char.isprintable() else repr(char)[1:-1] for char in text), err=err)
