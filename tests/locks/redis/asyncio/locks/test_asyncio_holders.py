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
from tests.support.deployments import NAME
from tests.support.event_loops import run, run_loop_iterations
from tests.support.renewed_locks import lease_of
from tests.support.tasks import (
    NODE_TIMEOUT,
    AsyncDeployment,
    ProxiedAsyncDeployment,
    in_tasks,
    is_refused_to_other_task,
    run_in_other_task,
)
from tests.support.waiters import assert_no_keys_left

# ---- which task holds the lock ----


@in_tasks
async def test_the_lock_belongs_to_the_task_that_calls_acquire(
    async_deployment: AsyncDeployment, loop_kind: str
) -> None:
    """The task that creates the coroutine is the holder, even if another task runs it."""
    lock = async_deployment.lock()

    async def by_timeout() -> bool:
        async with asyncio.timeout(NODE_TIMEOUT):
            return await lock.acquire()

    async def by_group() -> bool:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(lock.acquire())
        return task.result()

    for acquires in (
        lambda: asyncio.wait_for(lock.acquire(), NODE_TIMEOUT),
        lambda: asyncio.create_task(lock.acquire()),
        lambda: asyncio.shield(lock.acquire()),
        lambda: asyncio.gather(lock.acquire()),
        by_timeout,
        by_group,
    ):
        assert await acquires() in (True, [True])
        assert lock.held
        assert await asyncio.create_task(lock.owned())
        assert await asyncio.wait_for(lock.extend(3), NODE_TIMEOUT)
        assert await asyncio.wait_for(lock.reacquire(), NODE_TIMEOUT)
        assert await is_refused_to_other_task(lock)
        await asyncio.wait_for(lock.release(), NODE_TIMEOUT)
        assert not lock.held
    acquiring = lock.acquire()
    assert await run_in_other_task(lambda: acquiring)
    assert lock.held
    releasing = lock.release()
    await run_in_other_task(lambda: releasing)
    assert_no_keys_left(async_deployment.servers)


@in_tasks
async def test_a_call_created_in_a_loop_callback_belongs_to_the_task_that_awaits_it(
    async_deployment: AsyncDeployment,
) -> None:
    lock = async_deployment.lock()
    loop = asyncio.get_running_loop()
    calls: list[Any] = []

    def call() -> None:  # called by the loop, not by a task
        assert asyncio.current_task() is None
        assert (lock.lease, lock.held, lock.left()) == (None, False, 0.0)
        assert not lock.lost.is_set()
        with pytest.raises(RuntimeError, match="belongs to tasks"):
            lock.adopt(lease)
        calls.extend([lock.acquire(), lock.owned(), lock.extend(5), lock.release(), lock.release()])

    other = async_deployment.lock("other")
    await other.acquire()
    lease = lease_of(other)
    loop.call_soon(call)
    await run_loop_iterations()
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
    assert_no_keys_left(async_deployment.servers)


def test_coroutines_can_be_created_but_not_run_outside_a_loop(
    async_deployment: AsyncDeployment, loop_kind: str
) -> None:
    lock = async_deployment.lock()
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
    assert_no_keys_left(async_deployment.servers)


@in_tasks
async def test_tasks_and_threads_exclude_one_another(
    async_deployment: AsyncDeployment, loop_kind: str
) -> None:
    """A task and a sync caller exclude each other even within one thread."""
    async_lock, sync_lock = async_deployment.lock(), async_deployment.thread_lock()
    await async_lock.acquire()
    assert not sync_lock.acquire(blocking=False)
    assert not await asyncio.to_thread(sync_lock.acquire, blocking=False)
    with pytest.raises(LockNotOwned):
        sync_lock.release()
    await async_lock.release()
    assert sync_lock.acquire(blocking=False)
    assert await is_refused_to_other_task(async_lock)
    assert not await async_lock.acquire(blocking=False)
    with pytest.raises(LockNotOwned):
        await async_lock.release()
    sync_lock.release()
    assert_no_keys_left(async_deployment.servers)


# ---- reentrant locks ----


@in_tasks
async def test_nested_acquire_wrapped_in_a_task_increments_the_callers_hold_count(
    reentrant_deployment: AsyncDeployment, loop_kind: str
) -> None:
    async with reentrant_deployment.lock() as lock:
        assert await asyncio.create_task(lock.acquire())
        assert raw(reentrant_deployment.servers[0], "HGETALL", NAME) == {lease_of(lock).token: b"2"}
        await lock.release()


@in_tasks
async def test_force_unlock_raises_if_the_servers_are_unreachable(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    with ProxiedAsyncDeployment("ReentrantLock", engine_kind, list(valkeys)) as proxied:
        lock = proxied.lock()
        assert isinstance(lock, ReentrantLock)
        proxied.disconnect()
        with pytest.raises(NodesUnavailable, match="cannot free"):
            await lock.force_unlock()
