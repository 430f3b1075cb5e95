"""Leases of tasks: renewed while the task lives, and reported when they are lost.

The agent works the same way for threads and tasks, and is tested with the threads.
"""

from __future__ import annotations

import asyncio
import gc
import logging

import pytest

from redbolt import Lease, LockLost
from redbolt.asyncio import Lost
from redbolt.local import LocalNodes
from tests.asyncio.leases.helpers import (
    DUE,
    END,
    GONE,
    RAN_OUT,
    UNANSWERED,
    Clock,
    Told,
    Witness,
    _ends,
    renewals,
    renewed,
)
from tests.support.clients import SLACK
from tests.support.event_loops import soon, turns
from tests.support.renewing import age, is_young
from tests.support.tasks import AnyLock, Cut, Hand, Tasks, delete, in_tasks, lease_of, otherwise, refused
from tests.support.waiters import nothing_left
from tests.support.waiting import NAME

HELD_TOO_LONG = "it was held for as long as max_hold permits"


# ---- renewal, and its end ----


@in_tasks
async def test_without_a_timeout_it_is_renewed(deployment: Tasks, clock: Clock, loop_kind: str) -> None:
    async with deployment.lock(timeout=None) as lock:
        lease = lease_of(lock)
        for number in (1, 2, 3):
            age(deployment)
            clock(8)
            assert renewals(lease) == number - 1
            clock(2.1)
            await renewed(lease, number)
            await soon(lambda: is_young(deployment))
            assert 29 - SLACK < lock.left() < 30
        assert await lock.owned()
        assert await refused(lock)
    nothing_left(deployment.servers)


@in_tasks
async def test_with_a_timeout_it_is_not(deployment: Tasks, clock: Clock) -> None:
    async with deployment.lock(timeout=30) as lock, Witness(deployment) as witness:
        assert lease_of(lock).renewal is None
        await witness.sees_a_renewal(clock)
        assert lock.left() < 20


@in_tasks
async def test_it_ends_with_the_release(deployment: Tasks, clock: Clock) -> None:
    lock = deployment.lock(timeout=None)
    await lock.acquire()
    lease = lease_of(lock)
    await lock.release()
    async with Witness(deployment) as witness:
        await witness.sees_a_renewal(clock)
    assert renewals(lease) == 0
    nothing_left(deployment.servers)


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
@pytest.mark.parametrize("owned", [True, False], ids=["of the task", "of all tasks"])
@in_tasks
async def test_it_ends_with_the_lock_object(
    engine_kind: str, lock_type: str, owned: bool, valkeys: LocalNodes, clock: Clock
) -> None:
    with Tasks(lock_type, engine_kind, list(valkeys)) as deployment:
        lock: AnyLock | None = deployment.lock(timeout=None, thread_local=owned)
        assert lock is not None
        await lock.acquire()
        lease = lease_of(lock)
        lock = None
        gc.collect()
        await _ends(deployment, clock, lease)


@pytest.mark.parametrize("keeps", [True, False], ids=["kept", "forgotten"])
@in_tasks
async def test_it_ends_with_the_task(deployment: Tasks, clock: Clock, keeps: bool, loop_kind: str) -> None:
    """Also if the finished task is still referenced. The lock object exists all the time."""
    lock, leases = deployment.lock(timeout=None), []

    async def work() -> None:
        await lock.acquire()
        leases.append(lease_of(lock))

    task: asyncio.Task[None] | None = asyncio.create_task(work())
    assert task is not None
    await task
    if not keeps:
        task = None
        gc.collect()
    await turns()
    await _ends(deployment, clock, leases[0])
    assert task is None or task.done()
    assert lock.lease is None


@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
@in_tasks
async def test_the_hold_of_all_tasks_outlives_the_one(
    engine_kind: str, lock_type: str, valkeys: LocalNodes, clock: Clock
) -> None:
    with Tasks(lock_type, engine_kind, list(valkeys)) as deployment:
        lock = deployment.lock(timeout=None, thread_local=False)
        await otherwise(lock.acquire)
        gc.collect()
        await turns()
        clock(DUE)
        await renewed(lease_of(lock), 1)
        assert lock.held
        await lock.release()
        nothing_left(deployment.servers)


