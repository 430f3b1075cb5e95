"""Several locks that a task acquires together."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Self

from redbolt._base.arguments import Seconds
from redbolt._locks.holders.blocks import anchor_of_block
from redbolt._locks.holders.call_drivers import await_calls
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.generators import GeneratorStep
from redbolt._locks.holders.multi import WaitLimits
from redbolt._locks.holders.multi_blocks import begin_blocks, end_blocks
from redbolt._locks.holders.tasks import caller_for, calling_task, holding_task
from redbolt._locks.holders.with_statements import exit_of_statement, watched_exit
from redbolt._locks.redis.base.asyncio import AsyncLock
from redbolt._locks.redis.base.transactions import AsyncTransactions
from redbolt._locks.redis.operations.leases import hold_in_generator
from redbolt._locks.redis.operations.senders import resolve_caller
from redbolt._locks.redis.types.multi_atomic import acquire_atomically, release_atomically
from redbolt._locks.redis.types.multi_base import MultiBase
from redbolt._redis.engine.drivers import run_async
from redbolt._redis.engine.event_loop import LoopEngine

__all__ = ["MultiLock"]


class MultiLock(MultiBase[AsyncLock], AsyncTransactions):
    """Several locks that a task holds together or not at all; see `redbolt.MultiLock`.

        async with redbolt.asyncio.MultiLock(stock, coupon):
            ...

    Args:
        locks: locks from `redbolt.asyncio`, of any classes and on any servers.
        blocking, blocking_timeout: as for `redbolt.MultiLock`.

    Raises:
        ValueError, TypeError: no lock is given, an argument is not an asyncio lock, or a lock is listed
            twice.
    """

    __slots__ = ()

    _member_type = AsyncLock
    _drive_operation: Callable[..., Any] = staticmethod(run_async)

    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
    ) -> Coroutine[Any, Any, bool]:
        """Acquire all locks, or none. Must be awaited.

        Args:
            blocking, blocking_timeout: as in the constructor, for this call.

        Returns:
            Whether the calling task now holds all locks.

        Raises:
            LockError, NodesUnavailable, SetupError: as for `Lock.acquire`. No lock is held after an error.
        """
        task = calling_task() if self.locks[0]._lock_steps.may_be_in_generator() else None
        limits = self._wait_limits(blocking, blocking_timeout)
        return self._acquire_in_task(task, *self._caller_and_engine(task), limits)

    def _caller_and_engine(self, task: object) -> tuple[Caller, LoopEngine]:
        """Return the caller, which is the same for all locks, and the first lock's engine."""
        return resolve_caller(
            self.locks[0], task.caller_for(*self.locks) if type(task) is GeneratorStep else task
        )

    async def _acquire_in_task(
        self, task: object, caller: Caller, engine: LoopEngine, limits: WaitLimits
    ) -> bool:
        locks = self.locks
        acquired = await run_async(acquire_atomically(locks, engine, caller), engine) or await await_calls(
            self._acquire_calls(
                caller,
                limits,
                acquire=lambda index, blocking, left: locks[index]._acquire_in_task(
                    caller, 0, None, blocking, left
                ),
                release=lambda index: locks[index]._release_in_task(caller),
            )
        )
        if acquired and type(task) is GeneratorStep:
            for lock in locks:
                hold_in_generator(task, lock, caller)
        return bool(acquired)

    def release(self) -> Coroutine[Any, Any, None]:
        """Release all locks. Must be awaited.

        Raises:
            LockNotOwned, LockLost, ReleaseUnconfirmed: as for `Lock.release`, for the first lock that fails.
                The other locks are still released.
        """
        task = holding_task()
        releasing = self._release_in_task(*self._caller_and_engine(task))
        return self._release_in_generator(task, releasing) if type(task) is GeneratorStep else releasing

    async def _release_in_generator(self, step: GeneratorStep, releasing: Coroutine[Any, Any, None]) -> None:
        with ExitStack() as stack:
            for lock in self.locks:
                stack.enter_context(step.releasing(lock))
            await releasing

    async def _release_in_task(self, caller: Caller, engine: LoopEngine) -> None:
        locks = self.locks
        if not await run_async(release_atomically(locks, engine, caller), engine):
            await await_calls(
                self._release_calls(caller, lambda index: locks[index]._release_in_task(caller))
            )

    async def extend(self, additional_time: Seconds, replace_ttl: bool = False) -> bool:
        """Extend the lease of each lock; see `Lock.extend`.

        Args:
            additional_time, replace_ttl: as for `Lock.extend`.

        Returns:
            True.

        Raises:
            LockNotOwned, LockLost, NodesUnavailable: as for `Lock.extend`. Some leases may already have been
                extended.
        """
        return all([await lock.extend(additional_time, replace_ttl) for lock in self.locks])

    async def locked(self) -> bool:
        """Return whether any of the locks is held on the servers, so that acquiring all would fail."""
        return any([await lock.locked() for lock in self.locks])

    async def _acquire_or_raise(self, *limits: Any) -> None:
        if not await self.acquire(*limits):
            await await_calls(self._timeout_calls(caller_for(holding_task(), *self.locks)))

    async def __aenter__(self) -> Self:
        bound_exit = exit_of_statement(self)
        anchor = anchor_of_block()
        await self._acquire_or_raise()
        begin_blocks(anchor, self.locks, caller_for(holding_task(), *self.locks), bound_exit)
        return self

    @watched_exit
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        anchor = anchor_of_block()
        # If the task is being destroyed, it cannot await a release, so each lock only stops its renewal.
        if self.locks[0]._is_task_destroyed(anchor, error):
            for lock in self.locks:
                await lock._exit_block(anchor, error)
            return
        caller = caller_for(holding_task(), *self.locks)
        await await_calls(end_blocks(anchor, self.locks, caller, error, self, AsyncLock._end_block))
