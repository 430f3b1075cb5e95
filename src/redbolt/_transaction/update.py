"""A transaction as a function that may be repeated: ``lock.update``.

Each caller waits in the queue of the lock. The one that gets the lock runs its own function and those of the
waiters behind it, each on the changes of those before, and commits once; see `redbolt._transaction.batch`.
These rules hold:

1. The data of the waiters is read after they have begun to wait.
2. A caller gets its result or exception only when the server has confirmed the batch.
3. If a batch fails, its waiters get their places back, and each of its functions runs again alone. So an
   error of the server reaches a caller only when its function has run alone.
4. If the holder is interrupted, each waiter finds out the outcome itself, and waits again if nothing was
   written.
5. A commit that is not confirmed is the error only of those who have written. The other waiters may have read
   what it writes, and run again.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from contextvars import copy_context
from functools import partial
from typing import Any, ClassVar, Final

from redbolt._base import events, process
from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import OpenTracker, Sender, Step
from redbolt._holders.reports import AcquireReport, outcome_of_release
from redbolt._holders.states import leases_of
from redbolt._operations.acquire import raise_timeout
from redbolt._transaction.batch import PLAIN_ONLY, Batch, Run
from redbolt._transaction.call import Call, QueueEntry
from redbolt._transaction.commands import MAX_KEYS, Data, Item
from redbolt._transaction.commit import Commit
from redbolt._transaction.lifecycle import HeldLocks
from redbolt._transaction.transaction import Transaction
from redbolt._waiting.queue import Queue
from redbolt._waiting.turn import wait_for_turn
from redbolt._waiting.waiter import Waiter
from redbolt.errors import LockError, LockLost, ReleaseUnconfirmed, TransactionConflict
from redbolt.lease import Lease

__all__ = ["MAX_BATCH", "MAX_RUNS", "Update"]

MAX_BATCH: Final = 128
"""Most functions of one commit."""
MAX_RUNS: Final = 64
"""How often the holder runs its function before it gives up on a key that keeps changing."""
_NOT_PLAIN: Final = inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class Update(ABC):
    """One call of ``update``. After an error in `follow` or `steps`, `abort` has to follow.

    Args:
        function: the function that the user passed.
        call: the other arguments.

    Attributes:
        is_alone: whether the function is kept out of batches.
    """

    is_of_thread: ClassVar[bool]
    """Whether the caller is a thread, and not a task."""

    def __init__(self, function: Callable[[Transaction], Any], call: Call[Any]) -> None:
        code = getattr(function.func if type(function) is partial else function, "__code__", None)
        if code is None and not callable(function):
            raise TypeError(
                f"update() takes a function and then its keys, not {type(function).__name__} first"
            )
        if inspect.iscoroutinefunction(function) if code is None else code.co_flags & _NOT_PLAIN:
            raise TypeError(PLAIN_ONLY)
        self.function = function
        self.call = call
        self.context = copy_context()
        self.is_alone = call.acquire_all is not None
        self.locks: HeldLocks | None = None
        self._entry: QueueEntry | None = None
        self._waiter: Waiter | None = None  # of `follow`
        self._commit: Commit | None = None  # of the batch that it leads
        self._has_written = False
        self._started_ns = 0
        self._served: list[Waiter] = []

    @abstractmethod
    def perform(self, steps: Callable[[Sender], Generator[Step, Any, Any]]) -> Any:
        """Run steps as the caller's lock does: in this thread, or as a coroutine."""

    @abstractmethod
    def _of_caller(self) -> HeldLocks:
        """The locks as the calling thread or task is going to hold them."""

    def held(self) -> HeldLocks:
        """The locks. A caller that is served by the holder never needs them."""
        if self.locks is None:
            self.locks = self._of_caller()
        return self.locks

    # ---- each caller ----

    def follow(
        self, engine: Sender, open_tracker: OpenTracker, owner: int, label: bytes
    ) -> Generator[Step, Any, bool] | None:
        """The steps that wait behind other transactions, without a lock state. None if the caller has no
        reason to wait there. Unless it `is_done` afterwards, `steps` has to follow, with their LockError if
        any.
        """
        call = self.call
        lock, queue, spec = call.locks[0], call.queue, call.spec
        retry, blocking, timeout, _ = call.options or (lock.retry, lock.blocking, lock.blocking_timeout, None)
        process.check_process()
        if queue is None or not queue.waiters or not blocking or timeout == 0:
            return None
        if leases_of(queue.engine, spec.key, spec.command, owner):
            return None
        started_ns = self._started_ns = now_ns()
        entry = self._entry = QueueEntry(call, self)
        waiter = self._waiter = Waiter(
            spec, engine, owner, True, entry, label if lock._layout.labels_tokens else b""
        )
        return wait_for_turn(
            engine,
            queue,
            waiter,
            retry,
            self._take,
            open_tracker,
            started_ns=started_ns,
            deadline_ns=None if timeout is None else started_ns + int(timeout * 1e9),
            waiting=lock._profile.options.waiting,
        )

    def _take(self, got: Votes | Lease) -> None:
        self.held().first.take(got)

    def is_done(self) -> bool:
        """Whether a holder has written the function, and the caller has nothing to release."""
        run = None if self._entry is None else self._entry.run
        if run is None or not run._is_in_batch or self.locks is not None:
            return False
        return run._commit.written is True and run._commit.error is None

    def steps(
        self, engine: Sender, open_tracker: OpenTracker, problem: LockError | None
    ) -> Generator[Step, Any, None]:
        """Wait until the function has run and the server has confirmed that."""
        locks, waiter = self.held(), self._waiter
        first = locks.first
        started_ns = self._started_ns = self._started_ns or now_ns()
        options = self.call.options or self.call.locks[0]._acquire_options()
        entry = self._entry = self._entry or QueueEntry(self.call, self)
        has_waited = waiter is not None and (not waiter.dismissed or entry.run is not None)
        is_reported = events.observers and self.call.acquire_all is None  # a MultiLock reports its own
        report = AcquireReport(self.call.locks[0], first.state, started_ns) if is_reported else None
        while has_waited or not first.leases:
            if not has_waited:
                try:
                    yield from first.acquire(engine, open_tracker, options, entry, started_ns)
                except LockError as error:
                    problem = error
            has_waited = False
            if (yield from self._was_served(engine, entry)):
                if first.leases or problem is not None:  # its own attempt was under way when it was served
                    locks.abort(engine)
                return
            if problem is not None:
                if report is not None:
                    report.raised(problem)
                raise problem
            if entry.run is not None:
                entry = self._entry = QueueEntry(self.call, self)
            elif not first.leases:
                if report is not None:
                    report.returned(False)
                yield from raise_timeout(first.lock_state, engine)
        locks.begin()
        if report is not None:
            report.returned(True)
        ending = locks.release_report(self.call.locks) if events.observers else None
        try:
            has_run = yield from self._lead(engine, locks, entry)
        except (LockError, ValueError) as error:
            self._dismiss()
            yield from locks.release(engine, error)
            if ending is not None:
                ending.ended(error)
            raise
        if ending is not None:
            ending.ended()
        if not has_run:
            self.locks = self._entry = self._waiter = self._commit = None
            yield from self.steps(engine, open_tracker, None)

    def _report_served(self, run: Run) -> None:
        """Report a caller whose function the holder has run: it has held the lock from then on."""
        lock, ran_ns, error = self.call.locks[0], run._began_ns or now_ns(), run._commit.error
        events.report("acquired", lock, self._started_ns, ended_ns=ran_ns)
        events.report(outcome_of_release(error), lock, ran_ns, 0, getattr(error, "causes", None))

    @staticmethod
    def _was_served(engine: Sender, entry: QueueEntry) -> Generator[Step, Any, bool]:
        """Whether the function is part of a holder's commit that was written, or may be."""
        run = entry.run
        if run is None:
            return False
        commit = run._commit
        if commit.written is None and commit.error is None:
            yield from commit.resolve(engine)
        return (
            run._is_in_batch and commit.written is not False and (commit.error is None or bool(run._changes))
        )

    def result(self) -> Any:
        """Return what the function has returned, or raise what it has raised."""
        assert self._entry is not None
        run = self._entry.run
        assert run is not None
        if events.observers and self._commit is None:
            self._report_served(run)
        self._has_written = run._changes.size > 0
        if self._has_written:
            run._commit.check()
        self._entry = self._waiter = None  # so that no cycle of references stays
        if run._asked:
            run._take_results(run._commit.replies())
        if run._error is not None:
            raise run._error
        return run._result

    def was_written(self, engine: Sender) -> Generator[Step, Any, bool]:
        """Find out whether the last run of the function was written."""
        entry = self._entry
        run = None if entry is None else entry.run
        if run is None:
            return self._has_written
        written = yield from run._commit.was_written(engine)
        return written and run._is_in_batch and bool(run._changes)

    def abort(self, engine: Sender) -> None:
        """Let go of the lock and the batch, after an error or an interrupt at any point. Never blocks."""
        if self.locks is not None:
            self.locks.abort(engine)
        self._dismiss()

    # ---- the holder ----

    def _lead(self, engine: Sender, locks: HeldLocks, entry: QueueEntry) -> Generator[Step, Any, bool]:
        """Run and commit a batch that begins with the own function. False if the functions of others have
        used up the lease: the caller has to acquire the lock again.
        """
        reader: QueueEntry | None = entry
        for runs in range(1, MAX_RUNS + 1):
            commit = self._commit = Commit(locks.first.lock_state.spec)
            data = yield from locks.read(engine, self.call.items, reader)
            run = entry.run = Run(self, commit)
            run._execute(data)
            batch, reader = Batch(run, data), None
            if batch.is_plain and not self.is_alone and locks.first.lease.held:
                had_waiters = yield from self._serve_waiters(engine, locks, commit, batch)
                if had_waiters and not locks.first.lease.held:
                    self._break_up()
                    locks.abort(engine)
                    return False
            try:
                locks.check_holder()
                if batch.changes:
                    yield from locks.commit(engine, commit, batch.changes, self._dismiss)
                else:  # all results come from values that the server has given under the lock
                    commit.written = True
                break
            except ReleaseUnconfirmed:
                if run._changes:
                    raise
                break
            except LockLost:
                raise
            except ValueError as error:  # the base of LockError: the batch was refused, and the lock is held
                if not self._served and (runs == MAX_RUNS or not isinstance(error, TransactionConflict)):
                    raise
            self._break_up()
        self._dismiss()
        yield from locks.release(engine, run._error)
        return True

    def _serve_waiters(
        self, engine: Sender, locks: HeldLocks, commit: Commit, batch: Batch
    ) -> Generator[Step, Any, bool]:
        """Read the data of the updates at the front of the queue, and add their runs to the batch. False if
        there were none to run.
        """
        queue, lease = locks.first.lock_state.queue, locks.first.lease
        waiters, items = self._waiting_behind(engine, queue)
        try:
            stored = yield from locks.read(engine, items)
        except (LockError, ValueError):  # the fault of one of them, or of their number
            for _, entry in waiters:
                entry.update.is_alone = True
            waiters = []
        if waiters:
            batch.open()
        until_ns = (now_ns() + lease.valid_until_ns) // 2  # slow functions must not use up the lease
        for waiter, entry in waiters:
            if now_ns() >= until_ns or (data := batch.view(entry.call, stored)) is None:
                break
            self._served.append(waiter)
            if not queue.take_out(waiter):
                self._served.pop()
            elif not self._serve(waiter, entry, Run(entry.update, commit), data, batch):
                entry.update.is_alone = True
                queue.return_to_front(waiter)
                self._served.pop()
                break
        queue.last_batch = len(self._served)
        return bool(waiters)

    def _serve(self, waiter: Waiter, entry: QueueEntry, run: Run, data: Data, batch: Batch) -> bool:
        """Run the function of a waiter that was taken out of the queue. False if it is not in the batch."""
        if not waiter.gone:  # else the entry may have a newer run, if this thread has stalled
            entry.run = run
        if waiter.gone:  # one that leaves from now on finds the run, and asks for its outcome
            return False
        run._execute(data)
        if run._error is not None and self.is_of_thread:
            run._raise_foreign_error(data)
        # A caller that has left may have seen that its function has not begun, and rely on that.
        return not waiter.gone and batch.add(run, data)

    def _waiting_behind(
        self, engine: Sender, queue: Queue
    ) -> tuple[list[tuple[Waiter, QueueEntry]], dict[Item, None]]:
        """The updates at the front of the queue that may join the batch, and all that they read. They are in
        the same event loop, or in threads, and their locks have the same options.
        """
        options = self.call.locks[0]._profile.options
        items: dict[Item, None] = {}
        found: list[tuple[Waiter, QueueEntry]] = []
        latest = None
        readers = 2 * queue.last_batch + 2  # with keys of their own: little is read in vain if it ends early
        for waiter in queue.front(0 if options.fence else MAX_BATCH - 1):  # each holder has its own fence
            entry = waiter.reader
            if not isinstance(entry, QueueEntry) or entry.update is None or entry.update.is_alone:
                break
            theirs = entry.call.locks[0]._profile.options
            if waiter.engine is not engine or (theirs is not options and theirs != options):
                break
            if entry.call.items is not latest and not entry.call.items.keys() <= items.keys():
                if not readers or len(items) + entry.count > 2 * MAX_KEYS:
                    break
                items |= entry.call.items
                readers -= 1
            latest = entry.call.items  # the calls on a hot lock share them
            found.append((waiter, entry))
        return found, items

    def _break_up(self) -> None:
        """Nothing of the batch was written: each of its functions runs again, alone."""
        self.is_alone = True
        for waiter in self._served:
            assert isinstance(waiter.reader, QueueEntry)
            waiter.reader.update.is_alone = True
        self._dismiss()

    def _dismiss(self) -> None:
        """End the waiting of the batch, or give it its places back if nothing was written. May be called
        again.
        """
        commit, served = self._commit, self._served
        if commit is None or self.locks is None:
            return
        commit.discard()
        if commit.written is False:
            self.locks.first.lock_state.queue.return_to_front(*served)
        else:
            for waiter in served:
                waiter.dismiss()
        served.clear()
