"""Represents asyncio tasks as lease owners, and notifies them when a lease is lost."""

from __future__ import annotations

import asyncio
import inspect
import weakref
from asyncio import Task, current_task
from functools import partial
from typing import Any, Final

from redbolt._base.interpreter import running_generators, running_loop
from redbolt._base.shields import ShieldIds, enclosing_shields
from redbolt._locks.holders.callers import Caller, Lifetime
from redbolt._locks.holders.generators import (
    GeneratorLock,
    GeneratorStep,
    holds_by_lease,
    is_held_by_running_generator,
)
from redbolt._locks.holders.lease_protocol import AnyLease
from redbolt._locks.holders.loss import AnyOnLost, log_callback_error
from redbolt._redis.engine.event_loop import Loop, current

__all__ = ["NO_TASK_MESSAGE", "caller_for", "caller_of", "calling_task", "holding_task", "running_task"]

NO_TASK_MESSAGE: Final = "this lock belongs to tasks, and no task is running: use it inside an asyncio task"


def running_task() -> Task[Any] | None:
    """Return the running task, or None."""
    loop = running_loop()
    return None if loop is None else current_task(loop)


class _TaskCaller(Caller):
    """A task that uses locks."""

    __slots__ = ()

    noun = "task"
    is_thread = False

    @property
    def name(self) -> str:
        task = self.source()
        return "" if task is None else str(task.get_name())

    @property
    def _redbolt_caller(self) -> Caller:
        """Lets a caller stand in for its task, which may have been freed; see `caller_of`."""
        return self

    def is_current_caller(self, key: bytes) -> bool:
        return self.source() is running_task() or is_held_by_running_generator(self, key)

    def is_inside(self, lease: AnyLease) -> bool:
        return True

    def note_request(self, lease: AnyLease) -> None:
        """Do nothing: unlike a thread, a task is never shared between requests."""

    note_reentry = note_request

    def wrap_on_lost(self, on_lost: AnyOnLost) -> AnyOnLost:
        return partial(_call_in_loop, weakref.ref(current()), enclosing_shields.get(), on_lost)


_NO_CALLER: Final = _TaskCaller(lambda: None, lambda: None)


def caller_of(task: Any) -> Caller:
    """Return a task's `Caller`. For None, return a placeholder that never has a lease."""
    if task is None:
        return _NO_CALLER
    # Store the caller on the task. A global table would keep a closed loop's lock-holding tasks alive.
    caller: Caller | None = getattr(task, "_redbolt_caller", None)
    if caller is None:
        lifetime = Lifetime(_TaskCaller, task)
        task._redbolt_life = lifetime
        caller = task._redbolt_caller = lifetime.caller
        task.add_done_callback(_on_task_done)
    return caller


def calling_task(depth: int = 2, is_acquire: bool = True) -> Task[Any] | GeneratorStep | None:
    """Return what makes the current call: the running task, a `GeneratorStep` of a generator in that task, or
    None. Generators are searched from ``depth`` frames up.
    """
    frames = running_generators(depth + 1)
    if not frames:
        return running_task()
    task: Any = running_task()
    step = GeneratorStep(caller_of(task), frames, is_acquire)
    if is_acquire and task is not None:  # for `_on_task_done`
        if not hasattr(task, "_redbolt_steps"):
            task._redbolt_steps = weakref.WeakSet()
        task._redbolt_steps.add(step)
    return step


def holding_task() -> Task[Any] | GeneratorStep | None:
    """Like `calling_task`, for a call that acquires nothing. It is faster while no generator holds a lock."""
    return calling_task(3, False) if holds_by_lease else running_task()


def caller_for[LeaseT: AnyLease](task: object, *locks: GeneratorLock[LeaseT]) -> Caller:
    """Return the `Caller` on whose behalf a result of `calling_task` uses these locks."""
    return task.caller_for(*locks) if type(task) is GeneratorStep else caller_of(task)


def _on_task_done(task: Any) -> None:
    for step in getattr(task, "_redbolt_steps", ()):
        step.note_end_of_task()
    task._redbolt_life = None


# ---- notification of a loss ----


def _call_in_loop(
    loop_ref: weakref.ref[Loop], shields: ShieldIds, on_lost: AnyOnLost, lease: AnyLease, reason: str
) -> None:
    loop = loop_ref()
    if loop is not None:
        loop.call_in_loop(partial(_run_on_lost, shields, on_lost, lease, reason))


def _run_on_lost(shields: ShieldIds, on_lost: AnyOnLost, lease: AnyLease, reason: str) -> None:
    """Call ``on_lost`` in the event loop. If it returns an awaitable, run that as a task."""
    try:
        # If an idempotent function has acquired the lock, the callback must be able to cancel it at once.
        with enclosing_shields.set(shields):
            result = on_lost(lease, reason)
            if inspect.isawaitable(result):
                task = asyncio.ensure_future(result)
                current().waiting.add(task)
                task.add_done_callback(partial(_on_callback_done, lease))
    except Exception as error:
        log_callback_error(lease.key, error)


def _on_callback_done(lease: AnyLease, task: asyncio.Future[Any]) -> None:
    current().waiting.discard(task)
    if not task.cancelled() and (error := task.exception()) is not None:
        log_callback_error(lease.key, error)
