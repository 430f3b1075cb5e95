"""The waiters of a `RateLimiter` stand in a queue, and those that give up keep nobody out."""

import asyncio
import os
import time
from contextlib import contextmanager

import pytest

import redbolt
import redbolt.asyncio
from redbolt._limiter.cancellation_shield import Shield
from redbolt._limiter.queue import queues
from tests.support.clients import raw
from tests.support.monitor import Monitor
from tests.support.server_clock import ServerClock


@pytest.fixture
def new_limiter(valkey):
    yield lambda *limits, api=redbolt.asyncio: api.RateLimiter(valkey.url, "sms", *limits, node_timeout=5)
    assert not queues


class FarBookings(ServerClock):
    """Lets the script book any time ahead, so that a booking lasts for as long as a test needs."""

    def _with_clock(self, words):
        if words[0].upper() == b"EVALSHA":
            return words[0], b"0" * 40, *words[2:]  # so the client sends the text
        return tuple(
            word.replace(b"1500000", b"1e12") if words[0].upper() == b"EVAL" and word is words[1] else word
            for word in words
        )


@pytest.fixture
def far_bookings(valkey):
    with FarBookings(valkey) as proxy:
        yield redbolt.asyncio.RateLimiter(proxy.url, "sms", "1/h", node_timeout=5)
    assert not queues


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.002)


def is_answered(queue):
    """Whether the first waiter has a booking, or was told to ask again."""
    return queue.first.booking or (
        queue.first in queue._unbooked
        and raw(f"redis://{queue._name[0][0].address}", "KEYS", "redbolt_claim:*")
    )


async def line_up(limiter, count, weight=1):
    """Start tasks, and return them when they all wait, and the first has had its answer."""
    before = sum(len(queue._waiters) for queue in queues.values())
    tasks = [asyncio.create_task(limiter.acquire(weight)) for _ in range(count)]
    await until(
        lambda: any(len(queue._waiters) == before + count and is_answered(queue) for queue in queues.values())
    )
    return tasks


async def cancel(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@contextmanager
def stopped_loop_with_waiter(limiter):
    loop = asyncio.new_event_loop()
    try:
        loop.run_until_complete(limiter.acquire())
        [task] = loop.run_until_complete(line_up(limiter, 1))
        yield loop, task
        loop.run_until_complete(cancel([task]))
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def test_a_booking_is_passed_on_and_in_the_end_withdrawn(valkey, far_bookings):
    async def main():
        limiter = far_bookings
        assert await limiter.acquire()
        tasks = await line_up(limiter, 100)
        booked = raw(valkey, "ZRANGE", "sms", 0, -1)
        assert len(booked) == 2

        await cancel(tasks[:-1])
        assert raw(valkey, "ZRANGE", "sms", 0, -1) == booked
        await cancel(tasks[-1:])
        assert raw(valkey, "ZRANGE", "sms", 0, -1) == booked[:1]

    asyncio.run(main())


def test_a_task_that_is_cancelled_during_its_request_leaves_no_booking(far_bookings, valkey, monkeypatch):
    monkeypatch.setattr("redbolt._limiter.cancellation_shield._CANCEL_GRACE_PERIOD", 20)
    send = Shield._send

    async def main():
        limiter = far_bookings
        assert await limiter.acquire()
        task = asyncio.create_task(limiter.acquire())

        async def cancel_and_send(shield, step):
            task.cancel()
            await send(shield, step)

        monkeypatch.setattr(Shield, "_send", cancel_and_send)
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(main())
    assert raw(valkey, "ZCARD", "sms") == 1


def test_a_newcomer_does_not_pass_and_is_told_the_length_of_the_line(new_limiter):
    async def main():
        limiter = new_limiter("3/h")
        assert await limiter.acquire(2)
        tasks = await line_up(limiter, 3, weight=3)

        other = new_limiter("3/h")
        async with asyncio.timeout(20):
            refusals = [await other.acquire(blocking=False), await other.acquire(blocking_timeout="3.5h")]
        for refusal in *refusals, await other.peek():
            assert (
                2.9 * 3600 < refusal.retry_after <= 4 * 3600
            )  # at least; the first waiter has no booking yet
        await cancel(tasks)

    asyncio.run(main())


def test_of_a_burst_those_are_refused_at_once_who_would_wait_too_long(new_limiter):
    async def main():
        limiter = new_limiter("2/h")
        tasks = [asyncio.create_task(limiter.acquire(blocking_timeout="2.5h")) for _ in range(10)]
        await until(lambda: sum(task.done() for task in tasks) >= 6)
        outcomes = [bool(task.result()) if task.done() else None for task in tasks]
        await cancel(tasks)
        assert outcomes == [True] * 2 + [None] * 4 + [False] * 4

    asyncio.run(main())


def test_after_a_reset_the_line_moves_in_order_and_in_groups(new_limiter, valkey):
    async def main():
        limiter = new_limiter("100/h")
        assert await limiter.acquire(100)
        tasks = await line_up(limiter, 60)
        ended = []
        for task in tasks:
            task.add_done_callback(ended.append)

        with Monitor(valkey) as monitor:
            await limiter.reset()
            await until(lambda: len(ended) == 60)
            assert sum(words[0] == "EVALSHA" for words in monitor.seen()) < 20
        assert ended == tasks
        assert all(task.result() for task in tasks)
        assert (await limiter.peek()).remaining <= 40

    asyncio.run(main())


@pytest.mark.gate
@pytest.mark.slow
def test_a_thread_passes_a_stopped_loop_whose_task_then_books_again(new_limiter):
    with stopped_loop_with_waiter(new_limiter("1/s")) as (loop, task):
        began = time.time()  # the server's clock, by which it books
        assert new_limiter("1/s", api=redbolt).acquire(blocking_timeout=20)
        assert loop.run_until_complete(task)
        assert time.time() - began > 2.2  # the third turn from now, not the first


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no os.fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_stand_behind_the_waiters_of_its_parent(new_limiter, valkey):
    with stopped_loop_with_waiter(new_limiter("1/h")):
        raw(valkey, "DEL", "sms")
        child = os.fork()
        if not child:
            is_granted = False
            try:
                is_granted = bool(new_limiter("1/h", api=redbolt).acquire(blocking=False))
            finally:
                os._exit(not is_granted)
        assert os.waitpid(child, 0)[1] == 0
