"""Which task holds a lock, and which may acquire a reentrant lock again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import redbolt
from redbolt import (
    LockError,
    LockLost,
    LockNotOwned,
    NodesUnavailable,
)
from redbolt.asyncio import ReentrantLock
from redbolt.local import LocalNode, LocalNodes
from tests.asyncio.locks.helpers import Quiet, everywhere
from tests.support.clients import SLACK, raw
from tests.support.event_loops import run, turns
from tests.support.tasks import LIMIT, Cut, Hand, Tasks, delete, in_tasks, lease_of, otherwise, refused
from tests.support.waiters import nothing_left
from tests.support.waiting import NAME, OWNER

# ---- which task holds the lock ----


@in_tasks
async def test_two_tasks_with_one_object(deployment: Tasks, loop_kind: str) -> None:
    """In redis-py 416 the release by one task released the lock of the other."""
    lock = deployment.lock()
    holder = Hand(lock)
    lease = await holder.inside()
    assert lock.lease is None
    assert not lock.held
    assert lock.left() == 0.0
    with Quiet(deployment):
        for call in (lock.release, lock.reacquire, lambda: lock.extend(1)):
            with pytest.raises(LockNotOwned):
                await call()
        assert await lock.owned() is False
    assert await refused(lock)
    assert lease.held
    assert await holder.let_go()
    assert not await lock.locked()


@in_tasks
async def test_releasing_an_expired_lease_does_not_free_the_next_holders_lock(
    deployment: Tasks, clock: Callable[[float], None]
) -> None:
    lock = deployment.lock(timeout=1)
    first = Hand(lock)
    await first.inside()
    await everywhere(deployment)
    clock(1)
    await delete(deployment)  # as the server does when the TTL is over
    second = Hand(deployment.lock() if deployment.lock_type == "ReentrantLock" else lock)
    lease = await second.inside()
    with pytest.raises(LockLost):
        await first.let_go()
    assert lease.held or deployment.lock_type != "ReentrantLock"
    assert await refused(deployment.lock())
    assert await second.let_go()


@in_tasks
async def test_the_same_task_twice(deployment: Tasks) -> None:
    lock = deployment.lock()
    await lock.acquire()
    if deployment.lock_type == "ReentrantLock":
        assert await lock.acquire() is True
        await lock.release()
    else:
        with (
            Quiet(deployment),
            pytest.raises(LockError, match="is held by this caller already, and is not reentrant"),
        ):
            await lock.acquire()
    assert lock.held
    await lock.release()
    nothing_left(deployment.servers)


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
@in_tasks
async def test_a_hold_of_all_tasks(
    lock_type: str, engine_kind: str, valkeys: LocalNodes, loop_kind: str
) -> None:
    with Tasks(lock_type, engine_kind, list(valkeys)) as deployment:
        lock = deployment.lock(thread_local=False)
        assert await otherwise(lock.acquire)
        assert lock.held
        assert await lock.owned()
        assert await refused(lock)
        assert await otherwise(lambda: lock.extend(5))
        await otherwise(lock.release)
        assert not lock.held
        with pytest.raises(LockNotOwned):
            await lock.release()
        await lock.acquire()
        with pytest.raises(LockError, match="already"):
            await lock.acquire()
        await lock.release()
        nothing_left(deployment.servers)


@in_tasks
async def test_the_lock_belongs_to_the_task_that_calls_acquire(deployment: Tasks, loop_kind: str) -> None:
    """Whichever task runs the call."""
    lock = deployment.lock()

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
    nothing_left(deployment.servers)


@in_tasks
async def test_a_call_created_in_a_loop_callback_belongs_to_the_task_that_awaits_it(
    deployment: Tasks,
) -> None:
    lock = deployment.lock()
    loop = asyncio.get_running_loop()
    calls: list[Any] = []

    def call() -> None:  # called by the loop, not by a task
        assert asyncio.current_task() is None
        assert (lock.lease, lock.held, lock.left()) == (None, False, 0.0)
        assert not lock.lost.is_set()
        with pytest.raises(RuntimeError, match="belongs to tasks"):
            lock.adopt(lease)
        calls.extend([lock.acquire(), lock.owned(), lock.extend(5), lock.release(), lock.release()])

    other = deployment.lock("other")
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
    nothing_left(deployment.servers)


def test_calls_without_a_loop(deployment: Tasks, loop_kind: str) -> None:
    lock = deployment.lock()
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
    nothing_left(deployment.servers)


@in_tasks
async def test_tasks_and_threads_exclude_one_another(deployment: Tasks, loop_kind: str) -> None:
    """Also if both are in one thread."""
    mine, theirs = deployment.lock(), deployment.thread_lock()
    await mine.acquire()
    assert not theirs.acquire(blocking=False)
    assert not await asyncio.to_thread(theirs.acquire, blocking=False)
    with pytest.raises(LockNotOwned):
        theirs.release()
    await mine.release()
    assert theirs.acquire(blocking=False)
    assert await refused(mine)
    assert not await mine.acquire(blocking=False)
    with pytest.raises(LockNotOwned):
        await mine.release()
    theirs.release()
    nothing_left(deployment.servers)


# ---- reentrant ----


@in_tasks
async def test_a_task_counts_by_any_object(reentrant: Tasks, loop_kind: str) -> None:
    first, second, shared = reentrant.lock(), reentrant.lock(timeout=20), reentrant.lock()
    server = reentrant.servers[0]
    assert isinstance(first, ReentrantLock)
    assert isinstance(second, ReentrantLock)
    await first.acquire()
    assert await second.acquire(blocking=False)
    assert first.hold_count == second.hold_count == 2
    token = lease_of(first).token
    assert raw(server, "HGETALL", NAME) == {token: b"2"}
    assert second.left() > 19 - SLACK
    assert await refused(first)
    assert await refused(shared)
    with pytest.raises(LockNotOwned):
        await otherwise(first.release)
    with pytest.raises(ValueError, match="not as the owner"):
        await first.acquire(token=f"{OWNER}mine")
    assert await asyncio.wait_for(first.acquire(), LIMIT)  # another task runs this call
    assert raw(server, "HGETALL", NAME) == {token: b"3"}
    for count in (2, 1):
        await (first if count == 1 else second).release()
        assert raw(server, "HGETALL", NAME) == {token: b"%d" % count}
        assert first.hold_count == count
        assert await first.owned()
    await second.release()
    assert first.hold_count == 0
    with pytest.raises(LockNotOwned):
        await first.release()
    nothing_left([server])


@in_tasks
async def test_an_acquire_after_a_loss_resets_the_hold_count(reentrant: Tasks) -> None:
    lock = reentrant.lock()
    await lock.acquire()
    await lock.acquire()
    await delete(reentrant)
    assert await lock.acquire() is True
    assert lock.hold_count == 1  # type: ignore[union-attr]
    await lock.acquire()
    await delete(reentrant)
    with pytest.raises(LockLost):
        await lock.release()
    assert lock.lease is None


@in_tasks
async def test_a_lock_is_freed_by_force(reentrant: Tasks, loop_kind: str) -> None:
    lock = reentrant.lock()
    assert isinstance(lock, ReentrantLock)
    assert await lock.force_unlock() is False
    holder = Hand(reentrant.lock())
    await holder.inside()
    waiter = Hand(reentrant.lock())
    await waiter.in_line()
    assert await lock.force_unlock() is True
    await waiter.inside()
    with pytest.raises(LockLost):
        await holder.let_go()
    await waiter.let_go()
    await lock.acquire()
    await lock.acquire()
    assert await lock.force_unlock() is True
    assert lock.lease is None
    assert not lock.held
    nothing_left(reentrant.servers)
    raw(reentrant.servers[0], "SET", NAME, "text")
    assert await lock.force_unlock() is False
    assert raw(reentrant.servers[0], "GET", NAME) == b"text"


@in_tasks
async def test_force_unlock_raises_if_the_servers_are_unreachable(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    with Cut("ReentrantLock", engine_kind, list(valkeys)) as cut:
        lock = cut.lock()
        assert isinstance(lock, ReentrantLock)
        cut.cut()
        with pytest.raises(NodesUnavailable, match="cannot free"):
            await lock.force_unlock()


def test_a_reentrant_lock_always_belongs_to_a_task(engine_kind: str, valkey: LocalNode) -> None:
    with pytest.raises(ValueError, match="thread_local must be True"):
        ReentrantLock(valkey.url, NAME, thread_local=False, engine=engine_kind)
