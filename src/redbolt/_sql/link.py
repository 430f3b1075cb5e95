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
statements from one `Link` are still running, the link sends no more, and calls raise ``NodesUnavailable``.
Behind PgBouncer the lookup finds nothing, so PgBouncer's pool size limits the stuck statements instead.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Final, Generic, Protocol, TypeVar

from redbolt._base.clock import now_ns
from redbolt._base.snapshots import snapshot
from redbolt._sessions.backend import NoEffect, Unavailable
from redbolt._sql.address import Address
from redbolt._sql.dialect import Conflict, Connection, NoTable, Rows, Values
from redbolt._sql.errand import dispose_later, start_errand
from redbolt._sql.opening import Opened, Opening
from redbolt._sql.priority_lock import PriorityLock, Purpose
from redbolt._sql.table import Table
from redbolt.errors import SetupError

__all__ = ["Failures", "Link"]

T = TypeVar("T")
_MS: Final = 1_000_000
# The minimum timeout of a statement, even if it used up its time waiting for the connection.
_MIN_TIMEOUT_NS: Final = 500 * _MS
_IDLE_NS: Final = 250 * _MS  # after this idle time, the network may have dropped the connection
_OUTDATED_NS: Final = 3000 * _MS  # after this idle time, a rejected statement is retried on a new connection
_TRUSTED_NS: Final = 55_000 * _MS  # after this idle time, a connection is pinged before it is used
# The timeout for checking whether an idle connection blocks maintenance. It is below 1 s, the minimum time
# that a caller waits for the connection, so the check cannot make a caller time out.
_IDLE_CHECK_TIMEOUT_NS: Final = 800 * _MS
_GLANCE_NS: Final = 20 * _MS  # how often to check a connection attempt while also waiting for a reply
_CANCEL_WAIT_NS: Final = 250 * _MS  # how long callers wait for a cancellation, on top of the connect time
_CANCEL_TIMEOUT_NS: Final = 2500 * _MS  # how long a background thread tries to cancel a statement
_MAX_THREADS: Final = 4  # the maximum number of threads that cancel statements
_MAX_STUCK: Final = 2  # stop sending once the server has failed to cancel this many statements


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


class _Errand(Generic[T]):
    """Runs calls that may hang in background threads, and tracks the most recent call.

    Attributes:
        current: the future of the most recent call, until it is taken or dropped.
    """

    def __init__(self, dispose: Callable[[T], object]) -> None:
        self.current: Future[T] | None = None
        self._dispose = dispose
        self._under_way: list[Future[T]] = []

    def start(self, call: Callable[[], T]) -> bool:
        """Start a call that replaces the current one. Return False instead if too many calls are hanging."""
        self._under_way = [future for future in self._under_way if not future.done()]
        if len(self._under_way) >= _MAX_THREADS:
            return False

        future = start_errand(call)
        self._under_way.append(future)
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


class Failures:
    """Records when any connection to a database last timed out or was reset."""

    latest_ns = 0


