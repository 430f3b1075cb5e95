"""Transactions in a thread."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar

from redbolt._engine.drivers import run
from redbolt._engine.shared_tracker import tracker_for
from redbolt._transaction.block import BlockTransaction
from redbolt._transaction.call import Call
from redbolt._transaction.held_lock import HeldLock
from redbolt._transaction.keys import Key
from redbolt._transaction.lifecycle import HeldLocks
from redbolt._transaction.transaction import Transaction
from redbolt._transaction.update import Update

if TYPE_CHECKING:
    from redbolt._lock.sync import SyncLock

__all__ = ["Call", "SyncTransaction", "update"]

T = TypeVar("T")


def _of_caller(call: Call[SyncLock]) -> HeldLocks:
    locks = []
    for lock in call.locks:
        backend = lock._backend
        state = backend.holders.current()
        locks.append(HeldLock(backend, state, state.owner or backend.holders.number()))
        locks[-1].check_not_held()
    return HeldLocks(locks)


class SyncTransaction(BlockTransaction):
    """The ``with`` block of a transaction in a thread; see `redbolt.Transaction`."""

    _lock: SyncLock

    def _of_caller(self) -> HeldLocks:
        return _of_caller(self._call)

    def fetch(self, key: Key, *more: Key) -> Any:
        """Read further keys in one round trip. From then on, ``tx[key]`` has them, too.

        Returns:
            The value of the key; with ``more``, a list of all values.

        Raises:
            TransactionError: a key has another type.
            LockLost, NodesUnavailable: the server does not confirm the lock.
        """
        engine = self._lock._engine
        return run(self._fetch(engine, key, more), engine)

    def was_written(self) -> bool:
        engine = self._lock._engine
        return run(self._was_written(engine), engine)

    def __enter__(self) -> Self:
        fast, call, engine = self._fast_blocks(), self._call, self._lock._engine
        try:
            is_fast = fast is not None and fast.enter(self._lock, self._begun, call.commands, len(call.items))
            if is_fast and self._take_data():
                return self
            locks = self._held()
            if self._call.acquire_all is not None:
                self._call.acquire_all()
                locks.take_over()
            run(self._begin(engine, partial(tracker_for, engine), locks), engine)
            return self
        except BaseException:
            self._abort(engine)
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        engine = self._lock._engine
        try:
            run(self._end(engine, error), engine)
        except BaseException:
            self._abort(engine)
            raise


def update(function: Callable[[Transaction], T], call: Call[SyncLock]) -> T:
    """Run a function under the lock, and return its result; see `redbolt.Lock.update`."""
    engine = call.locks[0]._engine
    pending = Update(function, call, lambda steps: run(steps(engine), engine))
    locks = pending.locks = _of_caller(call)
    try:
        if call.acquire_all is not None:
            call.acquire_all()
            locks.take_over()
        run(pending.steps(engine, partial(tracker_for, engine), locks), engine)
    except BaseException:
        pending.abort(engine)
        raise
    result: T = pending.result()
    return result
