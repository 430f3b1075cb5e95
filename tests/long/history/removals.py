"""Locks with default settings on a server whose keys are removed, and which restarts from snapshots.

No client can protect the holder whose key is removed. But one removal may cost only one holder its lock, the
others must exclude one another, and fences must rise throughout.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from contextlib import ExitStack

from redbolt.local import LocalNode, LocalNodes
from tests.long.history.claims import Claim, Removal, Visit, falling_fences, overlaps, unexplained
from tests.long.history.default_worker import NAMES
from tests.long.history.found import Found
from tests.long.history.groups import WAYS
from tests.long.history.worker import now_ns
from tests.long.history.workers import output_of, start_worker
from tests.support.clients import eventually, raw

__all__ = ["play_removals"]

LEAST = {"confirmed": 300, "in a MultiLock": 50, "with a fence": 50, "lost": 5, "restarted": 2}
REMOVALS_PER_SNAPSHOT = 10


def _remove(node: LocalNode, name: str) -> list[Removal]:
    start = now_ns()
    return [Removal(name, start, now_ns())] if raw(node, "DEL", name) else []


def _lose_data(node: LocalNode, rng: random.Random) -> list[Removal]:
    """Take a snapshot, remove keys for a while, and restart from the snapshot."""
    removals = []
    raw(node, "SAVE")
    for _ in range(REMOVALS_PER_SNAPSHOT):
        time.sleep(rng.uniform(0, 0.3))
        removals += _remove(node, rng.choice(NAMES))
    start = now_ns()
    node.kill()
    node.start(empty=False)
    assert raw(node, "EXISTS", "saved"), "the server has not loaded its snapshot"
    for name in NAMES:  # the locks of the snapshot would stop everybody for a whole lease
        removals += [Removal(name, start, now_ns()), *_remove(node, name)]
    return removals


def play_removals(seconds: float, mistake: str | None) -> Found:
    """Record and check one history."""
    rng, seen, removals = random.Random(5), Counter[str](), list[Removal]()
    with ExitStack() as stack:
        # With aof=True the node keeps its folder.
        node = stack.enter_context(LocalNodes(1, aof=True, config=("--appendonly", "no")))[0]
        raw(node, "SET", "saved", 1)
        workers = []
        for engine_kind, api in WAYS:
            settings = {
                "url": node.url, "seconds": seconds, "api": api, "mistake": mistake,
                "engine_kind": engine_kind if mistake is None else "pure",
            }  # fmt: skip
            workers.append(start_worker(stack, settings, "default_worker"))
        eventually(lambda: raw(node, "DBSIZE") > 1, 60, "a worker has begun")
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            removals += _lose_data(node, rng)
            seen["restarted"] += 1
        visits = [Visit(*visit) for worker in workers for visit in output_of(worker)]
    claimed = [Claim(one.name, one.start, one.end, "a block", one.fence) for one in visits if one.confirmed]
    seen["confirmed"], seen["lost"] = len(claimed), len(visits) - len(claimed)
    seen["in a MultiLock"] = sum(one.in_multi_lock for one in visits)
    seen["with a fence"] = sum(one.fence is not None for one in visits)
    wrong = [f"{one} and {other} overlap" for one, other in overlaps(claimed)]
    wrong += [f"no removal explains {one}" for one in unexplained(visits, removals)]
    wrong += [f"the fence does not rise from {one} to {other}" for one, other in falling_fences(claimed)]
    return Found("locks with default settings", wrong, seen, LEAST)
