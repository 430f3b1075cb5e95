"""`guard()` cancels a task that loses its lease, and coexists with cancellations from elsewhere."""

from __future__ import annotations

import asyncio
from asyncio import CancelledError
from collections.abc import Iterator

import pytest

from redbolt import Lease, LockLost, LockNotOwned, LockTimeout
from redbolt.asyncio import Lock
from redbolt.local import LocalNodes
from tests.locks.redis.asyncio.leases.helpers import GONE, RAN_OUT, RENEWAL_DUE, UNANSWERED, VALIDITY, Clock
from tests.support.clients import raw
from tests.support.deployments import NAME
from tests.support.event_loops import eventually_async, run_loop_iterations, this_task
from tests.support.tasks import (
    AsyncDeployment,
    ProxiedAsyncDeployment,
    delete_lock_key,
    in_tasks,
    wait_for_all_nodes,
)
from tests.support.waiters import assert_no_keys_left


@pytest.fixture
def proxied(engine_kind: str, valkeys: LocalNodes) -> Iterator[ProxiedAsyncDeployment]:
    with ProxiedAsyncDeployment("RedLock", engine_kind, list(valkeys)) as made:
        yield made


# ---- guards ----


async def assert_no_pending_cancel() -> None:
    """Check that this task has no pending cancellation request."""
    assert this_task().cancelling() == 0
    for _ in range(3):
        await asyncio.sleep(0)


async def wait_forever() -> None:
    await asyncio.get_running_loop().create_future()


@in_tasks
async def test_guard_on_an_already_held_lock_leaves_it_held(async_deployment: AsyncDeployment) -> None:
    lock = async_deployment.lock()
    async with lock:
        async with lock.guard() as lease:
            assert lease is lock.lease
            assert lock.held
            assert any(task.get_name() == "redbolt-guard" for task in asyncio.all_tasks())
        await run_loop_iterations()
        assert not any(task.get_name() == "redbolt-guard" for task in asyncio.all_tasks())
        assert lock.held
        assert await lock.owned()
        with pytest.raises(ZeroDivisionError):
            async with lock.guard():
                1 / 0
        assert lock.held
    assert_no_keys_left(async_deployment.servers)


@in_tasks
async def test_guard_raises_on_entry_if_the_lock_is_taken_or_lost_or_the_guard_is_reused(
    plain_deployment: AsyncDeployment, clock: Clock
) -> None:
    lock = plain_deployment.lock(blocking=False)
    plain_deployment.take()
    with pytest.raises(LockTimeout, match="held by somebody else"):
        async with lock.guard():
            raise AssertionError("the guard was entered although another client holds the lock")
    plain_deployment.free()
    guard = lock.guard()
    async with guard:
        with pytest.raises(RuntimeError, match="used once"):
            async with guard:
                raise AssertionError("the guard was entered again inside its own block")
    with pytest.raises(RuntimeError, match="used once"):
        async with guard:
            raise AssertionError("the guard was entered again after its block had ended")
    await lock.acquire()
    clock(11)
    with pytest.raises(LockLost, match=RAN_OUT):
        async with lock.guard():
            raise AssertionError("the guard was entered although the lock is lost")
    await assert_no_pending_cancel()


LOSS_REASONS = {"deleted": GONE, "ran out": RAN_OUT}


async def lose_lease(async_deployment: AsyncDeployment, mode: str, clock: Clock) -> None:
    """Cause the loss of a lease, by deleting its key or letting it expire."""
    await run_loop_iterations()
    if mode == "deleted":
        await delete_lock_key(async_deployment)
        clock(RENEWAL_DUE)
    else:
        clock(30)


