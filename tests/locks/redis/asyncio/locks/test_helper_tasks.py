"""A task that is started while its parent holds a lock can extend that lease, but no later lease."""

import asyncio

import pytest

from redbolt import LockNotOwned
from redbolt._base.log import warn_once
from tests.support.tasks import in_tasks


async def call_after(event, call):
    await event.wait()
    return await call()


@pytest.mark.parametrize("how", ["block", "acquire", "wait_for"])
@in_tasks
async def test_a_heartbeat_extends_the_lease_of_its_holder(async_deployment, how):
    lock = async_deployment.lock(timeout=50)
    await {"block": lock.__aenter__, "acquire": lock.acquire}.get(
        how, lambda: asyncio.wait_for(lock.acquire(), 9)
    )()

    async def heartbeat():
        async with async_deployment.lock("another"):  # its own lock must not hide the parent's lease
            return await lock.reacquire() and await asyncio.create_task(extend())

    async def extend():
        return await lock.extend(100)

    assert await asyncio.create_task(heartbeat())
    assert lock.left() > 100
    await (lock.__aexit__(None, None, None) if how == "block" else lock.release())


@in_tasks
async def test_helper_task_can_neither_extend_a_later_lease_nor_release(async_deployment):
    lock, proceed = async_deployment.lock(timeout=50), asyncio.Event()
    tasks = [asyncio.create_task(call_after(proceed, lock.reacquire))]  # before the first lease
    async with lock:
        tasks.append(asyncio.create_task(call_after(proceed, lock.reacquire)))
    tasks.append(asyncio.create_task(call_after(proceed, lock.reacquire)))  # between the two leases
    async with lock:
        tasks.append(asyncio.create_task(call_after(proceed, lock.release)))
        proceed.set()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(result) for result in results] == [LockNotOwned] * 4


@in_tasks
async def test_owned_is_false_in_a_helper_task_and_suggests_thread_local_once(async_deployment, caplog):
    warn_once.cache_clear()
    lock, proceed = async_deployment.lock(timeout=50), asyncio.Event()
    proceed.set()
    async with lock:
        assert await lock.owned()
        assert not any([await asyncio.create_task(call_after(proceed, lock.owned)) for _ in range(2)])
    assert ["thread_local=False" in message for message in caplog.messages] == [True]
