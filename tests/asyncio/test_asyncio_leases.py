"""Leases of tasks: renewed while the task lives, reported when they are lost, and handed over to other tasks.

The agent works the same way for threads and tasks, and is tested with the threads.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import threading
from asyncio import CancelledError
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from redbolt import Lease, LockError, LockLost, LockNotOwned, LockTimeout
from redbolt.asyncio import Lock, Lost
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, raw
from tests.support.event_loops import soon, turns
from tests.support.renewing import age, is_young
from tests.support.requests import InBackground
from tests.support.tasks import AnyLock, Cut, Hand, Tasks, in_tasks, lease_of, otherwise, refused
from tests.support.waiters import nothing_left, token_on
from tests.support.waiting import NAME

GONE = "its token is gone from the servers"
UNANSWERED = "no quorum of nodes answered a renewal in time"
HELD_TOO_LONG = "it was held for as long as max_hold permits"
RAN_OUT = "it ran out"
DUE = 10.1
"""Seconds after which a lease of 30 seconds is renewed."""
END = 30 * 0.99 - 0.002
"""When the validity of a lease of 30 seconds ends."""

Clock = Callable[[float], None]


@pytest.fixture
def cut(engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    with Cut("RedLock", engine_kind, list(valkeys)) as made:
        yield made


def renewals(lease: Lease) -> int:
    """How often a lease was renewed."""
    assert lease.renewal is not None
    return lease.renewal.renewed


async def renewed(lease: Lease, times: int) -> None:
    """Wait until a lease was renewed so often."""
    await soon(lambda: renewals(lease) >= times, what=f"renewal number {times}")
    await soon(lambda: lease.renewal is None or not lease.renewal.busy)


class Witness:
    """A lock that is renewed, and is due after those that were acquired before it."""

    def __init__(self, deployment: Tasks) -> None:
        self.lock = deployment.lock("witness", timeout=None)
        self.lease: Lease

    async def __aenter__(self) -> Witness:
        assert await self.lock.acquire()
        self.lease = lease_of(self.lock)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.lock.release()

    async def sees_a_renewal(self, clock: Clock) -> None:
        """Move the clock to the next renewal, and wait for it."""
        seen = renewals(self.lease)
        clock(DUE)
        await renewed(self.lease, seen + 1)


def delete(deployment: Tasks) -> None:
    """Delete the key on all servers."""
    for server in deployment.servers:
        raw(server, "DEL", NAME)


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


async def _ends(deployment: Tasks, clock: Clock, lease: Lease) -> None:
    """Check that a lease is not renewed any more."""
    before = renewals(lease)
    age(deployment)
    async with Witness(deployment) as witness:
        await witness.sees_a_renewal(clock)
        await witness.sees_a_renewal(clock)
    assert renewals(lease) == before
    assert all(raw(server, "PTTL", NAME) <= 12_000 for server in deployment.servers)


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
    delete(deployment)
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
    delete(deployment)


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


class Told:
    """Records the calls of ``on_lost``, and their threads."""

    def __init__(self) -> None:
        self.calls: list[tuple[Lease, str]] = []
        self.threads: list[int] = []

    def note(self, lease: Lease, reason: str) -> None:
        asyncio.get_running_loop()
        self.threads.append(threading.get_ident())
        self.calls.append((lease, reason))

    async def note_later(self, lease: Lease, reason: str) -> None:
        assert asyncio.current_task() is not None
        await asyncio.sleep(0)
        self.note(lease, reason)

    async def once(self) -> tuple[Lease, str]:
        """Wait for the call, and check that it is the only one."""
        await soon(lambda: self.calls, what="on_lost is called")
        await asyncio.sleep(0.02)
        assert len(self.calls) == 1
        assert self.threads == [threading.get_ident()]
        return self.calls[0]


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
        delete(deployment)
        clock(DUE)
    else:
        clock(30)
    assert await told.once() == (lease, GONE if way == "deleted" else RAN_OUT)
    assert not lock.held
    delete(deployment)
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
    delete(plain)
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


# ---- handing over a lease ----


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
    with pytest.raises(ValueError, match="is not one of lock"):
        deployment.lock("other").adopt(lease)
    lock.adopt(lease)
    with pytest.raises(LockError, match="was not handed over"):
        await otherwise(lambda: _adopt(other, lease))
    lease.hand_over()
    delete(deployment)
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
    delete(plain)
    lease = await otherwise(lambda: handed(theirs))
    with pytest.raises(LockError, match="is held by this caller already"):
        mine.adopt(lease)


@in_tasks
async def test_a_loss_is_reported_to_the_lock_that_adopted_the_lease(deployment: Tasks, clock: Clock) -> None:
    first, second = Told(), Told()
    lease = await otherwise(lambda: handed(deployment.lock(timeout=None, on_lost=first.note)))
    lock = deployment.lock(timeout=None, on_lost=second.note)
    lock.adopt(lease)
    delete(deployment)
    clock(DUE)
    assert await second.once() == (lease, GONE)
    assert not first.calls


# ---- guards ----


def this_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


async def no_cancel_is_left() -> None:
    """Check that no cancellation of this task is left."""
    assert this_task().cancelling() == 0
    for _ in range(3):
        await asyncio.sleep(0)


async def for_ever() -> None:
    await asyncio.get_running_loop().create_future()


@in_tasks
async def test_a_guard_acquires_and_releases_the_lock(deployment: Tasks, loop_kind: str) -> None:
    for timeout in (None, 30):
        lock = deployment.lock(timeout=timeout)
        async with lock.guard() as lease:
            assert lease is lock.lease
            assert lock.held
            assert await refused(lock)
        assert lock.lease is None
        nothing_left(deployment.servers)
        with pytest.raises(ZeroDivisionError):
            async with lock.guard():
                1 / 0
        nothing_left(deployment.servers)
    await no_cancel_is_left()


@in_tasks
async def test_a_guard_of_what_is_held(deployment: Tasks) -> None:
    lock = deployment.lock()
    async with lock:
        async with lock.guard() as lease:
            assert lease is lock.lease
            assert lock.held
            assert any(task.get_name() == "redbolt-guard" for task in asyncio.all_tasks())
        await turns()
        assert not any(task.get_name() == "redbolt-guard" for task in asyncio.all_tasks())
        assert lock.held
        assert await lock.owned()
        with pytest.raises(ZeroDivisionError):
            async with lock.guard():
                1 / 0
        assert lock.held
    nothing_left(deployment.servers)


@in_tasks
async def test_a_guard_that_cannot_begin(plain: Tasks, clock: Clock) -> None:
    lock = plain.lock(blocking=False)
    plain.take()
    with pytest.raises(LockTimeout, match="somebody else holds it"):
        async with lock.guard():
            raise AssertionError("the lock is taken")
    plain.free()
    guard = lock.guard()
    async with guard:
        with pytest.raises(RuntimeError, match="used once"):
            async with guard:
                raise AssertionError("it is in use")
    with pytest.raises(RuntimeError, match="used once"):
        async with guard:
            raise AssertionError("it was in use")
    await lock.acquire()
    clock(11)
    with pytest.raises(LockLost, match=RAN_OUT):
        async with lock.guard():
            raise AssertionError("it is lost")
    await no_cancel_is_left()


WAYS = {"deleted": GONE, "ran out": RAN_OUT}


async def lose(deployment: Tasks, way: str, clock: Clock) -> None:
    """Make a lease be lost: its key is deleted, or it runs out."""
    await turns()
    if way == "deleted":
        delete(deployment)
        clock(DUE)
    else:
        clock(30)


def timeout_for(way: str) -> float | None:
    return None if way == "deleted" else 30


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@pytest.mark.parametrize("way", WAYS)
@in_tasks
async def test_the_body_is_cancelled_when_the_lease_is_lost(
    deployment: Tasks, clock: Clock, way: str, held: bool, loop_kind: str
) -> None:
    lock = deployment.lock(timeout=timeout_for(way))
    if held:
        await lock.acquire()
    seen: list[str] = []
    with pytest.raises(LockLost, match=f"was lost while its block ran: {WAYS[way]}") as caught:
        async with lock.guard():
            losing = asyncio.create_task(lose(deployment, way, clock))
            try:
                await for_ever()
            except CancelledError:
                seen.append("cancelled")
                raise
    assert isinstance(caught.value.__cause__, CancelledError)
    assert caught.value.lock_name == NAME
    assert seen == ["cancelled"]
    await no_cancel_is_left()
    await losing
    if held:
        delete(deployment)
        with pytest.raises(LockLost):
            await lock.release()
    assert lock.lease is None
    nothing_left(deployment.servers)


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@pytest.mark.parametrize("does", ["returns", "raises"])
@in_tasks
async def test_a_guard_reports_the_loss_if_its_body_swallows_the_cancellation(
    plain: Tasks, clock: Clock, does: str, held: bool, loop_kind: str
) -> None:
    lock = plain.lock(timeout=None)
    if held:
        await lock.acquire()
    with pytest.raises(LockLost if does == "returns" else KeyError) as caught:
        async with lock.guard():
            losing = asyncio.create_task(lose(plain, "deleted", clock))
            try:
                await for_ever()
            except CancelledError:
                if does == "raises":
                    raise KeyError("the body's own") from None
            await asyncio.sleep(0)  # it may go on as long as it likes
    if does == "returns":
        assert GONE in str(caught.value)
    elif not held:
        assert "was lost" in caught.value.__notes__[0]
    await no_cancel_is_left()
    await losing


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@in_tasks
async def test_a_lease_that_is_lost_in_the_last_moment(deployment: Tasks, clock: Clock, held: bool) -> None:
    """The body ends before it can be cancelled."""
    lock = deployment.lock(timeout=30)
    if held:
        await lock.acquire()
    with pytest.raises(LockLost, match=f"was lost while its block ran: {RAN_OUT}"):
        async with lock.guard():
            await asyncio.sleep(0)
            clock(30)
    await no_cancel_is_left()
    delete(deployment)


@in_tasks
async def test_a_lease_that_is_extended_is_not_lost(deployment: Tasks, clock: Clock) -> None:
    async with deployment.lock(timeout=10).guard(), Witness(deployment):
        pass
    lock = deployment.lock(timeout=10)
    async with lock.guard():
        await lock.extend(30, replace_ttl=True)
        clock(12)
        await asyncio.sleep(0.02)
        assert lock.held
    await no_cancel_is_left()


@in_tasks
async def test_a_guard_without_its_servers(cut: Cut, clock: Clock) -> None:
    """The error names the cause. The guard does not wait for a release that cannot be confirmed."""
    lock = cut.lock(timeout=None)

    async def strike(lease: Lease) -> None:
        cut.cut()
        clock(DUE)
        await soon(lambda: lease.renewal is not None and lease.renewal.failed)
        clock(END - 1.5 - DUE)

    with pytest.raises(LockLost, match=UNANSWERED):
        async with lock.guard() as lease:
            striking = asyncio.create_task(strike(lease))
            await for_ever()
    await striking
    await no_cancel_is_left()
    cut.heal()


# ---- guards, and cancellations by others ----


@in_tasks
async def test_a_cancellation_by_others_is_left_alone(deployment: Tasks, loop_kind: str) -> None:
    lock = deployment.lock(timeout=None)

    async def work() -> None:
        async with lock.guard():
            inside.set()
            await for_ever()

    inside = asyncio.Event()
    task = asyncio.create_task(work())
    await inside.wait()
    task.cancel()
    with pytest.raises(CancelledError):
        await task
    assert task.cancelled()
    assert task.cancelling() == 1
    nothing_left(deployment.servers)


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@in_tasks
async def test_a_cancellation_by_others_wins(plain: Tasks, clock: Clock, held: bool, loop_kind: str) -> None:
    """A cancellation that comes before the end of the block takes precedence over the loss."""
    lock = plain.lock(timeout=30)
    came: set[str] = set()

    async def work(order: list[str], inside: asyncio.Event) -> None:
        if held:
            await lock.acquire()
        try:
            async with lock.guard():
                inside.set()
                await for_ever()
        except LockLost:
            order.append("lost")
            await for_ever()
        except CancelledError:
            order.append("cancelled")
            raise

    for after in range(12):
        order: list[str] = []
        inside = asyncio.Event()
        task = asyncio.create_task(work(order, inside))
        await inside.wait()
        await turns()
        clock(30)
        await turns(after)
        if after == 11:
            await soon(lambda order=order: order)  # type: ignore[misc]
        before = order[:]
        task.cancel()
        with pytest.raises(CancelledError):
            await task
        assert task.cancelled()
        assert task.cancelling() == 1
        assert order == (before or ["cancelled"]), f"after {after} turns"
        came.update(order)
        delete(plain)
    assert came == {"lost", "cancelled"}


@pytest.mark.parametrize("first", ["guard", "others"])
@in_tasks
async def test_both_cancel_in_the_same_turn(plain: Tasks, clock: Clock, first: str, loop_kind: str) -> None:
    lock = plain.lock(timeout=30)
    guard = lock.guard()
    struck: list[bool] = []

    async def work() -> None:
        async with guard:
            inside.set()
            await for_ever()

    def both(watcher: asyncio.Task[bool]) -> None:
        if first == "others":
            task.cancel()
        strike(watcher)
        if first == "guard":
            task.cancel()
        struck.append(guard._was_cancelled)

    inside = asyncio.Event()
    task = asyncio.create_task(work())
    await inside.wait()
    strike = guard._cancel_block
    watcher = guard._watcher
    assert watcher is not None
    watcher.remove_done_callback(strike)
    watcher.add_done_callback(both)
    clock(30)
    with pytest.raises(CancelledError):
        await task
    assert struck == [True]
    assert task.cancelled()
    assert task.cancelling() == 1, "that of the others; its own is taken back"
    nothing_left(plain.servers)


@pytest.mark.parametrize("lost", ["outer", "inner", "both"])
@in_tasks
async def test_guards_of_two_locks(plain: Tasks, clock: Clock, lost: str, loop_kind: str) -> None:
    outer, inner = plain.lock("outer", timeout=None), plain.lock("inner", timeout=None)

    async def strike() -> None:
        await turns()
        for name in ("outer", "inner"):
            if lost in (name, "both"):
                raw(plain.servers[0], "DEL", name)
        clock(DUE)

    striking: asyncio.Task[None] | None = None
    with pytest.raises(LockLost, match=GONE) as caught:
        async with outer.guard(), inner.guard():
            striking = asyncio.create_task(strike())
            await for_ever()
    name = caught.value.lock_name
    assert name in ("outer", "inner") if lost == "both" else name == lost
    assert isinstance(caught.value.__cause__, CancelledError)
    await no_cancel_is_left()
    assert outer.lease is None
    assert not inner.held
    assert inner.lease is None or lost == "both"  # the other loss may have cancelled its release
    assert striking is not None
    await striking
    nothing_left(plain.servers)


@in_tasks
async def test_a_guard_around_a_group(plain: Tasks, clock: Clock, loop_kind: str) -> None:
    """All tasks of the group are cancelled."""
    lock, ended = plain.lock(timeout=None), []

    async def child() -> None:
        try:
            await for_ever()
        except CancelledError:
            ended.append("cancelled")
            raise

    with pytest.raises(LockLost, match=GONE):
        async with lock.guard(), asyncio.TaskGroup() as group:
            children = [group.create_task(child()) for _ in range(3)]
            losing = asyncio.create_task(lose(plain, "deleted", clock))
    assert ended == ["cancelled"] * 3
    assert all(one.cancelled() for one in children)
    await no_cancel_is_left()
    await losing


@in_tasks
async def test_a_guard_in_a_group(plain: Tasks, clock: Clock, loop_kind: str) -> None:
    """A loss in one task makes the group fail."""
    ended: list[str] = []

    async def work() -> None:
        async with plain.lock(timeout=None).guard():
            inside.set()
            await for_ever()

    async def sibling() -> None:
        try:
            await for_ever()
        except CancelledError:
            ended.append("cancelled")
            raise

    inside = asyncio.Event()
    with pytest.raises(ExceptionGroup) as caught:
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            group.create_task(sibling())
            await inside.wait()
            await lose(plain, "deleted", clock)
            await for_ever()
    (error,) = caught.value.exceptions
    assert isinstance(error, LockLost)
    assert ended == ["cancelled"]
    await no_cancel_is_left()
    with pytest.raises(ExceptionGroup) as caught:  # the guard lets the cancellation by the group pass
        async with asyncio.TaskGroup() as group:
            inside.clear()
            guarded = group.create_task(work())
            await inside.wait()
            raise KeyError
    assert [type(one) for one in caught.value.exceptions] == [KeyError]
    assert guarded.cancelled()
    nothing_left(plain.servers)


@pytest.mark.parametrize("ends", ["lost", "time", "both"])
@pytest.mark.parametrize("outside", [True, False], ids=["around", "inside"])
@in_tasks
async def test_a_guard_with_a_time_limit(
    plain: Tasks, clock: Clock, ends: str, outside: bool, loop_kind: str
) -> None:
    """The error is that of the one which has ended the block; if both have, that of the outer one."""
    lock = plain.lock(timeout=30)
    limit = asyncio.timeout(None)
    loop = asyncio.get_running_loop()

    async def strike() -> None:
        await turns()
        if ends != "lost":
            limit.reschedule(loop.time())
            await turns(2)  # so that both come before the task runs, or nearly
        if ends != "time":
            clock(30)

    async def body() -> None:
        asyncio.create_task(strike()).add_done_callback(lambda _: order.append("struck"))
        await for_ever()

    order: list[str] = []
    wanted: tuple[type[Exception], ...] = {
        "lost": (LockLost,), "time": (TimeoutError,), "both": (LockLost, TimeoutError),
    }[ends]  # fmt: skip
    with pytest.raises(wanted):
        if outside:
            async with limit, lock.guard():
                await body()
        else:
            async with lock.guard(), limit:
                await body()
    await soon(lambda: order)
    await no_cancel_is_left()
    delete(plain)


@in_tasks
async def test_a_lock_released_in_its_guard(plain: Tasks) -> None:
    """This is no loss. The end of the block reports that there is nothing to release."""
    lock = plain.lock(timeout=None)
    with pytest.raises(LockNotOwned) as caught:
        async with lock.guard():
            await lock.release()
            await asyncio.sleep(0.01)
    assert not isinstance(caught.value, LockLost)
    await no_cancel_is_left()
    nothing_left(plain.servers)


def test_a_guard_without_a_task(engine_kind: str, valkeys: LocalNodes) -> None:
    guard = Lock(valkeys[0].url, NAME, engine=engine_kind).guard()
    with pytest.raises(RuntimeError, match="belongs to a task"):
        guard.__aenter__().send(None)