def timeout_for(mode: str) -> float | None:
    return None if mode == "deleted" else 30


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@pytest.mark.parametrize("mode", LOSS_REASONS)
@in_tasks
async def test_the_body_is_cancelled_when_the_lease_is_lost(
    async_deployment: AsyncDeployment, clock: Clock, mode: str, held: bool, loop_kind: str
) -> None:
    lock = async_deployment.lock(timeout=timeout_for(mode))
    if held:
        await lock.acquire()
    seen: list[str] = []
    with pytest.raises(LockLost, match=f"was lost while its block ran: {LOSS_REASONS[mode]}") as caught:
        async with lock.guard():
            await wait_for_all_nodes(lock)
            losing = asyncio.create_task(lose_lease(async_deployment, mode, clock))
            try:
                await wait_forever()
            except CancelledError:
                seen.append("cancelled")
                raise
    assert isinstance(caught.value.__cause__, CancelledError)
    assert caught.value.lock_name == NAME
    assert seen == ["cancelled"]
    await assert_no_pending_cancel()
    await losing
    if held:
        await delete_lock_key(async_deployment)
        with pytest.raises(LockLost):
            await lock.release()
    assert lock.lease is None
    assert_no_keys_left(async_deployment.servers)


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@pytest.mark.parametrize("body_outcome", ["returns", "raises"])
@in_tasks
async def test_a_guard_reports_the_loss_if_its_body_swallows_the_cancellation(
    plain_deployment: AsyncDeployment, clock: Clock, body_outcome: str, held: bool, loop_kind: str
) -> None:
    lock = plain_deployment.lock(timeout=None)
    if held:
        await lock.acquire()
    with pytest.raises(LockLost if body_outcome == "returns" else KeyError) as caught:
        async with lock.guard():
            losing = asyncio.create_task(lose_lease(plain_deployment, "deleted", clock))
            try:
                await wait_forever()
            except CancelledError:
                if body_outcome == "raises":
                    raise KeyError("the body's own") from None
            await asyncio.sleep(0)  # the body is not cancelled a second time
    if body_outcome == "returns":
        assert GONE in str(caught.value)
    elif not held:
        assert "was lost" in caught.value.__notes__[0]
    await assert_no_pending_cancel()
    await losing


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@in_tasks
async def test_guard_raises_lock_lost_if_the_lease_expires_just_before_the_block_ends(
    async_deployment: AsyncDeployment, clock: Clock, held: bool
) -> None:
    """The body ends before the guard can cancel it, so the loss is detected on exit."""
    lock = async_deployment.lock(timeout=30)
    if held:
        await lock.acquire()
    with pytest.raises(LockLost, match=f"was lost while its block ran: {RAN_OUT}"):
        async with lock.guard():
            await asyncio.sleep(0)
            clock(30)
    await assert_no_pending_cancel()
    await delete_lock_key(async_deployment)


@in_tasks
async def test_guard_does_not_cancel_after_the_lease_is_extended(
    async_deployment: AsyncDeployment, clock: Clock
) -> None:
    async with async_deployment.lock(timeout=10).guard(), async_deployment.lock("other", timeout=None):
        pass
    lock = async_deployment.lock(timeout=10)
    async with lock.guard():
        await lock.extend(30, replace_ttl=True)
        clock(12)
        await asyncio.sleep(0.02)
        assert lock.held
    await assert_no_pending_cancel()


@in_tasks
async def test_guard_raises_lock_lost_if_the_servers_become_unreachable(
    proxied: ProxiedAsyncDeployment, clock: Clock
) -> None:
    """The error names the cause. The guard does not wait for a release that cannot be confirmed."""
    lock = proxied.lock(timeout=None)

    async def cause_outage(lease: Lease) -> None:
        proxied.disconnect()
        clock(RENEWAL_DUE)
        await eventually_async(lambda: lease.renewal is not None and lease.renewal.failed)
        clock(VALIDITY - 1.5 - RENEWAL_DUE)

    with pytest.raises(LockLost, match=UNANSWERED):
        async with lock.guard() as lease:
            fault_task = asyncio.create_task(cause_outage(lease))
            await wait_forever()
    await fault_task
    await assert_no_pending_cancel()
    proxied.clear_faults()


# ---- guards and external cancellation ----


