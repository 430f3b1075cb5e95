"""The asyncio implementation of ``transaction`` and ``update``."""

from __future__ import annotations

from asyncio import sleep
from collections.abc import Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Self, overload

from redbolt._base import events
from redbolt._base.interpreter import running_loop
from redbolt._locks.holders.generators import (
    GeneratorStep,
    drop_holds_if_released,
    holds_by_lease,
    is_used_by_generator,
)
from redbolt._locks.holders.tasks import calling_task
from redbolt._locks.holders.with_statements import exit_of_statement, watch_statement, watched_exit
from redbolt._locks.redis.operations.acquire import raise_timeout
from redbolt._locks.redis.operations.async_steps import acquire_lease, send_first_attempt
from redbolt._locks.redis.operations.leases import hold_in_generator
from redbolt._locks.redis.operations.senders import resolve_caller
from redbolt._locks.redis.transaction.block import BlockTransaction
from redbolt._locks.redis.transaction.call import TransactionCall, WaitingTransaction
from redbolt._locks.redis.transaction.keys import Field, Key, Member
from redbolt._locks.redis.transaction.transaction import Transaction
from redbolt._locks.redis.transaction.update import Update
from redbolt._redis.engine.drivers import Operation, Sender, run_async
from redbolt._redis.engine.event_loop import loop_engine

__all__ = ["AsyncTransaction", "TransactionCall", "update"]


async def _run_operation[T](call: TransactionCall, operation: Callable[[Sender], Operation[T]]) -> T:
    engine = loop_engine(call.locks[0]._lock_engine)
    return await run_async(operation(engine), engine)


class AsyncTransaction[Text: bytes | str = Any](BlockTransaction[Text]):
    """The ``async with`` block of a transaction in a task; see `redbolt.Transaction`."""

    _unentered_warning = "transaction", "the lock was not acquired", "async with lock.transaction(...) as tx"

    @overload
    async def fetch(self, key: Member) -> bool: ...
    @overload
    async def fetch(self, key: str | bytes | Field) -> Text | None: ...
    @overload
    async def fetch(self, key: Key, second: Key, /, *more: Key) -> list[Any]: ...
    async def fetch(self, key: Key, *more: Key) -> Any:
        """Read more keys in one round trip. Afterwards, they are also available as ``tx[key]``.

        Returns:
            The value of the key; with ``more``, a list of all values.

        Raises:
            TransactionError: a key holds the wrong data type.
            LockLost, NodesUnavailable: the server did not confirm that the lock is still held.
        """
        return await _run_operation(self._call, partial(self._fetch, key=key, more=more))

    async def was_written(self) -> bool:
        return await _run_operation(self._call, self._was_written)

    async def __aenter__(self) -> Self:
        bound_exit = exit_of_statement(self)
        call = self._call
        task = calling_task() if call.locks[0]._lock_steps.may_be_in_generator() else None
        caller, engine = resolve_caller(call.locks[0], task)
        locks = self._prepare(caller)
        pipelined = WaitingTransaction(self._call)
        try:
            if call.acquire_all is not None:
                await call.acquire_all()
                locks.take_over()
            elif not await acquire_lease(locks.lock, engine, locks.lease, call.options, pipelined):
                await run_async(raise_timeout(locks.lock, engine), engine)
            if not self._begin_if_prefetched(pipelined):
                await run_async(self._begin(engine, pipelined), engine)
            self._exit_watch = watch_statement(bound_exit, None, caller, self._abort_after_task)
            if type(task) is GeneratorStep and call.acquire_all is None:
                hold_in_generator(task, locks.lock, caller)
            return self
        except BaseException:
            self._abort(engine)
            raise

    def _abort_after_task(self) -> None:
        """Abort an interrupted exit, unless a generator is still running that exit in another task."""
        if not any(is_used_by_generator(lease) for _, lease in self._locks.held):
            self._abort(self._locks.lock._lock_engine)

    @watched_exit
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if running_loop() is None or kind is GeneratorExit:  # the task is being destroyed
            self._abort(self._locks.lock._lock_engine)
            return
        engine = loop_engine(self._locks.lock._lock_engine)
        try:
            operation = self._end(engine, error)
            await run_async(
                self._release_report().run_and_report(operation) if events.observers else operation, engine
            )
            self._exit_watch = None
        except BaseException:
            self._abort(engine)
            raise
        finally:
            for _, lease in self._locks.held if holds_by_lease else ():
                drop_holds_if_released(lease)

        if self._locks.lease._is_handed_off:
            # Let the next holder run first. This task then continues while that holder's commit is in flight.
            await sleep(0)


def update[T](function: Callable[[Transaction], T], call: TransactionCall) -> Coroutine[Any, Any, T]:
    """Run a function under the lock, and return its result; see `redbolt.asyncio.Lock.update`."""
    return _update(Update(function, call, _run_operation))


async def _update(pending: Update) -> Any:
    # The holder is the task that awaits this coroutine, so one task can gather several updates.
    call = pending.call
    caller, engine = resolve_caller(call.locks[0], calling_task() if holds_by_lease else None)
    locks = pending.begin(caller)
    try:
        if call.acquire_all is not None:
            await call.acquire_all()
            locks.take_over()
        is_held = call.acquire_all is not None or await send_first_attempt(
            locks.lock, engine, locks.lease, pending.entry
        )
        await run_async(pending.operation(engine, is_held), engine)
    except BaseException:
        pending.abort(engine)
        raise
    return pending.result()
