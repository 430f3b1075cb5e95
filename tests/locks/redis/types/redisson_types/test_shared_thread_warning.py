"""A synchronous reentrant lock warns when several tasks or requests on one thread hold it at once."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context

import pytest

import redbolt
from redbolt._base.log import warn_once
from tests.locks.redis.types.redisson_types.test_lock_identity import LOCK_FACTORIES


@pytest.fixture(params=LOCK_FACTORIES)
def make_lock(request, engine_kind, valkey):
    return lambda: LOCK_FACTORIES[request.param](redbolt, valkey.url, engine=engine_kind, blocking_timeout=10)


@pytest.fixture
def warning_count(caplog):
    warn_once.cache_clear()
    return lambda: sum("redbolt.asyncio" in text and "within one call" in text for text in caplog.messages)


def acquire_nested(make_lock):
    with make_lock(), make_lock():
        pass
    lock = make_lock()
    assert lock.acquire()
    with make_lock():
        assert copy_context().run(lock.acquire)
        lock.release()
    lock.release()


def run_concurrently(*calls):
    async def main():
        await asyncio.gather(*[call() for call in calls])

    asyncio.run(main())


def test_concurrent_tasks_in_with_blocks_of_a_sync_lock_warn_once(make_lock, warning_count):
    counts = []

    async def request():
        with make_lock() as lock:
            counts.append(lock.hold_count)
            await asyncio.sleep(0)

    run_concurrently(request, request, request)
    assert (counts, warning_count()) == ([1, 2, 3], 1)


def test_concurrent_tasks_acquiring_a_sync_lock_warn_once(make_lock, warning_count):
    async def request():
        assert make_lock().acquire()
        await asyncio.sleep(0)
        make_lock().release()

    acquire_nested(make_lock)  # both tasks inherit any context variables that this call sets
    run_concurrently(request, request)
    assert warning_count() == 1


def test_child_task_reentering_its_parents_sync_lock_warns(make_lock, warning_count):
    async def child():
        with make_lock():
            pass

    async def parent():
        with make_lock():
            await asyncio.create_task(child())

    run_concurrently(parent)
    assert warning_count() == 1


def test_task_reading_while_another_task_holds_the_sync_write_lock_warns(engine_kind, valkey, warning_count):
    lock = redbolt.ReadWriteLock(valkey.url, "name", engine=engine_kind)

    async def request(side):
        with side:
            await asyncio.sleep(0)

    run_concurrently(lambda: request(lock.write), lambda: request(lock.read))
    assert warning_count() == 1


@pytest.mark.parametrize("mode", ["to_thread", "executor", "contexts"])
def test_reentry_by_separate_requests_on_one_pool_thread_warns(make_lock, warning_count, mode):
    lock = make_lock()

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        for call in (lock.acquire, lock.acquire, lock.release, lock.release):
            if mode == "contexts":
                Context().run(call)
            else:
                await asyncio.ensure_future(
                    asyncio.to_thread(call) if mode == "to_thread" else loop.run_in_executor(None, call)
                )

    asyncio.run(main())
    assert warning_count() == 1


def test_nesting_within_one_thread_task_or_request_does_not_warn(make_lock, warning_count):
    async def helper():
        acquire_nested(make_lock)

    async def task():
        acquire_nested(make_lock)
        await asyncio.to_thread(acquire_nested, make_lock)
        with make_lock():
            await asyncio.sleep(0)
            await helper()

    acquire_nested(make_lock)
    run_concurrently(task)
    with make_lock():
        run_concurrently(helper)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(acquire_nested, [make_lock] * 6))
    assert warning_count() == 0
