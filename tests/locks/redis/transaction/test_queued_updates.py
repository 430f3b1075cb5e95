"""Transactions that queue behind a transaction on an equal lock, and reuse its prepared state."""

import asyncio

import pytest

from redbolt import Field, LockError, LockTimeout
from tests.support.transactions import in_thread_or_task


def count(tx):
    tx["n"] = number = int(tx["n"] or 0) + 1
    return number


@pytest.mark.parametrize("options", [{"blocking": False}, {"blocking_timeout": 0.01}])
def test_queued_update_keeps_its_own_timeout(queue, options):
    with queue.first():
        ahead = queue.update(count, "n")
        with pytest.raises(LockTimeout):
            queue.update(count, "n", waits=False, **options).result(30)
    assert ahead.result(30) == 1
    assert queue.data.ask("GET", "n") == b"1"


@pytest.mark.parametrize("api", ["threads"])
def test_update_by_the_holder_raises_instead_of_queueing(queue, monkeypatch):
    with queue.data.lock(timeout=None) as lock:
        ahead = queue.update(count, "n")
        monkeypatch.setattr(
            "redbolt._locks.redis.operations.acquire.WaitLoop",
            lambda *_, **__: pytest.fail("the holder's update began to wait"),
        )
        with pytest.raises(LockError, match="this caller already holds"):
            lock.update(count, "n")
    assert ahead.result(30) == 1


def test_equal_int_and_float_field_names_are_read_as_separate_fields(queue):
    queue.data.ask("HSET", "h", "1", "int", "1.0", "float")
    with queue.first():
        pending = [queue.update(lambda tx, key=key: tx[key], key) for key in (Field("h", 1), Field("h", 1.0))]
    assert [caller.result(30) for caller in pending] == [b"int", b"float"]


@pytest.mark.parametrize("api", ["threads"])
def test_key_fetched_by_one_block_is_not_readable_in_the_next(queue):
    def block(tx):
        with pytest.raises(KeyError, match="not named"):
            tx["other"]
        tx.fetch("other")
        count(tx)

    block.keys = ["n"]
    with queue.first():
        pending = [queue.add(block), queue.add(block)]
    for caller in pending:
        caller.result(30)
    assert queue.data.ask("GET", "n") == b"2"


@pytest.mark.parametrize("api", ["tasks"])
@pytest.mark.usefixtures("untimed_turns")
@in_thread_or_task
async def test_next_block_runs_before_the_previous_caller_continues(data):
    order = []

    async def buy(name):
        async with data.block("n") as tx:
            count(tx)
            order.append(name)
        order.append(f"after {name}")

    async with data.block() as tx:
        both = asyncio.gather(buy("a"), buy("b"))
        while len(tx.lease._lock_object._wait_queue.waiters) < 2:
            await asyncio.sleep(0)
    await both
    assert order[2:] == [f"after {name}" for name in order[:2]]
