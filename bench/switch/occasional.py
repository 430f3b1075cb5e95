"""Measures uncontended lock latency in workers that lock only every few seconds, and are otherwise idle."""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property, partial
from operator import methodcaller

import redis

import redbolt.compat
from bench.harness.runner import Slice
from bench.switch.contended import INSTALLED, REDIS_PY
from bench.switch.request_rows import LEASE, RequestRow
from bench.workers import pools

__all__ = ["INTERVAL", "measure"]

INTERVAL = 3  # the interval between a worker's acquires, in seconds
LOCK = "Lock"
ROWS = (REDIS_PY, INSTALLED, LOCK)
WORKERS_PER_ROW = 20
WARM_UP_CYCLES = 20  # the number of acquire/release cycles in the warm-up pass


@dataclass
class Worker:
    """A worker process. It measures only one kind of lock, so that nothing else uses its connections.

    It locks ``offset`` seconds after the start of each pass.
    """

    url: str
    prefix: str
    row: str
    offset: float

    @cached_property
    def _requests(self) -> RequestRow:
        if self.row == INSTALLED:
            redbolt.compat.install()
        client = redis.Redis.from_url(self.url)
        make = partial(redbolt.Lock, client) if self.row == LOCK else partial(client.lock, timeout=LEASE)
        return RequestRow(self.row, make, self.prefix)

    def lock(self, start: float, cycles: int) -> array[int]:
        """Sleep until this worker's offset in the pass, run the cycles, and return their times in ns."""
        requests = self._requests
        time.sleep(max(0.0, start + self.offset - time.monotonic()))
        return requests.run(INTERVAL, cycles).took_ns


def measure(url: str, prefix: str, passes: int, step: Callable[[], None]) -> dict[str, list[Slice]]:
    """Let each worker lock once per pass, after a pass that connects and warms up.

    The workers are spread evenly over a pass, and their rows alternate.
    """
    rows = ROWS * WORKERS_PER_ROW
    workers = [
        Worker(url, f"{prefix}{number}:", row, INTERVAL * (number + 0.5) / len(rows))
        for number, row in enumerate(rows)
    ]
    slices: dict[str, list[Slice]] = {row: [] for row in ROWS}
    with ExitStack() as stack:
        call_workers = pools.start(stack, workers)
        start = time.monotonic()
        call_workers(methodcaller("lock", start, WARM_UP_CYCLES), start + INTERVAL)

        for _ in range(passes):
            start = max(start + INTERVAL, time.monotonic())
            replies = call_workers(methodcaller("lock", start, 1), start + INTERVAL)
            for first, row in enumerate(ROWS):
                took_ns = array("q", (took for [took] in replies[first :: len(ROWS)]))
                slices[row].append(Slice(took_ns, len(took_ns) / INTERVAL))
            step()
    return slices
