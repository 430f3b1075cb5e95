"""`acquire_lease` and `release_lease`, which begin and end every lease of a thread.

The first acquire attempt and the delete are sent directly. If such a request is refused or fails, the
generator `acquire` or `release` continues with the same lease and votes.
`redbolt._locks.redis.operations.async_steps` has the asyncio versions.

A lock calls these functions through its ``_lock_steps``, which is this module or its Cython implementation,
``_core/steps.pxi``. Both implement `_locks.redis.operations.steps_protocol.LockSteps` and work on the same
objects, so calls to the two implementations can be mixed.
"""

from __future__ import annotations

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._base.interpreter import running_generators
from redbolt._base.process import check_process
from redbolt._base.tokens import new_token
from redbolt._locks.holders.blocks import Block, forget_block
from redbolt._locks.holders.callers import calling_thread, lease_of
from redbolt._locks.holders.reports import report_failure
from redbolt._locks.holders.with_statements import exit_of_statement, watch_block
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.acquire import acquire
from redbolt._locks.redis.operations.acquisition import Acquisition
from redbolt._locks.redis.operations.leases import (
    after_attempt,
    after_release,
    begin_block,
    begin_release,
    end_lease,
    end_sole_block,
    forget,
    hold,
    interrupt_release,
    new_block,
    new_lease,
    note_release,
    prepare_first_attempt,
    queue_of,
)
from redbolt._locks.redis.operations.lock_protocols import BlockingLock, RedisLock
from redbolt._locks.redis.operations.release import release
from redbolt._locks.redis.operations.reports import ReleaseReport, report_acquire
from redbolt._locks.redis.operations.unconfirmed import send_release
from redbolt._locks.redis.profile.options import AcquireOptions
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import run
from redbolt._redis.protocol.packing import pack_arguments
from redbolt.errors import LockError

__all__ = [
    "acquire_lease",
    "after_attempt",
    "after_release",
    "begin_block",
    "begin_release",
    "calling_thread",
    "check_process",
    "delete",
    "end_lease",
    "end_sole_block",
    "enter",
    "exit_of_statement",
    "forget",
    "forget_block",
    "hold",
    "is_held",
    "lease_of",
    "leave",
    "may_be_in_generator",
    "new_block",
    "new_lease",
    "new_token",
    "note_release",
    "pack_arguments",
    "prepare_first_attempt",
    "queue_of",
    "release_lease",
    "send_first_attempt",
    "watch_block",
]


# Cython implementation: `is_held` in _core/steps.pxi.
def is_held(lease: Lease) -> bool:
    """Return `Lease.held`. The Cython implementation of this function avoids a Python call."""
    return lease.held


# Cython implementation: `may_be_in_generator` in _core/steps.pxi.
def may_be_in_generator() -> bool:
    """Return False if the caller is not inside an asynchronous generator. The Cython implementation speeds up
    the "Lock, task" instruction-count benchmark.
    """
    return bool(running_generators(3))


# Cython implementation: `enter` in _core/steps.pxi.
def enter(lock: BlockingLock, block: Block[Lease], lease: Lease, original: object) -> bool:
    """Acquire a lock for a ``with`` statement, and register the block. If the lock's ``acquire`` has been
    overridden, so that it differs from ``original``, call the override.
    """
    bound_exit = exit_of_statement(lock)
    if getattr(lock.acquire, "__func__", None) is not original:
        acquired = lock.acquire()
    elif events.observers:
        acquired = acquire_lease(lock, lease)
    else:
        acquired = send_first_attempt(lock, lease) or continue_acquire(lock, lease, None, None)
    if not acquired:
        return False
    begin_block(lock, block, lease)
    watch_block(bound_exit, lock, block)
    return True


