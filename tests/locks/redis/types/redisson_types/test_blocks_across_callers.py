"""A ``with`` block releases its own lease in whichever thread or task it exits, and leaks no memory."""

import asyncio
import gc
import weakref
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial

import pytest

import redbolt.asyncio


def enter_in_thread(lock, style):
    """Enter the lock's context manager, and return a function that exits it."""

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
        stack.enter_context({"stack": lambda: lock, "generator": generator, "push": push}[style]())
        return stack.pop_all().close


async def enter_in_task(lock, style):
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
        await stack.enter_async_context(
            {"stack": lambda: lock, "generator": generator, "push": push}[style]()
        )
        return stack.pop_all().aclose


@pytest.mark.parametrize("style", ["stack", "generator", "push"])
@pytest.mark.parametrize("use_multi_lock", [False, True])
def test_exiting_another_readers_block_releases_that_readers_lease(actors, style, use_multi_lock):
    module, begin = (
        (redbolt, enter_in_thread) if actors.api == "threads" else (redbolt.asyncio, enter_in_task)
    )
    read_locks = [actors.lock("ReadWriteLock", None, name).read for name in "ab"]
    lock = module.MultiLock(read_locks) if use_multi_lock else read_locks[0]
    first, second = actors.new(), actors.new()
    end_first, end_second = (actor.do(partial(begin, lock, style)) for actor in (first, second))
    second.do(end_first)
    assert not first.do(lambda: lock.held)
    assert second.do(read_locks[0].owned)
    first.do(end_second)
    assert not actors.ask("EXISTS", "a", "b")


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_task_does_not_accumulate_leases_or_callbacks_per_lock_name(engine_kind, valkey, lock_type):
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
