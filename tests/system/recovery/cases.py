"""The recovery test matrix: the valid combinations, and a selection that covers each pair of values.

A case is a fault (`faults.py`) on a deployment (`deployments.py`), a call (`calls.py`), the moment at which
the fault is injected (`moments.py`), an engine, and a concurrency model. `case_run.py` runs the case, and
`rules.py` checks the result.
"""

import fnmatch
import hashlib
import itertools
import re
from typing import NamedTuple

from tests.system.recovery.calls import CALLS, Once
from tests.system.recovery.faults import DATABASES, FAULTS, ROUTED, IdleClose, SlowNameServer
from tests.system.recovery.moments import MOMENTS

ACQUIRES = ("nonblocking", "blocking")
AFTERWARDS = ("busy", "idle")
ENGINES = ("native", "pure")
GREENLETS = ("gevent", "eventlet")
CONCURRENCY_MODELS = ("threads", "tasks", *GREENLETS)


class Case(NamedTuple):
    """One combination of the matrix.

    Attributes:
        acquire: whether the uncontended acquires, in a burst and after the fault, are blocking.
        afterwards: whether the next calls start at once ("busy") or after the recovery deadline ("idle").
    """

    fault: str
    deployment: str
    call: str
    moment: str
    acquire: str
    afterwards: str
    engine: str
    concurrency: str

    def __str__(self):
        return "-".join(self)


def parse_cases(*names):
    return [Case(*name.split("-")) for name in names]


SAMPLE = parse_cases(
    "harmless_dns_to_replica-redis-Lock-holds-nonblocking-busy-native-threads",
    "name_moves-redis-Lock-holds-nonblocking-busy-native-threads",
    "silence-redis-WithBlock-releases-nonblocking-idle-native-threads",
    "silence-quorum-RedLock-releases-blocking-idle-pure-tasks",
    "name_moves_silent-redis-Lock-holds-nonblocking-busy-native-tasks",
    "full-redis-Lock-burst-blocking-busy-native-threads",
    "full_hangs_up-redis-Lock-holds-nonblocking-busy-pure-threads",
    "silence-redis-InstalledWithTimeout-wait_times_out-blocking-busy-native-threads",
    "sentinel_failover-sentinel-Lock-waits-nonblocking-busy-pure-gevent",
    "restart-postgresql-SqlLock-releases-blocking-idle-pure-eventlet",
    "harmless_failed_connect-redis-Lock-burst-nonblocking-busy-pure-threads",
)
"""The cases that the CI checks run."""

EXTRA_CASES = parse_cases(
    "harmless_dns_to_replica-redis-Lock-holds-nonblocking-busy-pure-threads",
    "harmless_failed_connect-redis-Lock-burst-nonblocking-busy-native-threads",
    "name_moves_silent-redis-Lock-quiet-nonblocking-idle-native-threads",
    "name_moves_silent-redis-Lock-quiet-nonblocking-idle-pure-threads",
    "name_moves_dead-redis-Lock-forks-nonblocking-idle-pure-threads",
    "restart-redis-Lock-repeats_release-nonblocking-busy-native-tasks",
    "silence-redis-InstalledWithToken-quiet-blocking-busy-native-tasks",
    "full_pooler-postgresql-SqlLock-holds-nonblocking-busy-native-threads",
    "cluster_failover_silent-cluster-Lock-holds-blocking-busy-native-threads",
    "cluster_failover_silent-cluster-Lock-holds-blocking-busy-pure-threads",
    "cluster_failover_silent-cluster-Installed-burst-nonblocking-idle-pure-threads",
    "cluster_failover_silent-cluster-InstalledWithToken-burst-nonblocking-idle-native-threads",
    "cluster_failover-cluster-Lock-releases-nonblocking-idle-native-threads",
)
"""Cases for bugs that need a combination of more than two values."""


