"""Manages the attempts to open one database connection.

Each attempt runs in its own thread, since neither DNS lookups nor drivers honour a deadline. An attempt
succeeds only when the connection has answered its first statement, because a pooler may accept a client and
then have no server connection for it.

While an attempt hangs, another starts in parallel every two seconds, and the first to succeed is used. So a
slow attempt can still finish, and an attempt lost in the network causes only a short delay.
"""

from __future__ import annotations

import re
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from redbolt._base.clock import now_ns
from redbolt._locks.sessions.backend import Unavailable
from redbolt._locks.sql.address import Address
from redbolt._locks.sql.call_thread import call_in_thread, dispose_later
from redbolt._locks.sql.table import Table
from redbolt.errors import SetupError

if TYPE_CHECKING:
    from redbolt._locks.sql.managed_connection import Session

__all__ = ["ConnectionOpener", "NewConnection"]

_SECOND: Final = 1_000_000_000
_RETRY_INTERVAL_NS: Final = 2 * _SECOND
_CONNECT_TIMEOUT_NS: Final = 10 * _SECOND  # the drivers' connect timeout, unless the user overrides it
# The number of connection attempts that can hang at once, provided that the driver has a connect timeout.
_EXPECTED_MAX_ATTEMPTS: Final = _CONNECT_TIMEOUT_NS // _RETRY_INTERVAL_NS
_MAX_THREADS: Final = _EXPECTED_MAX_ATTEMPTS + 3
_FIRST_REPLY_TIMEOUT_NS: Final = 3 * _SECOND  # the timeout of the first statement; no caller waits longer
_CANCEL_TIMEOUT_NS: Final = _SECOND // 4
# Discard an unclaimed connection after this time, since its host name may now point to another server.
_STALE_AFTER_NS: Final = 10 * _SECOND
_FAILURE_TTL_NS: Final = 5 * _SECOND  # how long a connection failure is assumed to persist
_CONNECTION_LIMIT_ERROR: Final = re.compile(
    "too many (clients|connections)|connection slots|max_user_connections|max_client_conn", re.I
)
_CONNECTION_LIMIT_HINT: Final = (
    "the connection limit is reached: raise max_connections, or the limit of this user or database"
)
_NO_REPLY_MESSAGE: Final = "no reply in time after connecting; if you use a pooler, its pool may be full"


class NewConnection(NamedTuple):
    """A connection that has answered its first statement.

    Attributes:
        ready_ns: when the connection answered.
        connect_duration_ns: how long connecting took, used as a latency estimate.
        is_pooled: whether the connection goes through a pooler.
    """

    session: Session
    ready_ns: int
    connect_duration_ns: int
    is_pooled: bool


