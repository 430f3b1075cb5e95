"""A test case: many cancellations of one operation on one lock type, engine, loop and network path."""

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
from redbolt._locks.redis.waiting import queue as queues
from redbolt._redis.engine import Votes, event_loop
from redbolt._redis.engine.loop_adapter import LoopAdapter
from redbolt.asyncio import Lock, Locker, RedLock, ReentrantLock
from tests.support.cancels.modes import STEP_TIMEOUT, Outcome
from tests.support.cancels.operations import BLOCKING_OPERATIONS, OPERATIONS, SAME_TASK_OPERATIONS
from tests.support.cancels.run import CANCEL_MODES, AnyLock, CancelRun
from tests.support.cancels.triggers import CancelTrigger, create_tracked_future
from tests.support.clients import SLACK, HasAddress, raw
from tests.support.deployments import FOREIGN_OWNER, LOCK_TYPES, OtherClient
from tests.support.event_loops import eventually_async, new_loop
from tests.support.proxy import FaultProxy

CONCURRENCY: Final = 10
"""The number of concurrent runs."""
NODE_TIMEOUT: Final = 5.0 * SLACK
"""The node timeout in seconds, long enough for a slow machine."""
_TICK: Final = 0.002  # seconds; event loops cannot wait for less than a millisecond
PATHS: Final = ("direct", "delayed")


@dataclass
class CancelStats:
    """How the runs of a case ended."""

    cancels: int = 0
    before_send: int = 0
    """The number of calls that were cancelled before they sent anything."""
    in_flight: int = 0
    finished: int = 0
    """The number of calls that ended before their cancellation."""
    leaked_tokens: int = 0
    """Tokens that were not deleted."""
    max_cleanup_time: float = 0.0
    """The longest time in seconds until another client could acquire the lock."""

    def __add__(self, other: CancelStats) -> CancelStats:
        return CancelStats(
            self.cancels + other.cancels,
            self.before_send + other.before_send,
            self.in_flight + other.in_flight,
            self.finished + other.finished,
            self.leaked_tokens + other.leaked_tokens,
            max(self.max_cleanup_time, other.max_cleanup_time),
        )


