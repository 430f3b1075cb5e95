"""One process whose threads or tasks enter ``with`` blocks of locks that have default settings."""

from __future__ import annotations

import asyncio
import json
import logging
import random
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import ModuleType
from typing import Any

import redbolt
import redbolt.asyncio
from tests.long.history.claims import CriticalSection
from tests.long.history.lock_worker import now_ns
from tests.long.history.mutants import HISTORY_MUTANTS
from tests.system.simulation.mutants import mutated

__all__ = ["LOCK_NAMES"]

CALLERS = 6
MAX_HOLD = 0.004  # seconds in a block
FENCED_NAMES = ("fence", "reentrant fence")
LOCK_NAMES = ("busy", "left", "right", *FENCED_NAMES)
LOCK_CHOICES = [("busy",)] * 4 + [(name,) for name in LOCK_NAMES] + [("left", "right"), ("right", "left")]
"""The lock names that a block may acquire. One name is chosen often enough to cause hand-offs."""
UNAWARE_SHARE = 0.5
"""The share of the blocks of that name whose lock does not learn of a loss before the release."""


def checks_from_outside(name: str) -> bool:
    """Choose between ``holder()`` and ``owned()``. A lock that has learned of its loss from ``owned()`` tries
    no hand-off, so with that alone a hand-off would hardly ever meet a removed key.
    """
    return name == "busy" and random.random() < UNAWARE_SHARE


def is_holder(lock: Any, holder: redbolt.Holder | None) -> bool:
    return holder is not None and holder.token == lock.lease.token


def is_confirmed(name: str, lock: Any) -> bool:
    if checks_from_outside(name):
        return is_holder(lock, lock.holder())
    return bool(lock.owned())


async def is_confirmed_in_task(name: str, lock: Any) -> bool:
    if checks_from_outside(name):
        return is_holder(lock, await lock.holder())
    return bool(await lock.owned())


class DefaultWorker:
    """One process; ``settings`` come from `tests.long.history.key_removals`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.url, self.engine_kind = settings["url"], settings["engine_kind"]
        self.deadline_ns = now_ns() + int(settings["seconds"] * 1e9)
        self.sections: list[CriticalSection] = []

    def lock(self, module: ModuleType, name: str) -> Any:
        if name == "reentrant fence":
            return module.FencedLock(self.url, name, engine=self.engine_kind)
        return module.Lock(self.url, name, engine=self.engine_kind, fence=name in FENCED_NAMES)

    def iterations(self, module: ModuleType) -> Iterator[tuple[Any, dict[str, Any], int]]:
        """Yield the context manager of each block, its locks by name, and the current time."""
        while now_ns() < self.deadline_ns:
            locks = {name: self.lock(module, name) for name in random.choice(LOCK_CHOICES)}
            first, *others = locks.values()
            yield module.MultiLock(first, *others) if others else first, locks, now_ns()

    def record(self, locks: dict[str, Any], times: tuple[int, int, int], owned: list[bool]) -> None:
        for (name, lock), confirmed in zip(locks.items(), owned, strict=True):
            fence = lock.fence if confirmed and name in FENCED_NAMES else None
            self.sections.append(CriticalSection(name, *times, now_ns(), confirmed, fence, len(locks) > 1))

    def work(self, _caller: int) -> None:
        for context, locks, requested in self.iterations(redbolt):
            with suppress(redbolt.LockError), context:
                start = now_ns()
                time.sleep(random.uniform(0, MAX_HOLD))
                end = now_ns()
                owned = [is_confirmed(name, lock) for name, lock in locks.items()]
                self.record(locks, (requested, start, end), owned)

    async def work_in_task(self) -> None:
        for context, locks, requested in self.iterations(redbolt.asyncio):
            with suppress(redbolt.LockError):
                async with context:
                    start = now_ns()
                    await asyncio.sleep(random.uniform(0, MAX_HOLD))
                    end = now_ns()
                    owned = [await is_confirmed_in_task(name, lock) for name, lock in locks.items()]
                    self.record(locks, (requested, start, end), owned)

    async def run_tasks(self) -> None:
        await asyncio.gather(*[self.work_in_task() for _ in range(CALLERS)])
        await redbolt.asyncio.close()

    def run(self, api: str) -> list[CriticalSection]:
        if api == "tasks":
            asyncio.run(self.run_tasks())
        else:
            with ThreadPoolExecutor(CALLERS) as pool:
                list(pool.map(self.work, range(CALLERS)))
        redbolt.close()
        return self.sections


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # lost locks are expected
    settings = json.loads(sys.argv[1])
    with mutated(settings["mutant"], HISTORY_MUTANTS):
        print(json.dumps(DefaultWorker(settings).run(settings["api"])))
