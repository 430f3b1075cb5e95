"""Cancel calls at random moments, in every way that asyncio has, and check the state afterwards.

A cell is one operation on one kind of lock, engine, loop and path to the servers. `Cell.run` runs a number of
trials of it, several at a time, and returns how they ended. Each trial cancels its call once, at a random
moment: when the call has just created the future that it is about to await, in the loop iteration in which
this future gets its result, after a number of loop iterations, or after some time.
"""

from __future__ import annotations

import asyncio
import random
import time
from asyncio import CancelledError, Future, Task
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from statistics import median, median_high
from typing import Any, Final, Self
from unittest import mock

import redbolt.asyncio
from redbolt._engine import Votes, event_loop
from redbolt._waiting import queue as queues
from redbolt.asyncio import Lock, Locker, RedLock, ReentrantLock
from tests.support.clients import SLACK, HasAddress, raw
from tests.support.event_loops import new_loop, soon
from tests.support.proxy import FaultProxy
from tests.support.waiting import LOCK_TYPES, OWNER, Stranger

__all__ = ["OPERATIONS", "PATHS", "WAYS", "Cell", "Figures", "cells"]

AT_ONCE: Final = 10
"""The number of trials that run at a time."""
BOUND: Final = 2.0 * SLACK
"""Seconds that a step may take, even on a busy machine."""
LIMIT: Final = 5.0 * SLACK
"""Time limit per node in seconds, so long that a slow machine does not matter."""
_TICK: Final = 0.002  # seconds; event loops cannot wait for less than a millisecond
PATHS: Final = ("direct", "delayed")
WAYS: Final = ("cancel", "timeout", "wait_for", "group")

AnyLock = Lock | RedLock | ReentrantLock


class Boom(Exception):
    """The exception that makes a task group fail."""


# ---- when a call is cancelled ----


class Aim:
    """The moment at which a call is cancelled.

    Attributes:
        strike: cancels the call; set by the functions in `_BY`.
        struck: whether the call was cancelled while it ran.
        futures: the number of futures that the library has created for the call so far.
        sent: whether something may have been sent before the call was cancelled.
        took: how long the call took, in seconds.
        turns: the number of loop iterations that were counted.
    """

    def __init__(self, moment: str, number: int, seconds: float) -> None:
        self.moment = moment
        self.number = number
        self.seconds = seconds
        self.strike: Callable[[], object] = _nothing
        self.struck = self.sent = self.over = False
        self.futures = self.turns = 0
        self.took = 0.0
        self._flushed = False
        self._loop = asyncio.get_running_loop()
        self._begun = time.monotonic()
        self._handle: Any = None

    def __str__(self) -> str:
        return f"{self.moment} {self.number} ({self.seconds * 1000:.2f} ms), {self.futures} futures were made"

    def begin(self) -> None:
        """Start the timer, or the count of loop iterations."""
        self._begun = time.monotonic()
        self._handle = self._loop.call_later(self.seconds, self._after_turns)
        if self.moment == "turns":
            self._handle.cancel()
            self._after_turns()

    def _after_turns(self) -> None:
        if self.over:
            return
        self.turns += 1
        if self.number <= 0 or self.moment in ("made", "answered"):
            self.hit()
            return
        self.number -= 1
        self._loop.call_soon(self._after_turns)

    def hit(self, *anything: object) -> None:
        """Cancel the call if it still runs and was not cancelled yet."""
        if not self.over and not self.struck:
            self.struck = True
            self.sent = self._flushed
            self.strike()

    def made(self, future: Future[Any]) -> None:
        """Record that the call has created a future, which it is about to await."""
        self.futures += 1
        if not self._flushed:
            self._loop.call_soon(self._note_flush)
        if self.futures == self.number:
            if self.moment == "made":
                self.hit()
            elif self.moment == "answered":
                future.add_done_callback(self.hit)  # runs before the task's callback, in the same iteration

    def _note_flush(self) -> None:
        self._flushed = True

    def end(self, *anything: object) -> None:
        """Record that the call has ended."""
        if not self.over:
            self.over = True
            self.took = time.monotonic() - self._begun
        if self._handle is not None:
            self._handle.cancel()


