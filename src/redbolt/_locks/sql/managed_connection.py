"""A database connection that is opened on demand and leaves no statement running on the server.

A connection is tested with ``SELECT 1`` if it was idle for more than 55 seconds, or if the process's other
connection to the database has timed out or been reset. A call moves to a new connection if the server has
closed the old one. It also moves if the server rejects the first statement after three idle seconds, as a
former primary does.

A firewall may silently drop an idle connection. If such a connection does not reply within a third of the
timeout, redbolt opens a new one and checks whether the server is executing the statement. If it is not, the
new connection takes over, and the call succeeds about a second late.

A statement that times out is cancelled on the server, and the connection is kept. Connecting and cancelling
happen in short-lived threads.

- PostgreSQL: redbolt sends a cancel request. This also works behind PgBouncer, and after Ctrl-C. At process
  exit it needs libpq 17 or later, which ``psycopg[binary]`` includes. A process that is killed cannot cancel,
  so its statement waits until the stall ends.
- MySQL, MariaDB: the server aborts the statement itself, because redbolt sets ``lock_wait_timeout`` and
  ``innodb_lock_wait_timeout`` to 1 second on its own connections.

If redbolt could not confirm that a statement has ended, its next connection looks the statement up in
``pg_stat_activity`` or the process list, and cancels it. That needs no extra permission. While two such
statements from one `ManagedConnection` are still running, it sends no more, and calls raise
``NodesUnavailable``. Behind PgBouncer the lookup finds nothing, so PgBouncer's pool size limits the stuck
statements instead.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from redbolt._base.clock import now_ns
from redbolt._base.snapshots import snapshot
from redbolt._locks.sessions.backend import NoEffect, Unavailable
from redbolt._locks.sql.address import Address
from redbolt._locks.sql.call_thread import call_in_thread, dispose_later
from redbolt._locks.sql.connection_opener import ConnectionOpener, NewConnection
from redbolt._locks.sql.dialect import Conflict, Connection, MissingTable, Rows, Values
from redbolt._locks.sql.priority_lock import PriorityLock, Purpose
from redbolt._locks.sql.table import Table
from redbolt.errors import SetupError

__all__ = ["FailureTracker", "ManagedConnection"]

_MS: Final = 1_000_000
# The minimum timeout of a statement, even if it used up its time waiting for the connection.
_MIN_TIMEOUT_NS: Final = 500 * _MS
_DROP_CHECK_AFTER_NS: Final = 250 * _MS  # after this idle time, the network may have dropped the connection
# After this idle time, a rejected statement is retried on a new connection.
_RETRY_REJECTED_AFTER_IDLE_NS: Final = 3000 * _MS
_PING_AFTER_NS: Final = 55_000 * _MS  # after this idle time, a connection is pinged before it is used
# The timeout for checking whether an idle connection blocks maintenance. It is below 1 s, the minimum time
# that a caller waits for the connection, so the check cannot make a caller time out.
_IDLE_CHECK_TIMEOUT_NS: Final = 800 * _MS
# How often to check a connection attempt while also waiting for a reply.
_CONNECT_POLL_INTERVAL_NS: Final = 20 * _MS
_CANCEL_WAIT_NS: Final = 250 * _MS  # how long callers wait for a cancellation, on top of the connect time
_CANCEL_TIMEOUT_NS: Final = 2500 * _MS  # how long a background thread tries to cancel a statement
_MAX_THREADS: Final = 4  # the maximum number of threads that cancel statements
_MAX_STUCK_STATEMENTS: Final = 2  # stop sending once the server has failed to cancel this many statements


class Session(Connection, Protocol):
    """A connection whose statements can be monitored and cancelled. `run` is `send` plus `receive`.

    Attributes:
        id: the server's session id.
        is_busy: whether the reply to a statement is outstanding.
        server_timeout_ns: how long until the server aborts a blocked statement by itself; 0 if it never does.
    """

    id: int
    is_busy: bool
    server_timeout_ns: int

    def has_input(self) -> bool:
        """Return whether the socket is readable.

        If the connection is idle, that means the server closed it.
        """

    def blocks_maintenance(self, until_ns: int) -> bool:
        """Whether a statement such as DROP DATABASE waits for this connection to close."""

    def send(self, statement: str, values: Values) -> None: ...

    def wait(self, until_ns: int) -> bool:
        """Wait for the reply, and return whether `receive` has something to read."""

    def receive(self, until_ns: int) -> Rows: ...

    def cancel(self, until_ns: int) -> None:
        """Ask the server to cancel the statement, if possible by the deadline. Any thread may call this."""

    def end_statement(self, until_ns: int) -> None:
        """Cancel the outstanding statement, and raise its error, if any. May overrun the deadline."""

    def is_running(self, session_id: int, until_ns: int) -> bool:
        """Return whether another session is executing a statement on the lock table."""

    def stop(self, session_id: int, until_ns: int) -> None:
        """Ask the server to cancel another session's statement."""


