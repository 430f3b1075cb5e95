"""``python -m bench switch``: measures each migration path from redis-py's lock, in about three minutes."""

from __future__ import annotations

import argparse
import json
import math
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from rich.console import Console
from rich.table import Table

from bench.arguments import json_file
from bench.harness.cpu_pinning import CpuPinning, can_pin
from bench.harness.delay import start_delay_proxy
from bench.harness.report import Progress
from bench.harness.runner import Plan
from bench.switch import client_types, contended, mixed_fleet, unconfirmed_release
from redbolt.local import LocalNodes

ADDED_RTT = 0.0005  # the added round-trip time in seconds
CONTENDED_ROWS = contended.REDIS_PY, contended.INSTALLED, contended.COMPAT, contended.HALF_MIGRATED


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench switch", description=__doc__)
    parser.add_argument("--only", choices=("clients", "busy", "fleet", "release"), help="run only this table")
    parser.add_argument("--passes", type=int, default=2, metavar="N", help="number of passes; default: 2")
    parser.add_argument(
        "--seconds",
        type=float,
        default=6.0,
        metavar="S",
        help="seconds per contended-lock measurement; default: 6",
    )
    parser.add_argument("--json", type=json_file, metavar="FILE", help="write results as JSON; - for stdout")
    args = parser.parse_args(argv)
    if args.passes <= 0 or not 0 < args.seconds < math.inf:
        parser.error("--passes and --seconds must be above 0 and finite")
    return args


def client_speedup_table(speeds: dict[str, dict[str, float]]) -> Table:
    table = Table(
        "client",
        *client_types.MIGRATION_PATHS,
        title="Uncontended lock on loopback: speed vs. redis-py",
        box=None,
    )
    for kind, row in speeds.items():
        table.add_row(
            kind, *(f"{row[path]:.2f}" if path in row else "" for path in client_types.MIGRATION_PATHS)
        )
    return table


def wait_time_table(waits: dict[str, contended.Waits]) -> Table:
    title = (
        f"Wait in ms: {contended.RATE} requests per second, {contended.WORKERS} workers, "
        f"+{ADDED_RTT * 1000} ms RTT"
    )
    table = Table("lock", "median", "99th percentile", "p99 vs. redis-py", title=title, box=None)
    for row, each in waits.items():
        table.add_row(
            row, f"{each.median:.1f}", f"{each.p99:.0f}", f"{each.p99 / waits[contended.REDIS_PY].p99:.2f}"
        )
    return table


def mixed_fleet_table(sales: dict[mixed_fleet.Fleet, mixed_fleet.Sales]) -> Table:
    title = (
        f"Saturated lock: 1 unmigrated and {mixed_fleet.MIGRATED_PROCESSES} migrated processes, "
        f"{mixed_fleet.THREADS} threads each, {mixed_fleet.HOLD * 1000:g} ms holds, "
        f"+{ADDED_RTT * 1000} ms RTT"
    )
    caption = "Share: an unmigrated thread's sales divided by a migrated thread's."
    table = Table("unmigrated", "migrated", "total sales/s", "share", title=title, caption=caption, box=None)
    for fleet, each in sales.items():
        table.add_row(*fleet, f"{each.rate:.0f}", f"{each.share:.0%}")
    return table


def release_mode_table(times: dict[str, float]) -> Table:
    title = f"Uncontended lock, +{ADDED_RTT * 1000} ms RTT"
    table = Table("lock", "microseconds", "speed", title=title, box=None)
    reference_times: dict[str, float] = {}
    for row, time in times.items():
        table.add_row(
            row, f"{time:,.0f}", f"{reference_times.setdefault(row.partition(':')[0], time) / time:.2f}"
        )
    return table


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    console = Console(file=sys.stderr if args.json == "-" else sys.stdout)
    figures: dict[str, object] = {}
    with ExitStack() as stack:
        nodes = stack.enter_context(LocalNodes(5))
        node = nodes[0]
        if args.only in (None, "clients"):
            plan = Plan(5 * args.passes, args.seconds / 100)
            progress = Progress(client_types.STEPS * (plan.passes + 1))
            with ExitStack() as pinned:
                if can_pin():
                    pinned.enter_context(closing(CpuPinning([node.url]))).pin("together")
                figures["clients"] = speeds = client_types.measure(node.url, plan, progress.step)
            progress.end()
            console.print(client_speedup_table(speeds))

        if args.only in (None, "busy"):
            [url] = start_delay_proxy(stack, ADDED_RTT, [str(node.port)])
            progress = Progress(len(CONTENDED_ROWS) * args.passes)
            waits = contended.measure(
                url, "article", CONTENDED_ROWS, args.passes, args.seconds, "", progress.step
            )
            progress.end()
            figures["busy"] = {row: each._asdict() for row, each in waits.items()}
            console.print(wait_time_table(waits))

        if args.only in (None, "fleet"):
            [url] = start_delay_proxy(stack, ADDED_RTT, [str(node.port)])
            progress = Progress(len(mixed_fleet.FLEETS) * args.passes)
            sales = mixed_fleet.measure(url, args.passes, args.seconds, progress.step)
            progress.end()
            figures["fleet"] = [fleet._asdict() | each._asdict() for fleet, each in sales.items()]
            console.print(mixed_fleet_table(sales))

        if args.only in (None, "release"):
            urls = start_delay_proxy(stack, ADDED_RTT, [str(each.port) for each in nodes])
            plan = Plan(5 * args.passes, args.seconds / 60)
            progress = Progress(unconfirmed_release.ROW_COUNT * (plan.passes + 1))
            figures["release"] = times = unconfirmed_release.measure(urls, plan, progress.step)
            progress.end()
            console.print(release_mode_table(times))

    if args.json == "-":
        print(json.dumps(figures))
    elif args.json:
        Path(args.json).write_text(json.dumps(figures) + "\n")
    return 0