@in_tasks
async def test_a_lease_that_was_handed_on_is_renewed_for_the_next_task(
    deployment: Tasks, clock: Clock
) -> None:
    """The renewal does not end with the first task."""
    first, second = Hand(deployment.lock(timeout=None)), Hand(deployment.lock(timeout=None))
    await first.inside()
    await second.in_line()
    await first.let_go()
    lease = await second.inside()
    await turns()
    clock(DUE)
    await renewed(lease, 1)
    assert lease.held
    await second.let_go()
    nothing_left(deployment.servers)


@in_tasks
async def test_it_is_held_for_so_long_at_most(deployment: Tasks, clock: Clock) -> None:
    told: list[str] = []
    lock = deployment.lock(
        timeout=12, renew=True, max_hold=24, on_lost=lambda lease, reason: told.append(reason)
    )
    await lock.acquire()
    lease = lease_of(lock)
    for number in (1, 2, 3):
        clock(5)
        await renewed(lease, number)
    assert 9 - SLACK < lock.left() < 9
    clock(7.2)
    assert await asyncio.wait_for(lock.lost.wait(), 5 * SLACK) is True
    await soon(lambda: told)
    assert told == [HELD_TOO_LONG]
    assert lock.lost.reason == HELD_TOO_LONG
    with pytest.raises(LockLost, match=HELD_TOO_LONG):
        await lock.release()


# ---- waiting for a loss ----


@in_tasks
async def test_a_loss_is_waited_for(deployment: Tasks, clock: Clock, loop_kind: str) -> None:
    """The task that holds the lock can wait, and so can others."""
    lock = deployment.lock(timeout=None)
    await lock.acquire()
    lost, until_ns = lock.lost, lease_of(lock).valid_until_ns
    assert isinstance(lost, Lost)
    assert not lost.is_set()
    assert lost.reason == ""
    waiting = [asyncio.create_task(one.wait()) for one in (lost, lock.lost, lease_of(lock).lost, lost)]
    await turns(5)
    await delete(deployment)
    assert not any(task.done() for task in waiting)
    clock(DUE)
    assert await asyncio.gather(*waiting) == [True] * 4
    assert lost.is_set()
    assert lost.reason == GONE
    assert until_ns
    assert await lost.wait() is True
    with pytest.raises(LockLost, match=GONE):
        await lock.release()
    assert await lost.wait(0) is True
    async with lock:
        assert lost.is_set(), "it is that of the first lease"
        assert not lock.lost.is_set()


@in_tasks
async def test_a_lease_that_runs_out_is_waited_for(deployment: Tasks, clock: Clock, loop_kind: str) -> None:
    """If the lease is extended meanwhile, it is lost later."""
    lock = deployment.lock(timeout=10)
    await lock.acquire()
    waiting = asyncio.create_task(lock.lost.wait())
    await turns(3)
    assert await lock.extend(20, replace_ttl=True)
    clock(11)
    await asyncio.sleep(0.02)
    assert not waiting.done()
    clock(9.5)
    assert await asyncio.wait_for(waiting, 5 * SLACK) is True
    assert lock.lost.reason == RAN_OUT
    await delete(deployment)


@pytest.mark.parametrize("timeout", [None, 30], ids=["renewed", "fixed"])
@in_tasks
async def test_a_release_ends_the_waiting(deployment: Tasks, timeout: float | None) -> None:
    lock = deployment.lock(timeout=timeout)
    await lock.acquire()
    lost = lock.lost
    waiting = [
        asyncio.create_task(each) for each in (lost.wait(), lost.wait(1000), lease_of(lock).lost.wait())
    ]
    await turns(3)
    await lock.release()
    assert await asyncio.wait_for(asyncio.gather(*waiting), 5 * SLACK) == [False] * 3
    assert await lost.wait() is False
    assert await lock.lost.wait() is False  # there is no lease
    nothing_left(deployment.servers)


