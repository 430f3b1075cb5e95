"""``python -m bench instructions``: counts client and server CPU instructions for typical calls.

valgrind counts instructions, so the results do not depend on machine load, unless the process gets so little
CPU time that timers fire in every batch. They do depend on the Python and server builds, so each count is
also given as a "share": its ratio to a reference row (its "peer") in the same run. The client uses the native
engine, except in the row "Lock, pure". In a "hot" row, three other processes contend for the lock.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.arguments import json_file
from bench.harness import environments
from bench.instructions import callgrind, client, report, server, shares
from bench.instructions.callgrind import Batch
from bench.instructions.rows import CLIENT, ROWS, SERVER, Row, with_peers
from bench.instructions.shares import Count

MAX_RECOUNTS = 2
"""How many times a contended row is measured again before it is reported as a regression."""


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench instructions", description=__doc__, epilog="Rows: " + "; ".join(ROWS)
    )
    parser.add_argument(
        "--rows",
        type=matching_rows,
        metavar="REGEX",
        help="measure only matching rows and their reference rows",
    )
    parser.add_argument(
        "--json",
        type=json_file,
        nargs="?",
        const="-",
        metavar="FILE",
        help="write all results as JSON; without FILE, JSON goes to stdout and the table to stderr",
    )

    add = parser.add_mutually_exclusive_group().add_argument
    add(
        "--profile",
        type=one_row,
        metavar="ROW",
        help="profile one row by function, such as 'client: Lock'",
    )
    add(
        "--check",
        action="store_true",
        help="fail if a row's instruction ratio (share) exceeds the accepted value for this interpreter by"
        " over 10%%, or by over 25%% in a contended row",
    )
    add(
        "--lower",
        action="store_true",
        help="record improvements and new rows in bench/instructions/accepted.json; never raises a share",
    )
    add(
        "--raise",
        dest="raises",
        action="store_true",
        help="accept higher shares for the rows selected by --rows; explain why in the commit message",
    )

    args = parser.parse_args(argv)
    if args.raises and not args.rows:
        parser.error("--raise needs --rows: name the rows that may cost more")
    if args.profile and (args.rows or args.json):
        parser.error("--profile takes neither --rows nor --json")
    return args


def matching_rows(text: str) -> list[Row]:
    """Return the row that has this name, or else those that match this regular expression."""
    if text in ROWS:
        return [ROWS[text]]

    try:
        rows = [row for name, row in ROWS.items() if re.search(text, name, re.IGNORECASE)]
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a regular expression: {error}") from None
    if not rows:
        raise argparse.ArgumentTypeError(f"no row matches {text!r}; --help lists them")
    return rows


def one_row(text: str) -> Row:
    rows = matching_rows(text)
    if len(rows) > 1:
        raise argparse.ArgumentTypeError(
            f"{text!r} matches several rows: {'; '.join(row.name for row in rows)}"
        )
    return rows[0]


def try_install(row: Row) -> bool:
    """Install the package that a row needs. If that fails, print the reason and return False."""
    try:
        row.add_package()
    except environments.Unavailable as error:
        print(f"bench: {row.name} is left out: {error}", file=sys.stderr)
        return False
    return True


@contextmanager
def measured_batches(rows: list[Row]) -> Iterator[dict[str, list[Batch]]]:
    """Run the client rows and the server rows concurrently. The dumps are deleted when the block exits."""
    with tempfile.TemporaryDirectory(prefix="redbolt-instructions-") as name:
        folder = Path(name)
        with client.counting([row for row in rows if row.side == CLIENT], folder) as wait_for_client:
            server_batches = server.count([row for row in rows if row.side == SERVER], folder)
            client_batches = wait_for_client()
        yield client_batches | server_batches


def count_instructions(rows: list[Row]) -> dict[str, int]:
    with measured_batches(rows) as batches:
        return {
            row.name: callgrind.instructions_per_call(batches[row.name], contended=row.contended)
            for row in rows
        }


def remeasure_contended(counts: dict[str, Count], accepted: Mapping[str, float]) -> None:
    """Remeasure failing contended rows, whose counts depend on scheduling, and keep the best result."""
    for _ in range(MAX_RECOUNTS):
        rows = [
            count.row for count in counts.values() if count.row.contended and count.is_regression(accepted)
        ]
        if not rows:
            return

        print(f"bench: counting again: {'; '.join(row.name for row in rows)}", file=sys.stderr)
        again = shares.compute(count_instructions(with_peers(rows)))
        for row in rows:
            counts[row.name] = min(counts[row.name], again[row.name], key=lambda count: count.share)


def publish(counts: Mapping[str, Count], accepted: Mapping[str, float], json_to: str | None) -> None:
    print(
        *report.table(counts.values(), accepted),
        sep="\n",
        file=sys.stderr if json_to == "-" else sys.stdout,
        flush=True,
    )
    if json_to == "-":
        print(report.as_json(counts.values(), accepted))
    elif json_to:
        Path(json_to).write_text(report.as_json(counts.values(), accepted) + "\n")


def check(counts: Mapping[str, Count], accepted: Mapping[str, float]) -> int:
    failed = [count for count in counts.values() if count.is_regression(accepted)]
    for count in failed:
        print(f"bench: {report.failure_message(count, accepted)}", file=sys.stderr)
    if shares.reference_interpreter() != shares.interpreter():
        print(
            f"bench: the accepted shares are not enforced: they were recorded with"
            f" {shares.reference_interpreter()}, and this is {shares.interpreter()}."
            " Use --lower to record shares for this interpreter",
            file=sys.stderr,
        )
        return 0
    return 1 if failed else 0


def record(before: Mapping[str, float], after: Mapping[str, float]) -> None:
    shares.write(after)
    changes = [
        f"{name}: {before.get(name, 'new')} -> {share}"
        for name, share in after.items()
        if share != before.get(name)
    ]
    print(*changes or ["No accepted share has changed."], sep="\n", file=sys.stderr)


def run(args: argparse.Namespace) -> int:
    callgrind.require_valgrind()
    if args.profile:
        args.profile.add_package()
        with measured_batches([args.profile]) as batches:
            print(*report.profile(args.profile.name, batches[args.profile.name]), sep="\n")
        return 0

    rows = args.rows or list(ROWS.values())
    if args.check or args.lower or args.raises:
        rows = [row for row in rows if row.peer]  # redbolt's rows need no extra packages
    else:
        rows = [row for row in rows if try_install(row)]
    if not rows:
        raise environments.Unavailable("no rows left to measure; select a redbolt row with --rows")

    accepted = shares.read()
    counts = shares.compute(count_instructions(with_peers(rows)))
    if args.check:
        remeasure_contended(counts, accepted)
    publish(counts, accepted, args.json)

    own = shares.read(shares.interpreter())
    if args.lower:
        record(own, shares.with_improvements(own, counts.values()))
    elif args.raises:
        record(own, shares.with_regressions(own, counts.values()))
    return check(counts, accepted) if args.check else 0


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    try:
        return run(args)
    except environments.Unavailable as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