class CancelCase:
    """All runs of one operation on one lock type, engine, loop and network path.

    Args:
        lock_type, operation: a pair from `cancel_cases`.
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
        self.urls = [server.url for server in self.proxies or self.servers]
        self.path = "delayed" if proxies else "direct"
        self.modes = [
            mode
            for mode in CANCEL_MODES
            if operation not in SAME_TASK_OPERATIONS or mode in ("cancel", "timeout")
        ]
        self.seed = random.randrange(1 << 32) if seed is None else seed
        self.random = random.Random(self.seed)
        self.stats = CancelStats()
        self.foreign_locks: list[str] = []
        self.iterations = 30
        self.awaits = 2
        self.call_duration = 0.004 if self.path == "direct" else 0.02
        self.loop_errors: list[dict[str, Any]] = []
        self._votes: list[Votes] = []
        self._is_measuring = False
        self._measurements: list[CancelTrigger] = []
        self._other_client: OtherClient

    def __str__(self) -> str:
        return (
            f"{self.operation}, {self.lock_type}, {self.engine_kind}, {self.loop_kind}, {self.path},"
            f" seed {self.seed}"
        )

    # ---- helpers that use redbolt ----

    def lock(self, name: str, **options: Any) -> AnyLock:
        options = {"node_timeout": NODE_TIMEOUT, "engine": self.engine_kind, **options}
        if self.lock_type == "RedLock":
            return RedLock(self.urls, name, **options)
        return (Lock if self.lock_type == "Lock" else ReentrantLock)(self.urls[0], name, **options)

    def locker(self) -> Locker:
        return Locker(self.urls, node_timeout=NODE_TIMEOUT, engine=self.engine_kind)

    def assert_validity_within_ttl(self, lock: AnyLock) -> None:
        """Check that the lease ends no later than the key on a quorum of servers."""
        replies = self._other_client.ask(["PTTL", lock.name])
        ttls = sorted(int(reply[1:]) for reply in replies)
        left_ms = lock.left() * 1000
        assert left_ms <= ttls[len(ttls) // 2], f"left {left_ms:.1f} ms, of {ttls}"

    # ---- helpers that act as another client ----

    def take(self, name: str) -> list[str]:
        """Acquire the lock as another client, on every server where it is free.

        Returns:
            The servers on which that client does not hold the lock.
        """
        lease_ms = 600_000
        if self.lock_type == "ReentrantLock":
            self._other_client.ask(
                ["MULTI"], ["HSETNX", name, FOREIGN_OWNER, 1], ["PEXPIRE", name, lease_ms], ["EXEC"]
            )
        else:
            self._other_client.ask(["SET", name, FOREIGN_OWNER, "NX", "PX", lease_ms])
        return self._servers_not_taken(name)

    def free(self, name: str) -> None:
        if self.lock_type == "ReentrantLock":
            channel = f"redisson_lock__channel:{{{name}}}"
            self._other_client.ask(["MULTI"], ["DEL", name], ["PUBLISH", channel, 0], ["EXEC"])
        else:
            self._other_client.ask(["DEL", name])

    def delete_on_one_server(self, name: str) -> None:
        """Delete the key on one of the servers."""
        raw(self.servers[self.random.randrange(len(self.servers))], "DEL", name)

    def read_values(self, name: str) -> list[bytes]:
        """The value of a key on each server."""
        return self._other_client.ask(["HGETALL" if self.lock_type == "ReentrantLock" else "GET", name])

    def _servers_not_taken(self, name: str) -> list[str]:
        found = zip(self.servers, self.read_values(name), strict=True)
        reply_prefix = b"*2" if self.lock_type == "ReentrantLock" else b"$"
        return [
            server.url
            for server, value in found
            if FOREIGN_OWNER.encode() not in value or not value.startswith(reply_prefix)
        ]

    # ---- choosing when to cancel ----

    def trigger(self, rng: random.Random) -> CancelTrigger:
        """Choose a random moment for the cancellation."""
        if self._is_measuring:
            return CancelTrigger("turns", 1 << 30, STEP_TIMEOUT)
        kind = rng.choice(("made", "answered", "answered", "turns", "time"))
        if kind == "time" and self.call_duration < _TICK:
            kind = "turns"
        seconds = rng.uniform(0, self.call_duration)
        if kind == "turns":
            return CancelTrigger(kind, rng.randint(0, self.iterations), seconds)
        if kind == "time":
            return CancelTrigger(kind, rng.randint(0, 3), seconds)
        return CancelTrigger(kind, rng.randint(1, self.awaits), 3 * self.call_duration)

    def record_outcome(self, trigger: CancelTrigger, outcome: Outcome) -> None:
        """Count how a call ended."""
        if self._is_measuring:
            self._measurements.append(trigger)
            return
        stats = self.stats
        stats.cancels += 1
        if outcome.done:
            stats.finished += 1
        elif trigger.sent:
            stats.in_flight += 1
        else:
            stats.before_send += 1

    # ---- the run ----

    def run(self, count: int) -> CancelStats:
        """Run and cancel the operation ``count`` times."""
        self._earlier_waiters = [waiter for queue in list(queues._queues) for waiter in queue.waiters]
        with (
            OtherClient(self.servers) as self._other_client,
            mock.patch.object(event_loop.Loop, "future", create_tracked_future),
        ):
            self._other_client.ask(["FLUSHALL"])
            with asyncio.Runner(loop_factory=lambda: new_loop(self.loop_kind)) as runner:
                runner.get_loop().set_exception_handler(lambda _, context: self.loop_errors.append(context))
                runner.run(self._main(count))
        assert not self.loop_errors, f"{self}: {self.loop_errors}"
        return self.stats

    async def _main(self, count: int) -> None:
        probe = self.lock("probe")
        engine = event_loop.loop_engine(probe._lock_engine)
        engine.votes = self._record_votes(engine.votes)
        self._set_delays()
        async with _Bystanders(self), _share_gil_with(self.proxies):
            await self._measure()
            for first in range(0, count, CONCURRENCY):
                self._set_delays()
                await self._run_batch(range(first, min(count, first + CONCURRENCY)))
        await self._assert_no_leaks(engine)
        await redbolt.asyncio.close()

    def _record_votes(self, votes: Callable[..., Votes]) -> Callable[..., Votes]:
        def make(*arguments: Any) -> Votes:
            new_votes = votes(*arguments)
            self._votes.append(new_votes)
            return new_votes

        return make

    def _set_delays(self) -> None:
        """Set a random round-trip delay of 1 to 5 ms on each proxy."""
        for proxy in self.proxies:
            proxy.delay(self.random.uniform(0.0005, 0.0025), self.random.uniform(0.0005, 0.0025))

    async def _measure(self) -> None:
        """Measure how long the call takes if it is not cancelled."""
        if self.operation in BLOCKING_OPERATIONS:
            return
        self._is_measuring = True
        await self._run_batch(range(-2 * CONCURRENCY, -CONCURRENCY))  # warm-up: connect, load scripts
        self._measurements.clear()
        await self._run_batch(range(-CONCURRENCY, 0))
        self._is_measuring = False
        self.call_duration = median(trigger.took for trigger in self._measurements)
        self.iterations = median_high(trigger.iterations for trigger in self._measurements)
        self.awaits = max(1, median_high(trigger.futures for trigger in self._measurements))

    async def _run_batch(self, numbers: range) -> None:
        runs = [CancelRun(self, number, self.random.randrange(1 << 32)) for number in numbers]
        perform = OPERATIONS[self.lock_type][self.operation]
        batch = asyncio.gather(*map(perform, runs), return_exceptions=True)
        try:
            results = await asyncio.wait_for(batch, 10 * STEP_TIMEOUT)
        except TimeoutError:
            raise AssertionError(f"{self}: {runs[0]} or another one hangs") from None
        for run, result in zip(runs, results, strict=True):
            if isinstance(result, BaseException):
                result.add_note(str(run))
                raise result

    async def _assert_no_leaks(self, engine: event_loop.LoopEngine) -> None:
        """Check that nothing is left on the servers, in the queues and in the loop."""
        for name in self.foreign_locks:
            assert not self._servers_not_taken(name), (
                f"{name!r} was taken from the other client: {self.read_values(name)}"
            )
        loop = event_loop.current()
        assert not loop._sleepers
        waiting = {
            type(getattr(alarm.callback, "__self__", None)) for _, _, alarm in loop._timers if alarm.callback
        }
        assert waiting <= {LoopAdapter}, f"timers are still scheduled: {waiting}"
        assert asyncio.all_tasks() == {asyncio.current_task()}
        dispatchers = [
            dispatcher for each in loop.engines.values() for dispatcher in each._dispatchers.values()
        ]
        assert not [dispatcher for dispatcher in dispatchers if dispatcher.listeners or dispatcher.by_key], (
            "a listener is still registered"
        )
        for queue in list(queues._queues):
            assert all(waiter in self._earlier_waiters for waiter in queue.waiters)
        tokens = {votes.token for votes in self._votes if votes.token}
        await eventually_async(
            lambda: not [token for token in tokens if engine.pending(token)],
            what="all writes have been answered",
        )
        await eventually_async(lambda: not self._unexpected_keys(), 1, "no other key is there")

    def _unexpected_keys(self) -> set[str]:
        """Keys on the servers that should not exist."""
        expected = {name.encode() for name in (*self.foreign_locks, *_Bystanders.NAMES)}
        ignored_prefixes = b"redisson_unlock_latch", b"redbolt_commit", b"data:"
        found: set[str] = set()
        for reply in self._other_client.ask(["KEYS", "*"]):
            keys = set(reply.split(b"\r\n")[2::2])
            found |= {key.decode() for key in keys - expected if not key.startswith(ignored_prefixes)}
        return found


@asynccontextmanager
async def _share_gil_with(proxies: Sequence[FaultProxy]) -> AsyncIterator[None]:
    """Block the loop briefly at intervals, so that the proxy threads get the GIL. The runs keep the loop
    spinning, and it can retake the GIL for seconds before another thread wakes up.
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
    """Tasks of the same loop that use other locks during the runs and check every result."""

    NAMES = ("beside, taken", "beside, held")

    def __init__(self, case: CancelCase) -> None:
        self._case = case
        self._is_stopped = False
        self._tasks: list[Task[int]] = []

    async def __aenter__(self) -> Self:
        assert not self._case.take(self.NAMES[0])
        self._tasks = [asyncio.create_task(each()) for each in (self._query_locks, self._cycle_lock)]
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *error: object) -> None:
        self._is_stopped = True
        await asyncio.wait(self._tasks)
        for task in self._tasks:
            problem = task.exception()
            if kind is None:
                assert task.result() > 0
            elif problem is not None:
                asyncio.get_running_loop().call_exception_handler({"exception": problem})

    async def _query_locks(self) -> int:
        case = self._case
        taken, free, count = case.lock(self.NAMES[0]), case.lock("beside, free"), 0
        locker = case.locker()
        while not self._is_stopped:
            assert await taken.locked() is True
            assert await free.locked() is False
            if case.lock_type != "ReentrantLock":
                assert await locker.release(self.NAMES[0], "no token of its holder") is False
            count += 1
            await asyncio.sleep(0.001)
        return count

    async def _cycle_lock(self) -> int:
        case = self._case
        lock, count = case.lock(self.NAMES[1], timeout=20), 0
        while not self._is_stopped:
            assert await lock.acquire(blocking=False) is True
            assert await lock.extend(20, replace_ttl=True) is True
            assert await lock.owned() is True
            await lock.release()
            count += 1
            await asyncio.sleep(0.001)
        return count
