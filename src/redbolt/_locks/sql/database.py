"""A process's two connections to a database, and the thread that renews leases on one of them.

Leases that are due at the same time are renewed together, up to 200 in one statement.

If one of the two connections cannot be opened, calls, releases and renewals share the other one. The cause
does not matter: a connection limit, a changed password, a server that disconnects, or a server or pooler that
does not complete the connection within a third of the timeout. While the connection is shared, redbolt tries
to reconnect at most every five seconds. A process with no connection gets ``NodesUnavailable``, which
includes the last connection error.

For a minute after such a failure, the second connection is closed whenever it has been idle for a second.
Behind a pooler, a connection is closed after about three idle seconds, unless it is the only one of a process
that holds or awaits a lock.

Locks with different schemas, credentials or engines do not share connections. Under gevent and eventlet, a
renewal on the callers' connection has to wait while one greenlet blocks the others, so allow two connections
per process there.

If a process uses more than four databases, schemas, users or engines on one server, it keeps the connections
of the four most recently used, and closes the others after about three idle seconds.

When a database is dropped, renamed or used as a template, PostgreSQL waits five seconds for its connections
to close. To disconnect in time, a process that holds no lock reads ``pg_locks`` after every 3.3 idle seconds.
This query delays a call by at most 0.8 seconds. If the query fails, for example for lack of permission, the
connection is closed. MySQL and MariaDB need no such query.
"""

from __future__ import annotations

import atexit
import logging
import random
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol

from redbolt._base import process
from redbolt._base.background import BackgroundThread, call_in_foreground, real_rlock
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.log import ErrorGuard
from redbolt._base.monotonic_event import MonotonicEvent
from redbolt._locks.sessions.backend import NoEffect, PendingAcquire, Unavailable
from redbolt._locks.sessions.workers import WorkerPool, Workers
from redbolt._locks.sql.address import Address
from redbolt._locks.sql.dialect import Conflict, Rows, Values
from redbolt._locks.sql.managed_connection import FailureTracker, ManagedConnection
from redbolt._locks.sql.priority_lock import Purpose
from redbolt._locks.sql.statement_relay import Relay
from redbolt._locks.sql.table import Table
from redbolt._redis.engine.registry import on_close
from redbolt.errors import SetupError

__all__ = ["Database", "database_at"]

_log = logging.getLogger("redbolt")
_SECOND: Final = 1_000_000_000
_MIN_BATCH_SIZE: Final = 4  # the minimum batch size; fewer leases are renewed individually
_MAX_BATCH_SIZE: Final = 200  # the maximum number of leases that one statement renews
# The time budget for handling leases one by one. After that, the renewal thread rechecks which are due.
_TIME_SLICE_NS: Final = _SECOND // 10
_IDLE_TIMEOUT_NS: Final = 60 * _SECOND  # the idle timeout of the callers' connection
# The interval between checks of whether an idle connection blocks maintenance. DROP DATABASE waits for 5 s.
# The interval is not a whole number of seconds, so that checks rarely coincide with periodic callers.
_IDLE_CHECK_INTERVAL_NS: Final = 3_300_000_000
# After the server refuses a connection, spare connections are closed early for this long, since other
# processes may need one.
_CONNECTION_SHORTAGE_NS: Final = 60 * _SECOND
# How many idle `Database` objects stay connected per server. An application may have one schema per tenant,
# or one engine per job.
_MAX_IDLE_DATABASES: Final = 4


class LeaseRow(Protocol):
    """The attributes of a row that are needed to renew its lease."""

    id: bytes
    lease_ns: int
    reply_timeout_ns: int


class TrackedLease(Protocol):
    """A lease that has to be renewed or removed."""

    due_ns: int
    token: bytes

    @property
    def row(self) -> LeaseRow:
        """The row that stores the lease."""

    def is_renewable(self, now: int) -> bool:
        """Return whether the lease is held and its renewal is due or nearly due."""

    def note_renewal(self, sent_ns: int) -> None:
        """Record that a statement sent at ``sent_ns`` has renewed the lease."""

    def renew_or_remove(self) -> bool:
        """Renew or remove the lease if that is nearly due. Return whether to keep tracking it."""


