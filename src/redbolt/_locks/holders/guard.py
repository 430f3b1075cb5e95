"""Context managers that cancel the body of an ``async with`` statement when its lock is lost."""

from __future__ import annotations

import asyncio
import weakref
from abc import ABC, abstractmethod
from asyncio import CancelledError, Task
from types import FrameType, TracebackType
from typing import Any, Final, Protocol

from redbolt._base.interpreter import awaited_generators, is_suspended_at_yield
from redbolt._locks.holders.generators import GeneratorStep
from redbolt._locks.holders.tasks import calling_task, running_task
from redbolt._locks.holders.unentered_warning import NO_WARNING, WarnsIfUnentered
from redbolt.errors import LockLost

__all__ = ["AwaitableLoss", "BlockGuard"]


# How often a guard checks for the next step of its generator, after a loss.
_STEP_POLL_INTERVAL_S: Final = 0.01


class AwaitableLoss(Protocol):
    """An awaitable event that is set when a lock is lost, and that records the reason."""

    @property
    def reason(self) -> str: ...
    def is_set(self) -> bool: ...
    async def wait(self) -> bool: ...


async def _wait_for_loss(lost: AwaitableLoss, task: Task[Any]) -> Task[Any] | None:
    """Keep a task alive until its lock is released or lost. Return the task if it must be cancelled."""
    return task if await lost.wait() else None


class BlockGuard[T](WarnsIfUnentered, ABC):
    """Acquires a lock for its block unless the task holds it, and cancels the block when the lock is lost. It
    can be used once. ``T`` is the type of the ``as`` value.

    The guard refers to tasks weakly, so that only the event loop keeps them alive. This matters because the
    lock may refer to the guard through an exit stack, and the lease is renewed until the holding task is
    destroyed.

    In an asynchronous generator, the guard cancels whichever task runs the generator's current step.
    """

    _unentered_warning = "guard", "the lock was not acquired", "async with lock.guard()"

    def __init__(self) -> None:
        self._is_used = False
        self._has_acquired = False  # whether the guard acquired the lock, and so must release it
        self._task: weakref.ref[Task[Any]]
        self._lost: AwaitableLoss
        self._initial_cancel_count = 0  # the task's pending cancellation count when the block began
        self._watcher_ref: weakref.ref[Task[Task[Any] | None]] | None = None
        self._was_cancelled = False  # whether the guard has cancelled the task
        self._generators: tuple[FrameType, ...] = ()  # the frames of the generators that contain the block

    @abstractmethod
    def _holds_lock(self) -> bool:
        """Return whether the task holds the lock, or has lost it and not released it yet."""

    @abstractmethod
    async def _acquire(self) -> None:
        """Acquire the lock as a ``with`` statement does."""

    @abstractmethod
    def _value_and_loss(self) -> tuple[T, AwaitableLoss]:
        """Return the value for the ``as`` clause, and the event that signals the loss of the lock."""

    @abstractmethod
    async def _exit(self, error: BaseException | None) -> None:
        """Release the lock as a ``with`` statement does."""

    @abstractmethod
    async def _release_lost(self) -> None:
        """Release a lock that is lost. Errors are ignored, because the loss is already known."""

    @abstractmethod
    def _lost_error(self, reason: str) -> LockLost:
        """Return the error to raise when the block's lock was lost."""

    async def __aenter__(self) -> T:
        self._when_freed = NO_WARNING
        task = running_task()
        if task is None or self._is_used:
            raise RuntimeError(
                "a guard belongs to a task, and can be used once only: call guard() again"
                " for each 'async with', inside an asyncio task"
            )
        self._is_used = True
        self._task = weakref.ref(task)

        if not self._holds_lock():
            await self._acquire()
            self._has_acquired = True
        held, lost = self._value_and_loss()
        if not self._has_acquired and lost.is_set():
            raise self._lost_error(lost.reason)

        self._initial_cancel_count = task.cancelling()
        self._lost = lost
        if type(step := calling_task()) is GeneratorStep:
            self._generators = step.holder_frames

        watcher = asyncio.create_task(_wait_for_loss(lost, task), name="redbolt-guard")
        watcher.add_done_callback(self._cancel_block)
        self._watcher_ref = weakref.ref(watcher)
        return held

    @property
    def _watcher(self) -> Task[Task[Any] | None] | None:
        """The task that waits for the loss while the block runs."""
        return None if self._watcher_ref is None else self._watcher_ref()

    def _cancel_block(self, watcher: Task[Task[Any] | None]) -> None:
        if self._watcher is not watcher or watcher.cancelled() or (task := watcher.result()) is None:
            return

        running = self._task_running_generator()
        if running is not None and running is not task:
            task = running
            self._task = weakref.ref(task)
            self._initial_cancel_count = 0
        elif self._generators and task.done():  # no event signals the next step
            watcher.get_loop().call_later(_STEP_POLL_INTERVAL_S, self._cancel_block, watcher)
            return
        self._was_cancelled = True
        task.cancel()

    def _task_running_generator(self) -> Task[Any] | None:
        """Return the task that runs a step of the block's generator, or None."""
        if not self._generators or is_suspended_at_yield(frame := self._generators[-1]):
            return None
        return next((task for task in asyncio.all_tasks() if frame in awaited_generators(task)), None)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        watcher_ref = self._watcher_ref
        self._watcher_ref = None  # cleared first, so that the watcher can no longer cancel the task
        self._generators = ()
        if watcher_ref is None:
            return
        watcher = watcher_ref()
        if watcher is not None and not watcher.get_loop().is_closed():
            watcher.cancel()

        task = self._task()
        is_destroyed = running_task() is None or (task is None and isinstance(error, GeneratorExit))
        if is_destroyed:
            if self._has_acquired:
                await self._exit(error)  # otherwise the lease would keep being renewed
            return

        reason = self._lost.reason
        is_cancelled_only_by_guard = (
            self._was_cancelled and task is not None and task.uncancel() <= self._initial_cancel_count
        )
        if is_cancelled_only_by_guard and isinstance(error, CancelledError):
            if self._has_acquired:
                await self._release_lost()
            raise self._lost_error(reason) from error

        if self._has_acquired:
            await self._exit(error)
        elif error is None and reason:
            raise self._lost_error(reason)
