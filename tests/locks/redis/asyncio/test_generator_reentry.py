"""When a generator's acquire in another task re-enters the lock that the generator holds."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import redbolt.asyncio
from tests.locks.redis.asyncio.test_generator_holders import in_loop, step
from tests.support.clients import raw

pytestmark = pytest.mark.usefixtures("forced_engine")


@pytest.mark.parametrize(
    "make",
    [
        lambda url: redbolt.asyncio.ReentrantLock(url, "job"),
        lambda url: redbolt.asyncio.ReadWriteLock(url, "job").write,
        lambda url: redbolt.asyncio.Semaphore(url, "job", 1),
        lambda url: redbolt.asyncio.MultiLock(redbolt.asyncio.ReentrantLock(url, "job")),
    ],
)
@in_loop
async def test_second_worker_does_not_enter_a_lock_that_was_yielded_to_the_first(valkey, make):
    async def jobs():
        while True:
            lock = make(valkey.url)
            yield await lock.acquire(blocking=False) and lock

    shared = jobs()
    lock = await anext(shared)
    assert await step(shared) is False
    await lock.release()
    await shared.aclose()


@asynccontextmanager
async def with_acquire(lock):
    await lock.acquire()
    try:
        yield
    finally:
        await lock.release()


@asynccontextmanager
async def with_exit_stack(lock):
    async with AsyncExitStack() as stack:
        yield await stack.enter_async_context(lock)


BLOCKS = {
    "lock": lambda lock: lock,
    "guard": lambda lock: lock.guard(),
    "multi": redbolt.asyncio.MultiLock,
    "transaction": lambda lock: lock.transaction("key"),
    "wrapper": with_acquire,
    "stack": with_exit_stack,
}


@pytest.mark.parametrize("block", BLOCKS)
@in_loop
async def test_generator_reenters_inside_its_own_block_while_its_first_task_runs(valkey, block):
    outer, inner = (redbolt.asyncio.ReentrantLock(valkey.url, "chat") for _ in range(2))

    async def chunks():
        async with BLOCKS[block](outer):
            yield True
            yield await inner.acquire(blocking=False)
            await inner.release()

    generator = chunks()
    await anext(generator)
    assert [await step(generator) for _ in range(2)] == [True, None]
    assert not raw(valkey, "EXISTS", "chat")
