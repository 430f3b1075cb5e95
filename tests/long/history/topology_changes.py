"""Locks during topology changes: the slots of a cluster move, or a replica becomes the primary.

No claims may overlap either way. Behind sentinels this holds because, by default, the replica confirms each
lock and each renewal. The leases are shorter than the time for which a replaced primary accepts writes.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from redis.crc import key_slot

from redbolt._tools.local.clients import send_command
from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.long.history.claims import overlaps
from tests.long.history.lock_worker import LOCK_NAMES
from tests.long.history.processes import collect_claims, start_worker
from tests.long.history.result import HistoryResult
from tests.support.clients import eventually, raw

__all__ = ["TOPOLOGIES", "run_topology_history"]

ENGINE_API_PAIRS = [(engine_kind, api) for engine_kind in ("native", "pure") for api in ("threads", "tasks")]


def move_slots(cluster: LocalCluster, event_counts: Counter[str], rng: random.Random) -> None:
    """Move the slot of one of the locks, with a pause in each state that it goes through."""
    slot = key_slot(rng.choice(LOCK_NAMES).encode())
    slots = send_command(cluster[0], "CLUSTER", "SLOTS")
    port = next(int(primary[1]) for first, last, primary, *_ in slots if first <= slot <= last)
    source = next(node for node in cluster if node.port == port)
    target = rng.choice([node for node in cluster if node is not source])
    for step in (cluster.begin_move, cluster.move_keys, cluster.end_move):
        step(slot, source, target)
        time.sleep(rng.uniform(0, 0.3))
    event_counts["slot moved"] += 1


def is_settled(group: LocalSentinels) -> bool:
    """Whether all sentinels name the same healthy primary, and none is in the middle of a failover."""
    views = set()
    for sentinel in group.sentinels:
        reply = send_command(sentinel, "SENTINEL", "MASTER", group.name)
        view = reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))
        views.add((int(view["port"]), view["flags"]))
    return views == {(group.primary.port, "master")}


def fail_over(group: LocalSentinels, event_counts: Counter[str], rng: random.Random) -> None:
    """Kill the primary, or have the sentinels replace it. The old one then follows the new one."""
    old_primary = group.primary
    [replica] = [node for node in group.servers if node is not old_primary]
    eventually(lambda: raw(replica, "INFO", "replication").get("master_link_status") == "up", 20)
    time.sleep(rng.uniform(1, 3))
    killed = rng.random() < 0.5
    if killed:
        old_primary.kill()
    else:
        group.fail_over()
    eventually(lambda: group.primary is not old_primary, 60)
    if killed:
        old_primary.start()
    raw(old_primary, "REPLICAOF", replica.host, replica.port)
    # A sentinel that lags behind would revert the next failover.
    eventually(lambda: is_settled(group), 60, "the sentinels agree")
    event_counts["primary killed" if killed else "primary replaced"] += 1


TOPOLOGIES: dict[str, tuple[Callable[[], Any], Callable[..., None], dict[str, Any], dict[str, int]]] = {
    "cluster": (lambda: LocalCluster(replicas=0), move_slots, {}, {"acquired": 200, "slot moved": 5}),
    "sentinel": (lambda: LocalSentinels(replicas=1), fail_over, {}, {"acquired": 100}),
}
"""For each topology: how to start it, the fault to inject, the lock options, and the minimum event counts."""


def run_topology_history(topology: str, seconds: float) -> HistoryResult:
    """Record and check claims of locks on one group of servers."""
    start, inject_fault, options, min_event_counts = TOPOLOGIES[topology]
    rng, event_counts, stop = random.Random(3), Counter[str](), threading.Event()
    errors: list[BaseException] = []
    with ExitStack() as stack:
        witness, group = stack.enter_context(LocalNodes(1))[0], stack.enter_context(start())
        workers = []
        for number, (engine, api) in enumerate(ENGINE_API_PAIRS):
            settings = {
                "number": number, "seconds": seconds, "witness": witness.url, "grace": None,
                "urls": [group.url], "polls": False, "limit": 0.2, "engine_kind": engine, "api": api,
                "slow": False,
                "overrun_share": 0.06, "mutant": None, "options": options,
            }  # fmt: skip
            workers.append(start_worker(stack, settings))

        def inject_faults() -> None:
            try:
                while not stop.is_set():
                    inject_fault(group, event_counts, rng)
            except BaseException as error:
                errors.append(error)

        fault_thread = threading.Thread(target=inject_faults)
        fault_thread.start()
        time.sleep(seconds)
        stop.set()
        fault_thread.join()
        violations = [repr(error) for error in errors]
        all_claims = collect_claims(workers, event_counts, violations)
    violations += [f"{one} and {other} overlap" for one, other in overlaps(all_claims)]
    return HistoryResult(f"locks on a {topology}", violations, event_counts, min_event_counts)