_aim: ContextVar[Aim | None] = ContextVar("aim", default=None)


_make_future = event_loop.Loop.future


def _future(loop: event_loop.Loop) -> Future[Any]:
    """Replaces `redbolt._engine.event_loop.Loop.future`."""
    future = _make_future(loop)
    aim = _aim.get()
    if aim is not None and not aim.over:
        aim.made(future)
    return future


def _nothing() -> None:
    pass


# ---- how a call is cancelled ----


@dataclass
class Outcome:
    """How a call ended.

    Attributes:
        done: whether it returned a value; else it was cancelled.
        begun: whether it reached its first await.
    """

    done: bool
    value: Any = None
    begun: bool = False


Call = Callable[[], Coroutine[Any, Any, Any]]


async def _by_cancel(call: Call, aim: Aim) -> Outcome:
    task = _this_task()
    aim.strike = task.cancel
    aim.begin()
    try:
        value = await call()
    except CancelledError:
        assert task.uncancel() == 0
        assert aim.struck
        return Outcome(False)
    if aim.struck:  # the call awaited nothing, so the next await is cancelled
        assert not aim.futures, "the cancellation was swallowed"
        with suppress(CancelledError):
            await asyncio.sleep(0)
        task.uncancel()
    return Outcome(True, value)


async def _by_timeout(call: Call, aim: Aim) -> Outcome:
    loop = asyncio.get_running_loop()
    outcome: Outcome | None = None
    limit = asyncio.timeout(None)
    aim.strike = lambda: limit.reschedule(loop.time() - 1)
    try:
        async with limit:
            aim.begin()
            value = await call()
            assert not limit.expired(), "the cancellation was swallowed"
            aim.end()
            limit.reschedule(None)
            outcome = Outcome(True, value)
    except TimeoutError:
        assert limit.expired()
        assert outcome is None
        return Outcome(False)
    assert outcome is not None
    return outcome


async def _by_wait_for(call: Call, aim: Aim) -> Outcome:
    task = _this_task()
    by_time = aim.moment == "time"
    aim.strike = _nothing if by_time else task.cancel
    aim.begin()
    try:
        return Outcome(True, await asyncio.wait_for(call(), aim.seconds if by_time else 10 * BOUND))
    except TimeoutError:
        aim.struck, aim.sent = True, aim._flushed
        return Outcome(False)
    except CancelledError:
        assert aim.struck
        return Outcome(False)
    finally:
        if not by_time and aim.struck:
            task.uncancel()  # on Python 3.11, wait_for swallows the cancellation if the call is done


async def _by_group(call: Call, aim: Aim) -> Outcome:
    fails = asyncio.get_running_loop().create_future()

    def fail() -> None:
        if not fails.done():
            fails.set_result(None)

    aim.strike = fail

    async def sibling() -> None:
        await fails
        raise Boom

    try:
        async with asyncio.TaskGroup() as group:
            aim.begin()
            task = group.create_task(call())
            failing = group.create_task(sibling())
            task.add_done_callback(aim.end)
            task.add_done_callback(lambda _: failing.cancel())
    except* Boom:
        pass
    return Outcome(False) if task.cancelled() else Outcome(True, task.result())


_BY: Final = {"cancel": _by_cancel, "timeout": _by_timeout, "wait_for": _by_wait_for, "group": _by_group}


def _this_task() -> Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


# ---- a trial ----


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
        self.begin: Callable[[], object] = _nothing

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
            self.begin, aim.begin = aim.begin, _nothing  # type: ignore[method-assign]
            others()
        before = _aim.set(aim)
        try:
            outcome = await _BY[self.way](call, aim)
        finally:
            aim.end()
            _aim.reset(before)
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
        queue = self.lock()._queue
        deadline = time.monotonic() + BOUND
        while len(queue.waiters) < count:
            assert time.monotonic() < deadline, f"{len(queue.waiters)} of {count} stand in line"
            await asyncio.sleep(0)

    async def served(self) -> None:
        """Wait until all other tasks have held the lock; fails if this takes longer than `BOUND`."""
        try:
            await asyncio.wait_for(asyncio.gather(*self.others), BOUND)
        except TimeoutError:
            raise AssertionError("somebody who waits was not served") from None

    # ---- the servers ----

    async def clear(self) -> None:
        """Check that another client can acquire the lock on every server within `BOUND`. That client keeps
        the lock until the cell ends.
        """
        cell = self.cell
        started = time.monotonic()
        queue = self.lock()._queue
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


