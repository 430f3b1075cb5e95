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
from tests.long.history.mistakes import MISTAKES
from tests.simulation.mutants import mutated
from tests.support.actors import Actors

THREADS = 2
NAMES = ("one", "two", "three")
WAITED = 0.005  # seconds: an acquire that takes longer was refused at first
_ROUNDED_NS = 1_000_000  # a renewal changes the end of validity by more than this
SLOW = 0.992  # the rate of a slow clock; 0.99 is permitted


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
        self.fenced: str | None = settings.get("fenced")
        self.actors = Actors(settings["api"], self.engine_kind)
        self.until = now_ns() + int(settings["seconds"] * 1e9)
        self.witness = redis.Redis.from_url(settings["witness"], socket_timeout=60)
        self.events: list[Event] = []
        self.rate = 1.0
        if settings["slow"]:
            self.rate, begun = SLOW, now_ns()
            _clock._gettime_ns = lambda which: begun + int((time.clock_gettime_ns(which) - begun) * SLOW)
        self.limit: float = settings["limit"]
        self.asks: bool = settings["asks"]
        self.stubborn: float = settings["stubborn"]
        self.seen: Counter[str] = Counter()
        self.wrong: list[str] = []

    def lock(self, name: str, length: float, renew: bool) -> Any:
        """Actors only acquire and release it. Its state is read directly, so that the times are exact."""
        options: dict[str, Any] = {
            "renew": renew, "engine": self.engine_kind, "node_timeout": self.limit,
            "restart_grace": self.grace, "sleep": 0.05, "fence": name == self.fenced, **self.options,
        }  # fmt: skip
        if self.actors.api == "threads":
            return redbolt.RedLock(self.urls, name, length, **options)
        return redbolt.asyncio.RedLock(self.urls, name, length, thread_local=False, **options)

    def work(self, thread: int) -> None:
        rng = random.Random(1000 * self.number + thread)
        turn = 0
        while now_ns() < self.until:
            turn += 1
            self.hold(rng, f"{self.number}.{thread}.{turn}")

    def hold(self, rng: random.Random, me: str) -> None:
        """Acquire one of the locks, keep it for a while, and log whether it is still held."""
        name, length, renew = rng.choice(NAMES), rng.uniform(0.5, 1.0), rng.random() < 0.4
        lock = self.lock(name, length, renew)
        asked = time.monotonic()
        try:
            if not self.take(lock, rng.uniform(0, 1.5)):
                self.seen["refused"] += 1
                return
        except LockError:
            self.seen["unavailable"] += 1
            return
        start = held = now_ns()
        valid_ns, lease = self.valid_until(lock), lock.lease
        self.events.append(Event(start, "acquired", name, me, valid_ns, lease.fence))
        self.seen["acquired"] += 1
        self.seen["contended"] += time.monotonic() - asked > WAITED
        longest = 1.5 if rng.random() < self.stubborn else 0.04  # until the end of the lease, or longer
        until = start + int(rng.uniform(0, longest) * 1e9)
        if lock.held:
            self.witness.set(name, me)
        while (now := now_ns()) < until:
            still_ns = self.valid_until(lock)
            if not still_ns:
                self.seen["lost"] += 1
                self.events.append(Event(now, "lost", name, me))
                break
            if abs(still_ns - valid_ns) > _ROUNDED_NS:
                self.events.append(Event(now, "renewed", name, me, still_ns))
                valid_ns = still_ns
            found = self.witness.get(name)
            if found != me.encode() and lock.held and held > start:
                self.wrong.append(f"{me} holds {name!r}, and {found!r} has taken it")
                break
            held = now
            if rng.random() < 0.004:
                sum(range(rng.choice((3_000_000, 20_000_000))))  # keeps the GIL
                self.seen["hogged"] += 1
            time.sleep(0.001)
        if lease.found_lost:  # lost at some moment since it was last seen to be held
            self.events.append(Event(held, "lost", name, me))
        self.events.append(Event(now_ns(), "released", name, me))
        try:
            self.actors.do(lock.release)
        except LockError:
            self.seen["not released"] += 1

    def take(self, lock: Any, limit: float) -> bool:
        """Wait for the lock. A worker next to the servers polls every millisecond instead."""
        deadline = time.monotonic() + limit
        while self.asks and time.monotonic() < deadline:
            if self.actors.do(partial(lock.acquire, blocking=False)):
                return True
            time.sleep(0.001)
        left = max(0.0, deadline - time.monotonic())
        return bool(self.actors.do(partial(lock.acquire, blocking_timeout=left)))

    def valid_until(self, lock: Any) -> int:
        """The end of the lock's validity by the shared clock; 0 if it is no longer held."""
        now, left = now_ns(), lock.left()
        return now + int(left * 1e9 / self.rate) if left else 0

    def run(self) -> dict[str, Any]:
        threads = [threading.Thread(target=self.work, args=(number,)) for number in range(THREADS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.actors.close()
        redbolt.close()
        return {"events": self.events, "seen": self.seen, "wrong": self.wrong}


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # unreachable servers are expected
    given = json.loads(sys.argv[1])
    with mutated(given["mistake"], MISTAKES):
        print(json.dumps(Worker(given).run()))
