"""One process that extends its leases, and frees other locks by force."""

from __future__ import annotations

import asyncio
import json
import logging
import random
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockLost
from tests.long.history.claims import Removal
from tests.long.history.lock_worker import now_ns
from tests.long.history.mutants import HISTORY_MUTANTS
from tests.support.actors import Actors
from tests.system.simulation.mutants import mutated

__all__ = ["TTL", "Tenure"]

LOCK_NAMES = ("single 1", "single 2", "quorum 1", "quorum 2")
THREADS = 2
EXTENSIONS_AT_ONCE = 4
TTL = 0.3  # seconds
FORCED_SHARE = 0.15
OVERRUN_SHARE = 0.3  # the share of holders that keep a fixed lease until it ends


class Tenure(NamedTuple):
    """One acquisition of a lock. Times are nanoseconds of a clock that all processes share.

    Attributes:
        requested: when ``acquire`` was called.
        start: when it returned.
        end: the last time at which the lease was seen valid.
        extended: when the last successful extensions were called; 0 if there were none.
        refused: when the servers refused to extend a lease that had validity left; 0 if they never did.
    """

    name: str
    requested: int
    start: int
    end: int
    extended: int
    refused: int


def _outcome_of(call: Callable[[], Any]) -> object:
    try:
        return call()
    except LockError as error:
        return error


async def _async_outcome_of(call: Callable[[], Any]) -> object:
    try:
        return await call()
    except LockError as error:
        return error


class Worker:
    """One process of the history; ``settings`` come from `tests.long.history.extensions`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings = settings
        self.actors = Actors(settings["api"], settings["engine_kind"])
        self.until = now_ns() + int(settings["seconds"] * 1e9)
        self.tenures: list[Tenure] = []
        self.forced_unlocks: list[Removal] = []

    def lock(self, name: str, renew: bool = False) -> Any:
        api: Any = redbolt if self.actors.api == "threads" else redbolt.asyncio
        urls = self.settings["urls"]
        options = {"renew": renew, "engine": self.settings["engine_kind"], "node_timeout": 10}
        if name.startswith("single"):
            return api.ReentrantLock(urls[0], name, TTL, **options)
        return api.ReentrantRedLock(urls, name, TTL, **options)

    def work(self, thread: int) -> None:
        rng = random.Random(1000 * self.settings["number"] + thread)
        while now_ns() < self.until:
            name = rng.choice(LOCK_NAMES)
            if rng.random() < FORCED_SHARE:
                start = now_ns()
                self.actors.do(self.lock(name).force_unlock)
                self.forced_unlocks.append(Removal(name, start, now_ns()))
            else:
                self.hold(rng, name, renew=rng.random() < 0.3)

    def hold(self, rng: random.Random, name: str, renew: bool) -> None:
        """Acquire a lock, extend it for up to twice its TTL, and log the tenure."""
        lock, requested = self.lock(name, renew), now_ns()
        try:
            if not self.actors.do(partial(lock.acquire, blocking_timeout=0.3)):
                return
        except LockError:  # a stalled machine can use up the lease during the request
            return
        start = end = now_ns()
        lease = self.actors.do(lambda: lock.lease)
        extended = refused = 0
        extend_until = start + int(rng.uniform(0, 2 * TTL) * 1e9)
        overruns = not renew and rng.random() < OVERRUN_SHARE

        while ((now := now_ns()) < extend_until or overruns) and (left := lease.left()):
            end = now
            if now < extend_until:
                outcomes = self.extend(rng, lock)
                if True in outcomes:
                    extended = now
                # No extension sets less than half the TTL, so an earlier loss is not an expiry.
                is_early = now_ns() < now + min(left, TTL / 2) * 0.5e9
                if is_early and any(isinstance(outcome, LockLost) for outcome in outcomes):
                    refused = now_ns()
            time.sleep(0.02)

        self.tenures.append(Tenure(name, requested, start, end, extended, refused))
        try:
            self.actors.do(lock.release)
        except LockError:
            pass  # the lease has expired, or was freed by force

    def extend(self, rng: random.Random, lock: Any) -> list[object]:
        """Run several extensions, and return the result or error of each. Helper tasks run them at once. A
        thread cannot share a reentrant lock, so it runs them one by one.
        """
        kinds = [lock.reacquire, partial(lock.extend, TTL / 2, replace_ttl=True), partial(lock.extend, 0.02)]
        calls = rng.choices(kinds, k=EXTENSIONS_AT_ONCE)
        if self.actors.api == "threads":
            return [_outcome_of(call) for call in calls]

        async def extend_at_once() -> list[object]:
            return await asyncio.gather(*[_async_outcome_of(call) for call in calls])

        return list(self.actors.do(extend_at_once))

    def run(self) -> dict[str, Any]:
        with ThreadPoolExecutor(THREADS) as holders:
            list(holders.map(self.work, range(THREADS)))
        self.actors.close()
        redbolt.close()
        return {"tenures": self.tenures, "forced_unlocks": self.forced_unlocks}


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # lost leases are expected
    settings = json.loads(sys.argv[1])
    with mutated(settings["mutant"], HISTORY_MUTANTS):
        print(json.dumps(Worker(settings).run()))
