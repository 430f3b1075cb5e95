"""A task that the holder has started while holding can extend that lease, and no later one."""

import asyncio

import pytest

from redbolt import LockNotOwned
from redbolt._base.log import warn_once
from tests.support.tasks import in_tasks


async def later(event, call):
    await event.wait()
    return await call()


@pytest.mark.parametrize("how", ["block", "acquire", "wait_for"])
@in_tasks
async def test_a_heartbeat_extends_the_lease_of_its_holder(for_tasks, how):
    lock = for_tasks.lock(timeout=50)
    await {"block": lock.__aenter__, "acquire": lock.acquire}.get(
        how, lambda: asyncio.wait_for(lock.acquire(), 9)
    )()

    async def heartbeat():
        async with for_tasks.lock("another"):  # its own locks do not hide the holder's
            return await lock.reacquire() and await asyncio.create_task(extend())

    async def extend():
        return await lock.extend(100)

    assert await asyncio.create_task(heartbeat())
    assert lock.left() > 100
    await (lock.__aexit__(None, None, None) if how == "block" else lock.release())


@in_tasks
async def test_it_extends_no_later_lease_and_releases_none(for_tasks):
    lock, go = for_tasks.lock(timeout=50), asyncio.Event()
    tasks = [asyncio.create_task(later(go, lock.reacquire))]  # before the first lease
    async with lock:
        tasks.append(asyncio.create_task(later(go, lock.reacquire)))
    tasks.append(asyncio.create_task(later(go, lock.reacquire)))  # between the two
    async with lock:
        tasks.append(asyncio.create_task(later(go, lock.release)))
        go.set()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(result) for result in results] == [LockNotOwned] * 4


@in_tasks
async def test_owned_is_false_there_and_names_the_option_once(for_tasks, caplog):
    warn_once.cache_clear()
    lock, go = for_tasks.lock(timeout=50), asyncio.Event()
    go.set()
    async with lock:
        assert await lock.owned()
        assert not any([await asyncio.create_task(later(go, lock.owned)) for _ in range(2)])
    assert ["thread_local=False" in message for message in caplog.messages] == [True]
