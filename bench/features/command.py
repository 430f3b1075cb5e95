"""``python -m bench features``: times each feature through each interface, beside its peer."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.table import Table

from bench.arguments import json_file, rows_pattern
from bench.features import starts
from bench.features.figures import Figures
from bench.harness.runner import Plan
from redbolt.local import LocalNodes

__all__ = ["GEVENT", "main"]

ROOT = Path(__file__).parents[2]
GEVENT = "gevent"


class Column(NamedTuple):
    """An interface and an engine. Each column is measured in a process of its own."""

    title: str
    engine: str
    is_async: bool = False
    launcher: Sequence[str] = ("-m",)


COLUMNS = (
    Column("threads", "native"),
    Column("asyncio", "native", is_async=True),
    Column("threads, pure", "pure"),
    Column("asyncio, pure", "pure", is_async=True),
    Column(GEVENT, "pure", launcher=("-m", "gevent.monkey", "--module")),
)


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench features", description=__doc__)
    add = parser.add_argument
    add("--rows", type=rows_pattern, default="", metavar="REGEX", help='only cases like "Stock" or "start"')
    add("--passes", type=int, default=3, metavar="N", help="how many times each row is measured; default: 3")
    add("--seconds", type=float, default=0.15, metavar="S", help="length of a slice; default: 0.15")
    add("--json", type=json_file, metavar="FILE", help="write all figures as JSON")
    return parser.parse_args(argv)


def measure(column: Column, urls: Sequence[str], args: argparse.Namespace) -> dict[str, Figures]:
    print(f"bench: {column.title}", file=sys.stderr)
    options = {"passes": args.passes, "seconds": args.seconds, "rows": args.rows.pattern}
    job = json.dumps({**options, "urls": urls, "is_async": column.is_async})
    command = [sys.executable, *column.launcher, "bench.features.worker", job]
    output = subprocess.check_output(command, cwd=ROOT, env={**os.environ, "REDBOLT_ENGINE": column.engine})
    figures: dict[str, Figures] = json.loads(output)
    return figures


def speed_table(columns: dict[str, dict[str, Figures]]) -> Table:
    table = Table("speed vs. the peer", *columns, box=None)
    for name in next(iter(columns.values())):
        table.add_row(name, *(f"{column[name]['speed']:.2f}" for column in columns.values()))
    return table


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)
    processes: dict[str, Figures] = {}
    with LocalNodes(5) as nodes:
        urls = [node.url for node in nodes]
        columns = {column.title: measure(column, urls, args) for column in COLUMNS}
        if args.rows.search("start"):
            processes = dict(starts.measure(urls[0], Plan(args.passes, args.seconds)))

    Console(width=120).print(speed_table(columns), "", speed_table({"from start to exit": processes}))
    if args.json:
        Path(args.json).write_text(json.dumps({"interfaces": columns, "starts": processes}) + "\n")
    return 0