class _CallThread[T]:
    """Runs calls that may hang in background threads, and tracks the most recent call.

    Attributes:
        current: the future of the most recent call, until it is taken or dropped.
    """

    def __init__(self, dispose: Callable[[T], object]) -> None:
        self.current: Future[T] | None = None
        self._dispose = dispose
        self._running: list[Future[T]] = []

    def start(self, call: Callable[[], T]) -> bool:
        """Start a call that replaces the current one. Return False instead if too many calls are hanging."""
        self._running = [future for future in self._running if not future.done()]
        if len(self._running) >= _MAX_THREADS:
            return False

        future = call_in_thread(call)
        self._running.append(future)
        self.drop()
        self.current = future
        return True

    def is_done(self, until_ns: int) -> bool:
        """Wait for the current call, and return whether it has ended."""
        return self.current is not None and bool(wait([self.current], (until_ns - now_ns()) / 1e9).done)

    def take(self) -> T:
        """Return the result of the current call, which must have finished."""
        assert self.current is not None
        future, self.current = self.current, None
        return future.result()

    def drop(self) -> None:
        """Abandon the current call, and dispose of its result once it arrives."""
        future, self.current = self.current, None
        if future is not None:
            dispose_later(future, self._dispose)


class FailureTracker:
    """Records when any connection to a database last timed out or was reset."""

    latest_ns = 0


