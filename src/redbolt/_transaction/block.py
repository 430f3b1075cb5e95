"""A transaction as a ``with`` block. It begins when the commit before it is confirmed."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any

from redbolt._engine.drivers import OpenTracker, Sender, Step
from redbolt._transaction.call import Call
from redbolt._transaction.commit import Commit
from redbolt._transaction.keys import Key
from redbolt._transaction.lifecycle import HeldLocks
from redbolt._transaction.transaction import Transaction
from redbolt._waiting.queue import Reader
from redbolt.errors import LockError

__all__ = ["BlockTransaction"]


class BlockTransaction(Transaction):
    """The steps of a block, for threads and tasks. After an error in any of them, `_abort` has to follow."""

    _locks: HeldLocks | None = None
    _commit: Commit | None = None

    def __init__(self, call: Call[Any]) -> None:
        super().__init__(call.keys, call.items, call.decode)
        self._call = call

    def _check_unused(self) -> None:
        if self._locks is not None:
            raise RuntimeError("a transaction can be used once: call lock.transaction() again")

    def _begin(
        self, engine: Sender, open_tracker: OpenTracker, locks: HeldLocks
    ) -> Generator[Step, Any, None]:
        """Acquire the lock, unless a `MultiLock` has done that, and read the data."""
        call, first = self._call, locks.first
        reader = Reader(call.commands, len(call.items))
        if not first.made and not (yield from first.acquire(engine, open_tracker, call.options, reader, 0)):
            yield from first.backend.raise_timeout(engine)
        locks.begin()
        try:
            self._data = yield from locks.read(engine, call.items, reader)
        except (LockError, ValueError) as error:
            yield from locks.release(engine, error)
            raise
        self.lease = first.lease

    def _fetch(self, engine: Sender, key: Key, more: Sequence[Key]) -> Generator[Step, Any, Any]:
        """Read further keys. Returns the value of the only one, or a list."""
        data = self._running()
        assert self._locks is not None
        items = {item: None for item in self._keys.items([(key, *more)]) if item not in data}
        data |= yield from self._locks.read(engine, items)
        self._named |= items
        return [self[one] for one in (key, *more)] if more else self[key]

    def _end(self, engine: Sender, error: BaseException | None) -> Generator[Step, Any, None]:
        """End the block, which has raised ``error`` or nothing."""
        locks, changes = self._locks, self._changes
        assert locks is not None
        self._data = self.lease = None
        try:
            if error is None:
                locks.check_holder()
            if error is None and changes:
                changes.check_size()
                commit = self._commit = Commit(locks.first.backend.spec)
                yield from locks.commit(engine, commit, changes, self._seen)
                if self._asked:
                    self._take_results(commit.replies())
                return
        except (LockError, ValueError) as problem:
            yield from locks.release(engine, problem)
            raise
        yield from locks.release(engine, error)

    def _abort(self, engine: Sender) -> None:
        """Let go of the locks after an error or an interrupt at any point. Never blocks."""
        self._data = self.lease = None
        if self._commit is not None:
            self._commit.discard()
        if self._locks is not None:
            self._locks.abort(engine)

    def _was_written(self, engine: Sender) -> Generator[Step, Any, bool]:
        return self._commit is not None and (yield from self._commit.was_written(engine))
