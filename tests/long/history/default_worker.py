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
from tests.long.history.claims import Visit
from tests.long.history.mistakes import MISTAKES
from tests.long.history.worker import now_ns
from tests.simulation.mutants import mutated

__all__ = ["NAMES"]

CALLERS = 6
LONGEST = 0.004  # seconds in a block
FENCED = ("fence", "reentrant fence")
NAMES = ("busy", "left", "right", *FENCED)
CHOICES = [("busy",)] * 4 + [(name,) for name in NAMES] + [("left", "right"), ("right", "left")]
"""What a block locks. One name is wanted often enough to be handed off."""


class DefaultWorker:
    """One process; ``settings`` come from `tests.long.history.removals`."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.url, self.engine_kind = settings["url"], settings["engine_kind"]
        self.until = now_ns() + int(settings["seconds"] * 1e9)
        self.visits: list[Visit] = []

    def lock(self, module: ModuleType, name: str) -> Any:
        if name == "reentrant fence":
            return module.FencedLock(self.url, name, engine=self.engine_kind)
        return module.Lock(self.url, name, engine=self.engine_kind, fence=name in FENCED)

    def turns(self, module: ModuleType) -> Iterator[tuple[Any, dict[str, Any], int]]:
        """For each block: what it enters, its locks by name, and the time."""
        while now_ns() < self.until:
            locks = {name: self.lock(module, name) for name in random.choice(CHOICES)}
            first, *others = locks.values()
            yield module.MultiLock(first, *others) if others else first, locks, now_ns()

    def note(self, locks: dict[str, Any], times: tuple[int, int, int], owned: list[bool]) -> None:
        for (name, lock), confirmed in zip(locks.items(), owned, strict=True):
            fence = lock.fence if confirmed and name in FENCED else None
            self.visits.append(Visit(name, *times, now_ns(), confirmed, fence, len(locks) > 1))

    def work(self, _caller: int) -> None:
        for entered, locks, asked in self.turns(redbolt):
            with suppress(redbolt.LockError), entered:
                start = now_ns()
                time.sleep(random.uniform(0, LONGEST))
                self.note(locks, (asked, start, now_ns()), [lock.owned() for lock in locks.values()])

    async def work_in_task(self) -> None:
        for entered, locks, asked in self.turns(redbolt.asyncio):
            with suppress(redbolt.LockError):
                async with entered:
                    start = now_ns()
                    await asyncio.sleep(random.uniform(0, LONGEST))
                    self.note(locks, (asked, start, now_ns()), [await one.owned() for one in locks.values()])

    async def run_tasks(self) -> None:
        await asyncio.gather(*[self.work_in_task() for _ in range(CALLERS)])
        await redbolt.asyncio.close()

    def run(self, api: str) -> list[Visit]:
        if api == "tasks":
            asyncio.run(self.run_tasks())
        else:
            with ThreadPoolExecutor(CALLERS) as pool:
                list(pool.map(self.work, range(CALLERS)))
        redbolt.close()
        return self.visits


if __name__ == "__main__":
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # lost locks are expected
    given = json.loads(sys.argv[1])
    with mutated(given["mistake"], MISTAKES):
        print(json.dumps(DefaultWorker(given).run(given["api"])))
