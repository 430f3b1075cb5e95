"""Measures sales from a catalogue with a best seller. Each item has a lock of its own."""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import accumulate, chain
from operator import methodcaller
from typing import Any, NamedTuple

import redis

import redbolt
from bench.harness.patching import INSTALLED, patch_process
from bench.harness.runner import Plan, pass_order
from bench.switch.contended import REDIS_PY
from bench.switch.request_rows import LEASE
from bench.workers import pools

__all__ = ["HOLD", "ITEMS", "WORKERS", "Figures", "measure", "verify_counts"]

ITEMS = 1000
WORKERS = 32
HOLD = 0.001  # how long a sale sleeps between its read and its write, in seconds
WARM_UP = 0.5  # seconds of sales before each slice, in which a crowd gathers at the best seller
ZIPF_EXPONENT = 0.99  # as in the YCSB benchmark. The best seller gets 13% of the orders
CUMULATIVE_WEIGHTS = [*accumulate(rank**-ZIPF_EXPONENT for rank in range(1, ITEMS + 1))]
LOCK = "Lock"
ROWS = REDIS_PY, INSTALLED, LOCK


class Sale(NamedTuple):
    """One sale: the item, the seconds that it waited for the lock, and the monotonic time of its end."""

    item: int
    wait: float
    at: float


class Figures(NamedTuple):
    """A row's sales per second in each pass, and the waits of all passes in seconds."""

    rates: list[float]
    waits: list[float]


@dataclass
class Worker:
    """A worker process. ``counts`` is the key of the hash with each item's number of sales."""

    url: str
    counts: str
    number: int
    is_patched: bool

    @cached_property
    def _client(self) -> Any:
        client = redis.Redis.from_url(self.url)
        if self.is_patched:
            patch_process(client)
        return client

    def sell(self, row: str, deadline: float, seed: int) -> list[Sale]:
        """Sell until ``deadline``, and at least once."""
        client = self._client
        new_lock: Callable[[str], Any] = (
            partial(redbolt.Lock, client) if row == LOCK else partial(client.lock, timeout=LEASE)
        )
        rng = random.Random(seed * WORKERS + self.number)

        sales: list[Sale] = []
        while not sales or sales[-1].at < deadline:
            [item] = rng.choices(range(ITEMS), cum_weights=CUMULATIVE_WEIGHTS)
            requested = time.monotonic()
            with new_lock(f"{self.counts}:{row}:{item}"):
                wait = time.monotonic() - requested
                count = int(client.hget(self.counts, item) or 0)
                time.sleep(HOLD)
                client.hset(self.counts, item, count + 1)
            sales.append(Sale(item, wait, time.monotonic()))
        return sales


def verify_counts(items: Sequence[int], stored: dict[bytes, bytes]) -> None:
    """Raise RuntimeError unless the server's counts agree with the items that the workers have sold."""
    counts = Counter({int(item): int(count) for item, count in stored.items()})
    if counts != Counter(items):
        raise RuntimeError(f"updates were lost: the server counts {counts.total():,} of {len(items):,} sales")


def measure(url: str, counts: str, plan: Plan) -> dict[str, Figures]:
    """Measure each row. Within a pass, all rows get the same sequences of items."""
    figures = {row: Figures([], []) for row in ROWS}
    with ExitStack() as stack:
        client: Any = stack.enter_context(redis.Redis.from_url(url))
        plain = pools.start(stack, [Worker(url, counts, n, is_patched=False) for n in range(WORKERS)])
        patched = pools.start(stack, [Worker(url, counts, n, is_patched=True) for n in range(WORKERS)])

        def sell(row: str, deadline: float, seed: int) -> list[Sale]:
            call_workers = patched if row == INSTALLED else plain
            sales = [*chain(*call_workers(methodcaller("sell", row, deadline, seed), deadline))]
            verify_counts([sale.item for sale in sales], client.hgetall(counts))
            client.delete(counts)
            return sales

        for row in ROWS:
            sell(row, 0, seed=0)  # warm-up: import modules and open connections
        for number in range(plan.passes):
            for row in pass_order(ROWS, number):
                begin = time.monotonic() + WARM_UP
                end = begin + plan.seconds
                # Waits that outlast the slice count too, because they are often the longest.
                sales = [sale for sale in sell(row, end, seed=number) if sale.at >= begin]
                figures[row].rates.append(sum(sale.at < end for sale in sales) / plan.seconds)
                figures[row].waits.extend(sale.wait for sale in sales)
    return figures
