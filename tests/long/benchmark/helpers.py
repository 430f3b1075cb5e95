"""Runs ``python -m bench``, and reads what it prints."""

import json
import os
import subprocess
import sys
from pathlib import Path

from tests.support.clients import SLACK

ROOT = Path(__file__).parents[3]
WITHOUT_PEERS = """
from unittest.mock import Mock
from bench.harness import environments
environments.python = environments.node_modules = Mock(side_effect=environments.Unavailable("no network"))
"""
FEW_WORKERS = """
from bench.workers import tables
tables.LOW_WORKER_COUNT, tables.HIGH_WORKER_COUNT, tables.REMOTE_WORKER_COUNT = 2, 4, 2
from bench.overview import catalogue
catalogue.WORKERS = 4
"""
MAIN = """
import sys
from bench.__main__ import main
sys.exit(main(sys.argv[1:]))
"""


def bench(options, setup="", status=0, peers=False, env=None):
    """Run the ``setup`` code, then the command, and check its exit status. Installs peers only on request."""
    code = ("" if peers else WITHOUT_PEERS) + FEW_WORKERS + setup + MAIN
    result = subprocess.run(
        [sys.executable, "-c", code, *options.split()],
        cwd=ROOT,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        timeout=300 * SLACK,
        check=False,
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result


def bench_json(options, **kwargs):
    """Run the command, and return its JSON as ``{table title: {row name: row}}``. Checks that the printed
    report has the same tables and rows.
    """
    result = bench(f"{options} --json -", **kwargs)
    tables = {}
    for table in json.loads(result.stdout)["scenarios"]:
        rows = tables[table["title"].partition(" (")[0]] = {row["row"]: row for row in table["rows"]}
        assert all(f"| {name} " in result.stderr for name in (table["title"], *rows))
    return tables


def printed_tables(result):
    """Parse the printed report into ``{table title: {row name: {heading: cell}}}``."""
    tables = {}
    for block in result.stdout.split("\n\n"):
        if block.startswith("| "):
            headings, _, *rows = (
                [cell.strip() for cell in line.split("|")[1:-1]] for line in block.splitlines()
            )
            tables[headings[0]] = {row[0]: dict(zip(headings[1:], row[1:], strict=True)) for row in rows}
    return tables


def parse_number(cell):
    return float(cell.split()[0].replace(",", ""))
