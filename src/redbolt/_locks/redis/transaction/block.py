"""The ``with`` form of a transaction. A block starts only after the previous holder's commit is confirmed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redbolt._base import events
from redbolt._locks.holders.blocks import Block
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.unentered_warning import NO_WARNING, WarnsIfUnentered
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.reports import ReleaseReport
from redbolt._locks.redis.transaction.commit import Commit
from redbolt._locks.redis.transaction.keys import Key
from redbolt._locks.redis.transaction.lifecycle import HeldLocks
from redbolt._locks.redis.transaction.transaction import Transaction
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.engine.drivers import Operation, Sender
from redbolt.errors import LockError

__all__ = ["BlockTransaction"]


class BlockTransaction[Text: bytes | str = Any](Transaction[Text], WarnsIfUnentered):
    """The enter and exit steps for threads and tasks. If any step raises, the caller must call `_abort`."""

    _locks: HeldLocks
    _blocks: list[tuple[RedisLock, Block[Lease]]] | None = None
    _commit: Commit | None = None
    _retry_until_ns = 0  # retry an unanswered commit at least until this time; see `Commit.resolve`
    _loss_text = ""  # replaces `Commit.loss_text`
    _exit_watch: object = None  # detects an interrupted __exit__; see `_locks.holders.with_statements`

    @property
    def lease(self) -> Lease | None:
        return None if self._data is None else self._locks.lease

    def _prepare(self, caller: Caller) -> HeldLocks:
        """Create the `HeldLocks` for the calling thread or task, before the acquire."""
        self._when_freed = NO_WARNING
        if self._blocks is not None:
            raise RuntimeError("a transaction can be used once: call lock.transaction() again")
        locks = HeldLocks(self._call, caller)
        self._locks = locks
        self._blocks = []
        return self._locks

    def _begin(self, engine: Sender, pipelined: PipelinedCommands) -> Operation[None]:
        """Read the data and open the ``with`` block.

        The block then owns the leases, even if it moves to another thread or task.
        """
        locks = self._locks
        try:
            self._data = yield from locks.read(engine, self._declared_items, pipelined)
        except (LockError, ValueError) as error:
            report = self._release_report() if events.observers else None
            yield from locks.release(engine, error)
            if report is not None:
                report.ended(error)
            raise

        self._begin_blocks()

    def _begin_if_prefetched(self, pipelined: PipelinedCommands) -> bool:
        """Open the block if its data arrived with the acquire. If this returns False, call `_begin`.

        This fast path is measured by the instruction-count benchmark "transaction".
        """
        self._data = self._locks.prefetched_data(self._declared_items, pipelined)
        if self._data is None:
            return False

        self._begin_blocks()
        return True

    def _begin_blocks(self) -> None:
        locks = self._locks
        blocks = self._blocks = []
        for lock, lease in locks.held:
            block: Block[Lease] = Block(locks, lease._caller)
            blocks.append((lock, block))
            lock._lock_steps.begin_block(lock, block, lease)

    def _fetch(self, engine: Sender, key: Key, more: Sequence[Key]) -> Operation[Any]:
        """Read more keys. Return the value for a single key, or a list for several."""
        data = self._require_open()
        items = {item: None for item in self._call.keys.items([(key, *more)]) if item not in data}
        data |= yield from self._locks.read(engine, items)
        # Make a new dict, since other calls may share the original.
        self._declared_items = self._declared_items | items
        return [self[each_key] for each_key in (key, *more)] if more else self[key]

    def _release_report(self) -> ReleaseReport:
        return ReleaseReport(self._locks.held)

    def _end(self, engine: Sender, error: BaseException | None) -> Operation[None]:
        """Commit any writes and release the locks. If the block raised ``error``, only release."""
        locks = self._locks
        changes = self._changes
        data = self._data
        self._data = None
        for lock, block in self._blocks or ():
            lock._lock_steps.forget_block(lock, block)

        try:
            if error is None:
                locks.check_holder()
            if error is None and changes.size:
                changes.check_size()
                self._add_preconditions(data or {})
                commit = self._commit = Commit(locks.lease, locks.lock._lock_profile.spec)
                if self._loss_text:
                    commit.loss_text = self._loss_text
                pipelined = locks.prepare_commit(engine, commit, changes)
                votes = yield from commit.resolve(engine, pipelined, self._retry_until_ns)
                locks.finish_commit(engine, commit, votes)
                if self._result_indexes:
                    self._store_results(commit.replies())
                return
        except (LockError, ValueError) as problem:
            yield from locks.release(engine, problem)
            raise
        yield from locks.release(engine, error)

    def _abort(self, engine: Sender) -> None:
        """Release the locks after an error or an interrupt at any point. Never blocks."""
        self._data = self._exit_watch = None
        if self._commit is not None:
            self._commit.discard()
        for lock, block in self._blocks or ():
            lock._lock_steps.forget_block(lock, block)
        self._locks.abort(engine)

    def _was_written(self, engine: Sender) -> Operation[bool]:
        return self._commit is not None and (yield from self._commit.was_written(engine))
