"""What a seed stands for: an operation on the replicas, and the failover that follows it."""

from __future__ import annotations

import random
from typing import NamedTuple

from tests.system.failovers.losses.plans import PAUSES, describe

SITUATIONS = [
    ("upgrade", "sentinel", 2, "planned"),
    ("upgrade", "sentinel", 2, "crash"),
    ("upgrade", "cluster", 2, "crash"),
    ("restart", "sentinel", 1, "planned"),
    ("restart", "sentinel", 2, "crash"),
    ("restart", "cluster", 1, "crash"),
    ("resync", "sentinel", 1, "crash"),
    ("resync", "sentinel", 2, "planned"),
    ("resync", "cluster", 2, "crash"),
    ("hang", "sentinel", 1, "planned"),
    ("hang", "sentinel", 2, "crash"),
    ("hang", "cluster", 1, "crash"),
    ("lag", "sentinel", 1, "crash"),
    ("lag", "sentinel", 2, "planned"),
    ("lag", "cluster", 2, "crash"),
]
"""Successive seeds go through this list. A cluster's planned failover is missing, since it loses nothing."""

SEEDS = range(1, len(SITUATIONS) + 1)

DELAYS = 0.25, 3  # seconds: the workers keep waiting for the first replica, and drop the second


class OperationPlan(NamedTuple):
    """One run. The fields that it shares with a `LossPlan` have the same meaning.

    Attributes:
        operation: what happens to the successor. An "upgrade" restarts each replica in turn, and it last.
        delay: the seconds for which a lagging replica applies no write, again and again.
    """

    seed: int
    operation: str
    deployment: str
    failover: str
    replicas: int
    server: str
    delay: float
    lead: float
    lag: float
    pause: float
    is_control: bool = False

    def __str__(self) -> str:
        return describe(self)


def draw(seed: int) -> OperationPlan:
    rng = random.Random(f"operations {seed}")
    operation, deployment, replicas, failover = SITUATIONS[(seed - 1) % len(SITUATIONS)]
    return OperationPlan(
        seed=seed,
        operation=operation,
        deployment=deployment,
        failover=failover,
        replicas=replicas,
        server="redis" if seed % 4 == 1 else "valkey",
        delay=DELAYS[seed % len(DELAYS)] if operation == "lag" else 0,
        lead=round(rng.uniform(0, 1), 2),
        lag=round(rng.uniform(0.5, 0.8), 2) if failover == "crash" else 0,
        pause=rng.choice(PAUSES),
    )
