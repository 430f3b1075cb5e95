"""A block ends its own lease wherever it ends, and leaves nothing in memory."""

import asyncio
import gc
import weakref
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial

import pytest

import redbolt.asyncio


def in_thread(lock, how):
    """Begin a block, and return the function that ends it."""

    @contextmanager
    def generator():
        with lock:
            yield

    @contextmanager
    def push():
        with ExitStack() as inner:
            lock.__enter__()
            inner.push(lock)
            yield

    with ExitStack() as stack:
        stack.enter_context({"stack": lambda: lock, "generator": generator, "push": push}[how]())
        return stack.pop_all().close


async def in_task(lock, how):
    @asynccontextmanager
    async def generator():
        async with lock:
            yield

    @asynccontextmanager
    async def push():
        async with AsyncExitStack() as inner:
            await lock.__aenter__()
            inner.push_async_exit(lock)
            yield

    async with AsyncExitStack() as stack:
        await stack.enter_async_context({"stack": lambda: lock, "generator": generator, "push": push}[how]())
        return stack.pop_all().aclose


@pytest.mark.parametrize("how", ["stack", "generator", "push"])
@pytest.mark.parametrize("several", [False, True])
def test_a_reader_ends_the_block_of_another_one(actors, how, several):
    module, begin = (redbolt, in_thread) if actors.api == "threads" else (redbolt.asyncio, in_task)
    sides = [actors.lock("ReadWriteLock", None, name).read for name in "ab"]
    lock = module.MultiLock(sides) if several else sides[0]
    first, second = actors.new(), actors.new()
    end_first, end_second = (actor.do(partial(begin, lock, how)) for actor in (first, second))
    second.do(end_first)
    assert not first.do(lambda: lock.held)
    assert second.do(sides[0].owned)
    first.do(end_second)
    assert not actors.ask("EXISTS", "a", "b")


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_a_task_keeps_nothing_for_each_name(engine_kind, valkey, lock_type):
    async def work():
        leases = weakref.WeakSet()
        for number in range(50):
            async with getattr(redbolt.asyncio, lock_type)(
                valkey.url, f"order:{number}", engine=engine_kind
            ) as lock:
                leases.add(lock.lease)
        gc.collect()
        assert len(leases) < 20
        assert len(asyncio.current_task()._callbacks) < 5

    asyncio.run(work())
