"""What a seed stands for: the deployment, its failover, and the pace of the workers."""

from __future__ import annotations

import random
from itertools import product
from typing import NamedTuple

FAILOVERS = {
    "sentinel": ("planned", "crash", "hang", "coordinated"),
    "cluster": ("crash", "takeover", "hang", "planned"),
}
SITUATIONS = [
    (deployment, failover, replicas)
    for deployment, failovers in FAILOVERS.items()
    for failover, replicas in product(failovers, (1, 2))
]
"""Successive seeds go through this list."""

SEEDS = range(1, len(SITUATIONS) + 1)
CONTROL_SEEDS = 2, 9  # a planned failover behind sentinels, and a crash in a cluster

ENGINES = "native", "pure"
APIS = "threads", "tasks"
WORKERS = list(product(ENGINES, APIS))
PAUSES = 0.02, 0.04, 0.06


class LossPlan(NamedTuple):
    """One run.

    Attributes:
        failover: "planned", "coordinated" and "takeover" are commands. After a "crash" the old primary stays
            down, and after a "hang" it resumes.
        replicas: how many the primary has.
        lead: the seconds between the time when the workers have counted the replicas and the failover.
        lag: the seconds before a crash or a takeover in which the successor receives nothing. On loopback,
            it would otherwise have each write as early as the caller has the reply.
        pause: the mean seconds between two calls of a caller.
        is_control: whether the workers pass ``replicas=0``. The witness must then find losses.
    """

    seed: int
    deployment: str
    failover: str
    replicas: int
    server: str
    lead: float
    lag: float
    pause: float
    is_control: bool

    def __str__(self) -> str:
        return describe(self)


def describe(plan: NamedTuple) -> str:
    return " ".join(f"{name}={value}" for name, value in plan._asdict().items() if value)


def draw(seed: int, is_control: bool = False) -> LossPlan:
    rng = random.Random(f"losses {seed}")
    deployment, failover, replicas = SITUATIONS[(seed - 1) % len(SITUATIONS)]
    is_redis = rng.random() < 0.25 and failover != "coordinated"
    return LossPlan(
        seed=seed,
        deployment=deployment,
        failover=failover,
        replicas=replicas,
        server="redis" if is_redis else "valkey",
        lead=round(rng.uniform(0, 1), 2),
        lag=round(rng.uniform(0.3, 0.8), 2) if failover in ("crash", "takeover") else 0,
        pause=rng.choice(PAUSES),
        is_control=is_control,
    )
