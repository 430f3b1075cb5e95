"""Closing connections in each state of a lock, and abandoned coroutines."""

from __future__ import annotations

import asyncio
import gc
import random
import threading
import time
import uuid
from collections.abc import Callable, Coroutine
from contextlib import closing
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt._locks.redis.waiting import outage
from redbolt._locks.redis.waiting import queue as queues
from tests.locks.redis.asyncio.loops.helpers import (
    NODE_TIMEOUT,
    assert_no_keys_left,
    connections,
    keys,
    make_lock,
    run,
    start_task,
)
from tests.support.clients import eventually, raw
from tests.support.deployments import stable_count
from tests.support.event_loops import eventually_async, new_loop
from tests.support.requests import InBackground

# ---- close ----


async def idle(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    async with make_lock(urls, engine_kind):
        pass
    return []


async def fresh(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    return []


async def trying(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    await idle(urls, engine_kind)
    return [await start_task(take_and_release(urls, engine_kind), random.randint(0, 4))]


async def releasing(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    lock = make_lock(urls, engine_kind)
    assert await lock.acquire()
    return [await start_task(lock.release(), random.randint(0, 4))]


async def extending(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    lock = make_lock(urls, engine_kind)
    assert await lock.acquire()

    extension = lock.extend(20)
    task = await start_task(extension, random.randint(0, 4))

    async def release_after_extend() -> None:
        try:
            await task
        finally:
            await released

    released = lock.release()
    return [asyncio.create_task(release_after_extend())]


async def waiting(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    for url in urls:
        raw(url, "SET", "name", "somebody else's", "PX", 60_000)
    tasks = [asyncio.create_task(take_and_release(urls, engine_kind)) for _ in range(2)]
    queue = make_lock(urls, engine_kind)._wait_queue
    await eventually_async(lambda: len(queue.waiters) == 2)
    await asyncio.sleep(random.choice((0, 0, 0.01)))
    return tasks


async def take_and_release(urls: list[str], engine_kind: str) -> None:
    async with make_lock(urls, engine_kind, sleep=0.02):
        pass


STATES = {each.__name__: each for each in (fresh, idle, trying, releasing, extending, waiting)}


async def _async_close() -> None:
    await redbolt.asyncio.close()


async def _sync_close() -> None:
    redbolt.close()


async def _close_in_thread() -> None:
    await asyncio.to_thread(redbolt.close)


async def _close_repeatedly() -> None:
    await redbolt.asyncio.close()
    redbolt.close()
    await redbolt.asyncio.close()


@pytest.mark.parametrize("close", [_async_close, _sync_close, _close_in_thread, _close_repeatedly])
@pytest.mark.parametrize("state", STATES)
def test_locks_keep_working_after_a_close_during_any_operation(
    engine_kind: str,
    loop_kind: str,
    urls: list[str],
    state: str,
    close: Callable[[], Coroutine[Any, Any, None]],
) -> None:
    """Calls in flight either fail or continue on new connections, and later calls work normally."""

    async def use() -> None:
        tasks = await STATES[state](urls, engine_kind)
        await close()
        for url in urls:
            if raw(url, "GET", "name") == b"somebody else's":
                raw(url, "DEL", "name")
        results = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), NODE_TIMEOUT)
        for result in results:
            known = (NodesUnavailable, ReleaseUnconfirmed, LockLost)
            assert result is None or isinstance(result, known), repr(result)
        await eventually_async(lambda: not keys(urls) or (state == "extending"), what="no key is left")
        for url in urls:
            raw(url, "DEL", "name")
        async with make_lock(urls, engine_kind):
            assert keys(urls) - {b"redbolt_queue:{name}"} == {b"name"}
        await eventually_async(lambda: not keys(urls), what="no key is left")

    before = set(queues._queues)
    for _ in range(3):
        run(use(), loop_kind)
    assert not [queue for queue in set(queues._queues) - before if queue.waiters]


@pytest.mark.parametrize("close", [_async_close, _sync_close, _close_in_thread])
def test_close_disconnects_command_and_notification_connections(
    engine_kind: str, loop_kind: str, urls: list[str], close: Callable[[], Coroutine[Any, Any, None]]
) -> None:
    """Closing ends both the loop's command connections and its notification connections."""

    async def use() -> None:
        async with make_lock(urls, engine_kind):
            waiter = asyncio.ensure_future(make_lock(urls, engine_kind).acquire())
            await eventually_async(lambda: connections(urls) > before + len(urls), what="the waiter listens")
            waiter.cancel()
            await asyncio.wait([waiter])
        await close()
        watchdog_connections = len(urls) // 2  # for undos on nodes that were slower than the quorum
        if len(urls) == 1 and close is _async_close:
            watchdog_connections = 1  # the async close leaves the watchdog's connection open
        await eventually_async(
            lambda: connections(urls) <= before + watchdog_connections, what="the connections are closed"
        )
        async with make_lock(urls, engine_kind):
            pass

    with redbolt.Lock(urls[0], "before", 10, engine=engine_kind):  # the watchdog has connections of its own
        pass
    redbolt.close()
    before = stable_count(lambda: connections(urls))
    run(use(), loop_kind)


def test_close_retires_connections_after_the_loop_has_moved_to_another_thread(engine_kind, loop_kind, valkey):
    urls = [valkey.url]
    lock = make_lock(urls, engine_kind)
    before = stable_count(lambda: connections(urls))

    with closing(new_loop(loop_kind)) as loop:
        InBackground(lambda: loop.run_until_complete(lock.locked())).result(NODE_TIMEOUT)
        assert connections(urls) > before

        loop.run_until_complete(redbolt.asyncio.close())
        eventually(lambda: connections(urls) <= before, NODE_TIMEOUT, "the connections are closed")


@pytest.mark.heavy
def test_loops_in_other_threads_keep_locking_through_repeated_closes(
    engine_kind: str, loop_kind: str, urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a slow machine, the closes cut every attempt short for over a second, which is logged as an outage.
    monkeypatch.setattr(outage, "_MIN_LOGGED_OUTAGE_NS", 60_000_000_000)
    stop = threading.Event()
    problems: list[BaseException] = []
    name = uuid.uuid4().hex  # a unique name, so that no earlier test's outage is remembered for it
    counts = [0, 0, 0]

    async def work(number: int) -> None:
        while not stop.is_set():
            try:
                async with make_lock(
                    urls, engine_kind, f"{name} {number % 2}", sleep=0.01, raise_on_release_error=True
                ):
                    await asyncio.sleep(0)
                counts[number] += 1
            except NodesUnavailable, ReleaseUnconfirmed:
                pass
            except LockError as error:
                problems.append(error)

    threads = [InBackground(lambda number=number: run(work(number), loop_kind)) for number in range(3)]  # type: ignore[misc]
    for _ in range(15):
        time.sleep(0.02)
        redbolt.close()
    try:
        eventually(lambda: min(counts) > 0, 20, "each loop has had the lock")
    finally:
        stop.set()
    for thread in threads:
        thread.result(20)
    assert not problems
    assert_no_keys_left(urls)


# ---- abandoned coroutines ----


def test_a_call_that_is_never_awaited_has_no_effect(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    async def use() -> None:
        lock = make_lock(urls, engine_kind)
        lock.acquire().close()
        assert lock.lease is None
        assert not keys(urls)
        assert await lock.acquire()
        for call in (lock.release(), lock.extend(1), lock.reacquire(), lock.owned(), lock.locked()):
            call.close()
        assert lock.held
        await lock.release()

    run(use(), loop_kind)
    assert_no_keys_left(urls)


@pytest.mark.parametrize("steps", [1, 2, 3])
@pytest.mark.parametrize("how", ["closed", "dropped", "closed in another thread"])
def test_an_acquire_abandoned_before_its_reply_is_undone(
    engine_kind, loop_kind, slow_urls, urls, valkeys, how, steps
):
    async def use() -> None:
        async with make_lock(slow_urls, engine_kind, "before"):  # opens the connections
            pass
        lock = make_lock(slow_urls, engine_kind)
        for node in valkeys:  # pausing the servers guarantees that the acquire stays unanswered
            node.pause()
        call = lock.acquire()
        awaited = call.send(None)
        for _ in range(steps - 1):
            await asyncio.sleep(0)
        assert not awaited.done()
        if how == "closed":
            call.close()
        elif how == "dropped":
            del call, awaited
            gc.collect()
        else:
            await asyncio.to_thread(call.close)
        for node in valkeys:
            node.resume()
        assert lock.lease is None
        await asyncio.sleep(0.05)
        await eventually_async(lambda: not keys(urls), what="no key is left")
        async with lock:
            pass

    run(use(), loop_kind)
    assert_no_keys_left(urls)


@pytest.mark.parametrize("how", ["closed", "dropped"])
def test_an_abandoned_waiting_acquire_leaves_the_queue(
    engine_kind: str, loop_kind: str, urls: list[str], how: str
) -> None:
    async def use() -> None:
        lock, other = make_lock(urls, engine_kind), make_lock(urls, engine_kind)
        async with lock:
            # Without a timeout this raises LockError, because the task would wait for itself.
            call = other.acquire(blocking_timeout=NODE_TIMEOUT)
            awaited = call.send(None)
            deadline = time.monotonic() + NODE_TIMEOUT
            while not other._wait_queue.waiters:  # drives the call as a task would
                assert time.monotonic() < deadline
                await asyncio.wait([awaited], timeout=NODE_TIMEOUT)
                awaited._asyncio_future_blocking = False
                awaited = call.send(None)
            next_waiter = asyncio.create_task(take_and_release(urls, engine_kind))
            await eventually_async(lambda: len(other._wait_queue.waiters) == 2)
            if how == "closed":
                call.close()
            del call, awaited
            gc.collect()
            assert len(other._wait_queue.waiters) == 1
        await asyncio.wait_for(next_waiter, NODE_TIMEOUT)

    run(use(), loop_kind)
    assert_no_keys_left(urls)
