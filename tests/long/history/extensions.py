"""Holders extend their leases concurrently, while other processes call ``force_unlock()``.

Only a forced unlock may end a valid lease or let a second holder in, and no extension succeeds after it.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

from redbolt.local import LocalNodes
from tests.long.history.claims import Removal
from tests.long.history.extension_worker import TTL, Tenure
from tests.long.history.processes import read_worker_output, start_worker
from tests.long.history.result import HistoryResult
from tests.long.history.topology_changes import ENGINE_API_PAIRS

__all__ = ["run_extensions_history"]

MIN_EVENT_COUNTS = {"extended": 50, "outlasted its first lease": 20, "forced": 20, "refused": 10}


def violations_in(tenures: Sequence[Tenure], forced_unlocks: Sequence[Removal]) -> Iterator[str]:
    """Describe each violation. A tenure is judged only by the forced unlocks that can have affected it."""

    def may_be_forced(tenure: Tenure, until: int) -> bool:
        return any(
            name == tenure.name and tenure.requested <= end and start <= until
            for name, start, end in forced_unlocks
        )

    for first, second in itertools.permutations(tenures, 2):
        # `acquire` may return late, so either of the two can be the one that was freed.
        is_overlap = first.name == second.name and first.start <= second.start < min(first.end, second.end)
        if is_overlap and not may_be_forced(first, second.start) and not may_be_forced(second, second.start):
            yield f"{first} and {second} overlap"

    for tenure in tenures:
        if tenure.refused and not may_be_forced(tenure, tenure.refused):
            yield f"no forced unlock explains the loss of {tenure}"
        for forced in forced_unlocks:
            if forced.name == tenure.name and tenure.start < forced.start and forced.end < tenure.extended:
                yield f"{tenure} was extended after {forced}"


def run_extensions_history(seconds: float, mutant: str | None) -> HistoryResult:
    """Record and check one history."""
    with ExitStack() as stack:
        urls = [node.url for node in stack.enter_context(LocalNodes(3))]
        workers = []
        for number, (engine_kind, api) in enumerate(ENGINE_API_PAIRS):
            settings = {
                "number": number, "urls": urls, "seconds": seconds, "api": api, "mutant": mutant,
                "engine_kind": engine_kind if mutant is None else "pure",
            }  # fmt: skip
            workers.append(start_worker(stack, settings, "extension_worker"))
        time.sleep(seconds)
        outputs = [read_worker_output(worker) for worker in workers]

    tenures = [Tenure(*tenure) for output in outputs for tenure in output["tenures"]]
    forced_unlocks = [Removal(*forced) for output in outputs for forced in output["forced_unlocks"]]
    event_counts = Counter(
        {
            "extended": sum(bool(one.extended) for one in tenures),
            "outlasted its first lease": sum(one.end - one.start > TTL * 1e9 for one in tenures),
            "forced": len(forced_unlocks),
            "refused": sum(bool(one.refused) for one in tenures),
        }
    )
    violations = list(violations_in(tenures, forced_unlocks))
    return HistoryResult("extensions and forced unlocks", violations, event_counts, MIN_EVENT_COUNTS)
