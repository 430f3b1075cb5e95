"""Counts client instructions. One Python process under callgrind runs all rows against ordinary servers."""

from __future__ import annotations

import ctypes
import gc
import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.harness import environments
from bench.harness.interrupts import sigint_blocked
from bench.instructions import callgrind
from bench.instructions.callgrind import Batch
from bench.instructions.contenders import ROOT, running_contenders
from bench.instructions.rows import ROWS, Fixture, Row
from redbolt._base.clock import NEVER
from redbolt._redis.pure import engine as pure
from redbolt.local import LocalNodes

SERVERS = 5
"""Only the RedLock row uses more than one server."""
WARM_UP_CALLS = 80
"""Uncounted warm-up calls, which connect, load scripts, and let the interpreter specialize its code."""
BATCHES = 5
CALLS_PER_BATCH = 30
"""The number of calls in a batch."""


@contextmanager
def counting(rows: list[Row], folder: Path) -> Iterator[Callable[[], dict[str, list[Batch]]]]:
    """Count instructions in a subprocess. Yield a function that waits for it and returns batches by row."""
    if not rows:
        yield dict
        return

    dump_prefix = folder / "client"
    valgrind = callgrind.command(dump_prefix, "--instr-atstart=no")
    program = [sys.executable, "-m", __spec__.name, callgrind.build_control_library(folder)]

    def result() -> dict[str, list[Batch]]:
        if status := process.wait():
            raise environments.Unavailable(f"the client under valgrind exited with status {status}")

        numbers = itertools.count(1)
        return {
            row.name: [
                Batch(CALLS_PER_BATCH, callgrind.dump(dump_prefix, next(numbers))) for _ in range(BATCHES)
            ]
            for row in rows
        }

    with LocalNodes(SERVERS, start_timeout=120) as nodes, ExitStack() as stack:
        urls = ",".join(node.url for node in nodes)
        command = [*valgrind, *program, urls, *(row.name for row in rows)]
        with sigint_blocked():
            process = subprocess.Popen(command, cwd=ROOT, env=_environment(), stdin=subprocess.DEVNULL)
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield result


def _environment() -> dict[str, str]:
    """Return environment variables that make instruction counts reproducible."""
    environment = {**os.environ, "PYTHONHASHSEED": "0", "REDBOLT_ENGINE": "native"}
    for debugging in ("PYTHONMALLOC", "PYTHONDEVMODE", "PYTHONTRACEMALLOC", "PYTHONASYNCIODEBUG"):
        environment.pop(debugging, None)
    return environment


def _run(row: Row, fixture: Fixture, calls: int) -> None:
    for _ in range(calls // row.calls):
        row.run(fixture)


def main(library: str, urls: str, *names: str) -> None:
    """Run the named rows, and make callgrind dump its counters after each batch of calls."""
    switch = ctypes.PyDLL(library)
    fixture = Fixture(*urls.split(","))
    # Valgrind is so slow that the pure engine would often treat a connection as idle.
    pure._STALE_AFTER_NS = NEVER
    gc.freeze()  # a full garbage collection would cost as much as hundreds of measured calls
    switch.start()

    for name in names:
        row = ROWS[name]
        row.add_package()
        fixture.restock()
        gc.collect()
        with running_contenders(row, fixture.url):
            _run(row, fixture, WARM_UP_CALLS)
            for _ in range(BATCHES):
                switch.zero()
                _run(row, fixture, CALLS_PER_BATCH)
                switch.dump()


if __name__ == "__main__":
    main(*sys.argv[1:])