@in_tasks
async def test_a_hand_off_ends_the_waiting(deployment: Tasks) -> None:
    """The next task gets another lease."""
    lock = deployment.lock(timeout=None)
    await lock.acquire()
    waiting = asyncio.create_task(lock.lost.wait())
    other = Hand(deployment.lock(timeout=None))
    await other.in_line()
    await lock.release()
    assert (await other.inside()).held
    assert await asyncio.wait_for(waiting, 5 * SLACK) is False
    await other.let_go()


@in_tasks
async def test_the_waiting_for_a_loss_has_a_limit(deployment: Tasks, clock: Clock) -> None:
    async with deployment.lock(timeout=None) as lock:
        assert await lock.lost.wait(0) is False
        assert await lock.lost.wait(0.01) is False
        waiting = asyncio.create_task(lock.lost.wait(5))
        await turns(3)
        assert not waiting.done()
        clock(5.1)
        assert await asyncio.wait_for(waiting, 5 * SLACK) is False
        assert lock.held


@in_tasks
async def test_a_loss_is_reported_while_the_servers_are_unreachable(cut: Cut, clock: Clock) -> None:
    """The loss is reported before the lease ends: another client may acquire the lock after that."""
    lock = cut.lock(timeout=None)
    await lock.acquire()
    lease = lease_of(lock)
    waiting = asyncio.create_task(lock.lost.wait())
    await turns(3)
    cut.cut()
    clock(DUE)
    await soon(lambda: lease.renewal is not None and lease.renewal.failed, what="a renewal has failed")
    clock(END - 1.5 - DUE)
    assert await asyncio.wait_for(waiting, 5 * SLACK) is True
    assert lease.lost_reason == UNANSWERED
    cut.heal()
    with pytest.raises(LockLost, match=UNANSWERED):
        await lock.release()


# ---- on_lost ----


@pytest.mark.parametrize("form", ["note", "note_later"], ids=["function", "coroutine function"])
@pytest.mark.parametrize("way", ["deleted", "ran out"])
@in_tasks
async def test_on_lost_is_called_once_in_the_event_loop(
    deployment: Tasks, clock: Clock, form: str, way: str, loop_kind: str
) -> None:
    told = Told()
    lock = deployment.lock(timeout=None if way == "deleted" else 30, on_lost=getattr(told, form))
    await lock.acquire()
    lease = lease_of(lock)
    if way == "deleted":
        await delete(deployment)
        clock(DUE)
    else:
        clock(30)
    assert await told.once() == (lease, GONE if way == "deleted" else RAN_OUT)
    assert not lock.held
    await delete(deployment)
    with pytest.raises(LockLost):
        await lock.release()
    async with lock:
        pass
    assert len(told.calls) == 1


@in_tasks
async def test_on_lost_is_not_called_for_a_released_lock(deployment: Tasks, clock: Clock) -> None:
    told = Told()
    lock = deployment.lock(timeout=None, on_lost=told.note)
    for _ in range(3):
        async with lock:
            pass
    async with Witness(deployment) as witness:
        await witness.sees_a_renewal(clock)
    assert not told.calls


@pytest.mark.parametrize("form", ["function", "coroutine function"])
@in_tasks
async def test_an_on_lost_that_fails_is_logged(
    plain: Tasks, clock: Clock, caplog: pytest.LogCaptureFixture, form: str, loop_kind: str
) -> None:
    """The exception does not reach the exception handler of the loop."""

    def fails(lease: Lease, reason: str) -> None:
        raise ZeroDivisionError(reason)

    async def fails_later(lease: Lease, reason: str) -> None:
        await asyncio.sleep(0)
        raise ZeroDivisionError(reason)

    lock = plain.lock(timeout=None, on_lost=fails if form == "function" else fails_later)
    await lock.acquire()
    await delete(plain)
    clock(DUE)
    await soon(lambda: [one for one in caplog.records if one.name == "redbolt"])
    await asyncio.sleep(0.02)
    (record,) = [one for one in caplog.records if one.name == "redbolt"]
    assert record.levelno == logging.ERROR
    assert record.getMessage() == f"on_lost of lock '{NAME}' has failed"
    assert record.exc_info is not None
    assert record.exc_info[0] is ZeroDivisionError
    with pytest.raises(LockLost):
        await lock.release()
