"""Ten times the waiters cost about ten times the work, counted in calls, comparisons and server commands."""

import asyncio
import os
import random
import sys
import time
from contextlib import contextmanager
from functools import partial

import pytest

import redbolt.asyncio
from redbolt._locks.redis.waiting.waiter import Waiter
from tests.support.clients import raw
from tests.support.event_loops import eventually_async
from tests.support.timing_checks import timing_check

TYPES = [
    "Lock", "RedLock", "ReentrantLock", "FencedLock", "FairLock", "read", "write", "Semaphore",
    "PlainSemaphore", "CountDownLatch",
]  # fmt: skip


def run(main):
    """Run a coroutine without asyncio's debug mode, whose calls would be counted."""
    return asyncio.run(asyncio.wait_for(main(), 250), debug=False)


@contextmanager
def count_work(node):
    """Yield a list that, after the block, holds this thread's Python call count and the server's command
    count.
    """
    work = [0, -raw(node, "INFO", "stats")["total_commands_processed"]]

    def count(frame, event, argument):
        work[0] += 1

    before = sys.gettrace()
    sys.settrace(count)
    try:
        yield work
    finally:
        sys.settrace(before)
    work[1] += raw(node, "INFO", "stats")["total_commands_processed"]


@pytest.fixture(autouse=True)
def count_waiter_comparisons(monkeypatch):
    if getattr(sys, "_is_gil_enabled", lambda: True)():
        monkeypatch.setattr(Waiter, "__eq__", lambda self, other: self is other)


async def held_lock(lock_type, node, name, engine_kind):
    """Acquire a lock and return ``(use, release)``: ``use`` waits for the lock, ``release`` ends
    this hold.
    """
    options = {"engine": engine_kind, "node_timeout": 100}
    if lock_type == "CountDownLatch":
        latch = redbolt.asyncio.CountDownLatch(node.url, name, **options)
        raw(node, "SET", name, 1)
        return latch.wait, latch.count_down
    if lock_type == "PlainSemaphore":
        lock = held = redbolt.asyncio.PlainSemaphore(node.url, name, **options)
        raw(node, "SET", name, 1)
    elif lock_type in ("read", "write"):
        both = redbolt.asyncio.ReadWriteLock(node.url, name, timeout=300, **options)
        lock, held = getattr(both, lock_type), both.write
    else:
        options |= {"permits": 1} if lock_type == "Semaphore" else {}
        servers = [node.url] if lock_type == "RedLock" else node.url
        lock = held = getattr(redbolt.asyncio, lock_type)(servers, name, timeout=300, **options)

    async def use(timeout=None):
        if acquired := await lock.acquire(blocking_timeout=timeout):
            await lock.release()
        return acquired

    await held.acquire()
    return use, held.release


async def measure_work(lock_type, node, engine_kind, size):
    """A third of the waiters time out and a third are cancelled, in random order. The others are served."""
    use, free = await held_lock(lock_type, node, f"name:{size}", engine_kind)
    rng = random.Random(size)
    with count_work(node) as work:
        timeouts = [None if position % 3 else rng.uniform(0.02, 0.05) for position in range(size)]
        tasks = [asyncio.create_task(use(timeout)) for timeout in timeouts]
        assert not any(await asyncio.gather(*tasks[::3]))
        for task in rng.sample(tasks[1::3], len(tasks[1::3])):
            task.cancel()
            await asyncio.wait([task])  # keep the loop running, or the fair lock's queue entries expire
        await free()
        assert all(await asyncio.gather(*tasks[2::3]))
    return work


# By default only `Lock` is tested with 10,000 waiters, because each such case takes 10 s of CPU time.
LARGE_SCALE_TYPES = TYPES if os.environ.get("REDBOLT_EVERY_VARIANT") else ["Lock"]


