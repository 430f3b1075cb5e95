"""The function form of a transaction, ``lock.update``. The function may be rerun.

Each caller waits in the queue of the lock. The one that gets the lock runs its own function and those of the
waiters behind it, each seeing the earlier functions' writes, and commits once; see
`redbolt._locks.redis.transaction.batch`. These rules hold:

1. The data of the waiters is read after they have begun to wait.
2. A caller gets its result or exception only when the server has confirmed the batch.
3. If a batch fails, its waiters are requeued at the front, and each of its functions runs again alone. So an
   error of the server reaches a caller only when its function has run alone.
4. If the holder is interrupted, each waiter finds out the outcome itself, and waits again if nothing was
   written.
5. An unconfirmed commit raises an error only in callers that wrote data. The other waiters may have read its
   writes, so their functions run again.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.reports import outcome_of_release, report_failure
from redbolt._locks.redis.operations.acquire import acquire, raise_timeout
from redbolt._locks.redis.operations.acquisition import Acquisition
from redbolt._locks.redis.operations.leases import queue_of
from redbolt._locks.redis.operations.reports import ReleaseReport, report_acquire
from redbolt._locks.redis.transaction.batch import NOT_PLAIN_FUNCTION_MESSAGE, Batch, Run
from redbolt._locks.redis.transaction.call import TransactionCall, WaitingTransaction
from redbolt._locks.redis.transaction.commands import MAX_KEYS, Data, Item
from redbolt._locks.redis.transaction.commit import IN_DOUBT, NOT_WRITTEN, WRITTEN, Commit
from redbolt._locks.redis.transaction.lifecycle import HeldLocks
from redbolt._locks.redis.transaction.transaction import Transaction
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine.drivers import Operation, Sender
from redbolt.errors import LockError, LockLost, ReleaseUnconfirmed, TransactionConflict

__all__ = ["MAX_BATCH", "MAX_RUNS", "Update"]

MAX_BATCH: Final = 128
"""The maximum number of functions in one commit."""
MAX_RUNS: Final = 64
"""The maximum number of times that a function is run if its keys keep changing before the commit."""
_COROUTINE_OR_GENERATOR_FLAGS: Final = (
    inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
)


class Update:
    """One call of ``update``. If `operation` raises, the caller must call `abort`.

    Args:
        function: the function that the user passed.
        call: the other arguments of ``update``, already validated.
        run_operation: runs an operation, either blocking or as a coroutine, depending on the kind of lock.

    Attributes:
        locks: the caller's locks and their leases.
        entry: the caller's queue entry, which stores the function's latest run.
        is_unbatched: whether the function is kept out of batches.
    """

    locks: HeldLocks
    entry: WaitingTransaction | None = None
    _commit: Commit | None = None  # set if this caller holds the lock and commits the batch itself
    _has_written = False
    _started_ns = 0

    def __init__(
        self, function: Callable[[Transaction], Any], call: TransactionCall, run_operation: Callable[..., Any]
    ) -> None:
        code = getattr(function.func if type(function) is partial else function, "__code__", None)
        if code is None and not callable(function):
            raise TypeError(f"update() takes a function as its first argument, not {type(function).__name__}")

        if (
            inspect.iscoroutinefunction(function)
            if code is None
            else code.co_flags & _COROUTINE_OR_GENERATOR_FLAGS
        ):
            raise TypeError(NOT_PLAIN_FUNCTION_MESSAGE)
        self.function = function
        self.call = call
        self.run_operation = run_operation
        self.context = copy_context()
        self.is_unbatched = call.acquire_all is not None
        self._batched_waiters: list[Waiter] = []

    # ---- steps for every caller ----

    def begin(self, caller: Caller) -> HeldLocks:
        """Prepare to acquire the locks for this caller."""
        if events.observers:
            self._started_ns = self._started_ns or now_ns()

        locks = HeldLocks(self.call, caller)
        entry = WaitingTransaction(self.call, self)
        self.locks = locks
        self.entry = entry
        self._commit = None
        return self.locks

    def operation(self, engine: Sender, is_held: bool) -> Operation[None]:
        """Wait until the function has run and the server has confirmed its commit.

        ``is_held`` tells whether the caller has acquired the locks already.
        """
        locks = self.locks
        report = None
        if not is_held and not (yield from self._wait(engine)):
            return

        if events.observers:
            if self.call.acquire_all is None:  # a MultiLock has already reported its acquire events
                report_acquire(locks.lock, locks.lease, True, self._started_ns or now_ns())
            report = ReleaseReport(locks.held)

        try:
            has_run = yield from self._run_batch(engine, locks)
        except (LockError, ValueError) as error:
            self._wake_or_requeue()
            yield from locks.release(engine, error)
            if report is not None:
                report.ended(error)
            raise
        except BaseException:
            if report is not None:
                report.interrupted()
            raise

        if report is not None:
            report.ended()
        if not has_run:
            self.begin(locks.lease._caller)
            yield from self.operation(engine, False)

    def _wait(self, engine: Sender) -> Operation[bool]:
        """Wait for the lock, and return True once it is acquired.

        Return False if another holder ran this caller's function and committed it, or may have done so.
        """
        locks = self.locks
        first = self.locks.lease._votes
        started_ns = self._started_ns = self._started_ns or (now_ns() if first is None else first.started_ns)
        acquired = False
        while not acquired:
            entry = self.entry
            acquire_error = None
            assert entry is not None
            try:
                options = self.call.options
                acquisition = Acquisition(locks.lock, engine, locks.lease, options, entry, started_ns)
                acquired = yield from acquire(acquisition)
            except LockError as error:
                acquire_error = error

            run = entry.run
            if run is not None and run._commit.state is IN_DOUBT and run._commit.error is None:
                yield from run._commit.resolve(engine)
            if run is not None and _was_batched(run):
                # Another holder ran the function while this caller's own acquire was in flight, so release
                # whatever that acquire obtained.
                if acquired or acquire_error is not None:
                    locks.abort(engine)
                return False

            if acquire_error is not None:
                if events.observers:
                    report_failure(locks.lock, acquire_error, started_ns)
                raise acquire_error

            if entry.run is not None:
                self.entry = WaitingTransaction(self.call, self)
            elif not acquired:
                if events.observers:
                    report_acquire(locks.lock, locks.lease, False, started_ns)
                yield from raise_timeout(locks.lock, engine)
        return True

    def _report_batched(self, run: Run) -> None:
        """Report acquire and release events for a caller whose function another lock holder ran.

        The hold time is measured from the start of that function.
        """
        lock = self.call.locks[0]
        ran_ns = run._began_ns or now_ns()
        error = run._commit.error
        events.report("acquired", lock, self._started_ns, ended_ns=ran_ns)
        events.report(outcome_of_release(error), lock, ran_ns, 0, error, is_release=True)

    def result(self) -> Any:
        """Return what the function has returned, or raise what it has raised."""
        assert self.entry is not None
        run = self.entry.run
        assert run is not None
        if events.observers and self._commit is None:
            self._report_batched(run)

        self._has_written = run._changes.size > 0
        if self._has_written and run._commit.error is not None:
            run._commit.check()
        self.entry = None  # break the reference cycle
        if run._result_indexes:
            run._store_results(run._commit.replies())

        if run._error is not None:
            raise run._error
        return run._result

    def was_written(self, engine: Sender) -> Operation[bool]:
        """Find out whether the writes of the function's last run were committed."""
        entry = self.entry
        run = None if entry is None else entry.run
        if run is None:
            return self._has_written
        written = yield from run._commit.was_written(engine)
        return written and run._is_in_batch and bool(run._changes)

    def abort(self, engine: Sender) -> None:
        """Release the lock, and wake or requeue the batch's waiters. Never blocks.

        This can be called after an error or interrupt at any point.
        """
        self.locks.abort(engine)
        self._wake_or_requeue()

    # ---- steps for the lock holder only ----

    def _run_batch(self, engine: Sender, locks: HeldLocks) -> Operation[bool]:
        """Run and commit a batch that starts with this caller's function.

        Return False if other callers' functions used up the lease, so that the lock must be acquired again.
        """
        entry = pipelined = self.entry
        assert entry is not None
        for runs in range(1, MAX_RUNS + 1):
            commit = self._commit = Commit(locks.lease, locks.lock._lock_profile.spec)
            # Fast path: use the data that arrived with the acquire (instruction-count benchmark "update").
            data = locks.prefetched_data(self.call.items, pipelined)
            if data is None:
                data = yield from locks.read(engine, self.call.items, pipelined)
            run = entry.run = Run(self, commit)
            run._begin_batch(data)
            pipelined = None
            changes = run._changes
            queue = locks.lock._lock_steps.queue_of(locks.lease)
            if queue is not None and not run._result_indexes and not self.is_unbatched and locks.lease.held:
                batch = yield from self._run_waiters_in_batch(engine, queue, run)
                changes = changes if batch is None else batch.changes
                if batch is not None and not locks.lease.held:
                    self._split_batch()
                    locks.abort(engine)
                    return False

            try:
                locks.check_holder()
                if changes.size:
                    next_commands = locks.prepare_commit(engine, commit, changes)
                    votes = yield from commit.resolve(engine, next_commands)
                    locks.finish_commit(
                        engine, commit, votes, self._wake_or_requeue if self._batched_waiters else None
                    )
                    return True
                # There is nothing to write, and all results are based on values read under the lock.
                commit.state = WRITTEN
                break
            except ReleaseUnconfirmed:
                if run._changes:
                    raise
                break
            except LockLost:
                raise
            except ValueError as error:
                # This also catches LockError, a subclass. The batch was refused, but the lock is still held.
                if not self._batched_waiters and (
                    runs == MAX_RUNS or not isinstance(error, TransactionConflict)
                ):
                    raise
            self._split_batch()

        self._wake_or_requeue()
        yield from locks.release(engine, run._error)
        return True

    def _run_waiters_in_batch(self, engine: Sender, queue: Queue, first: Run) -> Operation[Batch | None]:
        """Read the data for the updates at the front of the queue, and run them after the holder's function.

        Return the batch, or None if there were no updates to run.
        """
        locks = self.locks
        lease = self.locks.lease
        waiters, items = self._batchable_waiters(engine, queue)
        try:
            stored = yield from locks.read(engine, items)
        except LockError, ValueError:  # one waiter's keys are bad, or the combined read is too large
            for _, _, update in waiters:
                update.is_unbatched = True
            waiters = []

        if not waiters:
            queue.last_batch_size = 0
            return None
        batch = Batch(first)
        commit = first._commit
        until_ns = (now_ns() + lease._expiry_ns) // 2  # slow functions must not use up the lease
        for waiter, entry, update in waiters:
            if now_ns() >= until_ns or (data := batch.view(entry.call, stored)) is None:
                break
            self._batched_waiters.append(waiter)
            if not queue.dequeue(waiter):
                self._batched_waiters.pop()
            elif not self._add_to_batch(waiter, entry, Run(update, commit), data, batch):
                update.is_unbatched = True
                queue.return_to_front(waiter)
                self._batched_waiters.pop()
                break

        queue.last_batch_size = len(self._batched_waiters)
        return batch

    def _add_to_batch(
        self, waiter: Waiter, entry: WaitingTransaction, run: Run, data: Data, batch: Batch
    ) -> bool:
        """Run the function of a waiter taken out of the queue. Return whether it joined the batch."""
        # If this thread stalled, the waiter may have left and run its function again. Do not overwrite that
        # newer run.
        if not waiter.has_left:
            entry.run = run
        # Check again. A waiter that leaves after this point sees `entry.run`, and finds out by itself whether
        # it was committed.
        if waiter.has_left:
            return False
        run._execute(data)
        if run._error is not None and self.locks.lease._caller.is_thread:
            run._raise_injected_error(data)
        # Do not commit for a caller that has left meanwhile. It may have seen that its function had not
        # started, and concluded that nothing will be written.
        return not waiter.has_left and batch.add(run, data)

    def _batchable_waiters(
        self, engine: Sender, queue: Queue
    ) -> tuple[list[tuple[Waiter, WaitingTransaction, Update]], dict[Item, None]]:
        """Return the updates at the front of the queue that can join the batch, and the items they read.

        To join, an update must have the same lock options as the holder. Both must run in the same event
        loop, or both in threads.
        """
        options = self.call.locks[0]._lock_profile.options
        items: dict[Item, None] = {}
        waiters: list[tuple[Waiter, WaitingTransaction, Update]] = []
        latest = None
        # Limit the waiters that add new keys, so that few reads are wasted if the batch ends early.
        readers = 2 * queue.last_batch_size + 2
        # Do not batch if fencing is enabled, since each caller needs its own fencing token.
        for waiter in queue.front(0 if options.fence else MAX_BATCH - 1):
            entry = waiter.pipelined
            if not isinstance(entry, WaitingTransaction) or entry.update is None or entry.update.is_unbatched:
                break
            waiter_options = entry.call.locks[0]._lock_profile.options
            if waiter.engine is not engine or (waiter_options is not options and waiter_options != options):
                break
            if entry.call.items is not latest and not entry.call.items.keys() <= items.keys():
                if not readers or len(items) + entry.count > 2 * MAX_KEYS:
                    break
                items |= entry.call.items
                readers -= 1
            # Calls with the same keys share one cached dict, so the identity check above is usually enough.
            latest = entry.call.items
            waiters.append((waiter, entry, entry.update))
        return waiters, items

    def _split_batch(self) -> None:
        """Split up a batch that was not written, so that each function runs again alone."""
        self.is_unbatched = True
        for waiter in self._batched_waiters:
            assert isinstance(waiter.pipelined, WaitingTransaction)
            assert waiter.pipelined.update is not None
            waiter.pipelined.update.is_unbatched = True
        self._wake_or_requeue()

    def _wake_or_requeue(self) -> None:
        """Wake the batch's waiters, or requeue them at the front if nothing was written. Idempotent."""
        commit = self._commit
        waiters = self._batched_waiters
        if commit is None:
            return

        commit.discard()
        if commit.state is NOT_WRITTEN:
            if (queue := queue_of(self.locks.lease)) is not None:
                queue.return_to_front(*waiters)
        else:
            for waiter in waiters:
                waiter.dismiss()
        waiters.clear()


def _was_batched(run: Run) -> bool:
    """Return whether a waiter's function is part of a commit that was written, or may have been."""
    commit = run._commit
    return (
        run._is_in_batch and commit.state is not NOT_WRITTEN and (commit.error is None or bool(run._changes))
    )
