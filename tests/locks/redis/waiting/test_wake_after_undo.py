"""An attempt that is undone frees the lock again, and the other waiters have to be notified of that."""

from __future__ import annotations

import asyncio
import threading
import time
from asyncio import Task
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from unittest import mock

import pytest

import redbolt
from redbolt._locks.redis.waiting.wait_loop import WaitLoop
from redbolt._redis.engine import event_loop
from redbolt._redis.protocol.commands import QUEUE_JOIN
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually
from tests.support.deployments import LOCK_TYPES, release_with_retry
from tests.support.requests import InBackground
from tests.support.tasks import AnyLock, AnyThreadLock, AsyncDeployment, ProxiedAsyncDeployment, in_tasks
from tests.support.waiters import assert_no_keys_left, token_on

MAX_WAKE_DELAY = 2.0 * SLACK
"""The seconds within which a waiter must wake: ample for a notification, far below any TTL or
backoff here.
"""
LEASE = 60.0


async def take_and_release(lock: AnyLock, **arguments: Any) -> bool:
    if not await lock.acquire(**arguments):
        return False
    await lock.release()
    return True


@contextmanager
def cancelled_when_granted(victim, engine):
    """Cancel a task in the loop iteration in which an attempt of it is granted, before it sees the reply."""
    cancelled = []

    def cancel_if_granted(done):
        if done.result():
            cancelled.append(True)
            victim.cancel()

    def watch(sender):
        attempt = sender.attempt

        def watched(*arguments):
            future = attempt(*arguments)
            if not cancelled and arguments[3].command is not QUEUE_JOIN and asyncio.current_task() is victim:
                future.add_done_callback(cancel_if_granted)  # runs before the task's own callback
            return future

        return mock.patch.object(sender, "attempt", watched)

    with watch(event_loop.loop_engine(engine)):
        yield cancelled


@pytest.mark.parametrize("local_queue", [False, True], ids=["each for itself", "in line"])
@in_tasks
async def test_other_waiters_acquire_if_a_task_is_cancelled_at_its_grant(
    async_deployment: AsyncDeployment, local_queue: bool, loop_kind: str
) -> None:
    async_deployment.take()
    waiting: list[Task[bool]] = []
    for _ in range(4):
        ttl_query_count, lock = (
            async_deployment.ttl_query_count(),
            async_deployment.lock(timeout=LEASE, local_queue=local_queue),
        )
        waiting.append(asyncio.create_task(take_and_release(lock)))
        await (
            async_deployment.wait_until_listening(ttl_query_count)
            if not local_queue or len(waiting) == 1
            else asyncio.sleep(0)
        )
    with cancelled_when_granted(waiting[0], lock._lock_engine) as cancelled:
        async_deployment.free()
        _, pending = await asyncio.wait(waiting, timeout=MAX_WAKE_DELAY)
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)
    assert cancelled == [True]
    assert waiting[0].cancelled()
    assert not pending
    assert all(task.result() for task in waiting[1:])
    assert_no_keys_left(async_deployment.servers)


@pytest.mark.timing
@pytest.mark.parametrize("lock_type", LOCK_TYPES)
@in_tasks
async def test_other_waiter_acquires_after_a_timed_out_attempt_is_undone(
    engine_kind: str, valkeys: LocalNodes, lock_type: str, loop_kind: str
) -> None:
    """The attempt is granted after its timeout, and another waiter is refused before the undo."""
    with ProxiedAsyncDeployment(lock_type, engine_kind, list(valkeys)) as async_deployment:
        async_deployment.take()
        short_timeout_lock = async_deployment.lock(timeout=LEASE, local_queue=False, node_timeout=0.2 * SLACK)
        long_timeout_lock = async_deployment.lock(timeout=LEASE, local_queue=False, node_timeout=10 * SLACK)
        tasks = []
        for lock, wait in ((short_timeout_lock, 0.6 * SLACK), (long_timeout_lock, None)):
            ttl_query_count = async_deployment.ttl_query_count()
            tasks.append(asyncio.create_task(take_and_release(lock, blocking_timeout=wait)))
            await async_deployment.wait_until_listening(ttl_query_count)
        async_deployment.hold("up")
        async_deployment.free()
        with suppress(redbolt.NodesUnavailable):
            assert not await tasks[0]
        async_deployment.clear_faults()
        async with asyncio.timeout(MAX_WAKE_DELAY):
            assert await tasks[1]
        assert_no_keys_left(async_deployment.servers)


@pytest.fixture(params=[0, 4], ids=["alone", "another thread reads"])
def held_deployment(
    request: pytest.FixtureRequest, async_deployment: AsyncDeployment
) -> Iterator[AsyncDeployment]:
    """A deployment whose lock another client holds. ``request.param`` threads wait there for other locks."""
    names = [f"other {number}" for number in range(request.param)]
    others = []
    for name in names:
        async_deployment.take(name=name)
        lock = async_deployment.thread_lock(name)
        others.append(InBackground(lambda lock=lock: lock.acquire() and lock.release()))  # type: ignore[misc]
        eventually(lambda lock=lock: lock._wait_queue.waiters and lock._wait_queue.waiters[0].listener)  # type: ignore[misc]
    async_deployment.take()
    yield async_deployment
    for name in names:
        async_deployment.free(name)
    for thread in others:
        thread.result()


@pytest.mark.parametrize("local_queue", [False, True], ids=["each for itself", "in line"])
def test_other_waiters_acquire_if_a_thread_is_interrupted_at_its_grant(
    held_deployment: AsyncDeployment, local_queue: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin, victims = WaitLoop.__init__, []

    def begin_interrupted(wait_loop, engine, queue, waiter, wait_options):
        def interrupt(votes):
            if threading.current_thread() in victims:
                victims.clear()
                raise KeyboardInterrupt
            wait_options.on_grant(votes)

        begin(wait_loop, engine, queue, waiter, wait_options._replace(on_grant=interrupt))

    monkeypatch.setattr(WaitLoop, "__init__", begin_interrupted)

    def work(lock: AnyThreadLock) -> bool:
        if lock.acquire():
            release_with_retry(lock)
        return True

    waiting = []
    for number in range(4):
        ttl_query_count = held_deployment.ttl_query_count()
        lock = held_deployment.thread_lock(timeout=LEASE, local_queue=local_queue)
        waiting.append(InBackground(lambda lock=lock: work(lock)))  # type: ignore[misc]
        if number == 0 or not local_queue:
            eventually(
                lambda ttl_query_count=ttl_query_count: held_deployment.ttl_query_count() > ttl_query_count,
                what="the waiter listens for notifications",
            )  # type: ignore[misc]
    victims += waiting if not local_queue else waiting[:1]
    freed = held_deployment.free()
    results = []
    for thread in waiting:
        try:
            results.append(thread.result())
        except KeyboardInterrupt:
            results.append(False)
    assert sorted(results) == [False, True, True, True]
    assert time.monotonic() - freed < MAX_WAKE_DELAY
    eventually(lambda: not any(map(token_on, held_deployment.servers)), what="the lock is free")