@pytest.mark.parametrize(
    ("lock_type", "size"),
    [(lock_type, 1000) for lock_type in TYPES]
    + [pytest.param(lock_type, 10_000, marks=pytest.mark.slow) for lock_type in LARGE_SCALE_TYPES],
)
@pytest.mark.heavy
def test_work_grows_linearly_with_the_number_of_waiters(lock_type, size, engine_kind, valkey):
    few, many = (
        run(partial(measure_work, lock_type, valkey, engine_kind, each)) for each in (size // 10, size)
    )
    assert many[0] < 15 * few[0]
    assert many[1] < 15 * few[1]


@pytest.mark.slow
def test_readers_that_leave_together_cost_linear_work(engine_kind, valkey):
    async def commands(size):
        lock = redbolt.asyncio.ReadWriteLock(valkey.url, f"name:{size}", engine=engine_kind, node_timeout=5)
        inside, full = [], asyncio.Event()

        async def read():
            async with lock.read:
                inside.append(1)
                if len(inside) == size:
                    full.set()
                await full.wait()

        with count_work(valkey) as work:
            await asyncio.gather(*[read() for _ in range(size)])
        return work[1]

    assert run(partial(commands, 1000)) < 15 * run(partial(commands, 100))


@pytest.mark.timing
def test_outage_does_not_scan_all_waiters_for_each_fault(engine_kind, valkey, monkeypatch):
    checks, outage_deadline_ns = [], Waiter.outage_deadline_ns
    monkeypatch.setattr(
        Waiter, "outage_deadline_ns", lambda *args: checks.append(1) or outage_deadline_ns(*args)
    )

    async def main():
        lock = redbolt.asyncio.Lock(valkey.url, "name", engine=engine_kind, node_timeout=0.2)

        async def use():
            async with lock:
                pass

        await use()
        valkey.pause()
        try:
            callers = asyncio.gather(*[use() for _ in range(300)])
            await eventually_async(lambda: len(lock._wait_queue.waiters) == 300 and checks)
        finally:
            valkey.resume()
        await callers

    run(main)
    with timing_check():
        assert len(checks) < 30 * 300


@pytest.mark.parametrize("local_queue", [True, False])
def test_waiting_readers_enter_between_two_writers(engine_kind, valkey, local_queue):
    async def main():
        lock = redbolt.asyncio.ReadWriteLock(valkey.url, "name", engine=engine_kind, local_queue=local_queue)
        order = []

        async def use(side):
            async with getattr(lock, side):
                order.append(side)

        async with lock.write:
            callers = asyncio.gather(use("write"), *[use("read") for _ in range(20)])
            groups = 1 if local_queue else 20
            await eventually_async(lambda: raw(valkey, "HLEN", "{name}:redbolt_readers_wait") == groups)
        await callers
        return order

    assert run(main) == ["read"] * 20 + ["write"]


@pytest.mark.slow
@pytest.mark.parametrize("is_reordered", [False, True])
def test_sleeping_waiters_keep_their_queue_entries_in_a_fair_lock(engine_kind, valkey, is_reordered):
    queue, deadlines = "redisson_lock_queue:{name}", "redisson_lock_timeout:{name}"

    async def main():
        lock, order = redbolt.asyncio.FairLock(valkey.url, "name", engine=engine_kind), []

        async def use(number):
            async with lock:
                order.append(number)

        async with lock:
            callers = asyncio.gather(*map(use, range(4)))
            await eventually_async(lambda: raw(valkey, "LLEN", queue) == 4)
            if is_reordered:
                raw(valkey, "RPOPLPUSH", queue, queue)
            unconfirmed_ms = int(time.time() * 1000) + 3100
            await eventually_async(lambda: raw(valkey, "ZCOUNT", deadlines, unconfirmed_ms, "+inf") == 4)
        await callers
        return order

    assert run(main) == ([3, 0, 1, 2] if is_reordered else [0, 1, 2, 3])


@pytest.mark.slow
def test_lost_queue_entries_do_not_wake_all_waiters_of_a_fair_lock(engine_kind, valkey):
    queue, deadlines = "redisson_lock_queue:{name}", "redisson_lock_timeout:{name}"

    async def main():
        lock = redbolt.asyncio.FairLock(valkey.url, "name", engine=engine_kind, timeout=300, node_timeout=20)

        async def use():
            async with lock:
                pass

        async with lock:
            callers = asyncio.gather(*[use() for _ in range(200)])
            await eventually_async(lambda: raw(valkey, "LLEN", queue) == 200)
            for owner in raw(valkey, "LRANGE", queue, 0, 99):  # simulates 100 entries expiring in a stall
                raw(valkey, "LREM", queue, 1, owner)
                raw(valkey, "ZREM", deadlines, owner)
            await eventually_async(lambda: raw(valkey, "LLEN", queue) == 200, 30)
            listeners = len(raw(valkey, "PUBSUB", "CHANNELS", "redisson_lock__channel:*"))
        await callers
        return listeners

    assert run(main) < 20


@pytest.mark.slow
def test_waiters_that_are_cancelled_together_cost_linear_work(engine_kind, valkey):
    async def calls(size):
        use, free = await held_lock("FairLock", valkey, f"name:{size}", engine_kind)
        tasks = [asyncio.create_task(use()) for _ in range(size)]
        await eventually_async(
            lambda: raw(valkey, "LLEN", f"redisson_lock_queue:{{name:{size}}}") == size, 30
        )
        with count_work(valkey) as work:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        await free()
        return work[0]

    assert run(partial(calls, 500)) < 15 * run(partial(calls, 50))
