"""What a seed stands for: the deployment, its faults, and the processes that use it."""

from __future__ import annotations

import random
from typing import NamedTuple

TROUBLES = ("none", "slow", "silent", "silent", "stale", "stale", "dead", "rebuilt", "blackout")
DISAGREEMENTS = ("parallel", "placeholder", "stuck")
FAILOVERS = ("planned", "planned", "crash", "restart", "hang")


class Worker(NamedTuple):
    """One process.

    Attributes:
        role: "busy" locks five times a second, and holds a renewed lease. "idle" makes no call during a
            failover. "waiter" has two callers at a contended lock. "spawner" is idle, and forks for each use.
            A "newcomer" takes one lock, its first, during a trouble.
        api: "threads" or "tasks". Under gevent, the threads are greenlets.
        installed: whether it uses redis-py's lock after `install()`.
    """

    role: str
    engine: str
    api: str
    installed: bool

    def __str__(self) -> str:
        return f"{self.role}/{self.engine}/{self.api}" + "/install" * self.installed


class Plan(NamedTuple):
    """One run.

    Attributes:
        permissions: "all"; "documented", with the optional ones; or "least", without them.
        forked: whether the workers' parent uses a lock before it forks them.
        trouble: what is wrong with sentinel number ``victim``. A "stale" one hears nothing from its peers,
            a "rebuilt" one returns with its first configuration, and a "blackout" silences all three.
        one_address: whether a load balancer stands in front of the sentinels.
        min_replicas: the servers' ``min-replicas-to-write``.
        failovers: "planned" and "coordinated" ones are commands. After a "crash" the old primary stays down,
            and after a "restart" or a "hang" it returns. A "rebuild" replaces all sentinels and the primary.
        lead: the seconds between the trouble and the first failover.
        gap: the seconds between two failovers.
        absence: the seconds for which an old primary stays away once it has been replaced.
        disconnects: whether the last primary closes its clients' connections once.
        disagreement: why sentinels name different primaries in one epoch. Before the first failover, each
            watches a server of its own after a "parallel" start, or the victim watches a dead "placeholder".
            A "stuck" victim has the epoch of the last failover with the crashed primary's address.
        newcomers: the workers that start during the disagreement, or else after the last failover.
    """

    seed: int
    deployment: str
    server: str
    tls: bool
    permissions: str
    forked: bool
    gevent: bool
    failovers: tuple[str, ...]
    lead: float
    gap: float
    absence: float
    disconnects: bool
    workers: tuple[Worker, ...]
    trouble: str = "none"
    victim: int = 0
    one_address: bool = False
    min_replicas: int = 0
    disagreement: str = ""
    newcomers: tuple[Worker, ...] = ()

    def __str__(self) -> str:
        fields = self._asdict() | {
            "failovers": ",".join(self.failovers),
            "workers": ",".join(map(str, self.workers)),
            "newcomers": ",".join(map(str, self.newcomers)),
        }
        return " ".join(f"{name}={value}" for name, value in fields.items() if value or name == "victim")


def draw(seed: int) -> Plan:
    rng = random.Random(seed)
    is_cluster, tls, forked, gevent = (rng.random() < share for share in (0.25, 0.2, 0.3, 0.2))
    server = "redis" if tls or rng.random() < 0.25 else "valkey"  # the embedded Valkey has no TLS
    plan = Plan(
        seed=seed,
        deployment="cluster" if is_cluster else "sentinel",
        server=server,
        tls=tls,
        permissions=rng.choice(("all", "all", "documented", "least")),
        forked=forked,
        gevent=gevent,
        failovers=_draw_failovers(rng, is_cluster, server),
        lead=round(rng.uniform(0, 1.5), 1),
        gap=rng.choice((0, 1, 3)),
        absence=rng.choice((0, 0, 2)),
        disconnects=rng.random() < 0.3,
        workers=_draw_workers(rng, forked, gevent),
    )
    if is_cluster:
        return plan
    plan = plan._replace(
        trouble=rng.choice(TROUBLES),
        victim=rng.randrange(3),
        one_address=rng.random() < 0.3,
        min_replicas=rng.choice((0, 0, 1)),
    )
    # Behind one address, each new worker may hear another sentinel.
    return plan if plan.one_address else _add_newcomers(rng, plan)


def _add_newcomers(rng: random.Random, plan: Plan) -> Plan:
    disagreement = rng.choice(DISAGREEMENTS) if rng.random() < 0.5 else ""
    if disagreement == "stuck":
        plan = plan._replace(trouble="none", failovers=("crash",))
    elif not disagreement and (plan.trouble in ("none", "blackout") or "rebuild" in plan.failovers):
        return plan
    newcomers = [worker._replace(role="newcomer", installed=False) for worker in rng.sample(plan.workers, 3)]
    return plan._replace(disagreement=disagreement, newcomers=tuple(newcomers))


def _draw_failovers(rng: random.Random, is_cluster: bool, server: str) -> tuple[str, ...]:
    kinds = FAILOVERS + ("coordinated",) * (server == "valkey" and not is_cluster)
    first, second = rng.choice(kinds), rng.choice(kinds)
    if not is_cluster and rng.random() < 0.12:
        return first, "rebuild"  # the first failover raises the epoch that the rebuild resets
    if rng.random() < 0.67:
        return (first,)
    # A shard has only one replica, so the second failover needs the first primary.
    return "restart" if is_cluster and first == "crash" else first, second


def _draw_workers(rng: random.Random, forked: bool, gevent: bool) -> tuple[Worker, ...]:
    apis = ["threads", "threads" if gevent else "tasks"]
    engines = "pure" if gevent else "native", "pure"  # the native engine cannot run under gevent
    installed_share = rng.choice((0, 0, 0.5))
    workers = [
        Worker(role, engine, api, rng.random() < installed_share)
        for role in ("busy", "idle", "waiter")
        for engine, api in zip(engines, rng.sample(apis, 2), strict=True)
    ]
    if forked:
        workers.append(Worker("spawner", rng.choice(engines), "threads", False))
    return tuple(workers)
