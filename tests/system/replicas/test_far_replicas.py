"""A far replica costs its round trip, also if new writes keep coming on the same connection.

A repeated WAIT has to cover what was sent since the last one, so it could otherwise never succeed.
"""

import asyncio
from contextlib import ExitStack

import pytest

import redbolt.asyncio
from tests.support.clients import eventually
from tests.support.replicas import WAIT_SECONDS, warnings_with
from tests.system.replicas.calls import LEASE

DISTANCE = 2  # in WAITs, so the replica is about 250 ms away
LONG_DISTANCE = 5  # longer than the time between two batches of renewals
MAX_MISSES = 10  # half of a stall
WRITES = 30


def test_busy_loop_neither_drops_a_far_replica_nor_fails(primary, replica, forced_engine, clock, caplog):
    calls = []

    async def use(name):
        async with redbolt.asyncio.Lock(primary.url, name, LEASE, blocking=False, node_timeout=20):
            pass

    async def start_call():
        if len(calls) < WRITES:
            calls.append(asyncio.create_task(use(f"name{len(calls)}")))

    async def main():
        loop = asyncio.get_running_loop()

        def start_call_during_wait():
            asyncio.run_coroutine_threadsafe(start_call(), loop).result(10)
            clock(WAIT_SECONDS)

        await use("first")
        primary.proxy.distance = DISTANCE
        primary.proxy.on_wait = start_call_during_wait
        try:
            await start_call()
            for call in calls:  # it grows meanwhile
                await call
        finally:
            primary.proxy.on_wait = lambda: None
            await redbolt.asyncio.close()

    asyncio.run(main())
    assert len(calls) == WRITES
    assert DISTANCE <= max(primary.proxy.misses) < MAX_MISSES
    assert warnings_with(caplog, "has not confirmed") == []


@pytest.mark.parametrize("distance", [DISTANCE, pytest.param(LONG_DISTANCE, marks=pytest.mark.timing)])
def test_many_renewals_neither_drop_a_far_replica_nor_fail(primary, replica, new, clock, caplog, distance):
    lease = 6
    with ExitStack() as stack:
        locks = []
        for number in range(WRITES):  # their renewals are due one after the other
            locks.append(stack.enter_context(new("Lock", f"name{number}", lease, renew=True)))
            primary.ask("PEXPIRE", f"name{number}", 60_000)  # only redbolt's clock may end this lease
            clock(lease / 3 / WRITES)

        first_end_ns = max(lock.lease._expiry_ns for lock in locks)
        primary.proxy.distance = distance
        primary.speed_up(clock)
        eventually(lambda: len(primary.proxy.misses) > WRITES // 3 or max(primary.proxy.misses) >= MAX_MISSES)
        primary.proxy.on_wait = lambda: None

        assert distance <= max(primary.proxy.misses) < MAX_MISSES
        eventually(lambda: all(lock.lease._expiry_ns > first_end_ns for lock in locks))
    assert warnings_with(caplog, "has not confirmed") == []
