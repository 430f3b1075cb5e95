"""The tables of ``python -m bench workers`` in which threaded workers saturate a single lock."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import chain, pairwise
from operator import methodcaller
from typing import NamedTuple
from urllib.parse import urlsplit

import redis

from bench.cycles.scenarios import Result, Scenario, Setup, at_least, at_most
from bench.harness.delay import start_delay_proxy
from bench.harness.names import is_selected
from bench.harness.patching import INSTALLED
from bench.workers.pools import CallWorkers, start
from bench.workers.results import failed_row, measured_row, p99_ms
from bench.workers.server_reads import counting_requests
from bench.workers.shop import PEER, REDIS_PY, Hold, Shop

__all__ = ["LOADS", "SaturatedLock", "verify_exclusion"]

REDBOLT_ROWS = "Lock", "ReentrantLock"
WARM_UP = 0.7  # seconds of contention before each slice
NOTE = """\
Each thread sleeps while it holds the lock, and asks again 2 ms after its release. In a perfect queue, a buyer
waits for one sale of every other thread. Least/most compares the sales of the threads.
No two holds may overlap."""


class Load(NamedTuple):
    """The number of threads in each process, and the hold time and added round-trip time in seconds."""

    threads: tuple[int, ...]
    hold: float
    delay: float = 0.0005

    @property
    def buyers(self) -> str:
        """The threads as a title shows them: "4 x 4 threads", or "16,1,1 threads" for an uneven load."""
        if len(set(self.threads)) == 1:
            return f"{len(self.threads)} x {self.threads[0]} threads"
        return f"{','.join(map(str, self.threads))} threads"


LOADS = {
    Load((4, 4, 4, 4), 0.002): 1.9,
    Load((4, 4, 4, 4), 0.02): 1.35,
    Load((16, 1, 1, 1, 1), 0.02): 1.3,
    Load((12, 6, 3, 1), 0.02): 1.3,
}
"""The loads, each with its target for the p99 wait relative to a perfect queue."""
MIN_SPEEDUP, MIN_FAIRNESS = 0.95, 0.8
SPEEDUP_KEYS = {REDIS_PY: "speed_redis_py", PEER: "speed_peer"}


class SliceFigures(NamedTuple):
    """The figures of one slice. ``tail`` is the p99 wait divided by the wait in a perfect queue, and
    ``share`` is the slowest thread's sales divided by the fastest's. ``requests`` is the number per sale.
    """

    sales: float
    wait_p99_ms: float
    tail: float
    share: float
    requests: float


def verify_exclusion(holds: Iterable[Hold]) -> None:
    """Raise RuntimeError if two holds overlap."""
    ordered = sorted(holds, key=lambda hold: hold.entered)
    if any(later.entered < earlier.exited for earlier, later in pairwise(ordered)):
        raise RuntimeError("two buyers held the lock at once")


def slice_figures(buyers: Sequence[Sequence[Hold]], begin: float, end: float, requests: int) -> SliceFigures:
    """Return the figures from ``begin`` to ``end``, given the holds of each buyer. Raise RuntimeError if two
    holds overlap.
    """
    holds = [*chain(*buyers)]
    verify_exclusion(holds)

    sales = [sum(begin <= hold.entered < end for hold in own) for own in buyers]
    rate = sum(sales) / (end - begin)
    # With very short slices, no buyer may have arrived after the warm-up.
    counted = [hold for hold in holds if hold.requested >= begin] or holds
    wait_ms = p99_ms(hold.entered - hold.requested for hold in counted)
    tail = wait_ms / 1000 * rate / (len(buyers) - 1)
    return SliceFigures(rate, wait_ms, tail, min(sales) / max(*sales, 1), requests / max(sum(sales), 1))


class SaturatedLock(Scenario):
    """One load on one lock, for redbolt and its peers."""

    note = NOTE
    best_cpu_pinning = "free"

    def __init__(self, setup: Setup, load: Load) -> None:
        super().__init__(
            setup, f"{load.buyers}, {load.hold * 1000:g} ms holds, +{load.delay * 1000:g} ms RTT"
        )
        self.load = load
        self.passes: dict[str, list[SliceFigures]] = {}
        self.names = [
            name for name in (*REDBOLT_ROWS, INSTALLED) if is_selected(setup.rows, self.title, name)
        ]
        self.names += [REDIS_PY] if self.names else []
        self._shop = Shop(
            setup.urls, setup.key(), {"engine": setup.engines[0]} if setup.is_engine_forced else {}
        )

    def add_peer(self, packages: str) -> None:
        """Add the row of python-redis-lock, which is installed in this folder."""
        self._shop.packages = packages
        self.names.append(PEER)

    @property
    def steps(self) -> int:
        return len(self.names) * self.plan.passes

    def run(self, step: Callable[[], None]) -> Result:
        failed: dict[str, Result] = {}
        with ExitStack() as stack:
            server = stack.enter_context(redis.Redis.from_url(self._shop.urls[0]))
            urls = start_delay_proxy(stack, self.load.delay, [str(urlsplit(self._shop.urls[0]).port)])
            shops = [replace(self._shop, urls=urls, threads=count) for count in self.load.threads]
            workers = dict.fromkeys(self.names, start(stack, shops))
            if INSTALLED in self.names:
                workers[INSTALLED] = start(stack, [replace(shop, is_patched=True) for shop in shops])
            for number in range(self.plan.passes):
                for name in self.names[:: -1 if number % 2 else 1]:
                    try:
                        figures = self._measure_slice(workers[name], name, server)
                        self.passes.setdefault(name, []).append(figures)
                    except RuntimeError as error:
                        failed[name] = failed_row(name, error)
                    step()
        rows = [failed.get(name) or self.figures(name) for name in self.names]
        return {"title": self.title, "rows": rows + self.missing}

    def _measure_slice(self, call_workers: CallWorkers, name: str, server: redis.Redis) -> SliceFigures:
        begin = time.monotonic() + WARM_UP
        end = begin + 2 * self.plan.seconds  # long holds need more time for a percentile
        with counting_requests([server], begin, end) as requests:
            replies = call_workers(methodcaller("hold_in_threads", name, self.load.hold, end), end)
        return slice_figures([*chain(*replies)], begin, end, requests.result())

    def figures(self, name: str) -> Result:
        """Return the result of one row, with its targets."""
        row = measured_row(name, self.passes, {key: peer for peer, key in SPEEDUP_KEYS.items()})
        has_targets = name in REDBOLT_ROWS and "native" in self.setup.engines
        return row | {"targets": [*self._targets(row)] if has_targets else []}

    def _targets(self, row: Result) -> Iterator[Result]:
        yield at_most(LOADS[self.load], "a perfect queue's wait", row["tail"])
        yield at_least(MIN_FAIRNESS, "the largest share", row["share"])
        if SPEEDUP_KEYS[PEER] in row:
            yield at_least(MIN_SPEEDUP, PEER, row[SPEEDUP_KEYS[PEER]]["median"])
