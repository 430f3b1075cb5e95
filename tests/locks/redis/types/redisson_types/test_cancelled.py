"""A task that is cancelled while it waits leaves no keys on the server, and does not get the lock."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

import redbolt.asyncio
from redbolt.local import LocalNode
from tests.support.clients import raw
from tests.support.event_loops import eventually_async, wait_until_keys_gone
from tests.support.tasks import in_tasks

LOCK_TYPES = ["ReadLock", "WriteLock", "FairLock", "FencedLock", "Semaphore", "MultiLock"]


def make_lock(lock_type: str, url: str, engine_kind: str) -> Any:
    r = redbolt.asyncio.connect(url, engine=engine_kind, node_timeout=2)
    if lock_type in ("ReadLock", "WriteLock"):
        read_write = r.read_write_lock("name", 10)
        return read_write.read if lock_type == "ReadLock" else read_write.write
    if lock_type == "MultiLock":
        return r.multi_lock("a", "b", "c", timeout=10)
    if lock_type == "Semaphore":
        return r.semaphore("name", 1, 10)
    return r.fair_lock("name", 10) if lock_type == "FairLock" else r.fenced_lock("name", 10)


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
@in_tasks
async def test_cancelled_waiter_leaves_no_keys_on_the_server(
    engine_kind: str, valkey: LocalNode, lock_type: str
) -> None:
    holder = make_lock("WriteLock" if lock_type == "ReadLock" else lock_type, valkey.url, engine_kind)
    await holder.acquire()
    before = sorted(raw(valkey, "KEYS", "*"))

    async def wait() -> None:  # the task that calls acquire() becomes the holder
        await make_lock(lock_type, valkey.url, engine_kind).acquire()

    for delay in (0.0, 0.001, 0.003, 0.01, 0.05):
        waiting = asyncio.create_task(wait())
        await asyncio.sleep(delay)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    await eventually_async(lambda: sorted(raw(valkey, "KEYS", "*")) == before)
    await holder.release()
    other = make_lock(lock_type, valkey.url, engine_kind)
    assert await other.acquire(blocking_timeout=5)
    await other.release()
    if lock_type not in ("FencedLock", "Semaphore"):
        await wait_until_keys_gone([valkey])


async def cancel_after(task: asyncio.Task[Any], iterations: int) -> Any:
    """Cancel a task after some event loop iterations. Return its result if it finished first, else None."""
    for _ in range(iterations):
        await asyncio.sleep(0)
    task.cancel()
    with suppress(asyncio.CancelledError):
        return await task


@pytest.mark.slow
@pytest.mark.parametrize("names", ["abc", "abcdefgh"])
@in_tasks
async def test_cancelled_multi_lock_release_still_frees_all_members(
    engine_kind: str, valkey: LocalNode, names: str
) -> None:
    """The task is cancelled at each step of the release. With more than six names, each member is released
    separately.
    """
    r = redbolt.asyncio.connect(valkey.url, engine=engine_kind, node_timeout=2)

    async def hold() -> None:
        async with r.multi_lock(*names, timeout=60):
            held.set()
            await ending.wait()

    for iterations in range(12):
        held, ending = asyncio.Event(), asyncio.Event()
        holding = asyncio.create_task(hold())
        await held.wait()
        ending.set()
        await cancel_after(holding, iterations)
        await wait_until_keys_gone([valkey])


@pytest.mark.slow
@in_tasks
async def test_multi_lock_acquire_cancelled_twice_leaves_no_keys(engine_kind: str, valkey: LocalNode) -> None:
    """The second cancellation comes while the task releases the members that it has acquired."""
    r = redbolt.asyncio.connect(valkey.url, engine=engine_kind, node_timeout=2)
    held_lock = r.lock("e", 60)
    await held_lock.acquire()
    for iterations in range(12):
        waiting = asyncio.create_task(r.multi_lock(*"abcde", timeout=60).acquire())
        await eventually_async(lambda: len(raw(valkey, "KEYS", "*")) == 5)
        waiting.cancel()
        await cancel_after(waiting, iterations)
        await eventually_async(lambda: raw(valkey, "KEYS", "*") == [b"e"])
    await held_lock.release()


@in_tasks
async def test_cancelled_plain_semaphore_acquire_leaks_no_permits(
    engine_kind: str, valkey: LocalNode
) -> None:
    """The permits are returned even if the server has just granted them."""
    sem = redbolt.asyncio.PlainSemaphore(valkey.url, "name", engine=engine_kind, node_timeout=2)
    await sem.set_permits(50)
    for iterations in range(60):
        if await cancel_after(asyncio.create_task(sem.acquire(2)), iterations % 6):
            await sem.release(2)
    await eventually_async(lambda: raw(valkey, "GET", "name") == b"50")
    await eventually_async(lambda: raw(valkey, "KEYS", "*") == [b"name"])
