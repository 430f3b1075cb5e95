"""Measures what the operations of a subject send."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.support import forked
from tests.support.clients import eventually, raw

from .byte_meter import ByteMeter
from .byte_operations import OPERATIONS, PATIENCE, QUORUM_LOCKS

ROOT = Path(__file__).parents[3]
QUEUE_RUNS = 100  # a crowd goes on until it has run the queue's script this often
QUEUE_IN_CROWDS = {
    *("Lock", "FencedLock", "ReentrantLock", "write-lock", "Semaphore", "MultiLock", "PlainSemaphore"),
    *("RedLock", "ReentrantRedLock", "install", "compat", "transaction"),
}


class Traffic(NamedTuple):
    """All that some processes sent from their start to their end, with a meter for each server."""

    meters: list[ByteMeter]
    operations: int
    seconds: float


@contextmanager
def measuring(nodes, subject, api, engine_kind):
    """Yield a function that returns the `Traffic` of one of the subject's operations."""
    nodes = list(nodes)[: 3 if subject in QUORUM_LOCKS else 1]

    def measure(name):
        with ExitStack() as stack:
            for node in nodes:
                raw(node, "FLUSHALL")
            meters = [stack.enter_context(ByteMeter(node)) for node in nodes]
            order = name, [meter.url for meter in meters], [node.url for node in nodes]
            started = time.monotonic()
            print(json.dumps(order), file=program.stdin, flush=True)
            if OPERATIONS[subject][name].processes > 1 and subject in QUEUE_IN_CROWDS:
                eventually(lambda: sum(meter.runs["queue"] for meter in meters) >= QUEUE_RUNS, PATIENCE)
            print(file=program.stdin, flush=True)
            operations = program.stdout.readline()
            assert operations, f"the senders have failed in {name}"
            seconds = time.monotonic() - started
            eventually(lambda: not any(meter.open_connections for meter in meters), PATIENCE)
        return Traffic(meters, int(operations), seconds)

    command = [sys.executable, "-m", "tests.system.round_trips.byte_senders", subject, api, engine_kind]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with forked.Popen(command, cwd=ROOT, start_new_session=True, **pipes) as program:
        try:
            yield measure
        finally:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)
