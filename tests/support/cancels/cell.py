"""A cell: many trials of one operation on one kind of lock, engine, loop and path."""

from __future__ import annotations

import asyncio
import random
import time
from asyncio import Task
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from statistics import median, median_high
from typing import Any, Final, Self
from unittest import mock

import redbolt.asyncio
from redbolt._engine import Votes, event_loop
from redbolt._engine.loop_adapter import LoopAdapter
from redbolt._waiting import queue as queues
from redbolt.asyncio import Lock, Locker, RedLock, ReentrantLock
from tests.support.cancels.moments import Aim, aimed_future
from tests.support.cancels.operations import ENDLESS, NO_OWNER_OUTSIDE, OPERATIONS
from tests.support.cancels.trial import WAYS, AnyLock, Trial
from tests.support.cancels.ways import BOUND, Outcome
from tests.support.clients import SLACK, HasAddress, raw
from tests.support.event_loops import new_loop, soon
from tests.support.proxy import FaultProxy
from tests.support.waiting import LOCK_TYPES, OWNER, Stranger

AT_ONCE: Final = 10
"""The number of trials that run at a time."""
LIMIT: Final = 5.0 * SLACK
"""Time limit per node in seconds, so long that a slow machine does not matter."""
_TICK: Final = 0.002  # seconds; event loops cannot wait for less than a millisecond
PATHS: Final = ("direct", "delayed")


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
        self.ways = [way for way in WAYS if operation not in NO_OWNER_OUTSIDE or way in ("cancel", "timeout")]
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
        with (
            Stranger(self.servers) as self._stranger,
            mock.patch.object(event_loop.Loop, "future", aimed_future),
        ):
            self._stranger.ask(["FLUSHALL"])
            with asyncio.Runner(loop_factory=lambda: new_loop(self.loop_kind)) as runner:
                runner.get_loop().set_exception_handler(lambda _, context: self.complaints.append(context))
                runner.run(self._main(count))
        assert not self.complaints, f"{self}: {self.complaints}"
        return self.figures

    async def _main(self, count: int) -> None:
        probe = self.lock("probe")
        engine = event_loop.loop_engine(probe._lock_engine)
        engine.votes = self._remember(engine.votes)
        self._set_delays()
        async with _Bystanders(self), _pauses_for(self.proxies):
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
        if self.operation in ENDLESS:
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
            type(getattr(alarm.callback, "__self__", None)) for _, _, alarm in loop._timers if alarm.callback
        }
        assert waiting <= {LoopAdapter}, f"alarms that are left: {waiting}"
        assert asyncio.all_tasks() == {asyncio.current_task()}
        dispatchers = [
            dispatcher for each in loop.engines.values() for dispatcher in each._dispatchers.values()
        ]
        assert not [dispatcher for dispatcher in dispatchers if dispatcher.listeners or dispatcher.by_key], (
            "somebody still listens"
        )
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


@asynccontextmanager
async def _pauses_for(proxies: Sequence[FaultProxy]) -> AsyncIterator[None]:
    """Block the loop for a moment now and then, so that the threads of the proxies get the GIL. Trials keep
    the loop spinning, and for seconds on end it can take the GIL back before another thread has woken up.
    """

    async def pause() -> None:
        while proxies:
            await asyncio.sleep(_TICK)
            time.sleep(_TICK / 10)

    pausing = asyncio.create_task(pause())
    try:
        yield
    finally:
        pausing.cancel()
        await asyncio.wait([pausing])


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
