"""A worker with one caller, which pauses for 3 to 50 seconds between locks and sometimes while
holding one.
"""

from __future__ import annotations

import json
import logging
import os
import random
import sys
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import redis.asyncio

import redbolt.asyncio
import redbolt.compat
from tests.long.history.claims import Event
from tests.long.history.lock_worker import now_ns
from tests.support.actors import Actors
from tests.support.clients import eventually

__all__ = ["LOCK_KINDS"]

INSTALLED = "install()"
LOCK_KINDS = ("Lock", "RedLock", INSTALLED)
NAMES_PER_KIND = 3
MIN_PAUSE, LONG_PAUSE, MAX_PAUSE = 3, 25, 50  # seconds
LEASES = (8, 60, None)
"""TTLs in seconds. 8 often expires during a pause, 60 leaves the connection idle, and None is renewed."""
ERRORS = (redbolt.LockError, redis.RedisError)


class PausingWorker:
    """One process; ``settings`` come from `tests.long.history.pauses`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.number, self.kind, self.urls = settings["number"], settings["kind"], settings["urls"]
        self.faults_ended_file = Path(settings["faults_ended"])
        self.until = time.monotonic() + settings["seconds"]
        self.actors = Actors(settings["api"], settings["engine_kind"])
        self.has_tasks = settings["api"] == "tasks"
        self.client = (redis.asyncio if self.has_tasks else redis).Redis.from_url(self.urls[0])
        if self.kind == INSTALLED:
            redbolt.compat.install()
        self.events: list[Event] = []
        self.event_counts: Counter[str] = Counter()
        self.violations: list[str] = []

    def lock(self, name: str, lease: float | None) -> Any:
        """Create a lock whose state the calling thread can read directly, for exact timestamps.

        Only acquire and release go through `Actors`.
        """
        module: Any = redbolt.asyncio if self.has_tasks else redbolt
        if self.kind == INSTALLED:
            return self.client.lock(name, lease)
        if self.kind == "Lock":
            return module.Lock(self.client, name, lease, thread_local=False)
        return module.RedLock(self.urls, name, lease, thread_local=False)

    def pause(self, where: str) -> None:
        """Sleep for a random, log-uniformly distributed time. Pauses are shorter near the end of the run."""
        seconds = MIN_PAUSE * (MAX_PAUSE / MIN_PAUSE) ** random.random()
        seconds = max(MIN_PAUSE, min(seconds, self.until - time.monotonic()))
        time.sleep(seconds)
        self.event_counts[f"{'long' if seconds > LONG_PAUSE else 'short'} pauses {where}"] += 1

    def hold(self, holder: str) -> None:
        """Try one of the locks, and log for how long this process may rely on it."""
        name = f"{self.kind} {random.randrange(NAMES_PER_KIND)}"
        lease = random.choice(LEASES[:-1] if self.kind == INSTALLED else LEASES)
        lock = self.lock(name, lease)
        requested = now_ns()
        if not self.actors.do(partial(lock.acquire, blocking_timeout=random.choice((0, 2)))):
            self.event_counts["refused"] += 1
            return

        def valid_until() -> int:
            if self.kind == INSTALLED and lease:  # redis-py's lock does not report its validity
                return requested + int(lease * 0.99e9)
            now, left = now_ns(), lock.left()
            return now + int(left * 1e9) if left else 0

        self.events.append(Event(now_ns(), "acquired", name, holder, valid_until()))
        self.event_counts[f"acquired with {self.kind}"] += 1
        if random.random() < 0.5:
            self.pause("in a lock")
        if until := valid_until():
            self.events.append(Event(now_ns(), "renewed", name, holder, until))

        self.events.append(Event(now_ns(), "released", name, holder))
        self.actors.do(lock.release)
        self.event_counts["released"] += 1

    def check_recovery(self) -> None:
        """Once all faults have ended, the first attempt must succeed, although its connections were reset."""
        eventually(self.faults_ended_file.exists, 120)
        time.sleep(MIN_PAUSE)
        lock = self.lock(f"only for {self.number}", 60)
        try:
            self.actors.do(partial(lock.acquire, blocking=False))
            self.actors.do(lock.release)  # raises if the lock was refused
        except ERRORS as error:
            self.violations.append(f"{self.kind} of worker {self.number} fails on healthy servers: {error!r}")

    def run(self) -> dict[str, Any]:
        while time.monotonic() < self.until:
            try:
                self.hold(f"{self.number}.{len(self.events)}")
            except ERRORS as error:
                self.event_counts[type(error).__name__] += 1
            self.pause("between locks")
        self.check_recovery()

        if self.has_tasks:
            self.actors.do(self.client.aclose)
        self.actors.close()
        redbolt.close()
        return {"events": self.events, "event_counts": self.event_counts, "violations": self.violations}


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    settings = json.loads(sys.argv[1])
    os.environ["REDBOLT_ENGINE"] = settings["engine_kind"]
    print(json.dumps(PausingWorker(settings).run()))
