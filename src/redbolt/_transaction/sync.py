"""Transactions in a thread."""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from threading import current_thread
from types import TracebackType
from typing import Any, Self, TypeVar, overload

from redbolt._base import events, process
from redbolt._engine.drivers import Sender, Step, run
from redbolt._engine.shared_tracker import tracker_for
from redbolt._holders.labels import place_label
from redbolt._operations.lock_object import RedisLock
from redbolt._profile.hot_blocks import enter_hot
from redbolt._transaction.block import BlockTransaction
from redbolt._transaction.call import Call
from redbolt._transaction.held_lock import HeldLock
from redbolt._transaction.keys import Field, Key, Member
from redbolt._transaction.lifecycle import HeldLocks
from redbolt._transaction.transaction import Text_co, Transaction
from redbolt._transaction.update import Update
from redbolt._waiting.waiter import Reader
from redbolt.errors import LockError

__all__ = ["Call", "SyncTransaction", "update"]

T = TypeVar("T")


def _of_caller(call: Call[RedisLock]) -> HeldLocks:
    locks = []
    for lock in call.locks:
        lock_state = lock._lock_state
        state = lock_state.holders.current()
        locks.append(HeldLock(lock_state, state, state.owner or lock_state.holders.number()))
        locks[-1].check_not_held()
    return HeldLocks(locks)


class SyncTransaction(BlockTransaction[Text_co]):
    """The ``with`` block of a transaction in a thread; see `redbolt.Transaction`."""

    _lock: RedisLock

    def _of_caller(self) -> HeldLocks:
        return _of_caller(self._call)

    @overload
    def fetch(self, key: Member) -> bool: ...
    @overload
    def fetch(self, key: str | bytes | Field) -> Text_co | None: ...
    @overload
    def fetch(self, key: Key, second: Key, /, *more: Key) -> list[Any]: ...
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
            if fast is not None and not self._begun and call.queue is None:
                reader = Reader(call.commands, len(call.items))
                is_fast = enter_hot(self._lock, self._begun, call.options, reader)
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
            steps = self._end(engine, error)
            run(self._release_report().after(steps) if events.observers else steps, engine)
        except BaseException:
            self._abort(engine)
            raise


class _Update(Update):
    is_of_thread = True

    def perform(self, steps: Callable[[Sender], Generator[Step, Any, T]]) -> T:
        engine = self.call.locks[0]._engine
        return run(steps(engine), engine)

    def _of_caller(self) -> HeldLocks:
        return _of_caller(self.call)


def _owner(lock: RedisLock) -> int:
    """The number of the calling thread. A holder state from before a fork keeps the one that it had."""
    has_state = "_lock_state" in vars(lock) or lock._layout.is_reentrant
    return lock._lock_state.holders.number() if has_state else process.owner()


def update(function: Callable[[Transaction], T], call: Call[RedisLock]) -> T:
    """Run a function under the lock, and return its result; see `redbolt.Lock.update`."""
    lock, pending, problem = call.locks[0], _Update(function, call), None
    engine = lock._engine
    open_tracker = partial(tracker_for, engine)
    try:
        if call.acquire_all is not None:
            locks = pending.held()
            call.acquire_all()
            locks.take_over()
        elif call.queue is not None:
            steps = pending.follow(engine, open_tracker, _owner(lock), place_label(current_thread().name))
            try:
                if steps is not None:
                    run(steps, engine)
            except LockError as error:
                problem = error
        if not pending.is_done():
            run(pending.steps(engine, open_tracker, problem), engine)
    except BaseException:
        pending.abort(engine)
        raise
    result: T = pending.result()
    return result
