"""A stream whose first reader was cancelled keeps its lock until it is closed or collected, or `max_hold`."""

import asyncio
import gc

import pytest

import redbolt.asyncio
from redbolt import LockLost
from redbolt._locks.holders import periodic_checks
from tests.locks.redis.asyncio.test_generator_holders import in_loop, until
from tests.support.clients import raw

pytestmark = pytest.mark.usefixtures("forced_engine")


@pytest.fixture
def next_poll(monkeypatch):
    """Return a coroutine function that waits until the holds of all generators have been checked."""
    monkeypatch.setattr(periodic_checks, "_POLL_INTERVAL_S", 0.005)

    async def wait():
        polls = []
        periodic_checks.add(lambda: polls.append(None) or len(polls) > 1)
        await until(lambda: len(polls) > 1)

    return wait


async def keep_alives():
    while True:
        yield "ping"


async def relay(lock, response=None):
    """A stream whose frame looks the same after each step. ``response`` only adds a reference."""
    await lock.acquire()
    try:
        async for message in keep_alives():
            yield message
    finally:
        await lock.release()


async def cancel_first_reader(stream, lock):
    """Run the first step in a task that is then cancelled, and return the lease."""
    leases = []

    async def read():
        await anext(stream)
        leases.append(lock.lease)
        raise asyncio.CancelledError

    await asyncio.wait([asyncio.create_task(read())])
    return leases[0]


@pytest.mark.parametrize("is_read", [True, False], ids=["read on", "abandoned"])
@in_loop
async def test_stream_keeps_its_lock_until_it_is_closed(valkey, clock, next_poll, caplog, is_read):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    stream = relay(lock)
    lease = await cancel_first_reader(stream, lock)
    for _ in range(5):
        await next_poll()
        assert not lease._abandoned
        clock(11)
        await until(lambda: lease.left() > 25)
        if is_read:
            await anext(stream)
    assert not await redbolt.asyncio.Lock(valkey.url, "chat").acquire(blocking=False)

    await stream.aclose()
    assert not raw(valkey, "EXISTS", "chat")
    assert not caplog.records


@in_loop
async def test_abandoned_stream_in_a_reference_cycle_releases_when_it_is_collected(valkey, next_poll):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    response = {}
    response["body"] = relay(lock, response)
    await cancel_first_reader(response["body"], lock)
    await next_poll()

    del response
    gc.collect()
    await until(lambda: not raw(valkey, "EXISTS", "chat"))


@in_loop
async def test_max_hold_ends_the_lease_of_an_abandoned_stream(valkey, clock):
    lock = redbolt.asyncio.Lock(valkey.url, "chat", max_hold=40)
    stream = relay(lock)
    lease = await cancel_first_reader(stream, lock)
    clock(11)
    await until(lambda: lease.left() > 25)

    clock(30)
    assert not lease.held
    await until(lambda: lease._found_lost)
    with pytest.raises(LockLost, match="max_hold"):
        await stream.aclose()
