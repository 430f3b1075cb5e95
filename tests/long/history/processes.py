"""Starts the worker processes of a history, and collects their output."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any

from tests.long.history.claims import Claim, Event, claims
from tests.support.clients import SLACK

__all__ = ["collect_claims", "read_worker_output", "start_worker"]


def start_worker(
    stack: ExitStack, settings: dict[str, Any], module: str = "lock_worker"
) -> subprocess.Popen[str]:
    """Start a process that acquires and releases locks. Closing the ExitStack kills it."""
    argv = [sys.executable, "-m", f"tests.long.history.{module}", json.dumps(settings)]
    worker = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    stack.callback(worker.kill)
    return worker


def read_worker_output(worker: subprocess.Popen[str]) -> Any:
    """Wait for a worker, and return the JSON value that it has printed."""
    output, errors = worker.communicate(timeout=60 * SLACK)
    if worker.returncode or errors:
        raise RuntimeError(f"a worker ended with {worker.returncode}:\n{errors[-3000:]}")
    return json.loads(output)


def collect_claims(
    workers: Iterable[subprocess.Popen[str]], event_counts: Counter[str], violations: list[str]
) -> list[Claim]:
    """Wait for the workers. Return their claims, and add their events and violations to the arguments."""
    all_claims: list[Claim] = []
    for worker in workers:
        output = read_worker_output(worker)
        all_claims += claims(Event(*event) for event in output["events"])
        event_counts += Counter(output["event_counts"])
        violations += output["violations"]
    return all_claims
