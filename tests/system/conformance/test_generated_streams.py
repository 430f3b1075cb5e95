"""Seeded streams: how an asynchronous generator locks, which task runs each step, and how each task ends.

The rules are those of "Locks in generators" in asyncio.md. `STREAM_SEED` draws other programs.
"""

import asyncio
import os
import random
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass

import pytest

import redbolt.asyncio
from redbolt import Lease
from redbolt._base.clock import now_ns
from redbolt._locks.holders import periodic_checks
from tests.system.conformance.cases import block_rule
from tests.system.conformance.lock_types import transaction
from tests.system.conformance.scenario import TIMEOUT
from tests.system.conformance.servers import wake_sql_renewal
from tests.system.conformance.test_features import members

PROGRAMS = 100 if os.environ.get("REDBOLT_EVERY_VARIANT") else 10
SEED = os.environ.get("STREAM_SEED", "0")
STYLES = ("async with", "acquire", "wrapper with", "wrapper acquire")
LATE = "late acquire"  # it is a task of its own, which ends after the task of its step
ENDINGS = ("returns", "raises", "is cancelled")
MOMENTS = ("after its step", "before a nested block", "in a nested block", "after the stream")


def is_exclusive(lock_type):
    return (
        lock_type.holders == 1 and lock_type.block is None and lock_type.leased and lock_type.name != "compat"
    )


@pytest.fixture(autouse=True)
def _frequent_polls(monkeypatch):
    monkeypatch.setattr(periodic_checks, "_POLL_INTERVAL_S", 0.005)


def run_each(scenario, program, count=PROGRAMS):
    """Run ``program(chance)`` for each seed in one event loop."""

    async def run():
        try:
            for number in range(count):
                chance = random.Random(f"{SEED} {scenario.type.name} {number}")
                await asyncio.wait_for(program(chance), 3 * TIMEOUT)
        finally:
            await redbolt.asyncio.close()

    asyncio.run(run())


async def until(condition):
    async with asyncio.timeout(TIMEOUT):
        while not condition():
            await asyncio.sleep(0.001)


async def next_poll():
    """Wait until the holds of all generators have been checked."""
    polls = []
    periodic_checks.add(lambda: polls.append(None) or len(polls) > 1)
    await until(lambda: len(polls) > 1)


async def is_free(scenario):
    await asyncio.to_thread(scenario.servers.wait_for_writes)
    return await asyncio.to_thread(scenario.is_free)


class Consumer:
    """A task that runs one call at a time, until it is told how to end."""

    def __init__(self):
        self._calls = asyncio.Queue()
        self.task = asyncio.create_task(self._serve())
        self.task.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _serve(self):
        while (request := await self._calls.get()) != "returns":
            if request == "raises":
                raise KeyError("the consumer has failed")
            call, outcome = request
            try:
                outcome.set_result(await call())
            except Exception as error:
                outcome.set_exception(error)

    def do(self, call):
        outcome = asyncio.get_running_loop().create_future()
        self._calls.put_nowait((call, outcome))
        return outcome

    def end(self, ending):
        if ending == "is cancelled":
            self.task.cancel()
        else:
            self._calls.put_nowait(ending)

    async def finish(self, ending="returns"):
        self.end(ending)
        await asyncio.wait([self.task])


@asynccontextmanager
async def wrapper(lock, style):
    if style == "wrapper with":
        async with lock:
            yield
        return

    assert await lock.acquire()
    try:
        yield
    finally:
        await lock.release()


async def after(task, call):
    await asyncio.wait([task])
    return await call


@dataclass
class Step:
    """Attributes:
    consumer: the number of the task that runs it. Task 0 has run the first step, which acquires the lock.
    nested: the style of a nested block, if it has one.
    turns: how many turns of the event loop that block lasts.
    """

    consumer: int
    nested: str | None
    turns: int
    lets_time_pass: bool


