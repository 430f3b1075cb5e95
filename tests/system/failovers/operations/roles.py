"""The names under which each kind of worker writes into the journal."""

from __future__ import annotations

from tests.system.failovers.losses.plans import WORKERS

IDLE = "idle"
SHORT_LIVED = "short-lived"
PARENT = "parent"  # of the short-lived workers


def worker_name(role: str, engine: str, api: str) -> str:
    return f"{role}/{engine}/{api}"


BUSY_WORKERS = {"/".join(worker) for worker in WORKERS}
IDLE_WORKERS = {worker_name(IDLE, *worker) for worker in WORKERS}
SHORT_LIVED_WORKERS = {worker_name(SHORT_LIVED, *worker) for worker in WORKERS}
