"""Opens the stock for a subcommand of `redbolt stock`, and turns its errors into exit codes."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import click

import redbolt
from redbolt._cli.output import print_line, print_location
from redbolt._cli.run import EXIT_HELD, EXIT_UNAVAILABLE
from redbolt._locks.backends import backend_of
from redbolt._tools.admin.backends import admin_for
from redbolt.errors import LockTimeout, OrderEnded, OrderMismatch, OutOfStock, RedboltError

if TYPE_CHECKING:
    from redbolt._services.stock.stock import Stock

__all__ = ["EXIT_REJECTED", "ITEMS_PER_CALL", "address_of", "open_stock", "require_terminal"]

ITEMS_PER_CALL: Final = 250
"""How many items a command reads or sets at once. Each call blocks the server while it runs."""
EXIT_REJECTED: Final = 1
"""The exit code for an unknown order, an id that another call has used, or insufficient stock."""


@contextmanager
def open_stock(nodes: tuple[str, ...], prefix: str, as_json: bool, **options: Any) -> Iterator[Stock]:
    """Yield the `Stock` on the single server in ``nodes``.

    If the block raises, print the error message and exit.
    """
    if len(nodes) > 1 or not backend_of(nodes[0]).is_redis:
        raise click.UsageError("a stock needs one --node: one Redis or Valkey server, or one cluster")

    try:
        yield redbolt.Stock(nodes[0], prefix, **options)
    except RedboltError as error:  # must come first, since a LockError is also a ValueError
        if as_json:
            click.echo(json.dumps({"node": address_of(nodes), "error": str(error)}))
        else:
            print_line(f"redbolt: {error}", err=True)
        print_location(as_json, nodes, prefix, failed=True)
        sys.exit(_exit_code(error))
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _exit_code(error: RedboltError) -> int:
    if isinstance(error, OrderMismatch | OrderEnded | OutOfStock):
        return EXIT_REJECTED
    return EXIT_HELD if isinstance(error, LockTimeout) else EXIT_UNAVAILABLE


def address_of(nodes: tuple[str, ...]) -> str:
    return admin_for(nodes[0]).address(nodes[0])


def require_terminal() -> None:
    if sys.stdin is None or not sys.stdin.isatty():
        raise click.UsageError("there is no terminal to ask for confirmation: add --yes to go ahead anyway")
