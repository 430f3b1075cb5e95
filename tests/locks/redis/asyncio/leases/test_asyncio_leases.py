"""Leases of tasks: their renewal ends with the task, and ``on_lost`` runs in the event loop."""

from __future__ import annotations

import asyncio
import gc
import logging
import threading

import pytest

from redbolt import Lease, LockLost
from tests.locks.redis.asyncio.leases.helpers import GONE, RAN_OUT, RENEWAL_DUE, Clock
from tests.support.deployments import NAME
from tests.support.event_loops import eventually_async, run_loop_iterations
from tests.support.renewed_locks import key_ttls_ms, lease_of, renewal_count, shorten_ttl, wait_for_renewal
from tests.support.tasks import AsyncDeployment, delete_lock_key, in_tasks, wait_for_all_nodes

# ---- renewal ----


@pytest.mark.parametrize("keeps_task", [True, False], ids=["kept", "forgotten"])
@in_tasks
async def test_renewal_stops_when_the_holding_task_ends(
    async_deployment: AsyncDeployment, clock: Clock, keeps_task: bool, loop_kind: str
) -> None:
    """Renewal stops even if the finished task and the lock object are still referenced."""
    lock = async_deployment.lock(timeout=None)

    async def work() -> Lease:
        await lock.acquire()
        await wait_for_all_nodes(lock)
        return lease_of(lock)

    tasks = [asyncio.create_task(work())]
    lease = await tasks[0]
    if not keeps_task:
        tasks.clear()
        gc.collect()
    await run_loop_iterations()
    shorten_ttl(async_deployment)
    async with async_deployment.lock("witness", timeout=None) as witness:
        for number in (1, 2):
            clock(RENEWAL_DUE)
            await asyncio.to_thread(wait_for_renewal, lease_of(witness), number)
    assert renewal_count(lease) == 0
    assert max(key_ttls_ms(async_deployment)) <= 12_000
    assert lock.lease is None


# ---- on_lost ----


class LossRecorder:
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

    async def single_call(self) -> tuple[Lease, str]:
        """Wait for the call, and check that it is the only one."""
        await eventually_async(lambda: self.calls, what="on_lost is called")
        await asyncio.sleep(0.02)
        assert len(self.calls) == 1
        assert self.threads == [threading.get_ident()]
        return self.calls[0]


@pytest.mark.parametrize("callback_kind", ["note", "note_later"], ids=["function", "coroutine function"])
@pytest.mark.parametrize("mode", ["deleted", "ran out"])
@in_tasks
async def test_on_lost_is_called_once_in_the_event_loop(
    async_deployment: AsyncDeployment, clock: Clock, callback_kind: str, mode: str, loop_kind: str
) -> None:
    recorder = LossRecorder()
    lock = async_deployment.lock(
        timeout=None if mode == "deleted" else 30, on_lost=getattr(recorder, callback_kind)
    )
    await lock.acquire()
    lease = lease_of(lock)
    if mode == "deleted":
        await delete_lock_key(async_deployment)
        clock(RENEWAL_DUE)
    else:
        clock(30)
    assert await recorder.single_call() == (lease, GONE if mode == "deleted" else RAN_OUT)
    assert not lock.held
    await delete_lock_key(async_deployment)
    with pytest.raises(LockLost):
        await lock.release()
    async with lock:
        pass
    assert len(recorder.calls) == 1


@pytest.mark.parametrize("callback_kind", ["function", "coroutine function"])
@in_tasks
async def test_exception_in_on_lost_is_logged(
    plain_deployment: AsyncDeployment,
    clock: Clock,
    caplog: pytest.LogCaptureFixture,
    callback_kind: str,
    loop_kind: str,
) -> None:
    """The exception does not reach the exception handler of the loop."""

    def fails(lease: Lease, reason: str) -> None:
        raise ZeroDivisionError(reason)

    async def fails_async(lease: Lease, reason: str) -> None:
        await asyncio.sleep(0)
        raise ZeroDivisionError(reason)

    lock = plain_deployment.lock(timeout=None, on_lost=fails if callback_kind == "function" else fails_async)
    await lock.acquire()
    await delete_lock_key(plain_deployment)
    clock(RENEWAL_DUE)
    await eventually_async(
        lambda: [log_record for log_record in caplog.records if log_record.name == "redbolt"]
    )
    await asyncio.sleep(0.02)
    (record,) = [log_record for log_record in caplog.records if log_record.name == "redbolt"]
    assert record.levelno == logging.ERROR
    assert record.getMessage() == f"the on_lost callback of lock '{NAME}' has failed"
    assert record.exc_info is not None
    assert record.exc_info[0] is ZeroDivisionError
    with pytest.raises(LockLost):
        await lock.release()
