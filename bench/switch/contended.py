"""Measures wait times for a contended lock. Requests arrive at random, and each holds the lock for 5 ms."""

from __future__ import annotations

import importlib
import random
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from operator import methodcaller
from typing import Any, NamedTuple

import redis

import redbolt
from bench.harness.patching import INSTALLED
from bench.harness.runner import pass_order
from bench.switch.request_rows import LEASE, compat_installed
from bench.workers import pools
from redbolt.compat import redis_py

__all__ = [
    "COMPAT",
    "HALF_MIGRATED",
    "INSTALLED",
    "LOCK",
    "PEER",
    "RATE",
    "REDIS_PY",
    "REDIS_PY_FAST_POLL",
    "WORKERS",
    "Waits",
    "measure",
]

WORKERS = 16
RATE = 90  # requests per second, over all workers
HOLD = 0.005  # how long each request holds the lock, in seconds
LOCK, COMPAT = "redbolt.Lock", "compat lock"
REDIS_PY, REDIS_PY_FAST_POLL, PEER = "redis-py", "redis-py, sleep=0.005", "python-redis-lock"
HALF_MIGRATED = "redis-py, half switched"
"""In this row, half of the workers have called `install`. Only the other half's waits are measured."""


class Waits(NamedTuple):
    """Milliseconds from the arrival of a request until it has the lock."""

    median: float
    p99: float
    requests: int
    p99_per_pass: list[float]


@dataclass
class Worker:
    """A worker process. ``packages`` is python-redis-lock's install folder, or empty to skip that library."""

    url: str
    name: str
    number: int
    packages: str

    @cached_property
    def _locks(self) -> dict[str, Callable[[], Any]]:
        client = redis.Redis.from_url(self.url)
        redis_py_lock = partial(client.lock, self.name, LEASE)
        locks = {
            **dict.fromkeys((REDIS_PY, INSTALLED, HALF_MIGRATED), redis_py_lock),
            REDIS_PY_FAST_POLL: partial(redis_py_lock, sleep=0.005),
            COMPAT: partial(redis_py.Lock, client, self.name, LEASE),
            LOCK: partial(redbolt.Lock, client, self.name),
        }
        if self.packages:
            sys.path.append(self.packages)
            locks[PEER] = partial(importlib.import_module("redis_lock").Lock, client, self.name, expire=LEASE)
        return locks

    def _is_migrated(self, row: str) -> bool:
        return row == INSTALLED or (row == HALF_MIGRATED and self.number % 2 == 1)

    def warm_up(self, rows: Sequence[str]) -> None:
        """Connect and load the scripts, using an uncontended lock."""
        name = self.name
        for row in rows:
            with compat_installed() if self._is_migrated(row) else nullcontext():
                lock = self._locks[row]
                arguments = [f"{name}:{self.number}" if each == name else each for each in lock.args]
                with lock.func(*arguments, **lock.keywords):
                    pass

    def serve(self, row: str, start: float, seconds: float, seed: int) -> list[float]:
        """Serve the requests of one slice, and return their waits in seconds."""
        rng = random.Random(seed * WORKERS + self.number)
        waits = []
        due = start
        with compat_installed() if self._is_migrated(row) else nullcontext():
            while (due := due + rng.expovariate(RATE / WORKERS)) < start + seconds:
                time.sleep(max(0.0, due - time.monotonic()))
                with self._locks[row]():
                    waits.append(time.monotonic() - due)
                    time.sleep(HOLD)
        return [] if row == HALF_MIGRATED and self._is_migrated(row) else waits


def measure(
    url: str,
    name: str,
    rows: Sequence[str],
    passes: int,
    seconds: float,
    packages: str,
    step: Callable[[], None],
) -> dict[str, Waits]:
    """Measure each row's wait times. Within a pass, all rows get the same request arrival times."""
    waits: dict[str, list[list[float]]] = {row: [] for row in rows}
    with ExitStack() as stack:
        call_workers = pools.start(stack, [Worker(url, name, number, packages) for number in range(WORKERS)])
        call_workers(methodcaller("warm_up", rows), time.monotonic())
        for seed in range(passes):
            for row in pass_order(rows, seed):
                start = time.monotonic() + 0.1
                replies = call_workers(methodcaller("serve", row, start, seconds, seed), start + seconds)
                waits[row].append([wait for reply in replies for wait in reply])
                step()
    return {row: _summarise(each) for row, each in waits.items()}


def _summarise(passes: list[list[float]]) -> Waits:
    waits = [wait for each in passes for wait in each]
    p99_per_pass = [_percentile_ms(each, 99) for each in passes]
    return Waits(_percentile_ms(waits, 50), _percentile_ms(waits, 99), len(waits), p99_per_pass)


def _percentile_ms(waits: list[float], percent: int) -> float:
    if len(waits) < 2:
        return sum(waits) * 1000
    return statistics.quantiles(waits, n=100, method="inclusive")[percent - 1] * 1000
