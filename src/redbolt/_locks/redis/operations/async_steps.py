"""`acquire_lease` and `release_lease` for asyncio tasks; see `redbolt._locks.redis.operations.steps`."""

from __future__ import annotations

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._locks.holders.generators import drop_holds_if_released, holds_by_lease
from redbolt._locks.holders.reports import report_failure
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.acquire import acquire
from redbolt._locks.redis.operations.acquisition import Acquisition
from redbolt._locks.redis.operations.leases import interrupt_release
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.release import release
from redbolt._locks.redis.operations.reports import ReleaseReport, report_acquire
from redbolt._locks.redis.operations.unconfirmed import send_release
from redbolt._locks.redis.profile.options import AcquireOptions
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.engine.drivers import run_async
from redbolt._redis.engine.event_loop import LoopEngine
from redbolt.errors import LockError

__all__ = ["acquire_lease", "release_lease", "send_first_attempt"]


async def send_first_attempt(
    lock: RedisLock, engine: LoopEngine, lease: Lease, pipelined: PipelinedCommands | None = None
) -> bool:
    """Send the first acquire attempt. Return False if `_locks.redis.operations.acquire` has to take over."""
    arguments = lock._lock_steps.prepare_first_attempt(lock, lease, engine, pipelined)
    if arguments is None:
        return False
    try:
        await engine.attempt(*arguments)
    except BaseException:
        engine.cancel(arguments[0])
        raise
    return lock._lock_steps.after_attempt(lock, lease, pipelined)


async def acquire_lease(
    lock: RedisLock,
    engine: LoopEngine,
    lease: Lease,
    options: AcquireOptions | None = None,
    pipelined: PipelinedCommands | None = None,
) -> bool:
    """Acquire a lock, and notify the observers. The arguments are those of `acquire`."""
    began_ns = now_ns() if events.observers else 0
    try:
        acquired = False
        steps = lock._lock_steps
        needs_token = options is None or options.token is None
        # `send_first_attempt`, inlined to save a coroutine; see the "Lock, task" instruction-count benchmark.
        if needs_token and (attempt := steps.prepare_first_attempt(lock, lease, engine, pipelined)):
            try:
                await engine.attempt(*attempt)
            except BaseException:
                engine.cancel(attempt[0])
                raise
            acquired = steps.after_attempt(lock, lease, pipelined)
        if not acquired:
            acquired = await run_async(acquire(Acquisition(lock, engine, lease, options, pipelined)), engine)
    except BaseException as error:
        if began_ns:
            report_failure(lock, error, began_ns)
        raise
    if began_ns:
        report_acquire(lock, lease, acquired, began_ns)
    return acquired


async def release_lease(lock: RedisLock, engine: LoopEngine, lease: Lease | None) -> None:
    """Release a lease, and notify the observers."""
    votes = None
    report = ReleaseReport([(lock, lease)]) if events.observers else None
    try:
        is_released = False
        if lease is not None and not lock._lock_profile.options.confirm_release:
            is_released = send_release(lock, engine, lease)
        if (
            lease is not None
            and not is_released
            and (arguments := lock._lock_steps.begin_release(lock, lease, engine))
        ):
            votes = arguments[0]
            await engine.request(*arguments)
            is_released = lock._lock_steps.after_release(lock, lease, engine, votes)
        if not is_released:
            await run_async(release(lock, engine, lease, votes), engine)
    except LockError as error:
        if report is not None:
            report.ended(error)
        raise
    except BaseException:
        if votes is not None:
            engine.cancel(votes)
        if lease is not None:
            interrupt_release(lock, lease)
        if report is not None:
            report.interrupted()
        raise
    finally:
        if holds_by_lease and lease is not None:
            drop_holds_if_released(lease)
    if report is not None:
        report.ended()