class ConnectionOpener:
    """Opens connections for one `_locks.sql.managed_connection.ManagedConnection`. Only the thread using
    the `ManagedConnection` may modify it.

    Attributes:
        failed_ns: when a caller was last refused a connection, or timed out waiting for one; 0 if never.
    """

    def __init__(self, address: Address, table: Table) -> None:
        self.failed_ns = 0
        self._address = address
        self._table = table
        self._pending: list[Future[NewConnection]] = []  # connection attempts whose result is still needed
        self._running: list[Future[NewConnection]] = []  # all running attempts, including abandoned ones
        self._began_ns = 0
        self._last_error = ""
        self._last_error_ns = 0

    @property
    def has_succeeded(self) -> bool:
        """Whether a new connection is ready to be taken."""
        return any(_is_successful(attempt) for attempt in self._pending)

    @property
    def is_failing(self) -> bool:
        """Whether a caller recently failed to get a connection, and no attempt has succeeded since."""
        return _is_recent(self.failed_ns) and not self.has_succeeded

    @property
    def recent_error(self) -> str:
        """The error message of a recently failed attempt; empty if there is none."""
        return self._last_error if _is_recent(self._last_error_ns) else ""

    def connection(self, until_ns: int) -> NewConnection:
        """Wait for a new connection. After the deadline, the attempts go on for the next caller.

        Raises:
            Unavailable: connecting timed out, or the server refused the connection temporarily.
            SetupError: the server rejected the credentials or settings.
        """
        self.discard_stale()
        while not self.is_done():
            if now_ns() >= until_ns:
                self.failed_ns = now_ns()
                raise Unavailable(self.recent_error or "not connected in time")

            left_ns = min(until_ns - now_ns(), _RETRY_INTERVAL_NS // 10)
            wait(self._pending or self._running, left_ns / 1e9, FIRST_COMPLETED)
        return self.take()

    def discard_stale(self) -> None:
        """Discard connection attempts that have failed, or whose connection has gone unused for too long."""
        for attempt in [attempt for attempt in self._pending if attempt.done()]:
            if attempt.exception() is not None or now_ns() > attempt.result().ready_ns + _STALE_AFTER_NS:
                self._pending.remove(attempt)
                dispose_later(attempt, _close)

    def is_done(self) -> bool:
        """Return whether an attempt has finished. If none has, start another attempt if one is due."""
        if any(attempt.done() for attempt in self._pending):
            return True

        self._running = [attempt for attempt in self._running if not attempt.done()]
        backoff_ns = (
            _RETRY_INTERVAL_NS if len(self._running) < _EXPECTED_MAX_ATTEMPTS else _CONNECT_TIMEOUT_NS
        )
        is_due = not self._pending or now_ns() >= self._began_ns + backoff_ns
        if is_due and len(self._running) < _MAX_THREADS:
            self._began_ns = now_ns()
            attempt = call_in_thread(self._open)
            self._running.append(attempt)
            self._pending.append(attempt)
        return False

    def take(self) -> NewConnection:
        """Return the result of a finished attempt, preferring a successful one. Raises like `connection`."""
        attempt = max((attempt for attempt in self._pending if attempt.done()), key=_is_successful)
        self._pending.remove(attempt)
        try:
            opened = attempt.result()
        except Unavailable, SetupError:
            # Count every error as a failure, since servers report their connection limits in different ways.
            self.failed_ns = now_ns()
            raise

        self.drop()
        self._last_error = ""
        return opened

    def drop(self) -> None:
        """Abandon all attempts, and close their connections as they arrive."""
        pending, self._pending = self._pending, []
        for attempt in pending:
            dispose_later(attempt, _close)

    def _open(self) -> NewConnection:
        try:
            began_ns = now_ns()
            session = cast("Session", self._address.connect())
            connect_duration_ns = now_ns() - began_ns
            is_pooled = self._inspect(session)
        except (Unavailable, SetupError) as error:
            self._last_error = (
                f"{error} ({_CONNECTION_LIMIT_HINT})"
                if _CONNECTION_LIMIT_ERROR.search(str(error))
                else str(error)
            )
            self._last_error_ns = now_ns()
            if isinstance(error, SetupError):
                raise
            raise Unavailable(self._last_error) from error
        return NewConnection(session, now_ns(), connect_duration_ns, is_pooled)

    def _inspect(self, session: Session) -> bool:
        """Send the first statement, and return whether there is a pooler. Close the session on failure."""
        try:
            server_session_id = self._table.inspect(session, now_ns() + _FIRST_REPLY_TIMEOUT_NS)
        except BaseException as error:
            is_unanswered = session.is_busy
            if is_unanswered:
                session.cancel(now_ns() + _CANCEL_TIMEOUT_NS)
            session.close()
            if is_unanswered:
                raise Unavailable(_NO_REPLY_MESSAGE) from error
            raise
        # A pooler reports a made-up session id when connecting.
        return server_session_id not in (None, session.id)


def _is_recent(time_ns: int) -> bool:
    return time_ns > 0 and now_ns() < time_ns + _FAILURE_TTL_NS


def _is_successful(attempt: Future[NewConnection]) -> bool:
    return attempt.done() and attempt.exception() is None


def _close(opened: NewConnection) -> None:
    opened.session.close()