# ---- the operations ----


async def acquire(trial: Trial) -> None:
    lock = trial.lock()
    outcome = await trial.struck(lock.acquire)
    if outcome.done:
        assert outcome.value is True
        await lock.release()
    assert lock.lease is None
    await trial.witness()


async def acquire_taken(trial: Trial) -> None:
    """Another client holds the lock, and may release it during the call."""
    cell, lock = trial.cell, trial.lock()
    assert not cell.take(trial.name)
    frees = trial.random.random() < 0.5
    freed = asyncio.Event()

    def free() -> None:
        cell.free(trial.name)
        freed.set()

    if frees:
        asyncio.get_running_loop().call_later(trial.random.uniform(0, cell.span), free)
    outcome = await trial.struck(lock.acquire)
    if outcome.done:
        assert frees
        await lock.release()
    assert lock.lease is None
    if frees:
        await freed.wait()
        await trial.witness()
    else:
        assert not lock._queue.waiters
        cell.kept.append(trial.name)


async def acquire_before(trial: Trial) -> None:
    """Another client holds the lock, and more tasks wait behind the cancelled one. They must still get it."""
    cell, lock = trial.cell, trial.lock()
    assert not cell.take(trial.name)

    async def crowd() -> None:
        await trial.in_line(1)
        await trial.waiter(2)
        trial.begin()

    coming: list[Task[None]] = []
    outcome = await trial.struck(lock.acquire, lambda: coming.append(asyncio.create_task(crowd())))
    assert not outcome.done
    assert lock.lease is None
    coming[0].cancel()
    await asyncio.wait(coming)
    if trial.random.random() < 0.5:
        await asyncio.sleep(trial.random.uniform(0, cell.span))
    cell.free(trial.name)
    await trial.served()
    await trial.witness()


async def acquire_behind(trial: Trial) -> None:
    """Another task is ahead in the queue."""
    give_back = await trial.holder()
    await trial.waiter()
    lock = trial.lock()
    outcome = await trial.struck(lock.acquire)
    assert not outcome.done
    give_back()
    await trial.served()
    assert lock.lease is None
    await trial.witness()


async def acquire_handed(trial: Trial) -> None:
    """The call is first in the queue, and the holder releases the lock at about the time of the cancel."""
    give_back = await trial.holder()
    lock = trial.lock()

    async def hand_on() -> None:
        await trial.in_line(1)
        if trial.random.random() < 0.7:
            await trial.waiter(2)
        give_back()
        trial.begin()

    handing: list[Task[None]] = []
    outcome = await trial.struck(lock.acquire, lambda: handing.append(asyncio.create_task(hand_on())))
    if outcome.done:
        assert outcome.value is True
        await lock.release()
    assert lock.lease is None
    handing[0].cancel()
    await asyncio.wait(handing)
    give_back()
    await trial.served()
    await trial.witness()


async def release(trial: Trial) -> None:
    lock = trial.lock()
    assert await lock.acquire()
    outcome = await trial.struck(lock.release)
    if not outcome.done:
        await _again(trial, lock, outcome)
    await trial.witness()
    if lock.lease is not None:
        await lock.release()  # must not release the lock of the next holder
    assert lock.lease is None


async def _again(trial: Trial, lock: AnyLock, outcome: Outcome) -> None:
    """Call release again: always if the first call did not begin, else sometimes."""
    assert not outcome.begun or not lock.held
    if lock.lease is not None and (not outcome.begun or trial.random.random() < 0.5):
        await lock.release()
        assert lock.lease is None


async def release_to_waiter(trial: Trial) -> None:
    """Other tasks of the same loop wait for the lock."""
    lock = trial.lock()
    assert await lock.acquire()
    draw = trial.random
    deaf = {"waiting": "polling", "sleep": 60.0} if draw.random() < 0.3 else {}  # no notifications
    for place in range(1, draw.randint(2, 3)):
        await trial.waiter(place, **deaf)
    if trial.cell.lock_type == "RedLock" and not deaf and draw.random() < 0.3:
        trial.cell.forget(trial.name)
    outcome = await trial.struck(lock.release)
    if not outcome.done:
        await _again(trial, lock, outcome)
    await trial.served()
    await trial.witness()
    if lock.lease is not None:
        await lock.release()


