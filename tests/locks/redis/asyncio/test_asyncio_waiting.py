"""Tasks that wait for locks: those of one event loop share its connections, also when servers fail."""

from __future__ import annotations

import asyncio
import time

import pytest

import redbolt
from redbolt.asyncio import Lock, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, raw, thread_count
from tests.support.deployments import NAME, command_calls
from tests.support.event_loops import eventually_async, run_loop_iterations
from tests.support.requests import InBackground
from tests.support.tasks import (
    AnyLock,
    AnyThreadLock,
    AsyncDeployment,
    HolderTask,
    connection_ids,
    in_tasks,
)
from tests.support.timing_checks import timing_check
from tests.support.waiters import assert_no_keys_left

MAX_WAKE_DELAY = 1.0 * SLACK
"""The seconds within which a waiter must wake: ample for a notification, far below any TTL or
backoff here.
"""
WAITER_COUNT = 2000


async def take_and_release(lock: AnyLock, **arguments: float) -> float:
    """Acquire a lock, and release it at once. Return when it was granted."""
    assert await lock.acquire(**arguments)  # type: ignore[arg-type]
    granted = time.monotonic()
    await lock.release()
    return granted


def start_waiter(lock: AnyLock) -> asyncio.Task[float]:
    """Start a task that waits for the lock, and releases it at once."""
    return asyncio.create_task(take_and_release(lock))


# ---- notifications ----


@in_tasks
async def test_channel_and_tracking_waiters_work_in_the_same_loop(
    reentrant_deployment: AsyncDeployment,
) -> None:
    """Each waiting mode has its own key tracker."""
    for name in ("a", "b"):
        reentrant_deployment.take(name=name)
    waiting = [
        start_waiter(reentrant_deployment.lock("a", waiting="channel")),
        start_waiter(reentrant_deployment.lock("b")),
    ]
    await reentrant_deployment.wait_until_listening(1)
    for name in ("b", "a"):
        freed = reentrant_deployment.free(name)
        assert await waiting.pop() - freed < MAX_WAKE_DELAY


# ---- servers that fail ----


@in_tasks
async def test_waiters_acquire_after_a_server_restart(
    plain_deployment: AsyncDeployment, loop_kind: str
) -> None:
    """The waiters acquire the lock, since its key is gone, and can be notified again afterwards."""
    names = [f"name {number}" for number in range(5)]
    for name in names:
        plain_deployment.take(name=name)
    waiting = [start_waiter(plain_deployment.lock(name)) for name in names for _ in range(2)]
    await eventually_async(lambda: plain_deployment.ttl_query_count() >= 5)
    server = plain_deployment.servers[0]
    assert isinstance(server, LocalNode)
    server.kill()
    await asyncio.sleep(0.05)
    assert not any(task.done() for task in waiting)
    server.start(empty=True)
    started = time.monotonic()
    await asyncio.gather(*waiting)
    assert time.monotonic() - started < 3 * SLACK
    with AsyncDeployment("Lock", plain_deployment.engine_kind, [server]) as again:
        again.take()
        waiter = start_waiter(again.lock())
        await again.wait_until_listening()
        freed = again.free()
        assert await waiter - freed < MAX_WAKE_DELAY


@pytest.mark.timing
@pytest.mark.slow
@in_tasks
async def test_waiters_acquire_while_the_notifying_server_is_paused(
    engine_kind: str, valkeys: LocalNodes, loop_kind: str
) -> None:
    """The paused server is the one that sends the notifications."""
    node_timeout = 0.2 * SLACK
    with AsyncDeployment("RedLock", engine_kind, list(valkeys)) as async_deployment:
        paused_server = async_deployment.in_order()[0]
        assert isinstance(paused_server, LocalNode)
        async_deployment.take()
        waiting = [start_waiter(async_deployment.lock(node_timeout=node_timeout)) for _ in range(3)]
        await async_deployment.wait_until_listening()
        paused_server.pause()
        for server in async_deployment.servers:
            if server is not paused_server:
                raw(server, "DEL", NAME)
        started = time.monotonic()
        await asyncio.gather(*waiting)
        with timing_check():
            assert time.monotonic() - started < 10 * node_timeout + MAX_WAKE_DELAY
        async with async_deployment.lock(node_timeout=node_timeout) as lock:
            waiter = HolderTask(async_deployment.lock(node_timeout=node_timeout))
            await waiter.wait_until_queued()
            assert lock.held
        await waiter.wait_until_held()
        assert await waiter.start_release()
        paused_server.resume()


# ---- many concurrent waiters ----


