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
from tests.long.history.claims import (
    Claim,
    CriticalSection,
    Removal,
    non_increasing_fences,
    overlaps,
    unexplained_losses,
)
from tests.long.history.default_settings_worker import LOCK_NAMES
from tests.long.history.lock_worker import now_ns
from tests.long.history.processes import read_worker_output, start_worker
from tests.long.history.result import HistoryResult
from tests.long.history.topology_changes import ENGINE_API_PAIRS
from tests.support.clients import eventually, raw

__all__ = ["run_removals_history"]

MIN_EVENT_COUNTS = {"confirmed": 300, "in a MultiLock": 50, "with a fence": 50, "lost": 5, "restarted": 2}
REMOVALS_PER_SNAPSHOT = 10
FENCE_COUNTERS = ("redbolt_fence:{fence}", "redisson_lock_token:{reentrant fence}")


def _remove(node: LocalNode, name: str) -> list[Removal]:
    start = now_ns()
    return [Removal(name, start, now_ns())] if raw(node, "DEL", name) else []


def _lose_data(node: LocalNode, rng: random.Random) -> list[Removal]:
    """Take a snapshot, remove keys for a while, and restart from the snapshot."""
    removals = []
    raw(node, "SAVE")
    for _ in range(REMOVALS_PER_SNAPSHOT):
        time.sleep(rng.uniform(0, 0.3))
        removals += _remove(node, rng.choice(LOCK_NAMES))
    start = now_ns()
    node.kill()
    node.start(empty=False)
    assert raw(node, "EXISTS", "saved"), "the server has not loaded its snapshot"
    for name in LOCK_NAMES:  # locks restored from the snapshot would block all workers for a whole lease
        removals += [Removal(name, start, now_ns()), *_remove(node, name)]
    return removals


def run_removals_history(seconds: float, mutant: str | None) -> HistoryResult:
    """Record and check one history."""
    rng, event_counts, removals = random.Random(5), Counter[str](), list[Removal]()
    with ExitStack() as stack:
        # Pass aof=True only to keep the data folder across restarts. The node restarts from its snapshot.
        node = stack.enter_context(LocalNodes(1, aof=True, config=("--appendonly", "no")))[0]
        raw(node, "SET", "saved", 1)
        workers = []
        for engine_kind, api in ENGINE_API_PAIRS:
            settings = {
                "url": node.url, "seconds": seconds, "api": api, "mutant": mutant,
                "engine_kind": engine_kind if mutant is None else "pure",
            }  # fmt: skip
            workers.append(start_worker(stack, settings, "default_settings_worker"))
        # A snapshot without the counters would not set them back, and nor would any later one.
        eventually(lambda: raw(node, "EXISTS", *FENCE_COUNTERS) == 2, 60, "both fence counters exist")
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            removals += _lose_data(node, rng)
            event_counts["restarted"] += 1
        sections = [CriticalSection(*section) for worker in workers for section in read_worker_output(worker)]
    all_claims = [
        Claim(one.name, one.start, one.end, "a block", one.fence) for one in sections if one.confirmed
    ]
    event_counts["confirmed"], event_counts["lost"] = len(all_claims), len(sections) - len(all_claims)
    event_counts["in a MultiLock"] = sum(one.in_multi_lock for one in sections)
    event_counts["with a fence"] = sum(one.fence is not None for one in sections)
    violations = [f"{one} and {other} overlap" for one, other in overlaps(all_claims)]
    violations += [f"no removal explains {one}" for one in unexplained_losses(sections, removals)]
    violations += [
        f"the fence does not rise from {one} to {other}" for one, other in non_increasing_fences(all_claims)
    ]
    return HistoryResult("locks with default settings", violations, event_counts, MIN_EVENT_COUNTS)
