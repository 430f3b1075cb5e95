"""The asyncio context manager returned by `resume`; see `redbolt._locks.redis.base.resumed`."""

from __future__ import annotations

from types import TracebackType

from redbolt._locks.holders.blocks import (
    forget_block,
)
from redbolt._locks.holders.child_tasks import acquire_numbers, assign_acquire_number
from redbolt._locks.holders.generators import GeneratorStep
from redbolt._locks.holders.tasks import calling_task
from redbolt._locks.holders.unentered_warning import NO_WARNING, WarnsIfUnentered
from redbolt._locks.holders.with_statements import watched_exit
from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.base.attributes import UnsupportedMethod
from redbolt._locks.redis.base.resumed import resume_options
from redbolt._locks.redis.operations.async_steps import acquire_lease
from redbolt._locks.redis.operations.leases import hold_in_generator, undo
from redbolt._locks.redis.operations.resume import raise_not_resumed
from redbolt._locks.redis.operations.senders import resolve_caller
from redbolt._redis.engine.drivers import run_async

__all__ = ["AsyncResumed"]


class AsyncResumed[LockT: AsyncLock](WarnsIfUnentered):
    """A context manager that takes over a lock for the current task, and returns the lock on entry."""

    _unentered_warning = (
        "resume",
        "the token was not checked and the lock is not held",
        "async with lock.resume(token)",
    )

    def __init__(self, lock: LockT, token: str | bytes) -> None:
        self._lock = lock
        self._when_freed = NO_WARNING  # suppress the "never entered" warning if validation raises
        self._options = resume_options(lock, token)
        del self._when_freed

    async def __aenter__(self) -> LockT:
        self._when_freed = NO_WARNING
        lock = self._lock
        steps = lock._lock_steps
        bound_exit = steps.exit_of_statement(self)
        caller, engine = resolve_caller(lock, task := calling_task())
        block, lease = steps.new_block(lock, caller)
        acquire_numbers[lease] = assign_acquire_number(caller)
        try:
            if not await acquire_lease(lock, engine, lease, self._options):
                await run_async(raise_not_resumed(lock, engine), engine)
            steps.begin_block(lock, block, lease)
            steps.watch_block(bound_exit, lock, block)
            if type(task) is GeneratorStep:
                hold_in_generator(task, lock, caller)
            return lock
        except BaseException:
            block.watch = None
            forget_block(lock, block)
            undo(lock, lease, engine)
            raise

    @watched_exit
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await AsyncLock.__aexit__(self._lock, kind, error, traceback)

    __enter__ = __exit__ = UnsupportedMethod("a redbolt.asyncio lock needs 'async with', not 'with'")
