"""The processes that record a history, and what they tell at the end."""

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

__all__ = ["outcome_of", "output_of", "start_worker"]


def start_worker(stack: ExitStack, settings: dict[str, Any], module: str = "worker") -> subprocess.Popen[str]:
    """Start a process that acquires and releases locks. It is killed with the stack."""
    argv = [sys.executable, "-m", f"tests.long.history.{module}", json.dumps(settings)]
    worker = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    stack.callback(worker.kill)
    return worker


def output_of(worker: subprocess.Popen[str]) -> Any:
    """Wait for a worker, and return the JSON value that it has printed."""
    output, errors = worker.communicate(timeout=60 * SLACK)
    if worker.returncode or errors:
        raise RuntimeError(f"a worker ended with {worker.returncode}:\n{errors[-3000:]}")
    return json.loads(output)


def outcome_of(workers: Iterable[subprocess.Popen[str]], seen: Counter[str], wrong: list[str]) -> list[Claim]:
    """Wait for the workers. Return their claims, and add what they have seen and found wrong."""
    claimed: list[Claim] = []
    for worker in workers:
        told = output_of(worker)
        claimed += claims(Event(*event) for event in told["events"])
        seen += Counter(told["seen"])
        wrong += told["wrong"]
    return claimed