class Link:
    """A database connection that is shared by several threads, one at a time.

    Attributes:
        replied_ns: when the database last executed a statement from this link.
        is_connected: whether the link was connected when it was last used, and has not been closed since.
        is_pooled: whether the latest connection went through a pooler.
    """

    def __init__(self, address: Address, table: Table, failures: Failures) -> None:
        self.replied_ns = 0
        self.is_connected = False
        self.is_pooled = False
        self._failures = failures
        self._failed_ns = 0
        self._table = table
        self._priority_lock = PriorityLock()
        self._pid = os.getpid()

        self._idle: Session | None = None
        self._in_use: Session | None = None
        self._checked: Session | None = None
        self._sent_ns = 0
        self._used_ns = 0

        self._opening = Opening(address, table)
        self._login_ns = 0  # how long the latest connect took, used as a latency estimate

        self._ending: _Errand[tuple[Session, bool]] = _Errand(lambda ended: ended[0].close())
        self._ending_id = 0
        self._ending_until_ns = 0
        # Ids of the sessions whose statements may still be running.
        self._left_behind: deque[int] = deque(maxlen=8)

    @property
    def refused_ns(self) -> int:
        """When this link last failed to open a connection; 0 if never."""
        return self._opening.failed_ns

    def defers_to(self, other: Link) -> bool:
        """Return whether to send statements through ``other``, because only that link is connected."""
        return not self.is_connected and other.is_connected and self._opening.is_failing

    def run(
        self,
        other: Link,
        statement: str,
        values: Values,
        until_ns: int,
        reply_timeout_ns: int,
        purpose: Purpose,
        on_send: Callable[[int], object] | None,
    ) -> Rows:
        """Execute one statement; see `redbolt._sql.database.Database.run`.

        Raises `NoEffect` if this link `defers_to` the other link.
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
            if is_late or self.defers_to(other):
                # Fail without sending: other threads have already failed to reach the database on this link.
                raise NoEffect(self._cause_of_silence())
            until_ns = max(until_ns, now + _MIN_TIMEOUT_NS)

            if now > self._used_ns + _IDLE_NS and self._idle is not None and self._idle.has_input():
                self._failures.latest_ns = now
                self.close()
            may_be_outdated = self._idle is not None and now > self._used_ns + _OUTDATED_NS

            try:
                session, self._idle = self._idle or self._connection(other, until_ns), None
                self._in_use = session
                self.is_connected = True
                if self._used_ns < max(self._failures.latest_ns, now - _TRUSTED_NS):
                    self._ping(session, until_ns)
                if session is not self._checked:
                    self._check(session, until_ns)

                sent_ns = self._sent_ns = now_ns()
                if on_send is not None:
                    on_send(sent_ns)
                rows = self._execute(session, statement, values, until_ns, may_be_outdated)
            except (Conflict, NoTable) as error:
                self.replied_ns = self._used_ns = now_ns()
                self._idle, session = session, None
                raise Conflict(str(error) or "the table is missing") from error
            except Unavailable as error:
                self._failures.latest_ns = self._failed_ns = self._used_ns = now_ns()
                failed, session = session, None
                if (failed is not None and self._put_away(failed, error)) or not sent_ns:
                    raise NoEffect(str(error)) from error
                raise

            self.replied_ns = self._used_ns = now_ns()
            self._idle, session = session, None
            return rows
        finally:
            try:
                # Do not reuse the session as it is: the call was interrupted, or the server may no longer be
                # the primary.
                if session is not None:
                    self._give_up(session)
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
            if self._sent_ns > self._used_ns + _IDLE_NS:
                self._replace_if_dropped(session, until_ns)
            return session.receive(until_ns)
        except NoTable:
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
            raise NoEffect(self._cause_of_silence())

    def _cause_of_silence(self) -> str:
        refusal = "" if self.is_connected else self._opening.refusal
        return refusal or "no reply in time"

    # ---- connecting ----

    def _connection(self, other: Link, until_ns: int) -> Session:
        """Return the previous connection once its statement is cancelled, or else open a new connection."""
        if self._ending.current is not None:
            if self._ending.is_done(min(until_ns, self._ending_until_ns)):
                with suppress(Unavailable):
                    return self._ending.take()[0]
            elif until_ns < self._ending_until_ns:
                raise Unavailable("no reply in time")
            self._ending.drop()
            self._left_behind.append(self._ending_id)

        self.is_connected = False
        # Connect for only a third of the remaining time, and leave the rest for the other connection.
        if other.is_connected:
            until_ns -= (until_ns - now_ns()) * 2 // 3
        try:
            opened = self._opening.connection(until_ns)
        except SetupError as error:
            # Fall back to the other connection, which keeps working even if the password has changed.
            if other.is_connected:
                raise Unavailable(str(error)) from error
            raise
        self._used_ns = opened.at_ns
        return self._adopt(opened)

    def _adopt(self, opened: Opened) -> Session:
        self.is_pooled = opened.is_pooled
        self._login_ns = min(opened.login_ns, _CANCEL_TIMEOUT_NS)
        return opened.session

    def _check(self, session: Session, until_ns: int) -> None:
        """Before first using a connection, cancel the statements that earlier connections left running."""
        for session_id in snapshot(self._left_behind):
            if _is_running(session, session_id, until_ns):
                with suppress(SetupError):
                    session.stop(session_id, until_ns)
            else:
                self._left_behind.remove(session_id)
        if len(self._left_behind) >= _MAX_STUCK:
            raise NoEffect("earlier statements are stuck on the server despite being cancelled")

        self._checked = session

    def _ping(self, session: Session, until_ns: int) -> None:
        """Test an idle connection with a statement that is harmless if it gets lost."""
        session.send("SELECT 1", {})
        self._replace_if_dropped(session, until_ns)
        session.receive(until_ns)
        self._used_ns = now_ns()

    def _replace_if_dropped(self, session: Session, until_ns: int) -> None:
        """Wait for the reply on a previously idle connection, which a firewall may have dropped.

        If the reply is late, use a new connection to check whether the server is executing the statement. If
        it is not, switch to the new connection and raise `Unavailable`, so that the caller retries.
        """
        now = now_ns()
        if session.wait(now + (until_ns - now) // 3):
            return

        self._opening.discard_stale()
        while not self._opening.is_done():
            if session.wait(min(until_ns, now_ns() + _GLANCE_NS)) or now_ns() >= until_ns:
                self._opening.drop()
                return

        fresh = None
        is_dropped = False
        try:
            with suppress(Unavailable, SetupError):
                fresh = self._adopt(self._opening.take())
                is_dropped = not _is_running(fresh, session.id, until_ns)
            is_dropped = is_dropped and not session.wait(min(until_ns, now_ns() + self._login_ns))
        finally:
            if fresh is not None and not is_dropped:
                fresh.close()

        if is_dropped:
            self._idle = fresh
            self.replied_ns = now_ns()
            raise Unavailable("the idle connection was dropped")

    # ---- cancelling statements ----

    def _put_away(self, session: Session, error: Unavailable) -> bool:
        """Keep or discard the connection after a statement has failed.

        Return whether the statement is known to have had no effect.
        """
        if isinstance(error, NoEffect):
            self._idle = session
            return True

        self._give_up(session)
        if not self._ending.is_done(self._ending_until_ns):
            return False
        try:
            self._idle, had_no_effect = self._ending.take()
        except Unavailable:
            self._left_behind.append(self._ending_id)
            return False
        return had_no_effect

    def _give_up(self, session: Session) -> None:
        """Close a connection or, if a statement is outstanding, cancel that statement in a thread."""
        if not session.is_busy:
            session.close()
            return

        self._ending_id = session.id
        ends_ns = max(now_ns(), self._sent_ns + session.server_timeout_ns)
        self._ending_until_ns = ends_ns + _CANCEL_WAIT_NS + self._login_ns
        is_started = False
        with suppress(RuntimeError):  # the interpreter is shutting down
            is_started = self._ending.start(partial(_end_statement, session))
        if not is_started:
            session.close()
        if not is_started or self._idle is not None:
            self._ending.drop()
            self._left_behind.append(session.id)

    def cancel(self, until_ns: int) -> None:
        """Ask the server to cancel the outstanding statement, whichever thread sent it."""
        session = self._in_use
        if session is not None and session.is_busy:
            session.cancel(until_ns)

    # ---- closing ----

    def is_spare(self, other: Link, idle_ns: int) -> bool:
        """Return whether this link has been idle for ``idle_ns``, and ``other`` has replied more recently."""
        has_connection = self.is_connected or self._opening.has_succeeded
        is_idle = now_ns() >= self._used_ns + idle_ns
        return has_connection and is_idle and other.is_connected and other.replied_ns > self.replied_ns

    def close_if_spare(self, other: Link, idle_ns: int) -> None:
        self._close_unless(lambda: not self.is_spare(other, idle_ns))

    def close_if_in_the_way(self) -> None:
        """Close an idle connection, unless the server confirms that it is not blocking maintenance."""
        self._close_unless(self._is_harmless)

    def _is_harmless(self) -> bool:
        # A pooled connection may occupy one of the pooler's few server connections.
        if self._idle is None or self.is_pooled:
            return False
        return not self._idle.blocks_maintenance(now_ns() + _IDLE_CHECK_TIMEOUT_NS)

    def _close_unless(self, may_keep: Callable[[], bool]) -> None:
        """Close the connection, unless it is in use or ``may_keep()`` returns True."""
        # A scheduled greenlet survives a fork, so this may run in a child process. The child must not close
        # its parent's connection.
        is_inherited = os.getpid() != self._pid
        if is_inherited or not self._priority_lock.lock.acquire(False):
            return

        may_stay = False
        try:
            with suppress(Unavailable, SetupError, NoTable):
                may_stay = may_keep()
        finally:
            try:
                if not may_stay:
                    self.close()
            finally:
                self._priority_lock.lock.release()

    def close(self) -> None:
        with self._priority_lock.lock:
            self._opening.drop()
            self._ending.drop()
            idle, self._idle = self._idle, None
            self._checked = None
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
    except (NoEffect, Conflict, NoTable):
        return session, True
    except Exception as error:
        session.close()
        raise Unavailable(str(error)) from error
    return session, False
