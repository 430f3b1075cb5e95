"""A generator that rests at a ``yield`` after the task that acquired its lock has ended."""

import asyncio
import gc
import itertools

import pytest

import redbolt.asyncio
from redbolt import LockLost
from redbolt._holders import idle_blocks
from tests.asyncio.test_generator_holders import in_loop
from tests.asyncio.test_generator_reentry import with_acquire

LEASE_POLLS = 5


@pytest.fixture
def polls(monkeypatch):
    """Run the periodic checks on demand. `LEASE_POLLS` of them take as long as a lease."""
    checks, time_ns = [], [0]
    monkeypatch.setattr(idle_blocks, "add_periodic_check", checks.append)
    monkeypatch.setattr(idle_blocks, "now_ns", lambda: time_ns[0])

    def run(lock, count):
        for _ in range(count):
            time_ns[0] += lock._renewed_lease_ns() // LEASE_POLLS
            checks[:] = [check for check in checks if not check()]

    return run


async def numbers(lock):
    await lock.acquire()
    try:
        for number in itertools.count():
            yield number
    finally:
        await lock.release()


async def numbers_in_wrapper(lock):
    async with with_acquire(lock):
        for number in itertools.count():
            yield number


async def numbers_in_block(lock):
    async with lock:
        for number in itertools.count():
            yield number


async def pings(lock):
    await lock.acquire()
    try:
        while True:
            yield "ping"
    finally:
        await lock.release()


async def start(stream, lock, end):
    """Run the first step in a task that then ends. Return the generator and its lease."""
    generator, leases = stream(lock), []

    async def request():
        await anext(generator)
        leases.append(getattr(lock, "lease", None))
        if end is not None:
            raise end

    await asyncio.gather(request(), return_exceptions=True)
    return generator, leases[0]


@pytest.mark.parametrize("stream", [numbers, numbers_in_wrapper])
@pytest.mark.parametrize("end", [asyncio.CancelledError, KeyError])
@in_loop
async def test_renewal_stops_when_the_stream_of_a_failed_task_rests(
    forced_engine, valkey, polls, caplog, stream, end
):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    generator, lease = await start(stream, lock, end)
    for _ in range(3):
        polls(lock, LEASE_POLLS - 1)
        await anext(generator)
    assert not lease._abandoned

    polls(lock, 3 * LEASE_POLLS)
    assert lease._abandoned
    await generator.aclose()
    [message] = caplog.messages
    assert "no longer renewed" in message
    assert "aclosing" in message


@pytest.mark.parametrize(
    ("stream", "end", "warnings"), [(numbers, None, 0), (numbers_in_block, KeyError, 0), (pings, KeyError, 1)]
)
@in_loop
async def test_stream_that_may_go_on_keeps_its_lock(valkey, polls, caplog, stream, end, warnings):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    generator, lease = await start(stream, lock, end)
    polls(lock, 3 * LEASE_POLLS)
    assert not lease._abandoned
    assert len(caplog.messages) == warnings
    await generator.aclose()


async def assert_session_lock_is_given_up(make, polls, caplog):
    lock, contender = make(), make()
    generator, _ = await start(numbers, lock, asyncio.CancelledError)
    polls(lock, LEASE_POLLS - 1)
    assert not await contender.acquire(blocking=False)

    polls(lock, 3 * LEASE_POLLS)
    assert await contender.acquire(blocking_timeout=10)
    await contender.release()
    [message] = caplog.messages
    assert "no longer renewed" in message
    with pytest.raises(LockLost, match="did not run"):
        await generator.aclose()


@in_loop
async def test_resting_stream_in_a_reference_cycle_is_collected(valkey, polls):
    lock, released = redbolt.asyncio.Lock(valkey.url, "chat"), asyncio.Event()

    async def heartbeats(response):
        await lock.acquire()
        try:
            while True:
                yield "ping"
        finally:
            await lock.release()
            released.set()

    def respond(lock):
        response = {}
        response["body"] = heartbeats(response)
        return response["body"]

    await start(respond, lock, asyncio.CancelledError)
    polls(lock, 3 * LEASE_POLLS)
    await asyncio.sleep(0)  # the loop's current callback refers to the failed task
    gc.collect()
    await asyncio.wait_for(released.wait(), 10)


async def snapshots(lock, rows=(1, 2)):
    await lock.acquire()
    try:
        while True:
            yield [row + 1 for row in rows]
    finally:
        await lock.release()


async def pings_in_handler(lock):
    await lock.acquire()
    try:
        while True:
            try:
                yield asyncio.Queue().get_nowait()
            except asyncio.QueueEmpty:
                yield "ping"
    finally:
        await lock.release()


async def news_or_pings(lock, news=()):
    await lock.acquire()
    try:
        while True:
            if news:
                item = news.pop()
                yield item
            yield "ping"
    finally:
        await lock.release()


@pytest.mark.parametrize("stream", [snapshots, pings_in_handler, news_or_pings])
@in_loop
async def test_stream_whose_steps_change_no_variable_keeps_its_lock(valkey, polls, stream):
    lock = redbolt.asyncio.Lock(valkey.url, "chat")
    generator, lease = await start(stream, lock, KeyError)
    for _ in range(3 * LEASE_POLLS):
        polls(lock, 1)
        await anext(generator)
    is_abandoned = lease._abandoned
    await generator.aclose()
    assert not is_abandoned