async def extend(trial: Trial) -> None:
    lengths = [(20.0, False), (20.0, True), (1.0, True), (0.5, False)]
    await _lengthen(trial, lambda lock: lock.extend(*trial.random.choice(lengths)))


async def reacquire(trial: Trial) -> None:
    await _lengthen(trial, lambda lock: lock.reacquire())


async def _lengthen(trial: Trial, verb: Callable[[AnyLock], Coroutine[Any, Any, bool]]) -> None:
    cell, lock = trial.cell, trial.lock()
    assert await lock.acquire()
    outcome = await trial.struck(lambda: verb(lock))
    assert outcome.value is (True if outcome.done else None)
    for _ in range(2):
        cell.is_no_longer(lock)
        await asyncio.sleep(0 if cell.path == "direct" else cell.span / 2)
    cell.is_no_longer(lock)
    assert lock.held
    if trial.random.random() < 0.5:
        assert await verb(lock) is True
        cell.is_no_longer(lock)
    await lock.release()
    await trial.witness()


async def locked(trial: Trial) -> None:
    cell, lock = trial.cell, trial.lock()
    taken = trial.random.random() < 0.5
    if taken:
        assert not cell.take(trial.name)
    outcome = await trial.struck(lock.locked)
    assert outcome.value is (taken if outcome.done else None)
    assert await lock.locked() is taken
    if taken:
        cell.kept.append(trial.name)
    else:
        await trial.witness()


async def owned(trial: Trial) -> None:
    lock = trial.lock()
    assert await lock.acquire()
    outcome = await trial.struck(lock.owned)
    assert outcome.value is (True if outcome.done else None)
    assert await lock.owned() is True
    await lock.release()
    await trial.witness()


async def with_block(trial: Trial) -> None:
    lock = trial.lock()

    async def block() -> None:
        async with lock:
            assert lock.held
            for _ in range(trial.random.randint(0, 3)):
                await asyncio.sleep(0)

    await trial.struck(block)
    await trial.witness()


async def guard(trial: Trial) -> None:
    lock = trial.lock()

    async def block() -> None:
        async with lock.guard() as lease:
            assert lease.held
            for _ in range(trial.random.randint(0, 3)):
                await asyncio.sleep(0)

    await trial.struck(block)
    await trial.witness()


async def lost_wait(trial: Trial) -> None:
    lock = trial.lock()
    assert await lock.acquire()
    other = asyncio.create_task(lock.lost.wait(BOUND))
    lost = lock.lost
    outcome = await trial.struck(lost.wait)
    assert not outcome.done
    assert lock.held
    assert not other.done()
    await lock.release()
    assert await other is False
    await trial.witness()


async def locker_acquire(trial: Trial) -> None:
    locker = trial.cell.locker()
    outcome = await trial.struck(lambda: locker.acquire(trial.name, 10))
    if outcome.done:
        assert await locker.release(trial.name, outcome.value) is True
    await trial.witness()


async def locker_acquire_taken(trial: Trial) -> None:
    cell = trial.cell
    locker = cell.locker()
    assert not cell.take(trial.name)
    pause = cell.span / 4
    outcome = await trial.struck(lambda: locker.acquire(trial.name, 10, retry_times=4, retry_delay=pause))
    assert outcome.value is None
    cell.kept.append(trial.name)


async def locker_release(trial: Trial) -> None:
    locker = trial.cell.locker()
    token = await locker.acquire(trial.name, 10)
    assert token is not None
    outcome = await trial.struck(lambda: locker.release(trial.name, token))
    assert outcome.value is (True if outcome.done else None)
    if not outcome.done and (not outcome.begun or trial.random.random() < 0.5):
        assert await locker.release(trial.name, token) in (True, False)
    await trial.witness()
    assert await locker.release(trial.name, token) is False


