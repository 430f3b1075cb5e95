"""The waiters of a `RateLimiter` form a queue, and a cancelled waiter blocks nobody."""

import asyncio
import os
import time
from contextlib import contextmanager

import pytest

import redbolt
import redbolt.asyncio
from redbolt._services.limiter.cancellation_shield import Shield
from redbolt._services.limiter.queue import queues
from tests.support.clients import raw
from tests.support.monitor import Monitor
from tests.support.server_clock import ServerClock


@pytest.fixture
def new_limiter(valkey):
    yield lambda *limits, api=redbolt.asyncio: api.RateLimiter(valkey.url, "sms", *limits, node_timeout=5)
    assert not queues


class UnlimitedBookingProxy(ServerClock):
    """Removes the script's 1.5 s limit on booking ahead, so that a booking stays pending during a test."""

    def _edited(self, arguments):
        if arguments[0].upper() == b"EVALSHA":
            # An unknown digest makes the client send the source.
            return arguments[0], b"0" * 40, *arguments[2:]
        return tuple(
            word.replace(b"1500000", b"1e12")
            if arguments[0].upper() == b"EVAL" and word is arguments[1]
            else word
            for word in arguments
        )


@pytest.fixture
def far_booking_limiter(valkey):
    with UnlimitedBookingProxy(valkey) as proxy:
        yield redbolt.asyncio.RateLimiter(proxy.url, "sms", "1/h", node_timeout=5)
    assert not queues


async def wait_until(condition):
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.002)


def has_reply(queue):
    """Return whether the first waiter has a booking, or a reply that asks it to retry later."""
    return queue.first.booking or (
        queue.first in queue._unbooked
        and raw(f"redis://{queue._name[0][0].address}", "KEYS", "redbolt_claim:*")
    )


async def start_waiters(limiter, count, weight=1):
    """Start tasks, and return them once all are queued and the first has a reply from the server."""
    before = sum(len(queue._waiters) for queue in queues.values())
    tasks = [asyncio.create_task(limiter.acquire(weight)) for _ in range(count)]
    await wait_until(
        lambda: any(len(queue._waiters) == before + count and has_reply(queue) for queue in queues.values())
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
        [task] = loop.run_until_complete(start_waiters(limiter, 1))
        yield loop, task
        loop.run_until_complete(cancel([task]))
        loop.run_until_complete(loop.shutdown_asyncgens())
    finally:
        loop.close()


def test_booking_passes_to_the_next_waiter_and_the_last_withdraws_it(valkey, far_booking_limiter):
    async def main():
        limiter = far_booking_limiter
        assert await limiter.acquire()
        tasks = await start_waiters(limiter, 100)
        booked = raw(valkey, "ZRANGE", "sms", 0, -1)
        assert len(booked) == 2

        await cancel(tasks[:-1])
        assert raw(valkey, "ZRANGE", "sms", 0, -1) == booked
        await cancel(tasks[-1:])
        assert raw(valkey, "ZRANGE", "sms", 0, -1) == booked[:1]

    asyncio.run(main())


def test_a_task_that_is_cancelled_during_its_request_leaves_no_booking(
    far_booking_limiter, valkey, monkeypatch
):
    monkeypatch.setattr("redbolt._services.limiter.cancellation_shield._CANCEL_GRACE_PERIOD", 20)
    send = Shield._send

    async def main():
        limiter = far_booking_limiter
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


def test_new_caller_cannot_overtake_and_its_retry_after_includes_the_queue(new_limiter):
    async def main():
        limiter = new_limiter("3/h")
        assert await limiter.acquire(2)
        tasks = await start_waiters(limiter, 3, weight=3)

        other = new_limiter("3/h")
        async with asyncio.timeout(20):
            refusals = [await other.acquire(blocking=False), await other.acquire(blocking_timeout="3.5h")]
        for refusal in *refusals, await other.peek():
            # `retry_after` may be an underestimate, since the first waiter has no booking yet.
            assert 2.9 * 3600 < refusal.retry_after <= 4 * 3600
        await cancel(tasks)

    asyncio.run(main())


def test_callers_in_a_burst_are_refused_immediately_if_they_would_time_out(new_limiter):
    async def main():
        limiter = new_limiter("2/h")
        tasks = [asyncio.create_task(limiter.acquire(blocking_timeout="2.5h")) for _ in range(10)]
        await wait_until(lambda: sum(task.done() for task in tasks) >= 6)
        outcomes = [bool(task.result()) if task.done() else None for task in tasks]
        await cancel(tasks)
        assert outcomes == [True] * 2 + [None] * 4 + [False] * 4

    asyncio.run(main())


def test_waiters_are_admitted_in_order_and_in_batches_after_a_reset(new_limiter, valkey):
    async def main():
        limiter = new_limiter("100/h")
        assert await limiter.acquire(100)
        tasks = await start_waiters(limiter, 60)
        ended = []
        for task in tasks:
            task.add_done_callback(ended.append)

        with Monitor(valkey) as monitor:
            await limiter.reset()
            await wait_until(lambda: len(ended) == 60)
            assert sum(arguments[0] == "EVALSHA" for arguments in monitor.seen()) < 20
        assert ended == tasks
        assert all(task.result() for task in tasks)
        assert (await limiter.peek()).remaining <= 40

    asyncio.run(main())


@pytest.mark.gate
@pytest.mark.slow
def test_thread_overtakes_a_stopped_event_loop_whose_task_then_books_again(new_limiter):
    with stopped_loop_with_waiter(new_limiter("1/s")) as (loop, task):
        began = time.time()  # bookings use the server's wall clock
        assert new_limiter("1/s", api=redbolt).acquire(blocking_timeout=20)
        assert loop.run_until_complete(task)
        assert time.time() - began > 2.2  # the task gets the third slot from now, not the first


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no os.fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_does_not_queue_behind_the_waiters_of_its_parent(new_limiter, valkey):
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