class Database:
    """The per-process state for one database.

    Attributes:
        fault: why the latest statement failed; empty if it succeeded.
        replied_ns: when a statement last succeeded.
        wait_queues: the waiters for each row, in the order of their arrival. Only the first one polls.
        workers: the threads that make blocking calls for asyncio tasks.
        needs_sweep: tells the renewal thread to delete some stale rows.
    """

    def __init__(self, address: Address) -> None:
        self.display_name = address.display_name
        self.table = Table(address)
        self.statements = self.table.statements
        self.fault = ""
        self.replied_ns = 0
        self.needs_sweep = False
        self.wait_queues: dict[bytes, list[PendingAcquire]] = {}

        self.workers = Workers(2)
        self.workers.acquires = WorkerPool(1)  # a single thread, so that tasks queue up in call order

        failures = FailureTracker()
        self._caller_connection = ManagedConnection(address, self.table, failures)
        self._renewal_connection = ManagedConnection(address, self.table, failures)
        # Statements that greenlets have passed to the renewal thread.
        self._relayed: deque[Callable[[], None]] = deque()
        self._last_shared_ns = 0  # when a caller last used the renewal thread's connection
        self._server = address.display_name.rpartition("/")[0]
        self._last_used_ns = 0
        self._idle_checked_ns = 0

        self._mutex = real_rlock()
        # The references are weak, so that a lease is renewed only while somebody can still release it.
        self._held: weakref.WeakSet[TrackedLease] = weakref.WeakSet()
        self._abandoned: set[TrackedLease] = set()
        self._thread: BackgroundThread | None = None
        self._is_exiting = False  # set at process exit: the renewal thread must send nothing more
        self._wake = MonotonicEvent()
        self._wake_ns = 0

    @property
    def last_call_ns(self) -> int:
        """When a caller's statement was last executed."""
        return max(self._caller_connection.replied_ns, self._last_shared_ns)

    def run(
        self,
        statement: str,
        values: Values,
        until_ns: int,
        reply_timeout_ns: int = 0,
        purpose: Purpose = Purpose.CALL,
        on_send: Callable[[int], object] | None = None,
    ) -> Rows:
        """Execute one statement.

        Args:
            until_ns: the deadline. Whenever the database replies to another statement, the deadline is
                extended to at least ``reply_timeout_ns`` after that reply.
            on_send: called with the current time just before the statement is sent.

        Raises:
            Unavailable: there was no reply by the deadline.
            SetupError: the database rejected the statement.
        """
        in_background = purpose is Purpose.BACKGROUND
        try:
            rows = self._run_with_fallback(statement, values, until_ns, reply_timeout_ns, purpose, on_send)
        except Unavailable as error:
            self.fault = "" if isinstance(error, Conflict) else str(error)
            raise
        except SetupError as error:
            self.fault = str(error)
            raise SetupError(f"{self.display_name} cannot be used for locks: {error}") from error
        finally:
            self._last_used_ns = now_ns()
            # Start the renewal thread even if no lock is held, because it also closes idle connections.
            if self._thread is None and not in_background:
                self._start_renewal_thread()

        self.fault = ""
        self.replied_ns = self._last_used_ns
        return rows

    def _run_with_fallback(
        self,
        statement: str,
        values: Values,
        until_ns: int,
        reply_timeout_ns: int,
        purpose: Purpose,
        on_send: Callable[[int], object] | None,
    ) -> Rows:
        """Run a statement on the connection for ``purpose``, falling back to the other connection."""
        in_background = purpose is Purpose.BACKGROUND
        preferred = self._renewal_connection if in_background else self._caller_connection
        other = self._caller_connection if in_background else self._renewal_connection
        try:
            return preferred.run(other, statement, values, until_ns, reply_timeout_ns, purpose, on_send)
        except NoEffect:
            if not preferred.should_fall_back_to(other):
                raise
        except SetupError:
            # A new connection may have reached a standby, while the other is still connected to the primary.
            if not in_background or not other.is_connected:
                raise

        execute = partial(
            other.run, preferred, statement, values, until_ns, reply_timeout_ns, purpose, on_send
        )
        if process.patched_by():
            deliver = call_in_foreground if in_background else self._relay_to_renewal_thread
            # Connecting may have used up the timeout.
            min_deadline_ns = max(until_ns, now_ns() + _SECOND // 2)
            rows = Relay(execute).result(
                deliver, lambda: max(min_deadline_ns, other.replied_ns + reply_timeout_ns)
            )
        else:
            rows = execute()

        if not in_background:
            self._last_shared_ns = now_ns()
        return rows

    def _relay_to_renewal_thread(self, call: Callable[[], None]) -> None:
        self._relayed.append(call)
        self._wake_renewal_thread()

    def _wake_renewal_thread(self) -> None:
        # That thread closes the event's pipe when it ends. Without the mutex, the wake-up could be written
        # to a file that has taken the descriptor's number meanwhile.
        with self._mutex:
            self._wake.set()

    def _run_relayed(self) -> None:
        """Execute the statements passed to the renewal thread.

        Stop after one time slice, so that renewals are not delayed.
        """
        until_ns = now_ns() + _TIME_SLICE_NS
        while self._relayed and now_ns() < until_ns:
            self._relayed.popleft()()
        if self._relayed:
            self._wake_renewal_thread()

    def enqueue_waiter(self, row: bytes, waiter: PendingAcquire) -> list[PendingAcquire]:
        """Add a waiter to a row's queue, and return the queue."""
        with self._mutex:
            queue = self.wait_queues.setdefault(row, [])
            queue.append(waiter)
        return queue

    def dequeue_waiter(self, row: bytes, waiter: PendingAcquire) -> None:
        """Remove a waiter from a row's queue, if it is there."""
        with self._mutex:
            queue = self.wait_queues.get(row, [])
            if waiter in queue:
                queue.remove(waiter)
            if not queue:
                self.wait_queues.pop(row, None)
        if queue:
            self.wake_first(row)

    def wake_first(self, row: bytes) -> None:
        """Wake a row's first waiter, so that it polls immediately."""
        for waiter in self.wait_queues.get(row, [])[:1]:
            call_in_foreground(waiter.wake.set)

    def track(self, lease: TrackedLease, *, is_abandoned: bool = False) -> None:
        """Register a lease with the renewal thread, which renews it, or removes it if it is abandoned."""
        with self._mutex:
            if is_abandoned:
                self._abandoned.add(lease)
                self._held.discard(lease)  # a lease in both sets would be removed twice
            else:
                self._held.add(lease)
            self._start_renewal_thread()
            if lease.due_ns < self._wake_ns:
                self._wake_renewal_thread()

    def forget(self, lease: TrackedLease) -> None:
        """Stop tracking a lease."""
        with self._mutex:
            self._held.discard(lease)
            self._abandoned.discard(lease)

    def _start_renewal_thread(self) -> None:
        with self._mutex:
            if self._thread is None:
                self._is_exiting = False
                self._wake = wake = MonotonicEvent()
                self._thread = BackgroundThread(partial(self._renewal_loop, wake), "redbolt sql renewal")
                self._thread.start()

    def _renewal_loop(self, wake: MonotonicEvent) -> None:
        """Renew leases until the database is no longer in use, or until another thread has taken over."""
        error_guard = ErrorGuard(f"the renewal of locks on {self.display_name}")
        while self._thread is not None and self._wake is wake:
            with error_guard:
                self._maintain_leases(_TIME_SLICE_NS)
                self._run_relayed()
                self._close_spare_connection()
            with self._mutex:
                due_times = [lease.due_ns for lease in (*self._held, *self._abandoned)]
                now = now_ns()
                idle_check_ns = (
                    NEVER
                    if due_times or self.wait_queues
                    else max(self._last_used_ns, self._idle_checked_ns) + _IDLE_CHECK_INTERVAL_NS
                )
                # Wake at least once a second, because wait timeouts do not count time during a system
                # suspend.
                self._wake_ns = min(*due_times, idle_check_ns, now + _SECOND)
                if now >= idle_check_ns and not self._may_stay_connected(now):
                    self._thread = None
                    break

            if now < idle_check_ns:
                with error_guard:
                    wake.wait((self._wake_ns - now) / 1e9)
            else:
                with error_guard:
                    # Callers are sharing this connection.
                    if self._last_shared_ns > self._caller_connection.replied_ns:
                        self._renewal_connection.close_if_blocking_maintenance()
                    else:
                        self._renewal_connection.close()  # reopening this connection delays no caller
                    call_in_foreground(self._caller_connection.close_if_blocking_maintenance)
                self._idle_checked_ns = now

        with self._mutex:  # see `_wake_renewal_thread`
            wake.close()
        with error_guard:
            self._maintain_leases(_SECOND)
        call_in_foreground(self._caller_connection.close)
        self._renewal_connection.close()

    def _close_spare_connection(self) -> None:
        """If connections are scarce, keep only the connection that replied most recently."""
        caller_connection = self._caller_connection
        renewal_connection = self._renewal_connection
        refused_ns = max(caller_connection.refused_ns, renewal_connection.refused_ns)
        if refused_ns and now_ns() < refused_ns + _CONNECTION_SHORTAGE_NS:
            idle_ns = _SECOND
        elif caller_connection.is_pooled or renewal_connection.is_pooled:
            idle_ns = _IDLE_CHECK_INTERVAL_NS
        else:
            return

        if renewal_connection.is_spare(caller_connection, idle_ns):
            renewal_connection.close_if_spare(caller_connection, idle_ns)
        elif caller_connection.is_spare(renewal_connection, idle_ns):
            call_in_foreground(partial(caller_connection.close_if_spare, renewal_connection, idle_ns))

    def _may_stay_connected(self, now: int) -> bool:
        """Return whether idle connections to this database may stay open.

        The database must have been used recently, and be among the most recently used on its server.
        """
        same_server = [other for other in list(_databases.values()) if other._server == self._server]
        used_later = sum(other._last_used_ns > self._last_used_ns for other in same_server)
        return now <= self._last_used_ns + _IDLE_TIMEOUT_NS and used_later < _MAX_IDLE_DATABASES

    def _maintain_leases(self, slice_ns: int) -> None:
        """Renew the leases that are due, then remove abandoned leases for up to ``slice_ns``."""
        with self._mutex:
            held = sorted(self._held, key=_due_ns)
            abandoned = sorted(self._abandoned, key=_due_ns)

        try:
            self._renew_in_batches(held)
        except Unavailable, SetupError:
            # A single row may have made the batch fail, so renew each lease separately.
            self._maintain_each(held, NEVER)
        else:
            self._maintain_each(held, now_ns() + slice_ns)
        self._maintain_each(abandoned, now_ns() + slice_ns)

        if self.needs_sweep:
            self.needs_sweep = False
            try:
                self._delete_stale_rows(now_ns() + _SECOND)
            except (Unavailable, SetupError) as error:
                _log.debug("could not delete expired rows from the lock table: %s", error)

    def _maintain_each(self, leases: Sequence[TrackedLease], until_ns: int) -> None:
        for lease in leases:
            if now_ns() >= until_ns or self._is_exiting:
                return
            if not lease.renew_or_remove():
                self.forget(lease)

    def _renew_in_batches(self, leases: Sequence[TrackedLease]) -> None:
        """Renew leases in batches. Leases that a batch fails to renew stay due."""
        now = now_ns()
        by_lease_duration: dict[int, list[TrackedLease]] = {}
        for lease in leases:
            if lease.is_renewable(now):
                by_lease_duration.setdefault(lease.row.lease_ns, []).append(lease)

        for group in by_lease_duration.values():
            for start in range(0, len(group), _MAX_BATCH_SIZE):
                self._renew_batch(group[start : start + _MAX_BATCH_SIZE])

    def _renew_batch(self, leases: Sequence[TrackedLease]) -> None:
        leases = [lease for lease in leases if lease.is_renewable(now_ns())]
        if len(leases) < _MIN_BATCH_SIZE or self._is_exiting:
            return

        row = leases[0].row
        ids = {f"id{index}": lease.row.id for index, lease in enumerate(leases)}
        tokens = {f"token{index}": lease.token for index, lease in enumerate(leases)}
        statement = self.statements.renew_all.format(ids=_placeholders(ids), tokens=_placeholders(tokens))
        values: Values = {**ids, **tokens, "length": row.lease_ns // 1000}

        sent_ns = now_ns()
        rows = self.run(statement, values, sent_ns + row.reply_timeout_ns, purpose=Purpose.BACKGROUND)
        if len(rows) == len(leases):
            for lease in leases:
                lease.note_renewal(sent_ns)
        else:  # a lease was released or lost, so retry each half of the batch
            self._renew_batch(leases[: len(leases) // 2])
            self._renew_batch(leases[len(leases) // 2 :])

    def _delete_stale_rows(self, until_ns: int) -> None:
        """Delete the stale rows in a random range of ids. This needs no extra index and no long scan."""
        background = Purpose.BACKGROUND
        rows = self.run(self.statements.stale, {"id": random.randbytes(32)}, until_ns, purpose=background)
        if ids := {f"id{index}": row[0] for index, row in enumerate(rows)}:
            self.run(self.statements.delete.format(ids=_placeholders(ids)), ids, until_ns, purpose=background)

    def close(self) -> None:
        """Stop renewing, and close the connections. The next use reopens them."""
        with self._mutex:
            self._held.clear()
            thread, self._thread = self._thread, None
            self._wake_renewal_thread()
        if thread is not None:
            thread.join(1.0)

    def close_at_exit(self) -> None:
        """Close the connections and cancel pending statements, which would outlive the process otherwise."""
        self.close()

        self._is_exiting = True
        self.needs_sweep = False
        until_ns = now_ns() + _SECOND // 2
        self._caller_connection.cancel(until_ns)
        self._renewal_connection.cancel(until_ns)


def _due_ns(lease: TrackedLease) -> int:
    return lease.due_ns


def _placeholders(values: Values) -> str:
    """Return a comma-separated list of SQL placeholders for these values."""
    return ", ".join(f"%({name})s" for name in values)


# Each database is kept alive by its renewal thread.
_databases: weakref.WeakValueDictionary[object, Database] = weakref.WeakValueDictionary()
_lock = threading.RLock()


def database_at(address: Address) -> Database:
    """Return this process's `Database` for an address, creating it if necessary."""
    process.check_process()
    key = address.key, process.thread_kind  # connections from before monkey patching block all greenlets
    with _lock:
        return _databases.get(key) or _databases.setdefault(key, Database(address))


def _close() -> None:
    for database in list(_databases.values()):
        database.close()


def _close_at_exit() -> None:
    for database in list(_databases.values()):
        database.close_at_exit()


def _reset_after_fork() -> None:
    """Forget the databases in a forked child. Closing their connections would disconnect the parent."""
    global _lock
    _lock = threading.RLock()
    for database in list(_databases.values()):
        database._wake.close()
    _databases.clear()


process.on_fork(_reset_after_fork)
on_close(_close)
atexit.register(_close_at_exit)