@pytest.mark.parametrize("held", [False, True], ids=["taken", "held before"])
@in_tasks
async def test_external_cancellation_takes_precedence_over_lock_lost(
    plain_deployment: AsyncDeployment, clock: Clock, held: bool, loop_kind: str
) -> None:
    """A cancellation that comes before the end of the block takes precedence over the loss."""
    lock = plain_deployment.lock(timeout=30)
    outcomes: set[str] = set()

    async def work(order: list[str], inside: asyncio.Event) -> None:
        if held:
            await lock.acquire()
        try:
            async with lock.guard():
                inside.set()
                await wait_forever()
        except LockLost:
            order.append("lost")
            await wait_forever()
        except CancelledError:
            order.append("cancelled")
            raise

    for after in range(12):
        order: list[str] = []
        inside = asyncio.Event()
        task = asyncio.create_task(work(order, inside))
        await inside.wait()
        await run_loop_iterations()
        clock(30)
        await run_loop_iterations(after)
        if after == 11:
            await eventually_async(lambda order=order: order)  # type: ignore[misc]
        before = order[:]
        task.cancel()
        with pytest.raises(CancelledError):
            await task
        assert task.cancelled()
        assert task.cancelling() == 1
        assert order == (before or ["cancelled"]), f"after {after} turns"
        outcomes.update(order)
        await delete_lock_key(plain_deployment)
    assert outcomes == {"lost", "cancelled"}


@pytest.mark.parametrize("first", ["guard", "others"])
@in_tasks
async def test_external_cancel_propagates_if_the_guard_cancels_in_the_same_iteration(
    plain_deployment: AsyncDeployment, clock: Clock, first: str, loop_kind: str
) -> None:
    lock = plain_deployment.lock(timeout=30)
    guard = lock.guard()
    guard_cancelled: list[bool] = []

    async def work() -> None:
        async with guard:
            inside.set()
            await wait_forever()

    def cancel_twice(watcher: asyncio.Task[bool]) -> None:
        if first == "others":
            task.cancel()
        cancel_block(watcher)
        if first == "guard":
            task.cancel()
        guard_cancelled.append(guard._was_cancelled)

    inside = asyncio.Event()
    task = asyncio.create_task(work())
    await inside.wait()
    cancel_block = guard._cancel_block
    watcher = guard._watcher
    assert watcher is not None
    watcher.remove_done_callback(cancel_block)
    watcher.add_done_callback(cancel_twice)
    clock(30)
    with pytest.raises(CancelledError):
        await task
    assert guard_cancelled == [True]
    assert task.cancelled()
    assert task.cancelling() == 1, "only the guard's own cancellation should have been withdrawn"
    assert_no_keys_left(plain_deployment.servers)


@pytest.mark.parametrize("lost", ["outer", "inner", "both"])
@in_tasks
async def test_nested_guards_raise_lock_lost_for_the_lock_that_was_lost(
    plain_deployment: AsyncDeployment, clock: Clock, lost: str, loop_kind: str
) -> None:
    outer, inner = plain_deployment.lock("outer", timeout=None), plain_deployment.lock("inner", timeout=None)

    async def delete_keys() -> None:
        await run_loop_iterations()
        for name in ("outer", "inner"):
            if lost in (name, "both"):
                raw(plain_deployment.servers[0], "DEL", name)
        clock(RENEWAL_DUE)

    fault_task: asyncio.Task[None] | None = None
    with pytest.raises(LockLost, match=GONE) as caught:
        async with outer.guard(), inner.guard():
            fault_task = asyncio.create_task(delete_keys())
            await wait_forever()
    name = caught.value.lock_name
    assert name in ("outer", "inner") if lost == "both" else name == lost
    assert isinstance(caught.value.__cause__, CancelledError)
    await assert_no_pending_cancel()
    assert outer.lease is None
    assert not inner.held
    assert inner.lease is None or lost == "both"  # the outer guard may have cancelled the inner release
    assert fault_task is not None
    await fault_task
    assert_no_keys_left(plain_deployment.servers)


