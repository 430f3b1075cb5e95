"""Measures how migrated and unmigrated processes share one saturated lock."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import chain
from operator import methodcaller
from typing import Any, NamedTuple

import redis

import redbolt
from bench.harness.runner import pass_order
from bench.switch.contended import REDIS_PY, REDIS_PY_FAST_POLL
from bench.switch.request_rows import LEASE, compat_installed
from bench.workers import pools
from bench.workers.saturated import verify_exclusion
from bench.workers.shop import Hold

__all__ = ["FLEETS", "HOLD", "MIGRATED_PROCESSES", "THREADS", "Fleet", "Sales", "measure"]

MIGRATED_PROCESSES = 3  # beside one unmigrated process
THREADS = 4  # in each process
HOLD = 0.02
MEAN_THINK_TIME = 0.05  # between a thread's release and its next acquire
WARM_UP = 0.5  # seconds of contention before each slice
INSTALLED, LOCK, UNQUEUED_LOCK = "install()", "Lock", "Lock(local_queue=False)"
LOCKS: dict[str, Callable[[redis.Redis, str, float], Any]] = {
    REDIS_PY: redis.Redis.lock,
    REDIS_PY_FAST_POLL: partial(redis.Redis.lock, sleep=0.005),
    INSTALLED: redis.Redis.lock,
    LOCK: redbolt.Lock,
    UNQUEUED_LOCK: partial(redbolt.Lock, local_queue=False),
}


class Fleet(NamedTuple):
    """One row: the lock of the unmigrated process, and that of the others."""

    unmigrated: str
    migrated: str


FLEETS = (
    Fleet(REDIS_PY, INSTALLED),
    Fleet(REDIS_PY, LOCK),
    Fleet(INSTALLED, LOCK),
    Fleet(REDIS_PY_FAST_POLL, INSTALLED),
    Fleet(REDIS_PY_FAST_POLL, UNQUEUED_LOCK),
    Fleet(INSTALLED, UNQUEUED_LOCK),
)


class Sales(NamedTuple):
    """The fleet's sales per second, and an unmigrated thread's sales divided by a migrated thread's."""

    rate: float
    share: float


@dataclass
class Worker:
    """A process whose threads all buy the same item."""

    url: str
    is_migrated: bool

    def sell(self, fleet: Fleet, name: str, deadline: float) -> list[Hold]:
        """Compete for the lock until ``deadline``, and return the holds of all threads."""
        kind = fleet.migrated if self.is_migrated else fleet.unmigrated
        with (
            compat_installed() if kind == INSTALLED else nullcontext(),
            redis.Redis.from_url(self.url) as client,
            ThreadPoolExecutor(THREADS) as pool,
        ):
            new_lock = partial(LOCKS[kind], client, name, LEASE)
            buyers = [pool.submit(_buy, new_lock, deadline) for _ in range(THREADS)]
            return [hold for buyer in buyers for hold in buyer.result()]


def _buy(new_lock: Callable[[], Any], deadline: float) -> list[Hold]:
    holds = []
    while (requested := time.monotonic()) < deadline:
        lock = new_lock()
        if not lock.acquire(blocking_timeout=deadline - requested):
            break

        entered = time.monotonic()
        time.sleep(HOLD)
        holds.append(Hold(requested, entered, time.monotonic()))
        lock.release()
        time.sleep(random.expovariate(1 / MEAN_THINK_TIME))
    return holds


def measure(url: str, passes: int, seconds: float, step: Callable[[], None]) -> dict[Fleet, Sales]:
    """Run each fleet for ``seconds`` in each pass. Raise RuntimeError if two holds overlap."""
    workers = [Worker(url, is_migrated=False), *[Worker(url, is_migrated=True)] * MIGRATED_PROCESSES]
    counts: dict[Fleet, list[list[int]]] = {fleet: [] for fleet in FLEETS}
    with ExitStack() as stack:
        call_workers = pools.start(stack, workers)
        for number in range(passes):
            for position, fleet in enumerate(pass_order(FLEETS, number)):
                name = f"fleet:{number}:{position}"  # no slice inherits the queue of another
                begin = time.monotonic() + WARM_UP
                end = begin + seconds
                replies = call_workers(methodcaller("sell", fleet, name, end), end)

                verify_exclusion(chain(*replies))
                counts[fleet].append([sum(begin <= hold.entered < end for hold in own) for own in replies])
                step()
    return {fleet: summarise(each, seconds) for fleet, each in counts.items()}


def summarise(passes: Sequence[Sequence[int]], seconds: float) -> Sales:
    """Combine the passes. Each lists the sales of every process, beginning with the unmigrated one."""
    unmigrated, *migrated = map(sum, zip(*passes, strict=True))
    rate = (unmigrated + sum(migrated)) / (len(passes) * seconds)
    # A very short slice can end without a sale.
    return Sales(rate, unmigrated * len(migrated) / max(sum(migrated), 1))
