"""The asyncio lock methods. Backend calls block, so they run in the backend's worker threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from inspect import markcoroutinefunction
from types import TracebackType
from typing import Any, Final, Self, Unpack

from redbolt._base.arguments import Seconds
from redbolt._base.signatures import NoOptions
from redbolt._locks.holders.blocks import anchor_of_block
from redbolt._locks.holders.call_drivers import CallGenerator, await_calls
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.generators import GeneratorStep
from redbolt._locks.holders.guard import BlockGuard
from redbolt._locks.holders.labels import Holder
from redbolt._locks.holders.tasks import NO_TASK_MESSAGE, caller_for, calling_task, holding_task, running_task
from redbolt._locks.holders.with_statements import exit_of_statement, watched_exit
from redbolt._locks.sessions.backend import PendingAcquire, SessionGrant
from redbolt._locks.sessions.base import unknown_keyword_error
from redbolt._locks.sessions.claims import Claim
from redbolt._locks.sessions.lock_algorithms import SessionLock
from redbolt._locks.sessions.multi import MultiBase
from redbolt._locks.sessions.threads import Lost as ThreadLost
from redbolt._locks.sessions.workers import BlockingSteps, ResultCallback, SteppedAcquire
from redbolt.errors import LockError, LockLost

__all__ = ["Lost", "TaskLock", "TaskMultiLock", "run_for_caller"]


_POLL_INTERVAL_S: Final = 0.05  # seconds between two checks of whether a lock was released


# A pair: the task that runs a lock method's coroutine, and the task or generator step that called the method.
# They differ under `asyncio.wait_for` or `gather`.
_runner_and_caller: ContextVar[tuple[asyncio.Task[Any] | None, object]] = ContextVar(
    "redbolt_acting", default=(None, None)
)


def _calling_task(is_acquire: bool = False) -> object:
    runner, caller = _runner_and_caller.get()
    if runner is running_task():
        return caller
    return calling_task() if is_acquire else holding_task()


def run_for_caller(calls: CallGenerator, is_acquire: bool = False) -> Coroutine[Any, Any, Any]:
    """Run a generator of calls on behalf of the calling task, even if another task awaits the result."""
    caller = _calling_task(is_acquire)

    async def run() -> Any:
        task = running_task()
        reset_token = _runner_and_caller.set((task, caller or task))
        try:
            return await await_calls(calls)
        finally:
            # reset() raises ValueError for a destroyed task, whose coroutine is closed in another context.
            with suppress(ValueError):
                _runner_and_caller.reset(reset_token)

    return run()


def _future_for_worker() -> tuple[asyncio.Future[Any], ResultCallback]:
    """Return a future, and a function with which another thread can complete it."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def complete(result: object, error: BaseException | None) -> None:
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)

    def report(result: object, error: BaseException | None) -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(complete, result, error)

    return future, report


async def _await_worker[T](future: asyncio.Future[T], on_cancel: Callable[[], object] = bool) -> T:
    """Await a worker's call. If the task is cancelled, still wait for the call to finish."""
    try:
        # Avoid `asyncio.shield`, which would log the call's error if nobody awaits the result.
        await asyncio.wait([future])
    except asyncio.CancelledError:
        on_cancel()
        future.add_done_callback(asyncio.Future.exception)  # mark the exception as retrieved
        await asyncio.wait([future])
        raise
    return future.result()


class Lost(ThreadLost):
    """Whether a lock was lost, and why."""

    async def wait(self, timeout: Seconds | None = None) -> bool:  # type: ignore[override]
        """Wait until the lock is lost (True), or until it is released or the timeout expires (False)."""
        for interval in self._poll_intervals(timeout):
            await asyncio.sleep(min(interval, _POLL_INTERVAL_S))
        return self.is_set()


class _Guard[L: TaskLock](BlockGuard[L]):
    """The context manager of `Lock.guard`."""

    def __init__(self, lock: L) -> None:
        super().__init__()
        self._lock = lock
        self._anchor = object()

    def _holds_lock(self) -> bool:
        return self._lock._own_claim() is not None

    async def _acquire(self) -> None:
        await await_calls(self._lock._enter_calls(self._anchor))

    def _value_and_loss(self) -> tuple[L, Lost]:
        claim = self._lock._own_claim()
        assert claim is not None
        self._grant = claim.grant
        return self._lock, self._lock.lost

    async def _exit(self, error: BaseException | None) -> None:
        await await_calls(self._lock._exit_calls(self._anchor, error))

    async def _release_lost(self) -> None:
        if (grant := self._lock._last_grant()) is not None:
            grant.abandon()
        with suppress(LockError):
            await self._exit(None)

    def _lost_error(self, reason: str) -> LockLost:
        return self._grant.report_loss_in_block(self._lock.name, reason)


