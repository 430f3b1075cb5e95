"""The sales of `tests.long.history.transactions` on a hot lock with default settings, under the faults of
`outages`.

Some processes have one caller, like gunicorn workers, and some have threads and tasks. They wait in the
server-side queue. No fault lasts nearly as long as the default lease, so no two blocks may overlap.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from redbolt import Lock, LockError
from redbolt.local import LocalNode
from tests.long.history.claims import Claim, overlaps
from tests.long.history.lock_worker import now_ns
from tests.long.history.outages import OutageInjector, pause_if_requested, slowly_loading_node
from tests.long.history.result import HistoryResult
from tests.long.history.transaction_worker import LOCK, Sale, TransactionWorker, main
from tests.long.history.transactions import ENGINES, TransactionHistory, WorkerConfig
from tests.support.clients import eventually
from tests.support.proxy import FaultProxy

__all__ = ["run_hot_lock_history"]

BLOCK_LOG = "blocks"  # a file with the start, the end and the name of each block
MIN_EVENT_COUNTS = {
    "written": 100,
    "written by threads of a mixed process": 10,
    "written by tasks of a mixed process": 10,
    "cancelled": 5,
    "cancelled-late": 2,
    "messages to waiters": 20,
    "attempts ahead": 20,
    "paused in a block": 4,
    "paused in a plain block": 1,
    "paused in an update": 1,
    "LOADING after a release": 1,
    "commits answered by the proxy": 4,
    "other commands answered by the proxy": 4,
}
MIN_COUNT_PER_FAULT = 2


class _HotLockHistory(TransactionHistory):
    title, module = "transactions on a hot lock", "hot_lock"
    configs = tuple(WorkerConfig(kind, *callers) for kind in ENGINES for callers in ((1, 0), (0, 1), (2, 3)))
    min_event_counts = MIN_EVENT_COUNTS
    _injector: OutageInjector

    def _start_node(self, stack: ExitStack) -> LocalNode:
        return slowly_loading_node(stack)

    def _start_injector(self, near: FaultProxy, far: FaultProxy) -> OutageInjector:
        return OutageInjector(self._folder, [self._node], [(near, far)], self._workers, self._start_worker)

    def end(self) -> HistoryResult:
        """Continue until each fault has occurred, and also check that no blocks overlap."""
        injector = self._injector
        eventually(
            lambda: min(injector.event_counts[one] for one in injector.faults) >= MIN_COUNT_PER_FAULT, 600
        )
        result = super().end()
        lines = map(str.split, (self._folder / BLOCK_LOG).read_text().splitlines())
        blocks = [Claim(LOCK, int(start), int(end), name) for start, end, name in lines]
        result.event_counts["blocks"] = len(blocks)
        result.violations += injector.violations + [
            f"{one} and {other} overlap" for one, other in overlaps(blocks)
        ]
        return result


class _HotLockWorker(TransactionWorker):
    forms = (("update", 2), ("block", 2), ("plain block", 1))

    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__(settings)
        self.blocks = os.open(self.folder / BLOCK_LOG, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def locks(self, lock_class: Callable[..., Any]) -> Iterator[Any]:
        while True:
            yield lock_class(self.settings["url"], LOCK, engine=self.settings["engine_kind"])

    @contextmanager
    def critical_section(self, name: str) -> Iterator[None]:
        """Log the start and end time of a block that runs under the lock."""
        start = now_ns()
        try:
            yield
        finally:
            os.write(self.blocks, f"{start} {now_ns()} {name}\n".encode())

    def update(self, sale: Sale, tx: Any) -> int:
        with self.critical_section(sale.name):
            pause_if_requested(self.folder, sale.form)
            return sale(tx)

    @contextmanager
    def block(self, sale: Sale, lock: Any, held: Any) -> Iterator[None]:
        sale.seconds = min(sale.seconds, 0.001)  # long pauses come from the fault injector
        with self.critical_section(sale.name):
            pause_if_requested(self.folder, sale.form)
            yield
            if sale.form == "block":
                sale(held)

    def wait_with_short_timeout(self) -> None:
        """Repeatedly wait for the lock with a 50 ms timeout, so that some waiters leave the queue early."""
        # A different client name gives this lock its own engine and queue entry.
        url = f"{self.settings['url']}?client_name=impatient"
        lock = Lock(url, LOCK, engine=self.settings["engine_kind"], blocking_timeout=0.05)
        while self.should_continue():
            with suppress(LockError), lock, self.critical_section(f"{self.name}.impatient"):
                pass
            time.sleep(random.uniform(0, 0.8))

    def jobs(self) -> list[Callable[[], object]]:
        return [*super().jobs(), self.wait_with_short_timeout]


def run_hot_lock_history(seconds: float, mutant: str | None) -> HistoryResult:
    """Record and check one history. It lasts longer than ``seconds`` if some fault has not occurred yet."""
    with _HotLockHistory(seconds, mutant) as history:
        return history.end()


if __name__ == "__main__":
    main(_HotLockWorker)
