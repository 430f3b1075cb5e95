"""A task that is cancelled while it waits leaves nothing on the server, and is not served."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest

import redbolt.asyncio
from redbolt.local import LocalNode
from tests.support.clients import raw
from tests.support.event_loops import gone, soon
from tests.support.tasks import in_tasks

LOCK_TYPES = ["ReadLock", "WriteLock", "FairLock", "FencedLock", "Semaphore", "MultiLock"]


def make(lock_type: str, url: str, engine_kind: str) -> Any:
    r = redbolt.asyncio.connect(url, engine=engine_kind, node_timeout=2)
    if lock_type in ("ReadLock", "WriteLock"):
        both = r.read_write_lock("name", 10)
        return both.read if lock_type == "ReadLock" else both.write
    if lock_type == "MultiLock":
        return r.multi_lock("a", "b", "c", timeout=10)
    if lock_type == "Semaphore":
        return r.semaphore("name", 1, 10)
    return r.fair_lock("name", 10) if lock_type == "FairLock" else r.fenced_lock("name", 10)


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
@in_tasks
async def test_it_leaves_nothing(engine_kind: str, valkey: LocalNode, lock_type: str) -> None:
    holder = make("WriteLock" if lock_type == "ReadLock" else lock_type, valkey.url, engine_kind)
    await holder.acquire()
    before = sorted(raw(valkey, "KEYS", "*"))

    async def wait() -> None:  # what this task called itself, it would also hold
        await make(lock_type, valkey.url, engine_kind).acquire()

    for pause in (0.0, 0.001, 0.003, 0.01, 0.05):
        waiting = asyncio.create_task(wait())
        await asyncio.sleep(pause)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
    await soon(lambda: sorted(raw(valkey, "KEYS", "*")) == before)
    await holder.release()
    other = make(lock_type, valkey.url, engine_kind)
    assert await other.acquire(blocking_timeout=5)
    await other.release()
    if lock_type not in ("FencedLock", "Semaphore"):
        await gone([valkey])


async def cancelled(task: asyncio.Task[Any], turns: int) -> Any:
    """Cancel a task after some turns of the event loop. Returns its result if it was faster, else None."""
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    with suppress(asyncio.CancelledError):
        return await task


@pytest.mark.slow
@pytest.mark.parametrize("names", ["abc", "abcdefgh"])
@in_tasks
async def test_a_multi_lock_whose_release_is_cancelled_is_free(
    engine_kind: str, valkey: LocalNode, names: str
) -> None:
    """At whatever moment: with more than six names, each lock is released by itself."""
    r = redbolt.asyncio.connect(valkey.url, engine=engine_kind, node_timeout=2)

    async def hold() -> None:
        async with r.multi_lock(*names, timeout=60):
            held.set()
            await ending.wait()

    for turns in range(12):
        held, ending = asyncio.Event(), asyncio.Event()
        holding = asyncio.create_task(hold())
        await held.wait()
        ending.set()
        await cancelled(holding, turns)
        await gone([valkey])


@pytest.mark.slow
@in_tasks
async def test_a_multi_lock_that_is_cancelled_twice_leaves_nothing(
    engine_kind: str, valkey: LocalNode
) -> None:
    """The second time while it releases what it has."""
    r = redbolt.asyncio.connect(valkey.url, engine=engine_kind, node_timeout=2)
    taken = r.lock("e", 60)
    await taken.acquire()
    for turns in range(12):
        waiting = asyncio.create_task(r.multi_lock(*"abcde", timeout=60).acquire())
        await soon(lambda: len(raw(valkey, "KEYS", "*")) == 5)
        waiting.cancel()
        await cancelled(waiting, turns)
        await soon(lambda: raw(valkey, "KEYS", "*") == [b"e"])
    await taken.release()


@in_tasks
async def test_a_plain_semaphore_gets_its_permits_back(engine_kind: str, valkey: LocalNode) -> None:
    """Also if the server has just granted them."""
    sem = redbolt.asyncio.PlainSemaphore(valkey.url, "name", engine=engine_kind, node_timeout=2)
    await sem.set_permits(50)
    for turns in range(60):
        if await cancelled(asyncio.create_task(sem.acquire(2)), turns % 6):
            await sem.release(2)
    await soon(lambda: raw(valkey, "GET", "name") == b"50")
    await soon(lambda: raw(valkey, "KEYS", "*") == [b"name"])