@in_tasks
async def test_guard_around_a_task_group_cancels_all_its_tasks(
    plain_deployment: AsyncDeployment, clock: Clock, loop_kind: str
) -> None:
    """All tasks of the group are cancelled."""
    lock, ended = plain_deployment.lock(timeout=None), []

    async def child() -> None:
        try:
            await wait_forever()
        except CancelledError:
            ended.append("cancelled")
            raise

    with pytest.raises(LockLost, match=GONE):
        async with lock.guard(), asyncio.TaskGroup() as group:
            children = [group.create_task(child()) for _ in range(3)]
            losing = asyncio.create_task(lose_lease(plain_deployment, "deleted", clock))
    assert ended == ["cancelled"] * 3
    assert all(one.cancelled() for one in children)
    await assert_no_pending_cancel()
    await losing


@in_tasks
async def test_lock_lost_in_a_guarded_child_task_fails_the_task_group(
    plain_deployment: AsyncDeployment, clock: Clock, loop_kind: str
) -> None:
    """A loss in one task makes the group fail."""
    ended: list[str] = []

    async def work() -> None:
        async with plain_deployment.lock(timeout=None).guard():
            inside.set()
            await wait_forever()

    async def sibling() -> None:
        try:
            await wait_forever()
        except CancelledError:
            ended.append("cancelled")
            raise

    inside = asyncio.Event()
    with pytest.raises(ExceptionGroup) as caught:
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            group.create_task(sibling())
            await inside.wait()
            await lose_lease(plain_deployment, "deleted", clock)
            await wait_forever()
    (error,) = caught.value.exceptions
    assert isinstance(error, LockLost)
    assert ended == ["cancelled"]
    await assert_no_pending_cancel()
    with pytest.raises(ExceptionGroup) as caught:  # the guard propagates the group's cancellation
        async with asyncio.TaskGroup() as group:
            inside.clear()
            guarded = group.create_task(work())
            await inside.wait()
            raise KeyError
    assert [type(one) for one in caught.value.exceptions] == [KeyError]
    assert guarded.cancelled()
    assert_no_keys_left(plain_deployment.servers)


@pytest.mark.parametrize("cause", ["lost", "time", "both"])
@pytest.mark.parametrize("outside", [True, False], ids=["around", "inside"])
@in_tasks
async def test_guard_nested_with_asyncio_timeout_raises_the_error_of_whichever_fires(
    plain_deployment: AsyncDeployment, clock: Clock, cause: str, outside: bool, loop_kind: str
) -> None:
    """If the guard and the timeout both cancel the block, the outer one raises its error."""
    lock = plain_deployment.lock(timeout=30)
    timeout_scope = asyncio.timeout(None)
    loop = asyncio.get_running_loop()

    async def trigger() -> None:
        await run_loop_iterations()
        if cause != "lost":
            timeout_scope.reschedule(loop.time())
            await run_loop_iterations(2)  # makes the timeout and the loss fire at about the same time
        if cause != "time":
            clock(30)

    async def body() -> None:
        asyncio.create_task(trigger()).add_done_callback(lambda _: order.append("struck"))
        await wait_forever()

    order: list[str] = []
    wanted: tuple[type[Exception], ...] = {
        "lost": (LockLost,), "time": (TimeoutError,), "both": (LockLost, TimeoutError),
    }[cause]  # fmt: skip
    with pytest.raises(wanted):
        if outside:
            async with timeout_scope, lock.guard():
                await body()
        else:
            async with lock.guard(), timeout_scope:
                await body()
    await eventually_async(lambda: order)
    await assert_no_pending_cancel()
    await delete_lock_key(plain_deployment)


@in_tasks
async def test_guard_raises_lock_not_owned_if_its_body_releases_the_lock(
    plain_deployment: AsyncDeployment,
) -> None:
    """A release is not a loss. The end of the block reports that there is nothing to release."""
    lock = plain_deployment.lock(timeout=None)
    with pytest.raises(LockNotOwned) as caught:
        async with lock.guard():
            await lock.release()
            await asyncio.sleep(0.01)
    assert not isinstance(caught.value, LockLost)
    await assert_no_pending_cancel()
    assert_no_keys_left(plain_deployment.servers)


def test_guard_outside_a_task_raises_runtime_error(engine_kind: str, valkeys: LocalNodes) -> None:
    guard = Lock(valkeys[0].url, NAME, engine=engine_kind).guard()
    with pytest.raises(RuntimeError, match="belongs to a task"):
        guard.__aenter__().send(None)
