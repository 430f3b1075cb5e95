"""Processes that lock only now and then, while their servers and their idle connections fail.

The servers keep their data, so no two claims may overlap.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from redbolt.local import LocalNodes
from tests.long.history.claims import overlaps
from tests.long.history.faults import FaultInjector
from tests.long.history.pausing_worker import LOCK_KINDS
from tests.long.history.processes import collect_claims, start_worker
from tests.long.history.result import HistoryResult
from tests.long.history.transactions import ENGINES
from tests.support.proxy import FaultProxy

__all__ = ["run_pauses_history"]

FAULT_DURATION_FACTOR = 10  # faults last this many times as long as in the other histories
MIN_EVENT_COUNTS = {
    **{f"acquired with {kind}": 10 for kind in LOCK_KINDS},
    "refused": 10,
    "released": 20,
    "long pauses between locks": 5,
    "long pauses in a lock": 2,
}
MIN_COUNT_PER_FAULT = 2


class _RareFaultInjector(FaultInjector):
    """Injects rare faults, so that some idle connections survive, and long faults, so that calls hit them."""

    def _max_interval(self) -> float:
        return 6.0

    def _inject(self, fault: str, index: int, seconds: float) -> None:
        super()._inject(fault, index, seconds * FAULT_DURATION_FACTOR)

    def _restart(self, index: int, seconds: float) -> None:
        self._nodes[index].kill()
        time.sleep(seconds)
        self._nodes[index].start(empty=False)


def run_pauses_history(seconds: float) -> HistoryResult:
    """Record and check one history."""
    with ExitStack() as stack:
        faults_ended_file = Path(stack.enter_context(tempfile.TemporaryDirectory()), "faults_ended")
        nodes = stack.enter_context(LocalNodes(3, aof=True))
        near, far = ([stack.enter_context(FaultProxy(node)) for node in nodes] for _ in range(2))
        workers = []
        configs = itertools.product(LOCK_KINDS, ENGINES, ("threads", "tasks"), (near, far))
        for number, (kind, engine_kind, api, proxies) in enumerate(configs):
            used = proxies if kind == "RedLock" else [proxies[LOCK_KINDS.index(kind)]]
            settings = {
                "number": number, "seconds": seconds, "kind": kind, "engine_kind": engine_kind, "api": api,
                "urls": [proxy.url for proxy in used], "faults_ended": str(faults_ended_file),
            }  # fmt: skip
            workers.append(start_worker(stack, settings, "pausing_worker"))

        injector = _RareFaultInjector(list(nodes), list(zip(near, far, strict=True)), workers)
        stack.callback(injector.end)
        time.sleep(seconds)
        injector.end()
        for proxy in (*near, *far):
            proxy.reset_connections()
        faults_ended_file.touch()

        event_counts, violations = Counter(injector.event_counts), list[str]()
        all_claims = collect_claims(workers, event_counts, violations)
    violations += [f"{one} and {other} overlap" for one, other in overlaps(all_claims)]
    min_event_counts = MIN_EVENT_COUNTS | dict.fromkeys(injector.faults, MIN_COUNT_PER_FAULT)
    return HistoryResult("locks of pausing processes", violations, event_counts, min_event_counts)
