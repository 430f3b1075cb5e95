"""One process with one caller, which pauses for 3 to 50 seconds between its locks, and inside some."""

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
from tests.long.history.worker import now_ns
from tests.support.actors import Actors
from tests.support.clients import eventually

__all__ = ["KINDS"]

INSTALLED = "install()"
KINDS = ("Lock", "RedLock", INSTALLED)
NAMES = 3  # of each kind
SHORTEST, LONG, LONGEST = 3, 25, 50  # seconds of a pause
LEASES = (8, 60, None)
"""A pause often outlasts the first. The second needs no traffic while it is held. The third is renewed."""
ERRORS = (redbolt.LockError, redis.RedisError)


class PausingWorker:
    """One process; ``settings`` come from `tests.long.history.pauses`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.number, self.kind, self.urls = settings["number"], settings["kind"], settings["urls"]
        self.healed = Path(settings["healed"])
        self.until = time.monotonic() + settings["seconds"]
        self.actors = Actors(settings["api"], settings["engine_kind"])
        self.has_tasks = settings["api"] == "tasks"
        self.client = (redis.asyncio if self.has_tasks else redis).Redis.from_url(self.urls[0])
        if self.kind == INSTALLED:
            redbolt.compat.install()
        self.events: list[Event] = []
        self.seen: Counter[str] = Counter()
        self.wrong: list[str] = []

    def lock(self, name: str, lease: float | None) -> Any:
        """Actors only acquire and release it. Its state is read directly, so that the times are exact."""
        module: Any = redbolt.asyncio if self.has_tasks else redbolt
        if self.kind == INSTALLED:
            return self.client.lock(name, lease)
        if self.kind == "Lock":
            return module.Lock(self.client, name, lease, thread_local=False)
        return module.RedLock(self.urls, name, lease, thread_local=False)

    def pause(self, where: str) -> None:
        """Sleep, more often briefly than for long. The end of the history cuts a pause short."""
        seconds = SHORTEST * (LONGEST / SHORTEST) ** random.random()
        seconds = max(SHORTEST, min(seconds, self.until - time.monotonic()))
        time.sleep(seconds)
        self.seen[f"{'long' if seconds > LONG else 'short'} pauses {where}"] += 1

    def hold(self, me: str) -> None:
        """Try one of the locks, and log for how long this process may rely on it."""
        name = f"{self.kind} {random.randrange(NAMES)}"
        lease = random.choice(LEASES[:-1] if self.kind == INSTALLED else LEASES)
        lock = self.lock(name, lease)
        asked = now_ns()
        if not self.actors.do(partial(lock.acquire, blocking_timeout=random.choice((0, 2)))):
            self.seen["refused"] += 1
            return

        def valid_until() -> int:
            if self.kind == INSTALLED and lease:  # redis-py's lock does not tell
                return asked + int(lease * 0.99e9)
            now, left = now_ns(), lock.left()
            return now + int(left * 1e9) if left else 0

        self.events.append(Event(now_ns(), "acquired", name, me, valid_until()))
        self.seen[f"acquired with {self.kind}"] += 1
        if random.random() < 0.5:
            self.pause("in a lock")
        if until := valid_until():
            self.events.append(Event(now_ns(), "renewed", name, me, until))

        self.events.append(Event(now_ns(), "released", name, me))
        self.actors.do(lock.release)
        self.seen["released"] += 1

    def check_recovery(self) -> None:
        """Once all faults have ended, the first attempt must succeed, although its connections were reset."""
        eventually(self.healed.exists, 120)
        time.sleep(SHORTEST)
        lock = self.lock(f"only for {self.number}", 60)
        try:
            self.actors.do(partial(lock.acquire, blocking=False))
            self.actors.do(lock.release)  # raises if the lock was refused
        except ERRORS as error:
            self.wrong.append(f"{self.kind} of worker {self.number} fails on healthy servers: {error!r}")

    def run(self) -> dict[str, Any]:
        while time.monotonic() < self.until:
            try:
                self.hold(f"{self.number}.{len(self.events)}")
            except ERRORS as error:
                self.seen[type(error).__name__] += 1
            self.pause("between locks")
        self.check_recovery()

        if self.has_tasks:
            self.actors.do(self.client.aclose)
        self.actors.close()
        redbolt.close()
        return {"events": self.events, "seen": self.seen, "wrong": self.wrong}


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    given = json.loads(sys.argv[1])
    os.environ["REDBOLT_ENGINE"] = given["engine_kind"]
    print(json.dumps(PausingWorker(given).run()))