class _ContextManagerMixin:
    __slots__ = ()

    _enter_calls: Callable[..., CallGenerator]

    @markcoroutinefunction
    def __aenter__(self) -> Coroutine[Any, Any, Self]:
        return run_for_caller(self._enter_calls(anchor_of_block(), exit_of_statement(self)), is_acquire=True)

    @watched_exit
    @markcoroutinefunction
    def __aexit__(
        self: Any,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> Coroutine[Any, Any, None]:
        return run_for_caller(self._exit_calls(anchor_of_block(), error))


class TaskLock(SessionLock, _ContextManagerMixin):
    """A lock that belongs to the task that has acquired it."""

    def _current_caller(self) -> Caller:
        task = _calling_task()
        if task is None and self._thread_local:
            raise RuntimeError(NO_TASK_MESSAGE)
        return caller_for(task, self)

    def _acquire_calls(self, blocking: bool | None, blocking_timeout: Seconds | None) -> CallGenerator:
        caller = self._current_caller()
        acquired = yield from super()._acquire_calls(blocking, blocking_timeout)
        if acquired and type(step := _calling_task()) is GeneratorStep:
            step.hold(self, caller, int(self.timeout * 1e9))
        return acquired

    def _release_calls(self, claim: Claim | None = None) -> CallGenerator:
        step = _calling_task()
        with step.releasing(self) if type(step) is GeneratorStep else nullcontext():
            yield from super()._release_calls(claim)

    def _is_caller_destroyed(self) -> bool:
        return running_task() is None

    async def _call_blocking[T](self, call: Callable[[], T]) -> T:
        future, report = _future_for_worker()
        self._session_backend.workers.queries.submit(call, report)
        result: T = await _await_worker(future)
        return result

    async def _run_release(self, grant: SessionGrant) -> None:
        future, report = _future_for_worker()
        grant.workers.releases.submit_steps(self._release_grant(grant), report)
        grant.is_releasing_in_worker = True
        await _await_worker(future)

    async def _drive_acquire_steps(self, steps: BlockingSteps, pending: PendingAcquire) -> None:
        future, report = _future_for_worker()
        waiting = SteppedAcquire(self._session_backend.workers, steps, pending.wake, report)

        def cancel() -> None:
            pending.cancel()
            waiting.cancel_if_not_started()

        await _await_worker(future, cancel)

    def _run_calls(self, calls: CallGenerator) -> Any:
        return await_calls(calls)

    @property
    def lost(self) -> Lost:
        """Whether the current lock was lost; see `Lost`."""
        return Lost(self._last_grant())

    @markcoroutinefunction
    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **unknown: Unpack[NoOptions],
    ) -> Coroutine[Any, Any, bool]:
        """Acquire the lock, like the synchronous method. A cancelled call does not leave the lock held."""
        if unknown:
            raise unknown_keyword_error(unknown)
        return run_for_caller(self._acquire_calls(blocking, blocking_timeout), is_acquire=True)

    @markcoroutinefunction
    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock, like the synchronous method."""
        return run_for_caller(self._release_calls())

    async def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire the lock would fail."""
        return not await self._call_blocking(self._session_backend.available_permits)

    @markcoroutinefunction
    def owned(self) -> Coroutine[Any, Any, bool]:
        """Ask the servers whether the caller still holds the lock."""
        return run_for_caller(self._owned_calls())

    def _owned_calls(self) -> CallGenerator:
        return (yield partial(self._call_blocking, partial(self._check_owned, self._own_claim())))

    async def holder(self) -> Holder | None:
        """Ask the servers who holds the lock; None if it is free."""
        return await self._call_blocking(self._find_holder)

    def guard(self) -> AbstractAsyncContextManager[Self]:
        """Return a context manager that cancels its block when the lock is lost.

        See `redbolt.asyncio.Lock.guard`. The ``as`` target is the lock itself, since there is no lease.
        """
        return _Guard(self)


class TaskMultiLock[L: TaskLock](MultiBase[L], _ContextManagerMixin):
    """Several locks that a task acquires together."""

    __slots__ = ()

    @markcoroutinefunction
    def acquire(
        self,
        blocking: bool | None = None,
        blocking_timeout: Seconds | None = None,
        **unknown: Unpack[NoOptions],
    ) -> Coroutine[Any, Any, bool]:
        """Acquire all locks; see `Lock.acquire`. Returns False if that was not possible in time."""
        if unknown:
            raise unknown_keyword_error(unknown)
        return run_for_caller(self._acquire_calls(blocking, blocking_timeout), is_acquire=True)

    @markcoroutinefunction
    def release(self) -> Coroutine[Any, Any, None]:
        """Release all locks. If a release fails, try the remaining locks and then raise the first error."""
        return run_for_caller(self._release_calls())

    async def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire all locks would fail."""
        return any([await lock.locked() for lock in self.locks])
