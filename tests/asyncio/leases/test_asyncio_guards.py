"""Guards, which cancel a task that loses its lease, also while others cancel it."""

from __future__ import annotations

import asyncio
from asyncio import CancelledError
from collections.abc import Iterator

import pytest

from redbolt import Lease, LockLost, LockNotOwned, LockTimeout
from redbolt.asyncio import Lock
from redbolt.local import LocalNodes
from tests.asyncio.leases.helpers import DUE, END, GONE, RAN_OUT, UNANSWERED, Clock
from tests.support.clients import raw
from tests.support.event_loops import soon, this_task, turns
from tests.support.tasks import Cut, Tasks, all_answered, delete, in_tasks
from tests.support.waiters import nothing_left
from tests.support.waiting import NAME


@pytest.fixture
def cut(engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    with Cut("RedLock", engine_kind, list(valkeys)) as made:
        yield made


# ---- guards ----


async def no_cancel_is_left() -> None:
    """Check that no cancellation of this task is left."""
    assert this_task().cancelling() == 0
    for _ in range(3):
        await asyncio.sleep(0)


async def for_ever() -> None:
    await asyncio.get_running_loop().create_future()


@in_tasks
async def test_a_guard_of_what_is_held(for_tasks: Tasks) -> None:
    lock = for_tasks.lock()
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
    nothing_left(for_tasks.servers)


@in_tasks
async def test_a_guard_that_cannot_begin(plain: Tasks, clock: Clock) -> None:
    lock = plain.lock(blocking=False)
    plain.take()
    with pytest.raises(LockTimeout, match="held by somebody else"):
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


async def lose(for_tasks: Tasks, way: str, clock: Clock) -> None:
    """Make a lease be lost: its key is deleted, or it runs out."""
    await turns()
    if way == "deleted":
        await delete(for_tasks)
        clock(DUE)
    else:
        clock(30)


def timeout_for(way: str) -> float | None:
    return None if way == "deleted" else 30


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@pytest.mark.parametrize("way", WAYS)
@in_tasks
async def test_the_body_is_cancelled_when_the_lease_is_lost(
    for_tasks: Tasks, clock: Clock, way: str, held: bool, loop_kind: str
) -> None:
    lock = for_tasks.lock(timeout=timeout_for(way))
    if held:
        await lock.acquire()
    seen: list[str] = []
    with pytest.raises(LockLost, match=f"was lost while its block ran: {WAYS[way]}") as caught:
        async with lock.guard():
            await all_answered(lock)
            losing = asyncio.create_task(lose(for_tasks, way, clock))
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
        await delete(for_tasks)
        with pytest.raises(LockLost):
            await lock.release()
    assert lock.lease is None
    nothing_left(for_tasks.servers)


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
async def test_a_lease_that_is_lost_in_the_last_moment(for_tasks: Tasks, clock: Clock, held: bool) -> None:
    """The body ends before it can be cancelled."""
    lock = for_tasks.lock(timeout=30)
    if held:
        await lock.acquire()
    with pytest.raises(LockLost, match=f"was lost while its block ran: {RAN_OUT}"):
        async with lock.guard():
            await asyncio.sleep(0)
            clock(30)
    await no_cancel_is_left()
    await delete(for_tasks)


@in_tasks
async def test_a_lease_that_is_extended_is_not_lost(for_tasks: Tasks, clock: Clock) -> None:
    async with for_tasks.lock(timeout=10).guard(), for_tasks.lock("other", timeout=None):
        pass
    lock = for_tasks.lock(timeout=10)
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
        await delete(plain)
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
    await delete(plain)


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