def exclusion_reason(case):
    """Return why the matrix excludes this combination, or None if it is included."""
    call, fault = CALLS[case.call], FAULTS[case.fault]
    if case.engine == "native" and case.concurrency in GREENLETS:
        return "greenlets always use the pure engine"
    if not call.can_wait and (case.moment.startswith("waits") or case.acquire == "blocking"):
        return "the call does not wait for a holder"
    if call.window and case.moment not in ("quiet", "forks", "burst", "waits"):
        return "a limiter is neither held nor released, and refuses at once if a wait would be in vain"
    if case.moment == "repeats_release" and not call.repeats_release:
        return "the release cannot be repeated"
    if case.moment == "awaits_reply" and case.deployment not in ROUTED:
        return "the servers announce their own addresses, so no route can withhold a reply"
    if case.moment == "awaits_reply" and issubclass(call, Once):
        return "the end of a job takes several requests"
    if case.moment == "pipelines_acquire" and (
        case.call not in ("Lock", "Transaction") or case.concurrency == "tasks"
    ):
        return "only a thread makes an attempt ahead, for a Lock and its transactions"
    if case.moment == "pipelines_acquire" and (case.deployment != "redis" or fault.keeps_connections):
        return "no route can withhold the reply, or the fault does not touch it"
    if case.moment == "forks" and (case.concurrency != "threads" or fault.keeps_connections):
        return "the child has no event loop, or never had a connection to be spared"
    is_renewed_on_database = case.deployment in DATABASES and case.moment == "holds"
    if is_renewed_on_database and fault.keeps_connections and case.concurrency in GREENLETS:
        return "greenlets need a second connection to a database for renewals, as docs/sql.md says"
    return _harmless_exclusion_reason(case, call, fault) if fault.is_harmless else None


def _harmless_exclusion_reason(case, call, event):
    if case.moment not in event.moments or case.afterwards == "idle":
        return "no call would meet the event"
    if case.moment == "holds" and not call.is_renewed:
        return "there is no renewal"
    if case.moment == "burst" and case.concurrency == "tasks":
        return "tasks share one connection"
    if case.deployment in DATABASES and case.moment != "holds" and event is not IdleClose:
        return "only renewals open an additional connection to a database"
    if issubclass(event, SlowNameServer) and case.concurrency == "eventlet":
        return "without eventlet's own resolver, a lookup blocks all greenlets"
    return None


def _variants(fault, deployment, call):
    combinations = itertools.product(MOMENTS, ACQUIRES, AFTERWARDS, ENGINES, CONCURRENCY_MODELS)
    return [
        case
        for rest in combinations
        if exclusion_reason(case := Case(fault, deployment, call, *rest)) is None
    ]


def _rows():
    for (fault_name, fault), (call_name, call) in itertools.product(FAULTS.items(), CALLS.items()):
        yield from (
            (fault_name, deployment, call_name)
            for deployment in call.deployments
            if deployment in fault.deployments
        )


def matching(patterns):
    """All cases whose names match one of these glob patterns."""
    wanted = re.compile("|".join(map(fnmatch.translate, patterns)))
    return [case for row in _rows() for case in _variants(*row) if wanted.match(str(case))]


def _pairs(case):
    """The value pairs that a case covers. To save time, each call gets one harmless event instead of all."""
    if FAULTS[case.fault].is_harmless:
        path = "sql" if case.deployment in DATABASES else case.engine
        return {
            (case.fault, case.moment, path),
            (case.fault, case.deployment),
            (case.fault, case.concurrency),
            case.call,
        }
    return set(itertools.combinations(enumerate(case), 2))


def _hash(value):
    return hashlib.sha256(str(value).encode()).digest()


def pairwise():
    """Return the fixed cases, plus greedily chosen cases until every pair of values is covered."""
    chosen = SAMPLE + EXTRA_CASES
    covered = set().union(*map(_pairs, chosen))
    rows = [sorted(_variants(*row), key=_hash) for row in sorted(_rows(), key=_hash)]
    while rows:
        for variants in rows:
            best = max(variants, key=lambda case: len(_pairs(case) - covered))
            if _pairs(best) <= covered:
                variants.clear()
            else:
                chosen.append(best)
                covered |= _pairs(best)
        rows = list(filter(None, rows))
    return chosen
