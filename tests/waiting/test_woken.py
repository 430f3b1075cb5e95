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
from redbolt._engine import event_loop
from redbolt._redis.commands import QUEUE_JOIN
from redbolt._waiting.wait_loop import WaitLoop
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually
from tests.support.requests import InBackground
from tests.support.tasks import AnyLock, AnyThreadLock, Cut, Tasks, in_tasks
from tests.support.waiters import nothing_left, token_on
from tests.support.waiting import LOCK_TYPES, let_go

SOON = 2.0 * SLACK
"""Seconds: much longer than a notification takes, and much shorter than any lease or pause here."""
LEASE = 60.0


async def take_and_release(lock: AnyLock, **arguments: Any) -> bool:
    if not await lock.acquire(**arguments):
        return False
    await lock.release()
    return True


@contextmanager
def cancelled_when_granted(victim, engine):
    """Cancel a task in the loop iteration in which an attempt of it is granted, before it sees the reply."""
    hit = []

    def strike(done):
        if done.result():
            hit.append(True)
            victim.cancel()

    def watch(sender):
        attempt = sender.attempt

        def watched(*arguments):
            future = attempt(*arguments)
            if not hit and arguments[3].command is not QUEUE_JOIN and asyncio.current_task() is victim:
                future.add_done_callback(strike)  # runs before the task's own callback
            return future

        return mock.patch.object(sender, "attempt", watched)

    with watch(event_loop.loop_engine(engine)):
        yield hit


@pytest.mark.parametrize("line", [False, True], ids=["each for itself", "in line"])
@in_tasks
async def test_a_waiter_is_cancelled_as_the_lock_becomes_its(
    for_tasks: Tasks, line: bool, loop_kind: str
) -> None:
    for_tasks.take()
    waiting: list[Task[bool]] = []
    for _ in range(4):
        looks, lock = for_tasks.looks(), for_tasks.lock(timeout=LEASE, local_queue=line)
        waiting.append(asyncio.create_task(take_and_release(lock)))
        await (for_tasks.hears(looks) if not line or len(waiting) == 1 else asyncio.sleep(0))
    with cancelled_when_granted(waiting[0], lock._lock_engine) as hit:
        for_tasks.free()
        _, late = await asyncio.wait(waiting, timeout=SOON)
    for task in late:
        task.cancel()
    await asyncio.gather(*late, return_exceptions=True)
    assert hit == [True]
    assert waiting[0].cancelled()
    assert not late
    assert all(task.result() for task in waiting[1:])
    nothing_left(for_tasks.servers)


@pytest.mark.timing
@pytest.mark.parametrize("lock_type", LOCK_TYPES)
@in_tasks
async def test_a_try_that_was_answered_too_late(
    engine_kind: str, valkeys: LocalNodes, lock_type: str, loop_kind: str
) -> None:
    """It acquires the lock after its time limit, and another waiter is refused before the undo."""
    with Cut(lock_type, engine_kind, list(valkeys)) as for_tasks:
        for_tasks.take()
        hasty = for_tasks.lock(timeout=LEASE, local_queue=False, node_timeout=0.2 * SLACK)
        patient = for_tasks.lock(timeout=LEASE, local_queue=False, node_timeout=10 * SLACK)
        tasks = []
        for lock, wait in ((hasty, 0.6 * SLACK), (patient, None)):
            looks = for_tasks.looks()
            tasks.append(asyncio.create_task(take_and_release(lock, blocking_timeout=wait)))
            await for_tasks.hears(looks)
        for_tasks.hold("up")
        for_tasks.free()
        with suppress(redbolt.NodesUnavailable):
            assert not await tasks[0]
        for_tasks.heal()
        async with asyncio.timeout(SOON):
            assert await tasks[1]
        nothing_left(for_tasks.servers)


@pytest.fixture(params=[0, 4], ids=["alone", "another thread reads"])
def taken(request: pytest.FixtureRequest, for_tasks: Tasks) -> Iterator[Tasks]:
    """A place whose lock another client holds. So many threads wait there for locks with other names."""
    names = [f"other {number}" for number in range(request.param)]
    others = []
    for name in names:
        for_tasks.take(name=name)
        lock = for_tasks.thread_lock(name)
        others.append(InBackground(lambda lock=lock: lock.acquire() and lock.release()))  # type: ignore[misc]
        eventually(lambda lock=lock: lock._wait_queue.waiters and lock._wait_queue.waiters[0].listener)  # type: ignore[misc]
    for_tasks.take()
    yield for_tasks
    for name in names:
        for_tasks.free(name)
    for one in others:
        one.result()


@pytest.mark.parametrize("line", [False, True], ids=["each for itself", "in line"])
def test_a_thread_is_interrupted_as_the_lock_becomes_its(
    taken: Tasks, line: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin, victims = WaitLoop.__init__, []

    def begin_interrupted(turn, engine, queue, waiter, terms):
        def interrupt(votes):
            if threading.current_thread() in victims:
                victims.clear()
                raise KeyboardInterrupt
            terms.granted(votes)

        begin(turn, engine, queue, waiter, terms._replace(granted=interrupt))

    monkeypatch.setattr(WaitLoop, "__init__", begin_interrupted)

    def work(lock: AnyThreadLock) -> bool:
        if lock.acquire():
            let_go(lock)
        return True

    waiting = []
    for number in range(4):
        looks = taken.looks()
        lock = taken.thread_lock(timeout=LEASE, local_queue=line)
        waiting.append(InBackground(lambda lock=lock: work(lock)))  # type: ignore[misc]
        if number == 0 or not line:
            eventually(lambda looks=looks: taken.looks() > looks, what="it listens")  # type: ignore[misc]
    victims += waiting if not line else waiting[:1]
    freed = taken.free()
    ends = []
    for one in waiting:
        try:
            ends.append(one.result())
        except KeyboardInterrupt:
            ends.append(False)
    assert sorted(ends) == [False, True, True, True]
    assert time.monotonic() - freed < SOON
    eventually(lambda: not any(map(token_on, taken.servers)), what="the lock is free")
