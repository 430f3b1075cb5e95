"""What a seed stands for: the deployment, its faults, and the processes that use it."""

from __future__ import annotations

import random
from typing import NamedTuple

TROUBLES = ("none", "slow", "silent", "silent", "stale", "stale", "dead", "rebuilt", "blackout")
DISAGREEMENTS = ("parallel", "placeholder", "stuck")
FAILOVERS = ("planned", "planned", "crash", "restart", "hang")
TIMEOUTS = {"short": 1.0, "long": 6.0, "none": None}
"""A client's ``socket_timeout``. A long one outlasts a failover and the grace period after it."""
LONG_ABSENCE = 5  # seconds; a long timeout ends in this time, but the next one does not
RETRY_SUFFIX = ":retry"  # a retry takes another lock, since the failed attempt may have set the first key


class Worker(NamedTuple):
    """One process.

    Attributes:
        role: "busy" locks five times a second, and holds a renewed lease. "idle" makes no call during a
            failover. "waiter" has two callers at a contended lock. "spawner" is idle, and forks for each use.
            A "newcomer" takes one lock, its first, during a trouble. A "crowd" has three callers at a crowded
            lock, and a busy one. A "retrier" is busy without a lease, and tries again at once after an error.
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
        timeout: a key of `TIMEOUTS`. A long one is also the ``node_timeout`` of redbolt's own locks.
        shared: whether each worker has one client for all its locks and for the application's commands.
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
    timeout: str = "short"
    shared: bool = False

    @property
    def has_crowd(self) -> bool:
        return any(worker.role == "crowd" for worker in self.workers)

    def __str__(self) -> str:
        fields = self._asdict() | {
            "failovers": ",".join(self.failovers),
            "workers": ",".join(map(str, self.workers)),
            "newcomers": ",".join(map(str, self.newcomers)),
        }
        return " ".join(f"{name}={value}" for name, value in fields.items() if value or name == "victim")


def draw(seed: int) -> Plan:
    rng = random.Random(f"clients {seed}")  # a second generator, so that these draws shift no others
    return _add_clients(rng, _add_long_hang(rng, _draw_basics(seed)))


def _draw_basics(seed: int) -> Plan:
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


def _add_long_hang(rng: random.Random, plan: Plan) -> Plan:
    """Let some primaries hang until well after the sentinels have replaced them."""
    if plan.deployment == "cluster" or plan.disagreement == "stuck":
        return plan
    if plan.failovers != ("hang",) and len(plan.failovers) == 1 and rng.random() < 0.25:
        plan = plan._replace(failovers=("hang", *plan.failovers))
    if "hang" in plan.failovers and rng.random() < 0.8:
        # The gap leaves time to look for the locks that the old primary grants when it resumes.
        plan = plan._replace(absence=LONG_ABSENCE, gap=max(plan.gap, 1))
    return plan


def _add_clients(rng: random.Random, plan: Plan) -> Plan:
    """Draw how the workers use their clients. That matters most if a primary hangs."""
    hangs = "hang" in plan.failovers
    share = 0.75 if hangs else 0.25
    timeout = rng.choice(("short", "short", "long", "long", "none"))
    if hangs and plan.deployment == "cluster":
        timeout = "short"  # a cluster announces no failover, so nothing is guaranteed before one timeout

    engines = ("pure",) if plan.gevent else ("native", "pure")
    apis = ("threads",) if plan.gevent else ("threads", "tasks")
    workers = list(plan.workers)
    if rng.random() < share:
        workers += [Worker("crowd", engine, apis[-1], True) for engine in engines]
    shared = rng.random() < share
    if shared:
        workers += [Worker("retrier", engine, rng.choice(apis), True) for engine in engines]
    return plan._replace(timeout=timeout, shared=shared, workers=tuple(workers))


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
