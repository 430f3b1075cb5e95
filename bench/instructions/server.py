"""Counts server instructions. One server under callgrind serves all rows, with this process as its client."""

from __future__ import annotations

import shlex
from pathlib import Path

from bench.harness.environments import Unavailable
from bench.instructions import callgrind
from bench.instructions.callgrind import Batch
from bench.instructions.contenders import CONTENDERS, running_contenders
from bench.instructions.rows import SOLD_KEY, Fixture, Row
from redbolt.local import LocalNodes, find_server

BATCHES = 5
CALLS_PER_BATCH = 200
"""The calls in each batch, warm-up or measured. The server runs Lua's GC after every 50 scripts."""
OPTIONS = (
    "--dump-before=echoCommand",  # the client sends ECHO after each batch to trigger a dump
    "--toggle-collect=serverCron",  # exclude the server's periodic background work
    "--collect-atstart=yes",  # count everything else
)


class BatchRunner:
    """Runs batches of calls, and makes callgrind dump the server's instruction counts after each batch."""

    def __init__(self, fixture: Fixture, dump_prefix: Path) -> None:
        self._fixture = fixture
        self._dumps = dump_prefix
        self._dump_count = 0
        self._sold = 0

    def run(self, row: Row) -> Batch:
        """Run one batch. In a contended row, the other contenders' acquires also count as calls."""
        for _ in range(CALLS_PER_BATCH // (CONTENDERS + 1) if row.contended else CALLS_PER_BATCH):
            row.run(self._fixture)

        sold_before = self._sold
        sold, _ = self._fixture.client.pipeline(transaction=False).get(SOLD_KEY).echo("dump").execute()
        self._sold = int(sold or 0)
        self._dump_count += 1

        dump = callgrind.dump(self._dumps, self._dump_count)
        if not dump.exists():
            raise Unavailable("callgrind cannot find the function echoCommand in this build of the server")
        return Batch(self._sold - sold_before if row.contended else CALLS_PER_BATCH, dump)


def count(rows: list[Row], folder: Path) -> dict[str, list[Batch]]:
    """Run each row against a server under callgrind, and return the measured batches by row name."""
    if not rows:
        return {}

    dump_prefix = folder / "server"
    program = folder / "counted-server"
    program.write_text(
        f'#!/bin/sh\nexec {shlex.join([*callgrind.command(dump_prefix, *OPTIONS), find_server()])} "$@"\n'
    )
    program.chmod(0o755)

    batches = {}
    with LocalNodes(server=program, config=("--hz", "1"), start_timeout=120) as (node,):
        fixture = Fixture(node.url)
        runner = BatchRunner(fixture, dump_prefix)
        for row in rows:
            fixture.restock()
            with running_contenders(row, node.url):
                runner.run(row)  # the first batch is a warm-up, and is discarded
                batches[row.name] = [runner.run(row) for _ in range(BATCHES)]
    return batches
