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
"""
MAIN = """
import sys
from bench.__main__ import main
sys.exit(main(sys.argv[1:]))
"""


def bench(options, before="", status=0, peers=False, env=None):
    """Run the code ``before``, then the command, and check its status. Installs peers only on request."""
    code = ("" if peers else WITHOUT_PEERS) + FEW_WORKERS + before + MAIN
    done = subprocess.run(
        [sys.executable, "-c", code, *options.split()],
        cwd=ROOT,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        timeout=300 * SLACK,
        check=False,
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done


def figures(options, **how):
    """The JSON of a run: rows by name, in tables by title. The printed report must have all of them."""
    done = bench(f"{options} --json -", **how)
    tables = {}
    for table in json.loads(done.stdout)["scenarios"]:
        rows = tables[table["title"].partition(" (")[0]] = {row["row"]: row for row in table["rows"]}
        assert all(f"| {name} " in done.stderr for name in (table["title"], *rows))
    return tables


def printed(done):
    """The printed tables by title, their rows by name, and the cells of these by heading."""
    tables = {}
    for block in done.stdout.split("\n\n"):
        if block.startswith("| "):
            heads, _, *rows = (
                [cell.strip() for cell in line.split("|")[1:-1]] for line in block.splitlines()
            )
            tables[heads[0]] = {row[0]: dict(zip(heads[1:], row[1:], strict=True)) for row in rows}
    return tables


def number(cell):
    return float(cell.split()[0].replace(",", ""))
