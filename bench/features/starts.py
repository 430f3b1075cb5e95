"""Measures whole processes that start, do one thing and end."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

from bench.features.figures import PEER, Figures, compare
from bench.harness.runner import Plan
from bench.usage.callers import Caller

__all__ = ["measure"]

LOCK_ONCE = "import redis, sys\nwith redis.Redis.from_url(sys.argv[1]).lock('order:17', timeout=30): pass"
INSTALL = "import redbolt.compat; redbolt.compat.install()"
PEER_COMMAND = """
import click, redis, subprocess

@click.command()
@click.argument("url")
def run(url):
    with redis.Redis.from_url(url).lock("backup", timeout=30):
        subprocess.run(["true"])

run()
"""


def _python(name: str, *arguments: str) -> Caller:
    # Like an installed package, the processes use cached bytecode.
    env = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
    return Caller(name, lambda number: subprocess.run([sys.executable, *arguments], env=env, check=True))


def measure(url: str, plan: Plan) -> Iterator[tuple[str, Figures]]:
    """Yield each row's name and figures."""
    groups = (
        [_python(PEER, "-c", "import redis"), _python("a process that calls install()", "-c", INSTALL)],
        [
            _python(PEER, "-c", LOCK_ONCE, url),
            _python("a process that also locks once", "-c", f"{INSTALL}\n{LOCK_ONCE}", url),
        ],
        [
            _python(PEER, "-c", PEER_COMMAND, url),
            _python("redbolt run", "-m", "redbolt", "run", "--node", url, "backup", "--", "true"),
        ],
    )
    for rows in groups:
        yield from compare(rows, plan).items()
