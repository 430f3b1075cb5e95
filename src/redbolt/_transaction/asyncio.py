"""Transactions in a task."""

from __future__ import annotations

from asyncio import _get_running_loop, sleep
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from types import TracebackType
from typing import Any, Protocol, Self, TypeVar, overload

from redbolt._base import events
from redbolt._engine.drivers import Sender, Step, run_async
from redbolt._engine.event_loop import LoopEngine, loop_engine
from redbolt._holders.labels import place_label
from redbolt._holders.states import HolderState
from redbolt._holders.tasks import number_of, running_task
from redbolt._operations.lock_object import RedisLock
from redbolt._transaction.block import BlockTransaction
from redbolt._transaction.call import Call
from redbolt._transaction.held_lock import HeldLock
from redbolt._transaction.keys import Field, Key, Member
from redbolt._transaction.lifecycle import HeldLocks
from redbolt._transaction.transaction import Text_co, Transaction
from redbolt._transaction.update import Update
from redbolt.errors import LockError

__all__ = ["AsyncTransaction", "Call", "update"]

T = TypeVar("T")


class TaskLock(RedisLock, Protocol):
    """A lock for tasks."""

    def _awaiting(self) -> tuple[HolderState, int, LoopEngine]: ...


async def _perform(call: Call[TaskLock], steps: Callable[[Sender], Generator[Step, Any, T]]) -> T:
    of_loop = loop_engine(call.locks[0]._engine)
    return await run_async(steps(of_loop), of_loop)


def _of_caller(call: Call[TaskLock]) -> HeldLocks:
    locks = []
    for lock in call.locks:
        state, owner, _ = lock._awaiting()
        locks.append(HeldLock(lock._lock_state, state, owner))
        locks[-1].check_not_held()
    return HeldLocks(locks)


class AsyncTransaction(BlockTransaction[Text_co]):
    """The ``async with`` block of a transaction in a task; see `redbolt.Transaction`."""

    _lock: TaskLock

    def _of_caller(self) -> HeldLocks:
        return _of_caller(self._call)

    @overload
    async def fetch(self, key: Member) -> bool: ...
    @overload
    async def fetch(self, key: str | bytes | Field) -> Text_co | None: ...
    @overload
    async def fetch(self, key: Key, second: Key, /, *more: Key) -> list[Any]: ...
    async def fetch(self, key: Key, *more: Key) -> Any:
        """Read further keys in one round trip. From then on, ``tx[key]`` has them, too.

        Returns:
            The value of the key; with ``more``, a list of all values.

        Raises:
            TransactionError: a key has another type.
            LockLost, NodesUnavailable: the server does not confirm the lock.
        """
        return await _perform(self._call, partial(self._fetch, key=key, more=more))

    async def was_written(self) -> bool:
        return await _perform(self._call, self._was_written)

    async def __aenter__(self) -> Self:
        fast, call, task = self._fast_blocks(), self._call, running_task()
        engine = loop_engine(self._lock._engine)
        block = (
            None
            if fast is None or task is None
            else fast.prepare(self._lock, task, call.commands, len(call.items))
        )
        try:
            if block is not None:
                self._begun.append(block)
                try:
                    await block.attempt(engine)
                except BaseException:
                    engine.cancel(block.votes)
                    raise
                if block.begin(self._lock) and self._take_data():
                    return self
            locks = self._held()
            if self._call.acquire_all is not None:
                await self._call.acquire_all()
                locks.take_over()
            await run_async(self._begin(engine, engine.tracker, locks), engine)
            return self
        except BaseException:
            self._abort(engine)
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if (
            _get_running_loop() is None or kind is GeneratorExit
        ):  # the task is being destroyed: nothing can be awaited
            self._abort(self._lock._engine)
            return
        engine = loop_engine(self._lock._engine)
        try:
            steps = self._end(engine, error)
            await run_async(self._release_report().after(steps) if events.observers else steps, engine)
        except BaseException:
            self._abort(engine)
            raise
        if self._locks is not None and self._locks.first.was_handed_off:
            await sleep(0)  # the next holder runs first, and the code after this block during its commit


class _Update(Update):
    is_of_thread = False

    def perform(self, steps: Callable[[Sender], Generator[Step, Any, T]]) -> Coroutine[Any, Any, T]:
        return _perform(self.call, steps)

    def _of_caller(self) -> HeldLocks:
        return _of_caller(self.call)


def update(function: Callable[[Transaction], T], call: Call[TaskLock]) -> Coroutine[Any, Any, T]:
    """Run a function under the lock, and return its result; see `redbolt.asyncio.Lock.update`."""
    return _update(_Update(function, call))


async def _update(pending: Update) -> Any:
    # The task that awaits it is the holder, so that one task can gather several updates.
    call, problem = pending.call, None
    engine = loop_engine(call.locks[0]._engine)
    try:
        if call.acquire_all is not None:
            locks = pending.held()
            await call.acquire_all()
            locks.take_over()
        elif call.queue is not None and (task := running_task()) is not None:
            steps = pending.follow(engine, engine.tracker, number_of(task), place_label(task.get_name()))
            try:
                if steps is not None:
                    await run_async(steps, engine)
            except LockError as error:
                problem = error
        if not pending.is_done():
            await run_async(pending.steps(engine, engine.tracker, problem), engine)
    except BaseException:
        pending.abort(engine)
        raise
    return pending.result()