@pytest.mark.slow
@pytest.mark.timing
@in_tasks
async def test_thousands_of_waiters_share_one_tracking_connection(plain_deployment: AsyncDeployment) -> None:
    """Each task waits for a different lock, and all are woken."""
    asyncio.get_running_loop().set_debug(False)  # asyncio's debug mode would make this test slow
    server, names = plain_deployment.servers[0], [f"name {number}" for number in range(WAITER_COUNT)]
    async with plain_deployment.lock("warm up"):
        pass
    before, threads = connection_ids(server), thread_count()
    plain_deployment.other_client.ask(*[["SET", name, "taken", "PX", 600_000] for name in names])
    raw(server, "CONFIG", "RESETSTAT")
    started = time.monotonic()
    # The node timeout is long because, with so many tasks, one loop iteration can take seconds.
    waiting = [
        start_waiter(plain_deployment.lock(name, timeout=60, node_timeout=20 * SLACK)) for name in names
    ]
    await run_loop_iterations(5)
    time.sleep(0.2)  # blocks the loop, so that all replies come at once
    await eventually_async(lambda: raw(server, "INFO", "stats")["tracking_total_keys"] >= WAITER_COUNT, 30)
    more = connection_ids(server, before)
    assert len(more) == 1, "all waiters should share one tracking connection"
    assert thread_count() <= threads
    assert not any(task.done() for task in waiting)
    plain_deployment.other_client.ask(*[["DEL", name] for name in names])
    await asyncio.wait_for(asyncio.gather(*waiting), 20 * SLACK)
    assert len(connection_ids(server, before)) == 1
    stats = command_calls(server, "SET", "PTTL", "TYPE", "EVALSHA", "EVAL", "DELIFEQ", "DELEX", "GET")
    with timing_check():
        assert stats < (18 + 4 * (time.monotonic() - started)) * WAITER_COUNT, (
            "the waiters sent too many commands"
        )
    await eventually_async(lambda: raw(server, "DBSIZE") == 0)


@pytest.mark.slow
@in_tasks
async def test_hundreds_of_channel_waiters_share_one_connection(
    reentrant_deployment: AsyncDeployment,
) -> None:
    asyncio.get_running_loop().set_debug(False)  # asyncio's debug mode would make this test slow
    server, names = reentrant_deployment.servers[0], [f"name {number}" for number in range(200)]
    async with reentrant_deployment.lock("warm up"):
        pass
    before = connection_ids(server)
    for name in names:
        reentrant_deployment.take(name=name, ttl_ms=600_000)
    waiting = [start_waiter(reentrant_deployment.lock(name, waiting="channel")) for name in names]
    await eventually_async(lambda: len(raw(server, "PUBSUB", "CHANNELS")) == 200, 20)
    assert len(connection_ids(server, before)) == 1
    for name in names:
        reentrant_deployment.free(name)
    await asyncio.wait_for(asyncio.gather(*waiting), 20 * SLACK)
    assert_no_keys_left([server])


@pytest.mark.slow
@in_tasks
async def test_tasks_share_one_connection_to_each_node(
    async_deployment: AsyncDeployment, loop_kind: str
) -> None:
    before = [connection_ids(server) for server in async_deployment.servers]

    async def work(number: int) -> None:
        async with async_deployment.lock(f"name {number}") as lock:
            assert await lock.extend(5)
            assert await lock.owned()
            arrived.append(number)
            if len(arrived) == 100:
                all_holding.set()
            await all_holding.wait()

    arrived: list[int] = []
    all_holding = asyncio.Event()
    working = [asyncio.create_task(work(number)) for number in range(100)]
    await all_holding.wait()
    found = [
        connection_ids(server, existing)
        for server, existing in zip(async_deployment.servers, before, strict=True)
    ]
    assert [len(one) for one in found] == [1] * len(async_deployment.servers)
    await asyncio.gather(*working)
    assert_no_keys_left(async_deployment.servers)


class Account:
    """Tasks and threads increment a counter that only the lock protects."""

    def __init__(self) -> None:
        self.count = 0
        self.inside = 0

    async def add(self, lock: AnyLock) -> None:
        async with lock:
            self.inside += 1
            assert self.inside == 1
            seen = self.count
            await asyncio.sleep(0)
            self.count = seen + 1
            assert self.inside == 1
            self.inside -= 1

    def add_in_thread(self, lock: AnyThreadLock) -> None:
        with lock:
            self.inside += 1
            assert self.inside == 1
            seen = self.count
            time.sleep(0.0001)
            self.count = seen + 1
            assert self.inside == 1
            self.inside -= 1


@pytest.mark.slow
@pytest.mark.parametrize("local_queue", [True, False], ids=["line", "no line"])
@in_tasks
async def test_tasks_and_threads_lose_no_updates_under_one_lock(
    async_deployment: AsyncDeployment, local_queue: bool
) -> None:
    account = Account()
    options = {"timeout": 20, "sleep": 0.1, "local_queue": local_queue}

    def work() -> None:
        lock = async_deployment.thread_lock(**options)  # type: ignore[arg-type]
        for _ in range(10):
            account.add_in_thread(lock)

    threads = [InBackground(work) for _ in range(4)]
    lock = async_deployment.lock(**options)  # type: ignore[arg-type]
    for _ in range(2):
        await asyncio.gather(*[account.add(lock) for _ in range(20)])
    for thread in threads:
        await asyncio.to_thread(thread.result, 30)
    assert account.count == 80
    assert_no_keys_left(async_deployment.servers)


def test_sync_and_async_locks_share_their_wait_queue(engine_kind: str, valkeys: LocalNodes) -> None:
    """Threads and tasks share the queue."""
    urls = [node.url for node in valkeys]
    async_locks = [Lock(urls[0], NAME, engine=engine_kind), RedLock(urls, NAME, engine=engine_kind)]
    sync_locks = [
        redbolt.Lock(urls[0], NAME, engine=engine_kind),
        redbolt.RedLock(urls, NAME, engine=engine_kind),
    ]
    for one, other in zip(async_locks, sync_locks, strict=True):
        assert one._wait_queue is other._wait_queue
        assert one.waiting == "tracking"
