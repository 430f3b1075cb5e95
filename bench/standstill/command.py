"""``python -m bench standstill``: how long a hot lock stands still when its replica is killed or restarted.

gunicorn's sync workers take one lock with default settings, behind Sentinel with one replica.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec

from bench.arguments import json_file, rows_pattern
from bench.cycles.scenarios import Result
from bench.harness.report import publish, report_header
from bench.harness.web_server import start_gunicorn
from bench.standstill.application import Application
from bench.standstill.faults import FAULTS, Fault
from bench.standstill.gaps import THRESHOLD, standstill
from bench.standstill.load import count_workers, run_load
from redbolt.local import LocalNodes, LocalSentinels

__all__ = ["main"]

WORKERS = 32
ENGINES = "native", "pure"
NOTE = f"""\
The standstill is the sum of the gaps between two grants that exceed {THRESHOLD:g} s, from the fault on.
Workers served: how many had the lock after the fault. If some are missing, their stalls are too."""


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench standstill", description=__doc__)
    add = parser.add_argument
    add("--rows", type=rows_pattern, default="", metavar="REGEX", help='only rows like "killed" or "native"')
    add("--json", type=json_file, metavar="FILE", help="write results as JSON; - for stdout")
    args = parser.parse_args(argv)
    if not selected_rows(args.rows):
        parser.error("--rows matches no row; omit it to see the row names")
    return args


def selected_rows(pattern: re.Pattern[str]) -> dict[str, tuple[Fault, str]]:
    """Return the fault and the engine of each row whose name matches."""
    rows = {f"{name}, {engine}": (fault, engine) for name, fault in FAULTS.items() for engine in ENGINES}
    return {name: row for name, row in rows.items() if pattern.search(name)}


def measure(name: str, fault: Fault, engine: str) -> Result:
    """Return the figures of one row, which has servers and workers of its own."""
    print(f"bench: {name}", file=sys.stderr)
    with ExitStack() as stack:
        deployment = stack.enter_context(LocalSentinels(replicas=1))
        primary, replica = deployment.servers
        address = start_gunicorn(stack, Application(deployment.url, engine), WORKERS)
        outcome = asyncio.run(run_load(address, WORKERS, partial(fault, primary, replica)))

    figures = standstill((grant.at for grant in outcome.grants), outcome.begin, outcome.end)
    return {
        "row": name,
        **figures._asdict(),
        "grants": len(outcome.grants),
        "workers_served": count_workers(outcome.grants),
        "failed": outcome.failed,
    }


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    if find_spec("gunicorn") is None:
        print("bench: cannot import gunicorn. Run `pip install gunicorn`.", file=sys.stderr)
        return 1

    with LocalNodes(1) as nodes:  # only to report the server's version
        servers = "a primary, a replica and 3 sentinels"
        header = report_header([nodes[0].url], servers, "each as it does", ["standstill", *argv])
    rows = [measure(name, *row) for name, row in selected_rows(args.rows).items()]
    publish(header, [{"title": f"{WORKERS} gunicorn workers on one lock", "rows": rows}], args.json, NOTE)
    return 0
