"""A blocking reentrant lock warns when tasks or requests that share a thread are inside it together."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context

import pytest

import redbolt
from redbolt._base.log import warn_once
from tests.lock.family.test_same_lock import KINDS


@pytest.fixture(params=KINDS)
def new(request, engine_kind, valkey):
    return lambda: KINDS[request.param](redbolt, valkey.url, engine=engine_kind, blocking_timeout=10)


@pytest.fixture
def warnings(caplog):
    warn_once.cache_clear()
    return lambda: sum("redbolt.asyncio" in text and "within one call" in text for text in caplog.messages)


def nest(new):
    with new(), new():
        pass
    lock = new()
    assert lock.acquire()
    with new():
        assert copy_context().run(lock.acquire)
        lock.release()
    lock.release()


def together(*calls):
    async def main():
        await asyncio.gather(*[call() for call in calls])

    asyncio.run(main())


def test_tasks_in_blocks(new, warnings):
    counts = []

    async def request():
        with new() as lock:
            counts.append(lock.hold_count)
            await asyncio.sleep(0)

    together(request, request, request)
    assert (counts, warnings()) == ([1, 2, 3], 1)


def test_tasks_that_call_acquire(new, warnings):
    async def request():
        assert new().acquire()
        await asyncio.sleep(0)
        new().release()

    nest(new)  # both tasks inherit whatever this leaves in the context
    together(request, request)
    assert warnings() == 1


def test_a_task_that_begins_inside_a_block(new, warnings):
    async def child():
        with new():
            pass

    async def parent():
        with new():
            await asyncio.create_task(child())

    together(parent)
    assert warnings() == 1


def test_a_task_reads_while_another_one_writes(engine_kind, valkey, warnings):
    lock = redbolt.ReadWriteLock(valkey.url, "name", engine=engine_kind)

    async def request(side):
        with side:
            await asyncio.sleep(0)

    together(lambda: request(lock.write), lambda: request(lock.read))
    assert warnings() == 1


@pytest.mark.parametrize("way", ["to_thread", "executor", "contexts"])
def test_requests_of_a_pool(new, warnings, way):
    lock = new()

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        for call in (lock.acquire, lock.acquire, lock.release, lock.release):
            if way == "contexts":
                Context().run(call)
            else:
                await asyncio.ensure_future(
                    asyncio.to_thread(call) if way == "to_thread" else loop.run_in_executor(None, call)
                )

    asyncio.run(main())
    assert warnings() == 1


def test_nesting_by_one_thread_task_or_request_is_silent(new, warnings):
    async def helper():
        nest(new)

    async def task():
        nest(new)
        await asyncio.to_thread(nest, new)
        with new():
            await asyncio.sleep(0)
            await helper()

    nest(new)
    together(task)
    with new():
        together(helper)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(nest, [new] * 6))
    assert warnings() == 0