# Cython implementation: `leave` in _core/steps.pxi.
def leave(lock: BlockingLock, original: object) -> bool:
    """Exit a ``with`` block and release its lease. Return False, and change nothing, if the lock's
    ``release`` has been overridden, or if `end_sole_block` cannot handle the block.
    """
    if getattr(lock.release, "__func__", None) is not original:
        return False
    block = end_sole_block(lock)
    if block is None:
        return False
    try:
        if events.observers or block.lease is None:
            release_lease(lock, block.lease)
        else:
            delete(lock, block.lease)
    except LockError:
        block.watch = None
        raise
    block.watch = None
    return True


# Cython implementation: `acquire_lease` in _core/steps.pxi.
def acquire_lease(
    lock: RedisLock,
    lease: Lease,
    options: AcquireOptions | None = None,
    pipelined: PipelinedCommands | None = None,
) -> bool:
    """Acquire a lock, and notify the observers. The arguments are those of `acquire`."""
    began_ns = now_ns() if events.observers else 0
    try:
        has_own_token = options is not None and options.token is not None
        acquired = not has_own_token and lock._lock_steps.send_first_attempt(lock, lease, pipelined)
        if not acquired:
            acquired = continue_acquire(lock, lease, options, pipelined)
    except BaseException as error:
        if began_ns:
            report_failure(lock, error, began_ns)
        raise
    if began_ns:
        report_acquire(lock, lease, acquired, began_ns)
    return acquired


# Cython implementation: `send_first_attempt` in _core/steps.pxi.
def send_first_attempt(lock: RedisLock, lease: Lease, pipelined: PipelinedCommands | None = None) -> bool:
    """Send the first acquire attempt. Return False if the general `acquire` has to take over."""
    arguments = prepare_first_attempt(lock, lease, lock._lock_engine, pipelined)
    if arguments is None:
        return False
    # Unpacking the tuple here is faster than calling with *arguments.
    votes, key, token, settings, extra = arguments
    lock._lock_engine.attempt(votes, key, token, settings, extra)
    return after_attempt(lock, lease, pipelined)


def continue_acquire(
    lock: RedisLock, lease: Lease, options: AcquireOptions | None, pipelined: PipelinedCommands | None
) -> bool:
    """Run the general `acquire`, after the first attempt failed or was skipped."""
    engine = lock._lock_engine
    return run(acquire(Acquisition(lock, engine, lease, options, pipelined)), engine)


# Cython implementation: `release_lease` in _core/steps.pxi.
def release_lease(lock: RedisLock, lease: Lease | None) -> None:
    """Release a lease, and notify the observers."""
    report = ReleaseReport([(lock, lease)]) if events.observers else None
    try:
        if lease is None:
            continue_release(lock, None, None)
        else:
            lock._lock_steps.delete(lock, lease)
    except LockError as error:
        if report is not None:
            report.ended(error)
        raise
    except BaseException:
        if report is not None:
            report.interrupted()
        raise
    if report is not None:
        report.ended()


# Cython implementation: `delete` in _core/steps.pxi.
def delete(lock: RedisLock, lease: Lease) -> None:
    """Release a lease by deleting its token, without notifying the observers."""
    engine = lock._lock_engine
    try:
        if not lock._lock_profile.options.confirm_release and send_release(lock, engine, lease):
            return
        arguments = lock._lock_steps.begin_release(lock, lease, engine)
        if arguments is None:
            continue_release(lock, lease, None)
            return
        # Unpacking the tuple here is faster than calling with *arguments.
        votes, command, key, words, quorum, node_timeout_ns, written = arguments
        engine.request(votes, command, key, words, quorum, node_timeout_ns, written)
        if not lock._lock_steps.after_release(lock, lease, engine, votes):
            continue_release(lock, lease, votes)
    except BaseException:
        interrupt_release(lock, lease)
        raise


def continue_release(lock: RedisLock, lease: Lease | None, votes: Votes | None) -> None:
    """Run the general `release`, after the delete failed or was skipped."""
    run(release(lock, lock._lock_engine, lease, votes), lock._lock_engine)
