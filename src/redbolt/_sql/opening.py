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
from redbolt._sessions.backend import Unavailable
from redbolt._sql.address import Address
from redbolt._sql.errand import dispose_later, start_errand
from redbolt._sql.table import Table
from redbolt.errors import SetupError

if TYPE_CHECKING:
    from redbolt._sql.link import Session

__all__ = ["Opened", "Opening"]

_SECOND: Final = 1_000_000_000
_RETRY_INTERVAL_NS: Final = 2 * _SECOND
_CONNECT_TIMEOUT_NS: Final = 10 * _SECOND  # the drivers' connect timeout, unless the user overrides it
# The number of connection attempts that can hang at once, provided that the driver has a connect timeout.
_USUAL_THREADS: Final = _CONNECT_TIMEOUT_NS // _RETRY_INTERVAL_NS
_MAX_THREADS: Final = _USUAL_THREADS + 3
_FIRST_REPLY_TIMEOUT_NS: Final = 3 * _SECOND  # the timeout of the first statement; no caller waits longer
_CANCEL_TIMEOUT_NS: Final = _SECOND // 4
# Discard an unclaimed connection after this time, since its host name may now point to another server.
_STALE_NS: Final = 10 * _SECOND
_CURRENT_NS: Final = 5 * _SECOND  # how long a connection failure is assumed to persist
_AT_LIMIT: Final = re.compile(
    "too many (clients|connections)|connection slots|max_user_connections|max_client_conn", re.I
)
_LIMIT_ADVICE: Final = (
    "the connection limit is reached: raise max_connections, or the limit of this user or database"
)
_NO_ANSWER: Final = "no reply in time after connecting; if you use a pooler, its pool may be full"


class Opened(NamedTuple):
    """A connection that has answered its first statement.

    Attributes:
        at_ns: when the connection answered.
        login_ns: how long connecting took, used as a latency estimate.
        is_pooled: whether the connection goes through a pooler.
    """

    session: Session
    at_ns: int
    login_ns: int
    is_pooled: bool


class Opening:
    """Opens connections for one `redbolt._sql.link.Link`. Only the thread using the link may modify it.

    Attributes:
        failed_ns: when a caller was last refused a connection, or timed out waiting for one; 0 if never.
    """

    def __init__(self, address: Address, table: Table) -> None:
        self.failed_ns = 0
        self._address = address
        self._table = table
        self._wanted: list[Future[Opened]] = []  # connection attempts whose result is still needed
        self._under_way: list[Future[Opened]] = []  # all running attempts, including abandoned ones
        self._began_ns = 0
        self._refusal = ""
        self._refused_ns = 0

    @property
    def has_succeeded(self) -> bool:
        """Whether a new connection is ready to be taken."""
        return any(_is_good(attempt) for attempt in self._wanted)

    @property
    def is_failing(self) -> bool:
        """Whether a caller recently failed to get a connection, and no attempt has succeeded since."""
        return _is_current(self.failed_ns) and not self.has_succeeded

    @property
    def refusal(self) -> str:
        """The error message of a recently failed attempt; empty if there is none."""
        return self._refusal if _is_current(self._refused_ns) else ""

    def connection(self, until_ns: int) -> Opened:
        """Wait for a new connection. After the deadline, the attempts go on for the next caller.

        Raises:
            Unavailable: connecting timed out, or the server refused the connection temporarily.
            SetupError: the server rejected the credentials or settings.
        """
        self.discard_stale()
        while not self.is_done():
            if now_ns() >= until_ns:
                self.failed_ns = now_ns()
                raise Unavailable(self.refusal or "not connected in time")

            left_ns = min(until_ns - now_ns(), _RETRY_INTERVAL_NS // 10)
            wait(self._wanted or self._under_way, left_ns / 1e9, FIRST_COMPLETED)
        return self.take()

    def discard_stale(self) -> None:
        """Discard connection attempts that have failed, or whose connection has gone unused for too long."""
        for attempt in [attempt for attempt in self._wanted if attempt.done()]:
            if attempt.exception() is not None or now_ns() > attempt.result().at_ns + _STALE_NS:
                self._wanted.remove(attempt)
                dispose_later(attempt, _close)

    def is_done(self) -> bool:
        """Return whether an attempt has finished. If none has, start another attempt if one is due."""
        if any(attempt.done() for attempt in self._wanted):
            return True

        self._under_way = [attempt for attempt in self._under_way if not attempt.done()]
        backoff_ns = _RETRY_INTERVAL_NS if len(self._under_way) < _USUAL_THREADS else _CONNECT_TIMEOUT_NS
        is_due = not self._wanted or now_ns() >= self._began_ns + backoff_ns
        if is_due and len(self._under_way) < _MAX_THREADS:
            self._began_ns = now_ns()
            attempt = start_errand(self._open)
            self._under_way.append(attempt)
            self._wanted.append(attempt)
        return False

    def take(self) -> Opened:
        """Return the result of a finished attempt, preferring a successful one. Raises like `connection`."""
        attempt = max((attempt for attempt in self._wanted if attempt.done()), key=_is_good)
        self._wanted.remove(attempt)
        try:
            opened = attempt.result()
        except (Unavailable, SetupError):
            # Count every error as a failure, since servers report their connection limits in different ways.
            self.failed_ns = now_ns()
            raise

        self.drop()
        self._refusal = ""
        return opened

    def drop(self) -> None:
        """Abandon all attempts, and close their connections as they arrive."""
        wanted, self._wanted = self._wanted, []
        for attempt in wanted:
            dispose_later(attempt, _close)

    def _open(self) -> Opened:
        try:
            began_ns = now_ns()
            session = cast("Session", self._address.connect())
            login_ns = now_ns() - began_ns
            is_pooled = self._inspect(session)
        except (Unavailable, SetupError) as error:
            self._refusal = f"{error} ({_LIMIT_ADVICE})" if _AT_LIMIT.search(str(error)) else str(error)
            self._refused_ns = now_ns()
            if isinstance(error, SetupError):
                raise
            raise Unavailable(self._refusal) from error
        return Opened(session, now_ns(), login_ns, is_pooled)

    def _inspect(self, session: Session) -> bool:
        """Send the first statement, and return whether there is a pooler. Close the session on failure."""
        try:
            own_id = self._table.inspect(session, now_ns() + _FIRST_REPLY_TIMEOUT_NS)
        except BaseException as error:
            is_unanswered = session.is_busy
            if is_unanswered:
                session.cancel(now_ns() + _CANCEL_TIMEOUT_NS)
            session.close()
            if is_unanswered:
                raise Unavailable(_NO_ANSWER) from error
            raise
        return own_id not in (None, session.id)  # a pooler reports a made-up session id when connecting


def _is_current(at_ns: int) -> bool:
    return at_ns > 0 and now_ns() < at_ns + _CURRENT_NS


def _is_good(attempt: Future[Opened]) -> bool:
    return attempt.done() and attempt.exception() is None


def _close(opened: Opened) -> None:
    opened.session.close()
