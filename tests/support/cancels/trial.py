"""A trial: one call that is cancelled once."""

from __future__ import annotations

import asyncio
import random
import time
from asyncio import Task
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from redbolt.asyncio import Lock, RedLock, ReentrantLock
from tests.support.cancels.moments import Aim, current_aim, do_nothing
from tests.support.cancels.ways import BOUND, BY_WAY, Call, Outcome

from ..time_checks import Late, check_of_time

if TYPE_CHECKING:
    from tests.support.cancels.cell import Cell

WAYS: Final = ("cancel", "timeout", "wait_for", "group")

AnyLock = Lock | RedLock | ReentrantLock


class Trial:
    """One call that is cancelled once, on a lock name that no other trial uses."""

    def __init__(self, cell: Cell, number: int, seed: int) -> None:
        self.cell = cell
        self.random = random.Random(seed)
        self.name = f"{cell.operation} {number}"
        self.way = self.random.choice((WAYS[0], *cell.ways))
        self.renewed = self.random.random() < 0.4
        self.aim: Aim | None = None
        self.others: list[Task[None]] = []
        self.begin: Callable[[], object] = do_nothing

    def __str__(self) -> str:
        return f"trial {self.name!r} of {self.cell}: by {self.way}, at {self.aim}, renewed: {self.renewed}"

    def lock(self, **options: Any) -> AnyLock:
        """A lock object with the trial's name."""
        timeout = None if self.renewed else 10.0
        return self.cell.lock(self.name, **{"timeout": timeout, **options})

    async def struck(self, call: Call, others: Callable[[], object] | None = None) -> Outcome:
        """Run a call and cancel it.

        Args:
            call: the call.
            others: starts other waiters while the call waits. The time to the cancellation is then measured
                from the moment when they call `begin`.
        """
        cell = self.cell
        self.aim = aim = cell.aim(self.random)
        if others is not None:
            self.begin, aim.begin = aim.begin, do_nothing  # type: ignore[method-assign]
            others()
        before = current_aim.set(aim)
        try:
            outcome = await BY_WAY[self.way](call, aim)
        finally:
            aim.end()
            current_aim.reset(before)
        outcome.begun = aim.futures > 0
        cell.note(aim, outcome)
        return outcome

    # ---- other tasks that use the lock ----

    async def holder(self) -> Callable[[], None]:
        """Start a task that holds the lock. The function that this returns makes the task release it."""
        held, go = asyncio.Event(), asyncio.Event()

        async def hold() -> None:
            lock = self.lock()
            assert await lock.acquire()
            held.set()
            await go.wait()
            await lock.release()

        self.others.append(asyncio.create_task(hold()))
        await held.wait()
        return go.set

    async def waiter(self, place: int = 1, **options: Any) -> None:
        """Start a task that waits for the lock, at that place in the queue, and then releases it."""

        async def take() -> None:
            lock = self.lock(**options)
            assert await lock.acquire()
            await lock.release()

        self.others.append(asyncio.create_task(take()))
        await self.in_line(place)

    async def in_line(self, count: int) -> None:
        """Wait until the queue has ``count`` waiters."""
        queue = self.lock()._wait_queue
        deadline = time.monotonic() + BOUND
        while len(queue.waiters) < count:
            with check_of_time():
                assert time.monotonic() < deadline, f"{len(queue.waiters)} of {count} stand in line"
            await asyncio.sleep(0)

    async def served(self) -> None:
        """Wait until all other tasks have held the lock; fails if this takes longer than `BOUND`."""
        try:
            await asyncio.wait_for(asyncio.gather(*self.others), BOUND)
        except TimeoutError:
            raise Late("somebody who waits was not served") from None

    # ---- the servers ----

    async def clear(self) -> None:
        """Check that another client can acquire the lock on every server within `BOUND`. That client keeps
        the lock until the cell ends.
        """
        cell = self.cell
        started = time.monotonic()
        queue = self.lock()._wait_queue
        turns = 0
        while missing := cell.take(self.name):
            took = time.monotonic() - started
            if took >= BOUND:
                cell.figures.left += 1
                raise AssertionError(
                    f"after {took:.1f} s there is a token on {missing}: {cell.look(self.name)}"
                )
            turns += 1
            await asyncio.sleep(0 if turns < 50 else 0.001)
        cell.figures.longest = max(cell.figures.longest, time.monotonic() - started)
        assert not queue.waiters
        cell.kept.append(self.name)

    async def witness(self) -> None:
        """Check that the lock is free: sometimes for a lock object, then always for another client."""
        if self.random.random() < 0.3:
            lock = self.lock()
            assert await asyncio.wait_for(lock.acquire(blocking_timeout=BOUND), 2 * BOUND), "it is taken"
            await lock.release()
        await self.clear()
