"""A transaction as a ``with`` block. It begins when the commit before it is confirmed."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Generator, Sequence
from typing import Any

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._clients.valkey_errors import PLAIN
from redbolt._engine.drivers import LockSpec, OpenTracker, Sender, Step
from redbolt._holders.fast_blocks import FastBlocks, lease_of
from redbolt._holders.reports import AcquireReport, ReleaseReport
from redbolt._holders.states import HolderState
from redbolt._operations.acquire import raise_timeout
from redbolt._profile.hot_blocks import HotBlock
from redbolt._profile.layout import related_key
from redbolt._redis.quorum import GRANTED
from redbolt._transaction.call import Call, QueueEntry
from redbolt._transaction.commit import Commit
from redbolt._transaction.held_lock import HeldLock
from redbolt._transaction.keys import Key
from redbolt._transaction.lifecycle import HeldLocks, data_of, receipt_names, unused_receipt_name
from redbolt._transaction.script import Script
from redbolt._transaction.transaction import Text_co, Transaction
from redbolt._waiting.names import names
from redbolt.errors import LockError
from redbolt.lease import Lease

__all__ = ["BlockTransaction"]


class BlockTransaction(Transaction[Text_co]):
    """The steps of a block, for threads and tasks. After an error in any of them, `_abort` has to follow.

    On a free lock it is a fast block, and has no `HeldLocks` until something unusual needs them.
    """

    _locks: HeldLocks | None = None
    _commit: Commit | None = None
    _began_ns = 0  # set if it has to report its acquire; a MultiLock reports its own

    def __init__(self, call: Call[Any]) -> None:
        Transaction.__init__(self, call.keys, call.items, call.decode)
        self._call = call
        self._lock = call.locks[0]
        self._begun: list[Any] = []  # the fast block, if one was attempted

    @property
    def lease(self) -> Lease | None:
        return None if self._data is None else self._held().first.lease

    @abstractmethod
    def _of_caller(self) -> HeldLocks:
        """The locks as the calling thread or task is going to hold them."""

    def _fast_blocks(self) -> FastBlocks | None:
        """What begins a fast block, if this may be one."""
        if self._locks is not None or self._begun:
            raise RuntimeError("a transaction can be used once: call lock.transaction() again")
        if events.observers and self._call.acquire_all is None:
            self._began_ns = now_ns()
        return self._lock._fast_blocks if self._call.acquire_all is None else None

    def _held(self) -> HeldLocks:
        """The locks. A fast block is promoted for that."""
        if self._locks is not None:
            return self._locks
        lock_state, fast = self._lock._lock_state, self._begun[0] if self._begun else None
        if fast is not None and (fast.has_ended or fast.lease is not None):
            lock = HeldLock(lock_state, fast.state or HolderState(0), fast.owner or 0)
            lock.leases.append(lease_of(fast, lock.owner, lock_state.lock))
            locks, lock.block = HeldLocks([lock]), fast
            locks.begin()
        else:
            locks = self._of_caller()
            locks.first.votes = None if fast is None else fast.votes
        self._locks = locks
        return locks

    # ---- the beginning ----

    def _take_data(self) -> bool:
        """Take the data that came with a fast block. False if `_begin` has to report a problem with it."""
        try:
            self._data = data_of(self._keys.lock_key, self._named, self._begun[0].votes, PLAIN)
        except (LockError, ValueError):
            return False
        if self._began_ns:
            events.report("acquired", self._lock, self._began_ns)
        return True

    def _begin(
        self, engine: Sender, open_tracker: OpenTracker, locks: HeldLocks
    ) -> Generator[Step, Any, None]:
        """Acquire the lock, unless that is done, and read the data."""
        call, first = self._call, locks.first
        reader = QueueEntry(call)
        report = AcquireReport(self._lock, first.state, self._began_ns) if self._began_ns else None
        if not first.leases:
            options = call.options or self._lock._acquire_options()
            try:
                if not (yield from first.acquire(engine, open_tracker, options, reader, 0, first.votes)):
                    yield from raise_timeout(first.lock_state, engine)
            except LockError as error:
                if report is not None:
                    report.raised(error)
                raise
        locks.begin()
        if report is not None:
            report.returned(True)
        try:
            self._data = yield from locks.read(engine, call.items, reader)
        except (LockError, ValueError) as error:
            ending = self._release_report() if events.observers else None
            yield from locks.release(engine, error)
            if ending is not None:
                ending.ended(error)
            raise
        for lock in locks.locks:
            lock.begin_block()

    def _fetch(self, engine: Sender, key: Key, more: Sequence[Key]) -> Generator[Step, Any, Any]:
        """Read further keys. Returns the value of the only one, or a list."""
        data = self._running()
        items = {item: None for item in self._keys.items([(key, *more)]) if item not in data}
        data |= yield from self._held().read(engine, items)
        self._named = self._named | items  # other calls may share the original
        return [self[one] for one in (key, *more)] if more else self[key]

    # ---- the end ----

    def _release_report(self) -> ReleaseReport:
        if self._locks is None:
            return ReleaseReport([(self._lock, fast.lease or fast) for fast in self._begun])
        return self._locks.release_report(self._call.locks)

    def _end(self, engine: Sender, error: BaseException | None) -> Generator[Step, Any, None]:
        """End the block, which has raised ``error`` or nothing."""
        changes, data, self._data = self._changes, self._data, None
        try:
            if error is not None or not changes.size:
                self._held().end_blocks()
                if error is None:
                    self._held().check_holder()
            else:
                changes.check_size()
                self._expect_unchanged(data or {})
                if self._locks is None and (receipt_name := self._prepare_fast_commit()):
                    commit: Any = self._commit
                    fast = self._begun[0]
                    is_hot = isinstance(fast, HotBlock)
                    yield from (
                        commit.resolve_and_leave(engine, fast.queue) if is_hot else commit.resolve(engine)
                    )
                    if commit.written:
                        receipt_names.append(receipt_name)
                        if fast.renewal is not None:
                            fast.renewal.stop()
                    if not commit.written or (fast.is_wanted() if is_hot else fast.key in names):
                        self._held().conclude(engine, commit)
                else:
                    locks = self._held()
                    locks.end_blocks()
                    locks.check_holder()
                    commit = self._commit = Commit(locks.first.lock_state.spec)
                    yield from locks.commit(engine, commit, changes)
                if self._asked:
                    self._take_results(commit.replies())
                return
        except (LockError, ValueError) as problem:
            if self._commit is None or not self._commit.written:
                yield from self._held().release(engine, problem)
            raise
        yield from self._held().release(engine, error)

    def _prepare_fast_commit(self) -> bytes:
        """End the fast block for its commit. Returns the name of the receipt; empty if it is promoted."""
        fast, lock, name = self._begun[0], self._lock, unused_receipt_name()
        script, receipt = Script(self._changes, 1), related_key("redbolt_commit", fast.key) + name
        channel = b"" if fast.layout is None else fast.layout.channel
        arguments = script.arguments(1, (receipt,), (fast.value, channel, b"", b""))
        if not fast.end(lock):
            receipt_names.append(name)
            return b""
        if isinstance(fast, HotBlock):
            self._commit = Commit(fast.spec)
        else:
            options = lock._profile.options
            self._commit = Commit(LockSpec(fast.key, 0, 1, 0, options.node_timeout_ns, errors=options.errors))
        self._commit.prepare(script, receipt, arguments)
        return name

    def _abort(self, engine: Sender) -> None:
        """Let go of the locks after an error or an interrupt at any point. Never blocks."""
        self._data = None
        if self._commit is not None:
            self._commit.discard()
        if self._locks is not None or (self._begun and self._begun[0].votes.verdict == GRANTED):
            self._held().end_blocks()
            self._held().abort(engine)

    def _was_written(self, engine: Sender) -> Generator[Step, Any, bool]:
        return self._commit is not None and (yield from self._commit.was_written(engine))
