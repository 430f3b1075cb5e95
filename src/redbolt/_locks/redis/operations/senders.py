"""Finds the object that sends a caller's requests: an engine, or for a task the engine in its event loop."""

from __future__ import annotations

from asyncio import current_task

from redbolt._base import process
from redbolt._base.interpreter import running_loop
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.generators import GeneratorStep
from redbolt._locks.holders.tasks import NO_TASK_MESSAGE, caller_of
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._redis.engine import Engine
from redbolt._redis.engine.drivers import Sender
from redbolt._redis.engine.event_loop import STATE_ATTRIBUTE, LoopEngine, loop_engine

__all__ = ["caller_and_engine", "resolve_caller", "sender_for"]


def sender_for(caller: Caller, engine: Engine) -> Sender:
    """Return the object that sends this caller's requests."""
    return engine if caller.is_thread else loop_engine(engine)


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
