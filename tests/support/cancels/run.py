"""A run: one call that is cancelled once."""

from __future__ import annotations

import asyncio
import random
import time
from asyncio import Task
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from redbolt.asyncio import Lock, RedLock, ReentrantLock
from tests.support.cancels.modes import CANCEL_FUNCTIONS, STEP_TIMEOUT, Call, Outcome
from tests.support.cancels.triggers import CancelTrigger, current_trigger, do_nothing

from ..timing_checks import TimingFailure, timing_check

if TYPE_CHECKING:
    from tests.support.cancels.case import CancelCase

CANCEL_MODES: Final = ("cancel", "timeout", "wait_for", "group")

AnyLock = Lock | RedLock | ReentrantLock


class CancelRun:
    """One call that is cancelled once, on a lock name that no other run uses."""

    def __init__(self, case: CancelCase, number: int, seed: int) -> None:
        self.case = case
        self.random = random.Random(seed)
        self.name = f"{case.operation} {number}"
        self.mode = self.random.choice((CANCEL_MODES[0], *case.modes))
        self.renewed = self.random.random() < 0.4
        self.trigger: CancelTrigger | None = None
        self.others: list[Task[None]] = []
        self.begin: Callable[[], object] = do_nothing

    def __str__(self) -> str:
        return (
            f"trial {self.name!r} of {self.case}: by {self.mode}, at {self.trigger}, renewed: {self.renewed}"
        )

    def lock(self, **options: Any) -> AnyLock:
        """A lock object with this run's lock name."""
        timeout = None if self.renewed else 10.0
        return self.case.lock(self.name, **{"timeout": timeout, **options})

    async def run_and_cancel(self, call: Call, others: Callable[[], object] | None = None) -> Outcome:
        """Run a call and cancel it.

        Args:
            call: the call.
            others: starts other waiters while the call waits. The time to the cancellation is then measured
                from the moment when they call `begin`.
        """
        case = self.case
        self.trigger = trigger = case.trigger(self.random)
        if others is not None:
            self.begin, trigger.begin = trigger.begin, do_nothing  # type: ignore[method-assign]
            others()
        before = current_trigger.set(trigger)
        try:
            outcome = await CANCEL_FUNCTIONS[self.mode](call, trigger)
        finally:
            trigger.end()
            current_trigger.reset(before)
        outcome.begun = trigger.futures > 0
        case.record_outcome(trigger, outcome)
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

    async def waiter(self, position: int = 1, **options: Any) -> None:
        """Start a task that waits for the lock at that queue position, and then releases it."""

        async def take() -> None:
            lock = self.lock(**options)
            assert await lock.acquire()
            await lock.release()

        self.others.append(asyncio.create_task(take()))
        await self.wait_until_queued(position)

    async def wait_until_queued(self, count: int) -> None:
        """Wait until the queue has ``count`` waiters."""
        queue = self.lock()._wait_queue
        deadline = time.monotonic() + STEP_TIMEOUT
        while len(queue.waiters) < count:
            with timing_check():
                assert time.monotonic() < deadline, (
                    f"only {len(queue.waiters)} of {count} waiters have joined the queue"
                )
            await asyncio.sleep(0)

    async def wait_for_others(self) -> None:
        """Wait until all other tasks have held the lock; fails if this takes longer than `STEP_TIMEOUT`."""
        try:
            await asyncio.wait_for(asyncio.gather(*self.others), STEP_TIMEOUT)
        except TimeoutError:
            raise TimingFailure("somebody who waits was not served") from None

    # ---- the servers ----

    async def take_as_other_client(self) -> None:
        """Check that another client can acquire the lock on every server within `STEP_TIMEOUT`. That client
        keeps the lock until the case ends.
        """
        case = self.case
        started = time.monotonic()
        queue = self.lock()._wait_queue
        iterations = 0
        while missing := case.take(self.name):
            took = time.monotonic() - started
            if took >= STEP_TIMEOUT:
                case.stats.leaked_tokens += 1
                raise AssertionError(
                    f"after {took:.1f} s there is a token on {missing}: {case.read_values(self.name)}"
                )
            iterations += 1
            await asyncio.sleep(0 if iterations < 50 else 0.001)
        case.stats.max_cleanup_time = max(case.stats.max_cleanup_time, time.monotonic() - started)
        assert not queue.waiters
        case.foreign_locks.append(self.name)

    async def assert_lock_is_free(self) -> None:
        """Check that another client can acquire the lock. Some runs first acquire it through redbolt too."""
        if self.random.random() < 0.3:
            lock = self.lock()
            assert await asyncio.wait_for(lock.acquire(blocking_timeout=STEP_TIMEOUT), 2 * STEP_TIMEOUT), (
                "the lock could not be acquired"
            )
            await lock.release()
        await self.take_as_other_client()
