"""One process that uses locks from several threads, with the locks for threads or those for tasks."""

from __future__ import annotations

import json
import logging
import random
import sys
import threading
import time
from collections import Counter
from functools import partial
from typing import Any

import redis

import redbolt
import redbolt.asyncio
from redbolt import LockError
from redbolt._base import clock as _clock
from tests.long.history.claims import Event
from tests.long.history.mutants import HISTORY_MUTANTS
from tests.support.actors import Actors
from tests.system.simulation.mutants import mutated

THREADS = 2
LOCK_NAMES = ("one", "two", "three")
CONTENDED_THRESHOLD = 0.005  # seconds; a slower acquire counts as contended
_ROUNDING_TOLERANCE_NS = 1_000_000  # a renewal changes the end of validity by more than this
SLOW_CLOCK_RATE = 0.992  # within the 1% clock drift that the locks tolerate


def now_ns() -> int:
    """The clock that all processes share, unaffected by the rate of the library's clock."""
    return time.clock_gettime_ns(_clock._CLOCK_ID)


class Worker:
    """One process of the history; ``settings`` come from `tests.long.history.__main__`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.number: int = settings["number"]
        self.urls: list[str] = settings["urls"]
        self.grace: float | None = settings["grace"]
        self.engine_kind: str = settings["engine_kind"]
        self.options: dict[str, Any] = settings.get("options", {})
        self.fenced_name: str | None = settings.get("fenced")
        self.actors = Actors(settings["api"], self.engine_kind)
        self.until = now_ns() + int(settings["seconds"] * 1e9)
        self.witness = redis.Redis.from_url(settings["witness"], socket_timeout=60)
        self.events: list[Event] = []
        self.clock_rate = 1.0
        if settings["slow"]:
            self.clock_rate, start_ns = SLOW_CLOCK_RATE, now_ns()
            _clock._gettime_ns = lambda clock_id: (
                start_ns + int((time.clock_gettime_ns(clock_id) - start_ns) * SLOW_CLOCK_RATE)
            )
        self.node_timeout: float = settings["limit"]
        self.polls: bool = settings["polls"]
        self.overrun_share: float = settings["overrun_share"]
        self.event_counts: Counter[str] = Counter()
        self.violations: list[str] = []

    def lock(self, name: str, ttl: float, renew: bool) -> Any:
        """Create a RedLock whose state the calling thread can read directly, for exact timestamps.

        Only acquire and release go through `Actors`.
        """
        options: dict[str, Any] = {
            "renew": renew, "engine": self.engine_kind, "node_timeout": self.node_timeout,
            "restart_grace": self.grace, "sleep": 0.05, "fence": name == self.fenced_name, **self.options,
        }  # fmt: skip
        if self.actors.api == "threads":
            return redbolt.RedLock(self.urls, name, ttl, **options)
        return redbolt.asyncio.RedLock(self.urls, name, ttl, thread_local=False, **options)

    def work(self, thread: int) -> None:
        rng = random.Random(1000 * self.number + thread)
        sequence = 0
        while now_ns() < self.until:
            sequence += 1
            self.hold(rng, f"{self.number}.{thread}.{sequence}")

    def hold(self, rng: random.Random, holder: str) -> None:
        """Acquire one of the locks, keep it for a while, and log whether it is still held."""
        name, ttl, renew = rng.choice(LOCK_NAMES), rng.uniform(0.5, 1.0), rng.random() < 0.4
        lock = self.lock(name, ttl, renew)
        requested = time.monotonic()
        try:
            if not self.acquire(lock, rng.uniform(0, 1.5)):
                self.event_counts["refused"] += 1
                return
        except LockError:
            self.event_counts["unavailable"] += 1
            return
        start = last_held_ns = now_ns()
        valid_ns, lease = self.valid_until(lock), lock.lease
        self.events.append(Event(start, "acquired", name, holder, valid_ns, lease.fence))
        self.event_counts["acquired"] += 1
        self.event_counts["contended"] += time.monotonic() - requested > CONTENDED_THRESHOLD
        max_hold = 1.5 if rng.random() < self.overrun_share else 0.04  # 1.5 s outlasts any fixed lease
        until = start + int(rng.uniform(0, max_hold) * 1e9)
        if lock.held:
            self.witness.set(name, holder)
        while (now := now_ns()) < until:
            current_valid_ns = self.valid_until(lock)
            if not current_valid_ns:
                self.event_counts["lost"] += 1
                self.events.append(Event(now, "lost", name, holder))
                break
            if abs(current_valid_ns - valid_ns) > _ROUNDING_TOLERANCE_NS:
                self.events.append(Event(now, "renewed", name, holder, current_valid_ns))
                valid_ns = current_valid_ns
            witnessed = self.witness.get(name)
            if witnessed != holder.encode() and lock.held and last_held_ns > start:
                self.violations.append(f"{holder} holds {name!r}, and {witnessed!r} has taken it")
                break
            last_held_ns = now
            if rng.random() < 0.004:
                sum(range(rng.choice((3_000_000, 20_000_000))))  # hogs the GIL to stall the other threads
                self.event_counts["hogged"] += 1
            time.sleep(0.001)
        # The time of the loss is unknown, so end the claim when the lock was last seen held.
        if lease._found_lost:
            self.events.append(Event(last_held_ns, "lost", name, holder))
        self.events.append(Event(now_ns(), "released", name, holder))
        try:
            self.actors.do(lock.release)
        except LockError:
            self.event_counts["not released"] += 1

    def acquire(self, lock: Any, timeout: float) -> bool:
        """Wait for the lock. A worker with direct connections polls every millisecond instead."""
        deadline = time.monotonic() + timeout
        while self.polls and time.monotonic() < deadline:
            if self.actors.do(partial(lock.acquire, blocking=False)):
                return True
            time.sleep(0.001)
        left = max(0.0, deadline - time.monotonic())
        return bool(self.actors.do(partial(lock.acquire, blocking_timeout=left)))

    def valid_until(self, lock: Any) -> int:
        """The end of the lock's validity by the shared clock; 0 if it is no longer held."""
        now, left = now_ns(), lock.left()
        return now + int(left * 1e9 / self.clock_rate) if left else 0

    def run(self) -> dict[str, Any]:
        threads = [threading.Thread(target=self.work, args=(number,)) for number in range(THREADS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.actors.close()
        redbolt.close()
        return {"events": self.events, "event_counts": self.event_counts, "violations": self.violations}


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    settings = json.loads(sys.argv[1])
    with mutated(settings["mutant"], HISTORY_MUTANTS):
        print(json.dumps(Worker(settings).run()))