class Stream:
    """A generator that holds its lock from its first step to its end."""

    def __init__(self, scenario, clock, caplog, chance):
        self.scenario, self.clock, self.caplog = scenario, clock, caplog
        can_nest = "re-entry" in scenario.type.features
        self.has_lease = "renewal" in scenario.type.features
        self.style, self.ending, self.moment = map(chance.choice, ((*STYLES, LATE), ENDINGS, MOMENTS))
        self.finale = chance.choice(["is exhausted", "is closed", "raises", "is cancelled", "is dropped"])
        self.steps = [
            Step(
                chance.choice([0, 1, 1, 2]),
                chance.choice([None, *STYLES]) if can_nest else None,
                chance.choice([0, 0, 1, 3]),
                self.has_lease and chance.random() < 0.5,
            )
            for _ in range(chance.randint(1, 5))
        ]
        self.endings = [chance.choice([None, *ENDINGS]) for _ in self.steps]
        self.consumers = [Consumer() for _ in range(3)]
        self.first, self.is_first_ending = self.consumers[0], False
        self.is_waiting, self.leases = False, []

    def __repr__(self):
        return f"{self.style}; task 0 {self.ending} {self.moment}; {self.steps}; it {self.finale}"

    async def chunks(self):
        lock = self.scenario.lock(self.scenario.name)
        is_bare = self.style in ("acquire", LATE)
        if self.style == LATE:
            acquiring = asyncio.ensure_future(after(self.first.task, lock.acquire()))
            yield "queued"
            assert await acquiring
        elif is_bare:
            assert await lock.acquire()
        try:
            async with (
                nullcontext()
                if is_bare
                else lock
                if self.style == "async with"
                else wrapper(lock, self.style)
            ):
                self.note_leases(lock)
                yield 0
                for number, step in enumerate(self.steps, 1):
                    if step.nested and self.may_reenter():
                        await self.nest(step)
                    yield number
                await self.end()
        finally:
            if is_bare:
                await lock.release()

    def note_leases(self, lock):
        self.leases = [getattr(each, "lease", None) or each._own_claim().grant for each in members(lock)]

    def may_reenter(self):
        is_first = asyncio.current_task() is self.first.task
        return is_first or self.first.task.done() or self.style in ("async with", "wrapper with")

    async def nest(self, step):
        lock = self.scenario.lock(self.scenario.name)
        self.reach("before a nested block")
        if step.nested == "acquire":
            assert await lock.acquire(blocking=False), self
            await self.work(step)
            await lock.release()
        else:
            async with lock if step.nested == "async with" else wrapper(lock, step.nested):
                await self.work(step)

    async def work(self, step):
        self.reach("in a nested block")
        for _ in range(step.turns):
            await asyncio.sleep(0)

    def reach(self, moment):
        if (
            moment == self.moment
            and asyncio.current_task() is not self.first.task
            and not self.is_first_ending
        ):
            self.is_first_ending = True
            self.first.end(self.ending)

    async def end(self):
        if self.finale == "raises":
            raise EOFError
        if self.finale == "is cancelled":
            self.is_waiting = True
            await asyncio.Future()

    def consumer(self, number):
        if self.consumers[number].task.done() or (
            self.consumers[number] is self.first and self.is_first_ending
        ):
            self.consumers[number] = Consumer()
        return self.consumers[number]

    async def run(self):
        stream = self.chunks()
        try:
            await self.first.do(stream.__anext__)
            if self.style == LATE:
                await self.first.finish(self.ending)
                await self.consumer(1).do(stream.__anext__)
            self.reach("after its step")
            for step, ending in zip(self.steps, self.endings, strict=True):
                if step.lets_time_pass:
                    await self.let_a_renewal_pass()
                consumer = self.consumer(step.consumer)
                await consumer.do(stream.__anext__)
                if ending and consumer is not self.first:
                    await consumer.finish(ending)
                assert not await is_free(self.scenario), f"a second holder has entered: {self}"
            assert not self.caplog.records, self

            await self.finish(stream)
            assert await is_free(self.scenario), f"the lock is still taken: {self}"
        finally:
            for consumer in {self.first, *self.consumers}:
                await consumer.finish("is cancelled")
            await stream.aclose()

    def seconds_left(self):
        ends = [each._expiry_ns if isinstance(each, Lease) else each.valid_until_ns() for each in self.leases]
        return [(end - now_ns()) / 1e9 for end in ends]

    async def let_a_renewal_pass(self):
        """Wait until each lease is renewed or has its warning. A further jump of the clock would overtake the
        request of a slower lease, while no time passes on the servers.
        """
        await asyncio.to_thread(self.scenario.servers.wait_for_writes)
        self.clock(11)
        wake_sql_renewal()
        await until(lambda: sum(left <= 25 for left in self.seconds_left()) <= len(self.caplog.records))

    async def finish(self, stream):
        consumer = self.consumer(1)
        if self.finale == "is dropped" and self.has_lease:
            await self.drop(stream)
        elif self.finale == "is cancelled":
            consumer.do(stream.__anext__)
            await until(lambda: self.is_waiting)
            await consumer.finish("is cancelled")
        elif self.finale in ("is exhausted", "raises"):
            with pytest.raises(EOFError if self.finale == "raises" else StopAsyncIteration):
                await consumer.do(stream.__anext__)
        else:
            await consumer.do(stream.aclose)

    async def drop(self, stream):
        """Leave the stream suspended, as a server does after its client has hung up."""
        await self.first.finish("is cancelled")
        for _ in range(4):
            await self.let_a_renewal_pass()
            await next_poll()
        assert not self.caplog.records, self
        assert not await is_free(self.scenario), f"the suspended stream has lost its lock: {self}"

        await self.consumer(1).do(stream.aclose)


