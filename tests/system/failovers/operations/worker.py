"""Forks the workers that seldom call: idle ones, and for each engine a parent of short-lived ones.

The first line of input has the set-up, as JSON. Each further line wakes the idle workers for one visit.
The workers end when the input is closed.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import sys
from collections.abc import Coroutine
from multiprocessing.queues import SimpleQueue
from multiprocessing.synchronize import Event
from typing import Any

from tests.system.failovers.losses.plans import APIS, ENGINES, WORKERS
from tests.system.failovers.losses.worker import FORK, Worker, exit_code, start_logging
from tests.system.failovers.operations.roles import IDLE, PARENT, SHORT_LIVED, worker_name
from tests.system.recovery.calls import run_sync

FORK_INTERVAL = 0.4  # seconds; shorter than the time for which replication is held back
MAX_CHILDREN = 8


class Visitor(Worker):
    def __init__(self, role: str, engine: str, api: str, setup: dict[str, Any]) -> None:
        super().__init__(engine, api, setup)
        self.name = worker_name(role, engine, api)
        start_logging(self.name, setup)

    async def visit(self, number: int) -> None:
        """Sell, and make one other call."""
        rng = random.Random(f"{self.seed} {self.name} {number}")
        other = rng.choice((self.keep_lock, self.keep_fence, self.run_once, self.hold_hot))
        await self.attempt(self.sell, f"{number}:0")
        await self.attempt(other, f"{number}:1")

    async def visit_on_each(self, cues: SimpleQueue) -> None:
        for number in itertools.count():
            is_wanted = await asyncio.to_thread(cues.get) if self.is_async else cues.get()
            if not is_wanted:
                return
            await self.visit(number)

    def complete(self, coroutine: Coroutine[Any, Any, None]) -> None:
        asyncio.run(coroutine) if self.is_async else run_sync(coroutine)


def idle(engine: str, api: str, setup: dict[str, Any], cues: SimpleQueue) -> None:
    visitor = Visitor(IDLE, engine, api, setup)
    visitor.complete(visitor.visit_on_each(cues))


def visit_once(role: str, engine: str, api: str, setup: dict[str, Any], number: int) -> None:
    visitor = Visitor(role, engine, api, setup)
    visitor.complete(visitor.visit(number))


def fork_jobs(engine: str, setup: dict[str, Any], has_ended: Event) -> None:
    """Make one visit, and then fork a child for each job, as a job queue does."""
    visit_once(PARENT, engine, "threads", setup, 0)
    apis = itertools.cycle(APIS)
    numbers = itertools.count()
    children = []
    while not has_ended.wait(FORK_INTERVAL):
        children = [child for child in children if child.exitcode != 0]
        if len(children) < MAX_CHILDREN:
            number = next(numbers)
            child = FORK.Process(target=visit_once, args=(SHORT_LIVED, engine, next(apis), setup, number))
            child.start()
            children.append(child)
    sys.exit(exit_code(children))


def main() -> int:
    setup = json.loads(sys.stdin.readline())
    has_ended = FORK.Event()
    queues = {worker: FORK.SimpleQueue() for worker in WORKERS}
    workers = [FORK.Process(target=idle, args=(*worker, setup, cues)) for worker, cues in queues.items()]
    workers += [FORK.Process(target=fork_jobs, args=(engine, setup, has_ended)) for engine in ENGINES]
    for worker in workers:
        worker.start()

    for _ in sys.stdin:
        for cues in queues.values():
            cues.put(True)
    for cues in queues.values():
        cues.put(False)
    has_ended.set()
    return exit_code(workers)


if __name__ == "__main__":
    sys.exit(main())
