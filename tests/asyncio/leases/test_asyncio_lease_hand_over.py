"""Handing over a lease to another task."""

from __future__ import annotations

import asyncio

import pytest

from redbolt import Lease, LockError, LockLost, LockNotOwned
from tests.asyncio.leases.helpers import DUE, GONE, Clock, Told, _ends, renewed
from tests.support.event_loops import soon, turns
from tests.support.requests import InBackground
from tests.support.tasks import AnyLock, Tasks, delete, in_tasks, lease_of, otherwise
from tests.support.waiters import nothing_left, token_on


async def handed(lock: AnyLock) -> Lease:
    """Acquire a lock in this task, and hand over its lease."""
    assert await lock.acquire()
    lease = lease_of(lock)
    assert lease.hand_over() is lease
    assert lock.lease is None
    assert lease.held
    with pytest.raises(LockNotOwned):
        await lock.release()
    with pytest.raises(LockNotOwned):
        lease.hand_over()
    return lease


@pytest.mark.parametrize("other", [True, False], ids=["another object", "the same object"])
@in_tasks
async def test_a_lease_goes_to_another_task(
    deployment: Tasks, clock: Clock, other: bool, loop_kind: str
) -> None:
    """The lease is renewed all the time, also after the first task has ended."""
    first = deployment.lock(timeout=None)
    lease = await otherwise(lambda: handed(first))
    await turns()
    clock(DUE)
    await renewed(lease, 1)
    lock = deployment.lock(timeout=None) if other else first
    lock.adopt(lease)
    assert lock.lease is lease
    assert lock.held
    clock(DUE)
    await renewed(lease, 2)
    assert await lock.owned()
    await lock.release()
    nothing_left(deployment.servers)


@in_tasks
async def test_a_lease_can_be_handed_over_to_a_thread_and_back(deployment: Tasks, clock: Clock) -> None:
    mine, theirs = deployment.lock(timeout=None), deployment.thread_lock(timeout=None)
    lease = await handed(mine)

    def work() -> Lease:
        theirs.adopt(lease)
        assert theirs.held
        assert theirs.owned()
        assert theirs.reacquire()
        return lease.hand_over()

    assert await asyncio.to_thread(work) is lease
    assert token_on(deployment.servers[0]) == lease.token
    mine.adopt(lease)
    clock(DUE)
    await renewed(lease, 1)
    await mine.release()
    nothing_left(deployment.servers)
    theirs_alone = deployment.thread_lock(timeout=30)

    def take() -> Lease:
        theirs_alone.acquire()
        held = theirs_alone.lease
        assert held is not None
        return held.hand_over()

    fixed = deployment.lock(timeout=30)
    fixed.adopt(InBackground(take).result())
    assert fixed.held
    await fixed.release()
    nothing_left(deployment.servers)


@in_tasks
async def test_an_adopted_lease_ends_with_the_task_that_has_adopted_it(
    deployment: Tasks, clock: Clock
) -> None:
    first = deployment.lock(timeout=None)
    lease = await handed(first)

    async def work() -> None:
        first.adopt(lease)

    task = asyncio.create_task(work())
    await task
    await turns()
    await _ends(deployment, clock, lease)


@in_tasks
async def test_a_lease_cannot_be_adopted(deployment: Tasks, clock: Clock) -> None:
    lock, other = deployment.lock(timeout=None), deployment.lock(timeout=None)
    await lock.acquire()
    lease = lease_of(lock)
    with pytest.raises(LockError, match="was not handed over"):
        other.adopt(lease)
    with pytest.raises(LockNotOwned, match="cannot hand over"):
        await otherwise(lambda: _hand_over(lease))
    lease.hand_over()
    with pytest.raises(ValueError, match="does not belong to lock"):
        deployment.lock("other").adopt(lease)
    lock.adopt(lease)
    with pytest.raises(LockError, match="was not handed over"):
        await otherwise(lambda: _adopt(other, lease))
    lease.hand_over()
    await delete(deployment)
    clock(DUE)
    await soon(lambda: lease.lost_reason)
    with pytest.raises(LockLost, match=GONE):
        other.adopt(lease)
    assert other.lease is None


async def _hand_over(lease: Lease) -> None:
    lease.hand_over()


async def _adopt(lock: AnyLock, lease: Lease) -> None:
    lock.adopt(lease)


@in_tasks
async def test_who_holds_the_lock_adopts_no_other_lease(plain: Tasks) -> None:
    """The other lease was acquired after the key of the first one was deleted."""
    mine, theirs = plain.lock(), plain.lock()
    await mine.acquire()
    await delete(plain)
    lease = await otherwise(lambda: handed(theirs))
    with pytest.raises(LockError, match="is held by this caller already"):
        mine.adopt(lease)


@in_tasks
async def test_a_loss_is_reported_to_the_lock_that_adopted_the_lease(deployment: Tasks, clock: Clock) -> None:
    first, second = Told(), Told()
    lease = await otherwise(lambda: handed(deployment.lock(timeout=None, on_lost=first.note)))
    lock = deployment.lock(timeout=None, on_lost=second.note)
    lock.adopt(lease)
    await delete(deployment)
    clock(DUE)
    assert await second.once() == (lease, GONE)
    assert not first.calls