@block_rule(applies_to=is_exclusive, callers=["tasks"])
def test_stream_excludes_others_while_it_advances_and_frees_its_lock_at_its_end(scenario, clock, caplog):
    run_each(scenario, lambda chance: Stream(scenario, clock, caplog, chance).run())


async def enter_in_style(lock, style):
    """A generator that acquires the lock in this style of call."""
    if style in ("acquire", "acquire in a task"):
        await (lock.acquire() if style == "acquire" else asyncio.ensure_future(lock.acquire()))
        yield
        return
    blocks = {
        "async with": lambda: lock,
        "guard": lambda: lock.guard(),
        "transaction": lambda: transaction(lock),
    }
    async with blocks.get(style, lambda: wrapper(lock, style))():
        yield


@block_rule("redis", is_exclusive, features={"renewal"}, callers=["tasks"])
def test_task_that_dies_of_a_generators_failed_acquire_stops_renewing_its_other_lock(scenario, clock, caplog):
    """The task and its exception stay alive, and with them the frames of the failed call.

    On other backends, a task's end never ends its locks.
    """
    styles = [*STYLES, "acquire in a task", *["guard"] * ("guard" in scenario.type.features)]
    styles += ["transaction"] * (scenario.type.name == "Lock")
    order = iter(random.Random(f"{SEED} {scenario.type.name}").sample(styles, len(styles)))

    async def program(chance):
        style, is_managed, is_cancelled = next(order), chance.random() < 0.5, chance.random() < 0.5
        stream, name = Stream(scenario, clock, caplog, chance), f"{scenario.name}:{style}"
        other, has_first = scenario.lock(name), asyncio.Event()

        async def job():
            first = scenario.lock(f"{name}:first")
            assert await first.acquire()
            stream.note_leases(first)
            has_first.set()
            async with asyncio.timeout(None if is_cancelled else 0.01):
                if is_managed:
                    await asynccontextmanager(enter_in_style)(scenario.lock(name), style).__aenter__()
                else:
                    await anext(enter_in_style(scenario.lock(name), style))

        assert await stream.first.do(other.acquire)
        task = asyncio.create_task(job())
        await has_first.wait()
        if is_cancelled:
            task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() or isinstance(task.exception(), TimeoutError)
        await stream.first.do(other.release)

        for _ in range(4):
            await stream.let_a_renewal_pass()
        assert max(stream.seconds_left()) <= 0, f"still renewed: {style}, {is_managed=}, {is_cancelled=}"
        for consumer in stream.consumers:
            await consumer.finish()
        caplog.clear()

    run_each(scenario, program, len(styles))


@block_rule(applies_to=is_exclusive, callers=["tasks"])
def test_consumers_that_share_a_generator_of_locks_are_never_inside_together(scenario):
    async def take(lock):
        return await lock.acquire(blocking=False)

    async def locked_jobs(chance):
        reused = scenario.lock(scenario.name)
        while True:
            lock = chance.choice([reused, scenario.lock(scenario.name)])
            yield (
                lock
                if await (take(lock) if chance.random() < 0.5 else lock.acquire(blocking=False))
                else None
            )

    async def program(chance):
        jobs, consumers, inside = locked_jobs(chance), [Consumer() for _ in range(3)], {}
        for _ in range(8):
            number = chance.randrange(3)
            if number in inside:
                await consumers[number].do(inside.pop(number).release)
                await asyncio.to_thread(scenario.servers.wait_for_writes)
            elif chance.random() < 0.2:
                await consumers[number].finish(chance.choice(ENDINGS))
                consumers[number] = Consumer()
            else:
                lock = await consumers[number].do(jobs.__anext__)
                assert (lock is None) == bool(inside), "two consumers are inside" if inside else "a free lock"
                inside.update({} if lock is None else {number: lock})

        for number, consumer in enumerate(consumers):
            if number in inside:
                await consumer.do(inside[number].release)
            await consumer.finish()
        assert await is_free(scenario)
        await jobs.aclose()

    run_each(scenario, program)
