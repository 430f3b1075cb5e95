"""Acquires whose lease expires after the grant, but before the caller resumes."""

import asyncio

import pytest

import redbolt.asyncio
from redbolt._locks.redis.operations import acquire, by_key
from redbolt._locks.redis.operations.late_grants import is_expired_grant
from tests.support.clients import LONG_NODE_TIMEOUT, eventually, raw

BEYOND_A_LEASE = 31  # seconds


def run(scenario):
    async def run_and_close():
        try:
            await scenario
        finally:
            await redbolt.asyncio.close()

    asyncio.run(run_and_close())


async def hand_off_to(lock, call):
    """Start ``call`` in a task, hand the lock off to it, and return the task before it resumes."""
    async with lock:
        task = asyncio.create_task(call)
        while not lock._wait_queue.waiters:
            await asyncio.sleep(0)
    return task


def test_a_task_waits_again_if_another_client_has_taken_its_expired_lease(engine_kind, valkey, clock):
    losses = []
    lock = redbolt.asyncio.Lock(
        valkey.url, "name", engine=engine_kind, on_lost=lambda *loss: losses.append(loss)
    )

    async def block():
        async with lock:
            return lock.held, raw(valkey, "GET", "name") == lock.lease.token

    async def scenario():
        task = await hand_off_to(lock, block())
        clock(BEYOND_A_LEASE)
        raw(valkey, "SET", "name", "another client")
        while not (task.done() or lock._wait_queue.last_votes):
            await asyncio.sleep(0)

        assert not task.done()
        assert raw(valkey, "GETDEL", "name") == b"another client"
        assert await task == (True, True)

    run(scenario())
    assert not losses


def test_expired_hand_off_after_the_timeout_returns_false_and_deletes_the_token(engine_kind, valkey, clock):
    lock = redbolt.asyncio.Lock(valkey.url, "name", engine=engine_kind)

    async def try_for_a_while():
        return await lock.acquire(blocking_timeout=BEYOND_A_LEASE - 1), lock.lease

    async def scenario():
        task = await hand_off_to(lock, try_for_a_while())
        assert raw(valkey, "EXISTS", "name")
        clock(BEYOND_A_LEASE)
        assert await task == (False, None)
        await asyncio.to_thread(eventually, lambda: not raw(valkey, "EXISTS", "name"))

    run(scenario())


def test_an_update_reads_again_after_its_lease_has_expired(engine_kind, valkey, clock):
    lock = redbolt.asyncio.Lock(valkey.url, "name", engine=engine_kind)
    raw(valkey, "SET", "stock", "10")

    def sell(tx):
        tx["stock"] = left = int(tx["stock"]) - 1
        return left

    async def scenario():
        task = await hand_off_to(lock, lock.update(sell, "stock"))
        clock(BEYOND_A_LEASE)
        raw(valkey, "DEL", "name")
        raw(valkey, "SET", "stock", "5")
        assert await task == 4

    run(scenario())
    assert raw(valkey, "GET", "stock") == b"4"


@pytest.mark.parametrize("renew", [True, False])
def test_lock_is_acquired_again_if_the_lease_expires_while_the_fence_is_stored(
    engine_kind, valkeys, clock, monkeypatch, renew
):
    nodes = list(valkeys)[:3]
    lock = redbolt.asyncio.RedLock(
        [node.url for node in nodes],
        "name",
        30,
        renew=renew,
        fence=True,
        node_timeout=LONG_NODE_TIMEOUT,
        engine=engine_kind,
    )
    for number, node in enumerate(nodes):  # unequal counters above the server time force a second request
        raw(node, "SET", lock._lock_spec.fence, 8 * 10**15 + 1000 * number)
    store_fence_on_quorum, numbers = acquire.store_fence_on_quorum, []

    def agree_and_stall(engine, spec, number):
        yield from store_fence_on_quorum(engine, spec, number)
        numbers.append(number)
        if len(numbers) == 1:
            clock(BEYOND_A_LEASE)

    monkeypatch.setattr(acquire, "store_fence_on_quorum", agree_and_stall)

    async def scenario():
        async with lock:
            assert lock.held
            assert lock.lease.renewed == renew
            assert lock.lease.fence > numbers[0]

    run(scenario())


def test_thread_rejects_a_grant_that_expired_while_it_was_paused(engine_kind, valkey, clock):
    lock = redbolt.Lock(valkey.url, "name", engine=engine_kind)
    steps = lock._lock_steps
    lease = steps.new_lease(lock)
    assert lock._lock_engine.attempt(*steps.prepare_first_attempt(lock, lease, lock._lock_engine))

    clock(BEYOND_A_LEASE)

    assert not steps.after_attempt(lock, lease)
    assert lock.lease is None
    raw(valkey, "DEL", "name")


def test_a_locker_acquires_again_if_its_grant_has_expired(engine_kind, valkey, clock, monkeypatch):
    grants = []

    def stop_after_the_first(votes):
        grants.append(votes.token)
        if len(grants) == 1:
            clock(BEYOND_A_LEASE)
        return is_expired_grant(votes)

    monkeypatch.setattr(by_key, "is_expired_grant", stop_after_the_first)
    locker = redbolt.Locker(valkey.url, engine=engine_kind)

    token = locker.acquire("name", 30)

    assert len(grants) == 2
    assert token.encode() == grants[1] == raw(valkey, "GETDEL", "name")
