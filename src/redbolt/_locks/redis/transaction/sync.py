"""The synchronous implementation of ``transaction`` and ``update``."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, Self, overload

from redbolt._base import events
from redbolt._base.interpreter import get_frame
from redbolt._locks.holders.with_statements import exit_of_statement, watch_statement, watched_exit
from redbolt._locks.redis.operations.acquire import raise_timeout
from redbolt._locks.redis.transaction.block import BlockTransaction
from redbolt._locks.redis.transaction.call import TransactionCall, WaitingTransaction
from redbolt._locks.redis.transaction.keys import Field, Key, Member
from redbolt._locks.redis.transaction.transaction import Transaction
from redbolt._locks.redis.transaction.update import Update
from redbolt._redis.engine.drivers import Operation, Sender, run

__all__ = ["SyncTransaction", "TransactionCall", "update"]


def _run_operation[T](call: TransactionCall, operation: Callable[[Sender], Operation[T]]) -> T:
    engine = call.locks[0]._lock_engine
    return run(operation(engine), engine)


class SyncTransaction[Text: bytes | str = Any](BlockTransaction[Text]):
    """The ``with`` block of a transaction in a thread; see `redbolt.Transaction`."""

    _unentered_warning = "transaction", "the lock was not acquired", "with lock.transaction(...) as tx"

    @overload
    def fetch(self, key: Member) -> bool: ...
    @overload
    def fetch(self, key: str | bytes | Field) -> Text | None: ...
    @overload
    def fetch(self, key: Key, second: Key, /, *more: Key) -> list[Any]: ...
    def fetch(self, key: Key, *more: Key) -> Any:
        """Read more keys in one round trip. Afterwards, they are also available as ``tx[key]``.

        Returns:
            The value of the key; with ``more``, a list of all values.

        Raises:
            TransactionError: a key holds the wrong data type.
            LockLost, NodesUnavailable: the server did not confirm that the lock is still held.
        """
        return _run_operation(self._call, lambda engine: self._fetch(engine, key, more))

    def was_written(self) -> bool:
        return _run_operation(self._call, self._was_written)

    def __enter__(self) -> Self:
        bound_exit = exit_of_statement(self)
        call = self._call
        locks = self._prepare(call.locks[0]._lock_steps.calling_thread())
        pipelined = WaitingTransaction(call)
        engine = locks.lock._lock_engine
        try:
            if call.acquire_all is not None:
                call.acquire_all()
                locks.take_over()
            elif not locks.lock._lock_steps.acquire_lease(locks.lock, locks.lease, call.options, pipelined):
                run(raise_timeout(locks.lock, engine), engine)
            if not self._begin_if_prefetched(pipelined):
                run(self._begin(engine, pipelined), engine)
            if bound_exit is not None:
                self._exit_watch = watch_statement(
                    bound_exit, get_frame().f_back, locks.lease._caller, self._abort, engine
                )
            return self
        except BaseException:
            self._abort(engine)
            raise

    @watched_exit
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        engine = self._call.locks[0]._lock_engine
        try:
            operation = self._end(engine, error)
            run(self._release_report().run_and_report(operation) if events.observers else operation, engine)
            self._exit_watch = None
        except BaseException:
            self._abort(engine)
            raise


def update[T](function: Callable[[Transaction], T], call: TransactionCall) -> T:
    """Run a function under the lock, and return its result; see `redbolt.Lock.update`."""
    pending = Update(function, call, _run_operation)
    engine = call.locks[0]._lock_engine
    locks = pending.begin(call.locks[0]._lock_steps.calling_thread())
    try:
        if call.acquire_all is not None:
            call.acquire_all()
            locks.take_over()
        is_held = call.acquire_all is not None or locks.lock._lock_steps.send_first_attempt(
            locks.lock, locks.lease, pending.entry
        )
        run(pending.operation(engine, is_held), engine)
    except BaseException:
        pending.abort(engine)
        raise

    result: T = pending.result()
    return result
