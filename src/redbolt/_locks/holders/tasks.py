"""Represents asyncio tasks as lease owners, and notifies them when a lease is lost."""

from __future__ import annotations

import asyncio
import inspect
import logging
import weakref
from asyncio import Task, current_task
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from redbolt._base import process
from redbolt._base.arguments import Seconds
from redbolt._base.interpreter import running_generators, running_loop
from redbolt._base.shields import ShieldIds, enclosing_shields
from redbolt._locks.holders.callers import Caller, Lifetime
from redbolt._locks.holders.generators import (
    GeneratorLock,
    GeneratorStep,
    holds_by_lease,
    is_held_by_running_generator,
)
from redbolt._locks.holders.lease import Lease, Loss
from redbolt._locks.holders.lease_protocol import AnyLease
from redbolt._locks.holders.loss_notifier import OnLost, loss_notifier_for
from redbolt._redis.engine import Engine
from redbolt._redis.engine.event_loop import STATE_ATTRIBUTE, Loop, LoopEngine, current, loop_engine
from redbolt.errors import quoted

if TYPE_CHECKING:
    from redbolt._locks.redis.operations.lock_protocols import RedisLock

__all__ = [
    "NO_TASK_MESSAGE",
    "Lost",
    "caller_and_engine",
    "caller_for",
    "caller_of",
    "calling_task",
    "holding_task",
    "resolve_caller",
    "running_task",
]

NO_TASK_MESSAGE: Final = "this lock belongs to tasks, and no task is running: use it inside an asyncio task"
_log = logging.getLogger("redbolt")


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

    def sender(self, engine: Engine) -> LoopEngine:
        return loop_engine(engine)

    def wrap_on_lost(self, on_lost: OnLost) -> OnLost:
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


def resolve_caller(lock: RedisLock, task: object = None) -> tuple[Caller, LoopEngine]:
    """Return the `Caller` of a result of `calling_task` (by default the running task) and the lock's engine
    for the running loop. Also check for a fork and for gevent or eventlet patching.

    Raises:
        RuntimeError: no task is running.
    """
    lock._lock_steps.check_process()
    found = caller_and_engine(lock._lock_engine, None if type(task) is GeneratorStep else task)
    if found is None:
        raise RuntimeError(NO_TASK_MESSAGE)
    return (task.caller_for(lock), found[1]) if type(task) is GeneratorStep else found


def caller_and_engine(engine: Engine, task: object = None) -> tuple[Caller, LoopEngine] | None:
    """Return the `Caller` of a task, by default the running one, and the engine in its loop; None if no task
    is running.
    """
    loop = running_loop()
    if loop is None:
        return None
    task = task or current_task(loop)
    if task is None:
        return None

    # Read the cached values inline to avoid function calls. The instruction-count benchmark "Lock, task"
    # measures this.
    caller = getattr(task, "_redbolt_caller", None) or caller_of(task)
    state = getattr(loop, STATE_ATTRIBUTE, None)
    if state is None or state.generation != process.generation:
        return caller, loop_engine(engine)
    return caller, state.engines.get(engine) or loop_engine(engine)


def _on_task_done(task: Any) -> None:
    for step in getattr(task, "_redbolt_steps", ()):
        step.note_end_of_task()
    task._redbolt_life = None


# ---- notification of a loss ----


class Lost(Loss):
    """An event that is set when a lease is lost. Tasks can await it with `wait`."""

    __slots__ = ("_engine",)

    def __init__(self, lease: Lease | None, engine: Engine) -> None:
        super().__init__(lease)
        self._engine = engine

    async def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lease is lost.

        Args:
            timeout: seconds to wait; None (the default): as long as the lease is held.

        Returns:
            True if the lease was lost; False if it was released or the timeout expired.
        """
        lease = self._lease
        loop = current()
        for end_ns in self._wake_times(timeout):
            assert lease is not None
            lease.expect()
            if lease.renewal is not None:
                loss_notifier_for(self._engine).wake_tasks_at_loss(lease)
            await loop.sleep_until(end_ns, unless=partial(lease.ends_before, end_ns))
        return self.is_set()


def _call_in_loop(
    loop_ref: weakref.ref[Loop], shields: ShieldIds, on_lost: OnLost, lease: Lease, reason: str
) -> None:
    loop = loop_ref()
    if loop is not None:
        loop.call_in_loop(partial(_run_on_lost, shields, on_lost, lease, reason))


def _run_on_lost(shields: ShieldIds, on_lost: OnLost, lease: Lease, reason: str) -> None:
    """Call ``on_lost`` in the event loop. If it returns an awaitable, run that as a task."""
    try:
        # If an idempotent function has acquired the lock, the callback must be able to cancel it at once.
        with enclosing_shields.set(shields):
            result = on_lost(lease, reason)
            if inspect.isawaitable(result):
                task = asyncio.ensure_future(result)
                current().waiting.add(task)
                task.add_done_callback(partial(_on_callback_done, lease))
    except Exception:
        _log.exception("the on_lost callback of lock %s has failed", quoted(lease.key))


def _on_callback_done(lease: Lease, task: asyncio.Future[Any]) -> None:
    current().waiting.discard(task)
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("the on_lost callback of lock %s has failed", quoted(lease.key), exc_info=error)
