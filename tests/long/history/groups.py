"""Locks on servers that change among themselves: the slots of a cluster move, or a replica becomes the
primary.

No claims may overlap either way. Behind sentinels this holds because the replica has confirmed each lock.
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

from redbolt._local.clients import send_command
from redbolt.local import LocalCluster, LocalNodes, LocalSentinels
from tests.long.history.claims import overlaps
from tests.long.history.found import Found
from tests.long.history.worker import NAMES
from tests.long.history.workers import outcome_of, start_worker
from tests.support.clients import eventually, raw

__all__ = ["GROUPS", "play_group"]

WAYS = [(engine_kind, api) for engine_kind in ("native", "pure") for api in ("threads", "tasks")]


def move_slots(cluster: LocalCluster, seen: Counter[str], rng: random.Random) -> None:
    """Move the slot of one of the locks, with a pause in each state that it goes through."""
    slot = key_slot(rng.choice(NAMES).encode())
    slots = send_command(cluster[0], "CLUSTER", "SLOTS")
    port = next(int(primary[1]) for first, last, primary, *_ in slots if first <= slot <= last)
    source = next(node for node in cluster if node.port == port)
    target = rng.choice([node for node in cluster if node is not source])
    for step in (cluster.begin_move, cluster.move_keys, cluster.end_move):
        step(slot, source, target)
        time.sleep(rng.uniform(0, 0.3))
    seen["slot moved"] += 1


def is_settled(group: LocalSentinels) -> bool:
    """Whether all sentinels name the same healthy primary, and none is in the middle of a failover."""
    views = set()
    for sentinel in group.sentinels:
        words = send_command(sentinel, "SENTINEL", "MASTER", group.name)
        view = words if isinstance(words, dict) else dict(zip(words[::2], words[1::2], strict=True))
        views.add((int(view["port"]), view["flags"]))
    return views == {(group.primary.port, "master")}


def fail_over(group: LocalSentinels, seen: Counter[str], rng: random.Random) -> None:
    """Kill the primary, or have the sentinels replace it. The old one then follows the new one."""
    before = group.primary
    [replica] = [node for node in group.servers if node is not before]
    eventually(lambda: raw(replica, "INFO", "replication").get("master_link_status") == "up", 20)
    time.sleep(rng.uniform(1, 3))
    killed = rng.random() < 0.5
    if killed:
        before.kill()
    else:
        group.fail_over()
    eventually(lambda: group.primary is not before, 60)
    if killed:
        before.start()
    raw(before, "REPLICAOF", replica.host, replica.port)
    # A sentinel that lags behind would revert the next failover.
    eventually(lambda: is_settled(group), 60, "the sentinels agree")
    seen["primary killed" if killed else "primary replaced"] += 1


GROUPS: dict[str, tuple[Callable[[], Any], Callable[..., None], dict[str, Any], dict[str, int]]] = {
    "cluster": (lambda: LocalCluster(replicas=0), move_slots, {}, {"acquired": 200, "slot moved": 5}),
    "sentinel": (lambda: LocalSentinels(replicas=1), fail_over, {"replicas": 1}, {"acquired": 100}),
}
"""Per kind of group: how it is started, what happens to it, options of the locks, and what has to occur."""


def play_group(engine_kind: str, seconds: float) -> Found:
    """Record and check claims of locks on one group of servers."""
    start, happen, options, least = GROUPS[engine_kind]
    rng, seen, over = random.Random(3), Counter[str](), threading.Event()
    problems: list[BaseException] = []
    with ExitStack() as stack:
        witness, group = stack.enter_context(LocalNodes(1))[0], stack.enter_context(start())
        workers = []
        for number, (engine, api) in enumerate(WAYS):
            settings = {
                "number": number, "seconds": seconds, "witness": witness.url, "grace": None,
                "urls": [group.url], "asks": False, "limit": 0.2, "engine_kind": engine, "api": api,
                "slow": False,
                "stubborn": 0.06, "mistake": None, "options": options,
            }  # fmt: skip
            workers.append(start_worker(stack, settings))

        def trouble() -> None:
            try:
                while not over.is_set():
                    happen(group, seen, rng)
            except BaseException as error:
                problems.append(error)

        causing = threading.Thread(target=trouble)
        causing.start()
        time.sleep(seconds)
        over.set()
        causing.join()
        wrong = [repr(problem) for problem in problems]
        claimed = outcome_of(workers, seen, wrong)
    wrong += [f"{one} and {other} overlap" for one, other in overlaps(claimed)]
    return Found(f"locks on a {engine_kind}", wrong, seen, least)
