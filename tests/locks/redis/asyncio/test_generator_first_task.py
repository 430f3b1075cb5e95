"""The task that has acquired a generator's lock ends while another task runs the generator."""

import asyncio
from contextlib import suppress

import pytest

import redbolt.asyncio
from tests.locks.redis.asyncio.test_generator_holders import in_loop, until
from tests.locks.redis.asyncio.test_generator_reentry import BLOCKS
from tests.support.clients import raw

pytestmark = pytest.mark.usefixtures("forced_engine")


@pytest.mark.parametrize("block", ["lock", "multi", "wrapper", "stack"])
@pytest.mark.parametrize(
    ("moment", "end"), [("enter", "cancel"), ("exit", "return"), ("exit", "raise"), ("exit", "cancel")]
)
@in_loop
async def test_end_of_the_first_task_during_a_nested_block_keeps_the_lock(valkey, block, moment, end):
    outer, inner = (redbolt.asyncio.ReentrantLock(valkey.url, "chat") for _ in range(2))
    started, finish = asyncio.Event(), asyncio.Event()

    def end_request(now):
        if now == moment:
            task.cancel() if end == "cancel" else finish.set()
            raw(valkey, "CLIENT", "PAUSE", 20)  # the task ends before the next reply

    async def chunks():
        async with outer:
            yield True
            end_request("enter")
            async with BLOCKS[block](inner):
                end_request("exit")
            yield await outer.owned()

    async def request():
        await anext(generator)
        started.set()
        await finish.wait()
        if end == "raise":
            raise KeyError

    generator = chunks()
    task = asyncio.create_task(request())
    await started.wait()
    assert [held async for held in generator] == [True]
    assert not raw(valkey, "EXISTS", "chat")
    with suppress(KeyError, asyncio.CancelledError):
        await task


@in_loop
async def test_end_of_the_first_task_does_not_abort_a_commit(valkey):
    started = asyncio.Event()

    async def chunks():
        async with redbolt.asyncio.Lock(valkey.url, "chat").transaction("key") as transaction:
            yield True
            transaction["key"] = "saved"
            task.cancel()
            raw(valkey, "CLIENT", "PAUSE", 20)

    async def request():
        await anext(generator)
        started.set()
        await asyncio.Future()

    generator = chunks()
    task = asyncio.create_task(request())
    await started.wait()
    assert await anext(generator, None) is None
    assert raw(valkey, "EXISTS", "key", "chat") == 1


@in_loop
async def test_block_of_a_task_that_is_cancelled_during_its_exit_still_ends(valkey):
    async def chunks():
        async with redbolt.asyncio.ReentrantLock(valkey.url, "chat"):
            yield True
            asyncio.current_task().cancel()

    async def request():
        return [chunk async for chunk in chunks()]

    await asyncio.gather(request(), return_exceptions=True)
    await until(lambda: not raw(valkey, "EXISTS", "chat"))
