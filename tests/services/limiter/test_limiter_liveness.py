"""Neither a departed waiter nor a server that is out of memory blocks a limiter or wastes its quota."""

import asyncio
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
import redbolt.asyncio
from redbolt._services.limiter.queue import Booking, WaitingCall, join
from redbolt._services.limiter.requests import Reply
from redbolt._services.limiter.rules import new_rules
from redbolt.local import LocalNodes
from tests.support.clients import eventually, raw
from tests.support.tasks import in_tasks


def seconds_booked_ahead(valkey):
    [last] = raw(valkey, "ZRANGE", "api", -1, -1)
    seconds, microseconds = map(int, raw(valkey, "TIME"))
    return struct.unpack_from(">d", last)[0] / 1e6 - seconds - microseconds / 1e6


@pytest.mark.parametrize("weight", [1, 3])
@in_tasks
async def test_waiter_books_only_briefly_ahead_and_a_heavy_waiter_keeps_its_position(
    valkey, engine_kind, weight
):
    limiter = redbolt.asyncio.RateLimiter(valkey.url, "api", "3/day", engine=engine_kind)
    assert await limiter.acquire(weight=3 if weight == 1 else 1)
    waiter = asyncio.create_task(limiter.acquire(weight=weight))
    await asyncio.to_thread(eventually, lambda: raw(valkey, "KEYS", "redbolt_claim:*"))

    assert seconds_booked_ahead(valkey) <= 1.5
    assert raw(valkey, "ZCARD", "api") <= 2
    if weight > 1:
        await asyncio.to_thread(eventually, lambda: seconds_booked_ahead(valkey) > 0.3)
    waiter.cancel()
    await asyncio.wait([waiter])
    assert await redbolt.asyncio.RateLimiter(valkey.url, "api", "1000/day").acquire(blocking_timeout=10)


def test_abandoned_booking_goes_to_the_waiter_with_the_closest_fit(valkey):
    rules = new_rules(("9/s",), {"tokens": "9000/s"})
    engine = redbolt.Lock(valkey.url, "any")._lock_engine
    waiters = [
        WaitingCall(rules, {"": 1, "tokens": tokens}, engine.wake_event(), "home")
        for tokens in (50, 60, 20, 45)
    ]
    [queue] = {join("line", waiter) for waiter in waiters}

    booking = waiters[0].booking = Booking(waiters[0].demand, Reply("DONE"), 0, 0)
    assert queue.give_up(waiters[0]) is None
    assert queue.first is waiters[3]
    assert waiters[3].booking is booking
    for waiter in waiters[1:]:
        queue.leave(waiter)


@pytest.mark.slow
@pytest.mark.gate
def test_waiter_logs_and_keeps_waiting_while_the_server_is_out_of_memory(engine_kind, caplog):
    with LocalNodes() as nodes, ThreadPoolExecutor(1) as pool:
        limiter = redbolt.RateLimiter(nodes[0].url, "api", "9/s", engine=engine_kind)
        raw(nodes[0], "CONFIG", "SET", "maxmemory", 1)
        with pytest.raises(redbolt.NodesUnavailable, match="memory is full"):
            limiter.acquire(blocking=False)

        waiter = pool.submit(limiter.acquire)
        eventually(lambda: "still waiting for rate limiter 'api'" in caplog.text, 15)
        raw(nodes[0], "CONFIG", "SET", "maxmemory", 0)
        assert waiter.result(20)
