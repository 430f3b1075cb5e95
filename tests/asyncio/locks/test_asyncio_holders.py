"""Which task holds a lock, and which may acquire a reentrant lock again."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import redbolt
from redbolt import (
    LockNotOwned,
    NodesUnavailable,
)
from redbolt.asyncio import ReentrantLock
from redbolt.local import LocalNodes
from tests.support.clients import raw
from tests.support.event_loops import run, turns
from tests.support.renewing import lease_of
from tests.support.tasks import LIMIT, Cut, Tasks, in_tasks, otherwise, refused
from tests.support.waiters import nothing_left
from tests.support.waiting import NAME

# ---- which task holds the lock ----


@in_tasks
async def test_the_lock_belongs_to_the_task_that_calls_acquire(for_tasks: Tasks, loop_kind: str) -> None:
    """The task that creates the coroutine is the holder, even if another task runs it."""
    lock = for_tasks.lock()

    async def by_timeout() -> bool:
        async with asyncio.timeout(LIMIT):
            return await lock.acquire()

    async def by_group() -> bool:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(lock.acquire())
        return task.result()

    for acquires in (
        lambda: asyncio.wait_for(lock.acquire(), LIMIT),
        lambda: asyncio.create_task(lock.acquire()),
        lambda: asyncio.shield(lock.acquire()),
        lambda: asyncio.gather(lock.acquire()),
        by_timeout,
        by_group,
    ):
        assert await acquires() in (True, [True])
        assert lock.held
        assert await asyncio.create_task(lock.owned())
        assert await asyncio.wait_for(lock.extend(3), LIMIT)
        assert await asyncio.wait_for(lock.reacquire(), LIMIT)
        assert await refused(lock)
        await asyncio.wait_for(lock.release(), LIMIT)
        assert not lock.held
    acquiring = lock.acquire()
    assert await otherwise(lambda: acquiring)
    assert lock.held
    releasing = lock.release()
    await otherwise(lambda: releasing)
    nothing_left(for_tasks.servers)


@in_tasks
async def test_a_call_created_in_a_loop_callback_belongs_to_the_task_that_awaits_it(
    for_tasks: Tasks,
) -> None:
    lock = for_tasks.lock()
    loop = asyncio.get_running_loop()
    calls: list[Any] = []

    def call() -> None:  # called by the loop, not by a task
        assert asyncio.current_task() is None
        assert (lock.lease, lock.held, lock.left()) == (None, False, 0.0)
        assert not lock.lost.is_set()
        with pytest.raises(RuntimeError, match="belongs to tasks"):
            lock.adopt(lease)
        calls.extend([lock.acquire(), lock.owned(), lock.extend(5), lock.release(), lock.release()])

    other = for_tasks.lock("other")
    await other.acquire()
    lease = lease_of(other)
    loop.call_soon(call)
    await turns()
    acquiring, owning, extending, releasing, again = calls
    with pytest.raises(LockNotOwned):
        await again
    assert await acquiring is True
    assert lock.held
    assert await owning is True
    assert await extending is True
    await releasing
    assert not lock.held
    await other.release()
    nothing_left(for_tasks.servers)


def test_coroutines_can_be_created_but_not_run_outside_a_loop(for_tasks: Tasks, loop_kind: str) -> None:
    lock = for_tasks.lock()
    assert (lock.lease, lock.held) == (None, False)
    for make in (lock.acquire, lock.release, lock.owned, lambda: lock.extend(1), lock.locked):
        calling = make()
        with pytest.raises(RuntimeError, match=r"no task is running|no running event loop"):
            calling.send(None)
    acquiring, releasing = lock.acquire(), lock.release()

    async def main() -> None:
        assert await acquiring
        assert lock.held
        await releasing
        await redbolt.asyncio.close()

    run(main, loop_kind)
    nothing_left(for_tasks.servers)


@in_tasks
async def test_tasks_and_threads_exclude_one_another(for_tasks: Tasks, loop_kind: str) -> None:
    """A task and a sync caller exclude each other even within one thread."""
    async_lock, sync_lock = for_tasks.lock(), for_tasks.thread_lock()
    await async_lock.acquire()
    assert not sync_lock.acquire(blocking=False)
    assert not await asyncio.to_thread(sync_lock.acquire, blocking=False)
    with pytest.raises(LockNotOwned):
        sync_lock.release()
    await async_lock.release()
    assert sync_lock.acquire(blocking=False)
    assert await refused(async_lock)
    assert not await async_lock.acquire(blocking=False)
    with pytest.raises(LockNotOwned):
        await async_lock.release()
    sync_lock.release()
    nothing_left(for_tasks.servers)


# ---- reentrant ----


@in_tasks
async def test_a_nested_acquire_that_another_task_runs_counts_for_its_caller(
    reentrant: Tasks, loop_kind: str
) -> None:
    async with reentrant.lock() as lock:
        assert await asyncio.create_task(lock.acquire())
        assert raw(reentrant.servers[0], "HGETALL", NAME) == {lease_of(lock).token: b"2"}
        await lock.release()


@in_tasks
async def test_force_unlock_raises_if_the_servers_are_unreachable(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    with Cut("ReentrantLock", engine_kind, list(valkeys)) as proxied:
        lock = proxied.lock()
        assert isinstance(lock, ReentrantLock)
        proxied.cut()
        with pytest.raises(NodesUnavailable, match="cannot free"):
            await lock.force_unlock()