async def locker_extend(trial: Trial) -> None:
    locker = trial.cell.locker()
    token = await locker.acquire(trial.name, 10)
    assert token is not None
    outcome = await trial.struck(lambda: locker.extend(trial.name, token, 20))
    assert outcome.value is (True if outcome.done else None)
    assert await locker.extend(trial.name, token, 20) is True
    assert await locker.release(trial.name, token) is True
    await trial.witness()


async def again(trial: Trial) -> None:
    """Acquire a lock that the task already holds."""
    lock = trial.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.acquire()
    outcome = await trial.struck(lock.acquire)
    assert lock.hold_count == 1 + outcome.done
    trial.cell.is_no_longer(lock)
    for _ in range(lock.hold_count):
        assert lock.held
        await lock.release()
    assert lock.lease is None
    await trial.witness()


async def release_once(trial: Trial) -> None:
    """Release a lock once that was acquired twice."""
    lock = trial.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.acquire()
    assert await lock.acquire()
    outcome = await trial.struck(lock.release)
    assert lock.hold_count == (1 if outcome.begun else 2)
    trial.cell.is_no_longer(lock)
    for _ in range(lock.hold_count):
        await lock.release()
    assert lock.lease is None
    await trial.witness()


async def transaction(trial: Trial) -> None:
    """All of it is written or nothing."""
    lock, keys = trial.lock(), [f"data:{trial.name}:{letter}" for letter in "ab"]

    async def block() -> None:
        async with lock.transaction(keys) as tx:
            for _ in range(trial.random.randint(0, 2)):
                await asyncio.sleep(0)
            for key in keys:
                tx[key] = (tx[key] or b"") + b"x"

    outcome = await trial.struck(block)
    await trial.witness()
    values = raw(trial.cell.servers[0], "MGET", *keys)
    assert values == [b"x", b"x"] or (values == [None, None] and not outcome.done), values


async def transaction_between(trial: Trial) -> None:
    """Other transactions of the same loop are ahead of the cancelled one and behind it."""
    key, go = f"data:{trial.name}", asyncio.Event()
    inside = asyncio.Event()

    async def add(waits: bool = False) -> None:
        async with trial.lock().transaction(key) as tx:
            if waits:
                inside.set()
                await go.wait()
            if trial.random.random() < 0.3:
                await asyncio.sleep(0)
            tx[key] = int(tx[key] or 0) + 1

    async def others() -> None:
        for _ in range(3):
            trial.others.append(asyncio.create_task(add()))
            await asyncio.sleep(0)
        if trial.random.random() < 0.5:
            trial.begin()
            go.set()
        else:
            go.set()
            trial.begin()

    trial.others.append(asyncio.create_task(add(True)))
    await inside.wait()
    coming: list[Task[None]] = []
    outcome = await trial.struck(add, lambda: coming.append(asyncio.create_task(others())))
    await asyncio.wait(coming)
    await trial.served()
    await trial.witness()
    count = int(raw(trial.cell.servers[0], "GET", key))
    assert count == 5 or (count == 4 and not outcome.done), count


Operation = Callable[[Trial], Coroutine[Any, Any, None]]
_ALL: dict[str, Operation] = {
    "acquire": acquire,
    "acquire, taken": acquire_taken,
    "acquire, before others": acquire_before,
    "acquire, behind others": acquire_behind,
    "acquire, handed on": acquire_handed,
    "release": release,
    "release, others wait": release_to_waiter,
    "extend": extend,
    "reacquire": reacquire,
    "locked": locked,
    "owned": owned,
    "async with": with_block,
    "guard": guard,
    "lost.wait": lost_wait,
    "Locker.acquire": locker_acquire,
    "Locker.acquire, taken": locker_acquire_taken,
    "Locker.release": locker_release,
    "Locker.extend": locker_extend,
}
_TRANSACTIONS: dict[str, Operation] = {
    "transaction": transaction,
    "transaction, between others": transaction_between,
}
_REENTRANT: dict[str, Operation] = {
    "acquire": acquire,
    "acquire, taken": acquire_taken,
    "acquire, before others": acquire_before,
    "acquire, handed on": acquire_handed,
    "acquire again": again,
    "release": release,
    "release once of twice": release_once,
    "release, others wait": release_to_waiter,
    "extend": extend,
}
OPERATIONS: dict[str, dict[str, Operation]] = {
    "Lock": {**_ALL, **_TRANSACTIONS},
    "RedLock": _ALL,
    "ReentrantLock": {**_REENTRANT, **_TRANSACTIONS},
}
_NO_OWNER_OUTSIDE: Final = ("async with", "guard")  # these run in the trial's own task

