"""``redbolt reset``: clears a job's last run, a rate limiter, or the result of an idempotent function."""

from __future__ import annotations

import sys
from typing import Any

import click
import redis

from redbolt import admin
from redbolt._base.arguments import key_bytes
from redbolt._cli.output import print_line, print_location, print_rows
from redbolt._cli.parameters import Name, json_option, node_option, schema_option
from redbolt._cli.run import EXIT_UNAVAILABLE
from redbolt._locks.backends import backend_of
from redbolt._tools.admin.backends import admin_for
from redbolt._tools.admin.held import result_text
from redbolt._tools.admin.results import Sighting, find_result, forget_if_unchanged
from redbolt.errors import NodesUnavailable, RedboltError

__all__ = ["reset"]

_EXIT_NOTHING_RESET = 1


@click.command()
@click.argument("name", type=Name())
@node_option
@schema_option
@json_option
@click.option("--yes", "-y", is_flag=True, help="Forget a result without asking for confirmation.")
def reset(name: str | bytes, nodes: tuple[str, ...], as_json: bool, yes: bool) -> None:
    """Forget a job's last run, a rate limiter's bookings, or an idempotent function's result.

    The next call with this NAME can then proceed. An idempotent function repeats its side effects, such as a
    payment, so the command asks before it forgets a result. It keeps a result that changes in the meantime.

    The exit code is 1 if nothing was reset, and 69 if too few servers answer.
    """
    key = key_bytes("", name)
    rows = [{"node": admin_for(url).address(url), **_reset_on(url, key, yes)} for url in nodes]
    print_rows(as_json, rows, _format_line)

    failed = sum("error" not in row for row in rows) <= len(rows) // 2
    if not all(row["reset"] or "changed" in row for row in rows):
        print_location(as_json, nodes, failed=failed)
    if failed:
        sys.exit(EXIT_UNAVAILABLE)
    sys.exit(0 if any(row["reset"] for row in rows) else _EXIT_NOTHING_RESET)


def _reset_on(url: str, key: bytes, is_confirmed: bool) -> dict[str, Any]:
    """Reset the name on one server, and return the fields of its output row."""
    try:
        seen = find_result(url, key) if backend_of(url).is_redis else None
        if seen is not None:
            return _forget(url, key, seen, is_confirmed)
    except (RedboltError, redis.RedisError) as error:
        return {"reset": False, "error": admin_for(url).reason(url, error)}

    try:
        return {"reset": admin.reset(url, key)}
    except NodesUnavailable as error:
        [cause] = error.causes.values()
        return {"reset": False, "error": cause}


def _forget(url: str, key: bytes, seen: Sighting, is_confirmed: bool) -> dict[str, Any]:
    if not is_confirmed:
        print_line(f"{admin_for(url).address(url)}: {result_text(seen.result)}", err=True)
        click.confirm(
            "Forget it? The next call runs the function again, with its side effects", abort=True, err=True
        )
    if forget_if_unchanged(url, key, seen):
        return {"reset": True}
    return {"reset": False, "changed": True}


def _format_line(row: dict[str, Any]) -> str:
    if row["reset"]:
        outcome = "reset"
    elif "changed" in row:
        outcome = "nothing was reset, because the result has changed: check it with `redbolt who`"
    else:
        outcome = row.get("error", "no run is recorded, and no booking or result")
    return f"{row['node']}: {outcome}"