class ManagedConnection:
    """A database connection that is shared by several threads, one at a time.

    Attributes:
        replied_ns: when the database last executed a statement from this connection.
        is_connected: whether it was connected when it was last used, and has not been closed since.
        is_pooled: whether the latest connection went through a pooler.
    """

    def __init__(self, address: Address, table: Table, failures: FailureTracker) -> None:
        self.replied_ns = 0
        self.is_connected = False
        self.is_pooled = False
        self._failures = failures
        self._failed_ns = 0
        self._table = table
        self._priority_lock = PriorityLock()
        self._pid = os.getpid()

        self._idle_session: Session | None = None
        self._active_session: Session | None = None
        self._cleaned_up_session: Session | None = None
        self._sent_ns = 0
        self._last_used_ns = 0

        self._opener = ConnectionOpener(address, table)
        self._connect_duration_ns = 0  # how long the latest connect took, used as a latency estimate

        self._cancellation: _CallThread[tuple[Session, bool]] = _CallThread(lambda ended: ended[0].close())
        self._cancelled_session_id = 0
        self._cancel_deadline_ns = 0
        # Ids of the sessions whose statements may still be running.
        self._abandoned_session_ids: deque[int] = deque(maxlen=8)

    @property
    def refused_ns(self) -> int:
        """When a connect last failed; 0 if never."""
        return self._opener.failed_ns

    def should_fall_back_to(self, other: ManagedConnection) -> bool:
        """Return whether to send statements through ``other``, because only that one is connected."""
        return not self.is_connected and other.is_connected and self._opener.is_failing

    def run(
        self,
        other: ManagedConnection,
        statement: str,
        values: Values,
        until_ns: int,
        reply_timeout_ns: int,
        purpose: Purpose,
        on_send: Callable[[int], object] | None,
    ) -> Rows:
        """Execute one statement; see `redbolt._locks.sql.database.Database.run`.

        Raises `NoEffect` if this connection `should_fall_back_to` the other.
        """
        priority_lock = self._priority_lock
        session = None
        sent_ns = 0
        try:
            if priority_lock.first is not None or not priority_lock.lock.acquire(False):
                self._wait_for_connection(purpose, until_ns, reply_timeout_ns)

            now = now_ns()
            until_ns = max(until_ns, self.replied_ns + reply_timeout_ns)
            is_late = now >= until_ns and self._failed_ns > until_ns - reply_timeout_ns
            if is_late or self.should_fall_back_to(other):
                # Fail without sending: other threads have already failed to reach the database this way.
                raise NoEffect(self._timeout_reason())
            until_ns = max(until_ns, now + _MIN_TIMEOUT_NS)

            if (
                now > self._last_used_ns + _DROP_CHECK_AFTER_NS
                and self._idle_session is not None
                and self._idle_session.has_input()
            ):
                self._failures.latest_ns = now
                self.close()
            may_be_outdated = (
                self._idle_session is not None and now > self._last_used_ns + _RETRY_REJECTED_AFTER_IDLE_NS
            )

            try:
                session, self._idle_session = self._idle_session or self._get_session(other, until_ns), None
                self._active_session = session
                self.is_connected = True
                if self._last_used_ns < max(self._failures.latest_ns, now - _PING_AFTER_NS):
                    self._ping(session, until_ns)
                if session is not self._cleaned_up_session:
                    self._cancel_abandoned_statements(session, until_ns)

                sent_ns = self._sent_ns = now_ns()
                if on_send is not None:
                    on_send(sent_ns)
                rows = self._execute(session, statement, values, until_ns, may_be_outdated)
            except (Conflict, MissingTable) as error:
                self.replied_ns = self._last_used_ns = now_ns()
                self._idle_session, session = session, None
                raise Conflict(str(error) or "the table is missing") from error
            except Unavailable as error:
                self._failures.latest_ns = self._failed_ns = self._last_used_ns = now_ns()
                failed, session = session, None
                if (failed is not None and self._recover_after_failure(failed, error)) or not sent_ns:
                    raise NoEffect(str(error)) from error
                raise

            self.replied_ns = self._last_used_ns = now_ns()
            self._idle_session, session = session, None
            return rows
        finally:
            try:
                # Do not reuse the session as it is: the call was interrupted, or the server may no longer be
                # the primary.
                if session is not None:
                    self._close_or_cancel(session)
            finally:
                # Avoid `suppress`: it runs Python code, so an interrupt could arrive before the release.
                try:
                    priority_lock.lock.release()
                except RuntimeError:
                    pass

    def _execute(
        self, session: Session, statement: str, values: Values, until_ns: int, may_be_outdated: bool
    ) -> Rows:
        try:
            session.send(statement, values)
            if self._sent_ns > self._last_used_ns + _DROP_CHECK_AFTER_NS:
                self._replace_if_dropped(session, until_ns)
            return session.receive(until_ns)
        except MissingTable:
            # Create the table only on demand: IF NOT EXISTS needs the CREATE privilege even if the table
            # exists.
            self._table.create(session, until_ns)
            return session.run(statement, values, until_ns)
        except SetupError as error:
            if may_be_outdated:  # the caller tries again, and may then reach a new primary
                raise Unavailable(str(error)) from error
            raise

    def _wait_for_connection(self, purpose: Purpose, until_ns: int, reply_timeout_ns: int) -> None:
        """Wait for the connection. Waiting counts toward the timeout only while the database is silent."""
        if not self._priority_lock.wait(purpose, lambda: max(until_ns, self.replied_ns + reply_timeout_ns)):
            raise NoEffect(self._timeout_reason())

    def _timeout_reason(self) -> str:
        recent_error = "" if self.is_connected else self._opener.recent_error
        return recent_error or "no reply in time"

    # ---- connecting ----

    def _get_session(self, other: ManagedConnection, until_ns: int) -> Session:
        """Return the previous connection once its statement is cancelled, or else open a new connection."""
        if self._cancellation.current is not None:
            if self._cancellation.is_done(min(until_ns, self._cancel_deadline_ns)):
                with suppress(Unavailable):
                    return self._cancellation.take()[0]
            elif until_ns < self._cancel_deadline_ns:
                raise Unavailable("no reply in time")
            self._cancellation.drop()
            self._abandoned_session_ids.append(self._cancelled_session_id)

        self.is_connected = False
        # Connect for only a third of the remaining time, and leave the rest for the other connection.
        if other.is_connected:
            until_ns -= (until_ns - now_ns()) * 2 // 3
        try:
            opened = self._opener.connection(until_ns)
        except SetupError as error:
            # Fall back to the other connection, which keeps working even if the password has changed.
            if other.is_connected:
                raise Unavailable(str(error)) from error
            raise
        self._last_used_ns = opened.ready_ns
        return self._adopt(opened)

    def _adopt(self, opened: NewConnection) -> Session:
        self.is_pooled = opened.is_pooled
        self._connect_duration_ns = min(opened.connect_duration_ns, _CANCEL_TIMEOUT_NS)
        return opened.session

    def _cancel_abandoned_statements(self, session: Session, until_ns: int) -> None:
        """Before first using a connection, cancel the statements that earlier connections left running."""
        for session_id in snapshot(self._abandoned_session_ids):
            if _is_running(session, session_id, until_ns):
                with suppress(SetupError):
                    session.stop(session_id, until_ns)
            else:
                self._abandoned_session_ids.remove(session_id)
        if len(self._abandoned_session_ids) >= _MAX_STUCK_STATEMENTS:
            raise NoEffect("earlier statements are stuck on the server despite being cancelled")

        self._cleaned_up_session = session

    def _ping(self, session: Session, until_ns: int) -> None:
        """Test an idle connection with a statement that is harmless if it gets lost."""
        session.send("SELECT 1", {})
        self._replace_if_dropped(session, until_ns)
        session.receive(until_ns)
        self._last_used_ns = now_ns()

    def _replace_if_dropped(self, session: Session, until_ns: int) -> None:
        """Wait for the reply on a previously idle connection, which a firewall may have dropped.

        If the reply is late, use a new connection to check whether the server is executing the statement. If
        it is not, switch to the new connection and raise `Unavailable`, so that the caller retries.
        """
        now = now_ns()
        if session.wait(now + (until_ns - now) // 3):
            return

        self._opener.discard_stale()
        while not self._opener.is_done():
            if session.wait(min(until_ns, now_ns() + _CONNECT_POLL_INTERVAL_NS)) or now_ns() >= until_ns:
                self._opener.drop()
                return

        new_session = None
        is_dropped = False
        try:
            with suppress(Unavailable, SetupError):
                new_session = self._adopt(self._opener.take())
                is_dropped = not _is_running(new_session, session.id, until_ns)
            is_dropped = is_dropped and not session.wait(min(until_ns, now_ns() + self._connect_duration_ns))
        finally:
            if new_session is not None and not is_dropped:
                new_session.close()

        if is_dropped:
            self._idle_session = new_session
            self.replied_ns = now_ns()
            raise Unavailable("the idle connection was dropped")

    # ---- cancelling statements ----

    def _recover_after_failure(self, session: Session, error: Unavailable) -> bool:
        """Keep or discard the connection after a statement has failed.

        Return whether the statement is known to have had no effect.
        """
        if isinstance(error, NoEffect):
            self._idle_session = session
            return True

        self._close_or_cancel(session)
        if not self._cancellation.is_done(self._cancel_deadline_ns):
            return False
        try:
            self._idle_session, had_no_effect = self._cancellation.take()
        except Unavailable:
            self._abandoned_session_ids.append(self._cancelled_session_id)
            return False
        return had_no_effect

    def _close_or_cancel(self, session: Session) -> None:
        """Close a connection or, if a statement is outstanding, cancel that statement in a thread."""
        if not session.is_busy:
            session.close()
            return

        self._cancelled_session_id = session.id
        ends_ns = max(now_ns(), self._sent_ns + session.server_timeout_ns)
        self._cancel_deadline_ns = ends_ns + _CANCEL_WAIT_NS + self._connect_duration_ns
        is_started = False
        with suppress(RuntimeError):  # the interpreter is shutting down
            is_started = self._cancellation.start(partial(_end_statement, session))
        if not is_started:
            session.close()
        if not is_started or self._idle_session is not None:
            self._cancellation.drop()
            self._abandoned_session_ids.append(session.id)

    def cancel(self, until_ns: int) -> None:
        """Ask the server to cancel the outstanding statement, whichever thread sent it."""
        session = self._active_session
        if session is not None and session.is_busy:
            session.cancel(until_ns)

    # ---- closing ----

    def is_spare(self, other: ManagedConnection, idle_ns: int) -> bool:
        """Return whether this one has been idle for ``idle_ns``, and ``other`` has replied more recently."""
        has_connection = self.is_connected or self._opener.has_succeeded
        is_idle = now_ns() >= self._last_used_ns + idle_ns
        return has_connection and is_idle and other.is_connected and other.replied_ns > self.replied_ns

    def close_if_spare(self, other: ManagedConnection, idle_ns: int) -> None:
        self._close_unless(lambda: not self.is_spare(other, idle_ns))

    def close_if_blocking_maintenance(self) -> None:
        """Close an idle connection, unless the server confirms that it is not blocking maintenance."""
        self._close_unless(self._can_stay_open)

    def _can_stay_open(self) -> bool:
        # A pooled connection may occupy one of the pooler's few server connections.
        if self._idle_session is None or self.is_pooled:
            return False
        return not self._idle_session.blocks_maintenance(now_ns() + _IDLE_CHECK_TIMEOUT_NS)

    def _close_unless(self, may_keep: Callable[[], bool]) -> None:
        """Close the connection, unless it is in use or ``may_keep()`` returns True."""
        # A scheduled greenlet survives a fork, so this may run in a child process. The child must not close
        # its parent's connection.
        is_inherited = os.getpid() != self._pid
        if is_inherited or not self._priority_lock.lock.acquire(False):
            return

        may_stay = False
        try:
            with suppress(Unavailable, SetupError, MissingTable):
                may_stay = may_keep()
        finally:
            try:
                if not may_stay:
                    self.close()
            finally:
                self._priority_lock.lock.release()

    def close(self) -> None:
        with self._priority_lock.lock:
            self._opener.drop()
            self._cancellation.drop()
            idle, self._idle_session = self._idle_session, None
            self._cleaned_up_session = None
            self.is_connected = False
            if idle is not None:
                idle.close()


def _is_running(session: Session, other_id: int, until_ns: int) -> bool:
    try:
        return session.is_running(other_id, until_ns)
    except SetupError:  # this user is not permitted to list sessions
        return False


def _end_statement(session: Session) -> tuple[Session, bool]:
    """Cancel the outstanding statement.

    Return the now idle connection, and whether the statement had no effect. If cancelling fails, close the
    connection and raise `Unavailable`.
    """
    try:
        session.end_statement(now_ns() + _CANCEL_TIMEOUT_NS)
    except NoEffect, Conflict, MissingTable:
        return session, True
    except Exception as error:
        session.close()
        raise Unavailable(str(error)) from error
    return session, False