_ENDLESS: Final = (
    "acquire, taken", "acquire, before others", "acquire, behind others", "lost.wait",
    "Locker.acquire, taken",
)  # fmt: skip


def cells() -> list[tuple[str, str]]:
    """All pairs of a kind of lock and an operation."""
    return [(lock_type, operation) for lock_type, several in OPERATIONS.items() for operation in several]


# ---- a cell ----


@dataclass
class Figures:
    """How the trials of a cell ended."""

    cancels: int = 0
    before: int = 0
    """Cancelled before anything was sent."""
    under_way: int = 0
    finished: int = 0
    """The call ended before it was cancelled."""
    left: int = 0
    """Tokens that were not deleted."""
    longest: float = 0.0
    """The longest time in seconds until another client could acquire the lock."""

    def __add__(self, other: Figures) -> Figures:
        return Figures(
            self.cancels + other.cancels,
            self.before + other.before,
            self.under_way + other.under_way,
            self.finished + other.finished,
            self.left + other.left,
            max(self.longest, other.longest),
        )


class Cell:
    """All trials of one operation on one kind of lock, engine and loop, over one path.

    Args:
        face, operation: a pair from `cells`.
        engine_kind: the kind of engine.
        loop_kind: the kind of event loop.
        servers: real servers; the lock uses as many of them as `LOCK_TYPES` says.
        proxies: proxies in front of the servers; default none, so the path is direct.
        seed: the seed of the random numbers.
    """

    def __init__(
        self,
        lock_type: str,
        operation: str,
        engine_kind: str,
        loop_kind: str,
        servers: Iterable[HasAddress],
        proxies: Sequence[FaultProxy] = (),
        seed: int | None = None,
    ) -> None:
        self.lock_type = lock_type
        self.operation = operation
        self.engine_kind = engine_kind
        self.loop_kind = loop_kind
        self.servers = list(servers)[: LOCK_TYPES[lock_type]]
        self.proxies = list(proxies)[: LOCK_TYPES[lock_type]]
        self.urls = [at.url for at in self.proxies or self.servers]
        self.path = "delayed" if proxies else "direct"
        self.ways = [
            way for way in WAYS if operation not in _NO_OWNER_OUTSIDE or way in ("cancel", "timeout")
        ]
        self.seed = random.randrange(1 << 32) if seed is None else seed
        self.random = random.Random(self.seed)
        self.figures = Figures()
        self.kept: list[str] = []
        self.turns = 30
        self.awaits = 2
        self.span = 0.004 if self.path == "direct" else 0.02
        self.complaints: list[dict[str, Any]] = []
        self._votes: list[Votes] = []
        self._measures = False
        self._alone: list[Aim] = []
        self._stranger: Stranger

    def __str__(self) -> str:
        return (
            f"{self.operation}, {self.lock_type}, {self.engine_kind}, {self.loop_kind}, {self.path},"
            f" seed {self.seed}"
        )

    # ---- the library's side ----

    def lock(self, name: str, **options: Any) -> AnyLock:
        options = {"node_timeout": LIMIT, "engine": self.engine_kind, **options}
        if self.lock_type == "RedLock":
            return RedLock(self.urls, name, **options)
        return (Lock if self.lock_type == "Lock" else ReentrantLock)(self.urls[0], name, **options)

    def locker(self) -> Locker:
        return Locker(self.urls, node_timeout=LIMIT, engine=self.engine_kind)

    def is_no_longer(self, lock: AnyLock) -> None:
        """Check that the lease ends no later than the key on a quorum of servers."""
        replies = self._stranger.ask(["PTTL", lock.name])
        lives = sorted(int(reply[1:]) for reply in replies)
        left_ms = lock.left() * 1000
        assert left_ms <= lives[len(lives) // 2], f"left {left_ms:.1f} ms, of {lives}"

    # ---- the other client's side ----

    def take(self, name: str) -> list[str]:
        """Acquire the lock as another client, on every server where it is free.

        Returns:
            The servers on which that client does not hold the lock.
        """
        argv = ["SET", name, OWNER, "NX", "PX", 600_000]
        if self.lock_type == "ReentrantLock":
            self._stranger.ask(["HSETNX", name, OWNER, 1])
            return self._others(name)
        self._stranger.ask(argv)
        return self._others(name)

    def free(self, name: str) -> None:
        if self.lock_type == "ReentrantLock":
            channel = f"redisson_lock__channel:{{{name}}}"
            self._stranger.ask(["MULTI"], ["DEL", name], ["PUBLISH", channel, 0], ["EXEC"])
        else:
            self._stranger.ask(["DEL", name])

    def forget(self, name: str) -> None:
        """Delete the key on one of the servers."""
        raw(self.servers[self.random.randrange(len(self.servers))], "DEL", name)

    def look(self, name: str) -> list[bytes]:
        """The value of a key on each server."""
        return self._stranger.ask(["HGETALL" if self.lock_type == "ReentrantLock" else "GET", name])

    def _others(self, name: str) -> list[str]:
        found = zip(self.servers, self.look(name), strict=True)
        whole = b"*2" if self.lock_type == "ReentrantLock" else b"$"
        return [at.url for at, value in found if OWNER.encode() not in value or not value.startswith(whole)]

    # ---- random moments ----

    def aim(self, draw: random.Random) -> Aim:
        """Choose a random moment for the cancellation."""
        if self._measures:
            return Aim("turns", 1 << 30, BOUND)
        kind = draw.choice(("made", "answered", "answered", "turns", "time"))
        if kind == "time" and self.span < _TICK:
            kind = "turns"
        seconds = draw.uniform(0, self.span)
        if kind == "turns":
            return Aim(kind, draw.randint(0, self.turns), seconds)
        if kind == "time":
            return Aim(kind, draw.randint(0, 3), seconds)
        return Aim(kind, draw.randint(1, self.awaits), 3 * self.span)

    def note(self, aim: Aim, outcome: Outcome) -> None:
        """Count how a call ended."""
        if self._measures:
            self._alone.append(aim)
            return
        figures = self.figures
        figures.cancels += 1
        if outcome.done:
            figures.finished += 1
        elif aim.sent:
            figures.under_way += 1
        else:
            figures.before += 1

    # ---- the run ----

    def run(self, count: int) -> Figures:
        """Run ``count`` trials."""
        self._earlier_waiters = [waiter for queue in list(queues._queues) for waiter in queue.waiters]
        with Stranger(self.servers) as self._stranger, mock.patch.object(event_loop.Loop, "future", _future):
            self._stranger.ask(["FLUSHALL"])
            with asyncio.Runner(loop_factory=lambda: new_loop(self.loop_kind)) as runner:
                runner.get_loop().set_exception_handler(lambda _, context: self.complaints.append(context))
                runner.run(self._main(count))
        assert not self.complaints, f"{self}: {self.complaints}"
        return self.figures

    async def _main(self, count: int) -> None:
        probe = self.lock("probe")
        engine = event_loop.loop_engine(probe._engine)
        engine.votes = self._remember(engine.votes)
        self._set_delays()
        async with _Bystanders(self):
            await self._measure()
            for first in range(0, count, AT_ONCE):
                self._set_delays()
                await self._together(range(first, min(count, first + AT_ONCE)))
        await self._look_around(engine)
        await redbolt.asyncio.close()

    def _remember(self, votes: Callable[..., Votes]) -> Callable[..., Votes]:
        def make(*arguments: Any) -> Votes:
            made = votes(*arguments)
            self._votes.append(made)
            return made

        return make

    def _set_delays(self) -> None:
        """Set a random round-trip delay of 1 to 5 ms on each proxy."""
        for proxy in self.proxies:
            proxy.delay(self.random.uniform(0.0005, 0.0025), self.random.uniform(0.0005, 0.0025))

    async def _measure(self) -> None:
        """Measure how long the call takes if it is not cancelled."""
        if self.operation in _ENDLESS:
            return
        self._measures = True
        await self._together(range(-2 * AT_ONCE, -AT_ONCE))  # these also connect and load the scripts
        self._alone.clear()
        await self._together(range(-AT_ONCE, 0))
        self._measures = False
        self.span = median(aim.took for aim in self._alone)
        self.turns = median_high(aim.turns for aim in self._alone)
        self.awaits = max(1, median_high(aim.futures for aim in self._alone))

    async def _together(self, numbers: range) -> None:
        trials = [Trial(self, number, self.random.randrange(1 << 32)) for number in numbers]
        perform = OPERATIONS[self.lock_type][self.operation]
        together = asyncio.gather(*map(perform, trials), return_exceptions=True)
        try:
            results = await asyncio.wait_for(together, 10 * BOUND)
        except TimeoutError:
            raise AssertionError(f"{self}: {trials[0]} or another one hangs") from None
        for trial, result in zip(trials, results, strict=True):
            if isinstance(result, BaseException):
                result.add_note(str(trial))
                raise result

    async def _look_around(self, engine: event_loop.LoopEngine) -> None:
        """Check that nothing is left on the servers, in the queues and in the loop."""
        for name in self.kept:
            assert not self._others(name), f"{name!r} was taken from the stranger: {self.look(name)}"
        loop = event_loop.current()
        assert not loop._sleepers
        waiting = {
            type(getattr(alarm.callback, "__self__", None)) for _, _, alarm in loop._alarms if alarm.callback
        }
        assert waiting <= {event_loop.LoopAdapter, event_loop._Board}, f"alarms that are left: {waiting}"
        assert asyncio.all_tasks() == {asyncio.current_task()}
        boards = [board for each in loop.engines.values() for board in each._boards.values()]
        assert not [board for board in boards if board._members], "somebody still listens"
        for queue in list(queues._queues):
            assert all(waiter in self._earlier_waiters for waiter in queue.waiters)
        tokens = {votes.token for votes in self._votes if votes.token}
        await soon(lambda: not [token for token in tokens if engine.pending(token)], what="all is answered")
        await soon(lambda: not self._strays(), 1, "no other key is there")

    def _strays(self) -> set[str]:
        """Keys on the servers that should not exist."""
        ours = {name.encode() for name in (*self.kept, *_Bystanders.NAMES)}
        beside = b"redisson_unlock_latch", b"redbolt_commit", b"data:"
        found: set[str] = set()
        for reply in self._stranger.ask(["KEYS", "*"]):
            words = set(reply.split(b"\r\n")[2::2])
            found |= {word.decode() for word in words - ours if not word.startswith(beside)}
        return found


class _Bystanders:
    """Tasks of the same loop that use other locks during the trials and check every result."""

    NAMES = ("beside, taken", "beside, held")

    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._over = False
        self._tasks: list[Task[int]] = []

    async def __aenter__(self) -> Self:
        assert not self._cell.take(self.NAMES[0])
        self._tasks = [asyncio.create_task(each()) for each in (self._ask, self._use)]
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        self._over = True
        await asyncio.wait(self._tasks)
        for task in self._tasks:
            problem = task.exception()
            if kind is None:
                assert task.result() > 0
            elif problem is not None:
                asyncio.get_running_loop().call_exception_handler({"exception": problem})

    async def _ask(self) -> int:
        cell = self._cell
        taken, free, count = cell.lock(self.NAMES[0]), cell.lock("beside, free"), 0
        locker = cell.locker()
        while not self._over:
            assert await taken.locked() is True
            assert await free.locked() is False
            if cell.lock_type != "ReentrantLock":
                assert await locker.release(self.NAMES[0], "no token of its holder") is False
            count += 1
            await asyncio.sleep(0.001)
        return count

    async def _use(self) -> int:
        cell = self._cell
        lock, count = cell.lock(self.NAMES[1], timeout=20), 0
        while not self._over:
            assert await lock.acquire(blocking=False) is True
            assert await lock.extend(20, replace_ttl=True) is True
            assert await lock.owned() is True
            await lock.release()
            count += 1
            await asyncio.sleep(0.001)
        return count
