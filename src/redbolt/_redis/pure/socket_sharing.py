"""Shares the open sockets among callers when a node has reached its connection limit.

See rule 20 of `redbolt._redis.engine.contract`. No mutex is used: while a socket changes owners, it is always
accounted for in either ``spares`` or ``users``.

Counterparts: _core/socket_sharing.pxi.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from redbolt._base.clock import NEVER
from redbolt._redis.engine.connection_log import STALE_SPARE
from redbolt._redis.engine.contract import (
    MAX_CLIENTS_ERROR,
    MAX_REJECTION_BACKOFF_NS,
    MIN_REJECTION_BACKOFF_NS,
    STALLED_WAITER_NS,
)

if TYPE_CHECKING:
    from redbolt._redis.pure.connection import Connection
    from redbolt._redis.pure.connection_opener import ConnectionOpener

__all__ = ["SocketSharing"]


class SocketSharing:
    """Tracks the sockets to one node that requests share, and the connections that are waiting for a socket.

    Attributes:
        full_since_ns: when the node started rejecting all new connections; 0 if it accepts them.
        retry_ns: when the next connect may be tried.
        rejected_ns: when the node last rejected a connection; 0 if it never has.
        rejection_text: the error message of that rejection.
        users: the connections that have a socket, or are opening one.
        spares: open connections that belong to no set, each with the time it became unused.
        waiters: the waiting connections in order of arrival, each with the time it last polled for a spare.
    """

    def __init__(self) -> None:
        self.full_since_ns = self.retry_ns = self.rejected_ns = 0
        self.rejection_text = ""
        self.users: set[ConnectionOpener] = set()
        self.spares: deque[tuple[Connection, int]] = deque()
        self.waiters: dict[ConnectionOpener, int] = {}

    def note_rejection(self, cause: str, now: int) -> None:
        self.rejection_text = cause
        self.rejected_ns = now
        self.full_since_ns = self.full_since_ns or now
        backoff_ns = (
            MAX_REJECTION_BACKOFF_NS
            if MAX_CLIENTS_ERROR in cause
            else MIN_REJECTION_BACKOFF_NS + now - self.full_since_ns
        )
        self.retry_ns = now + min(backoff_ns, MAX_REJECTION_BACKOFF_NS)

    def has_sockets(self) -> bool:
        return bool(self.users or self.spares)

    def is_in_rejection_backoff(self, now: int) -> bool:
        """Return whether the node rejected a connection so recently that a key tracker should not
        connect yet.
        """
        return self.full_since_ns != 0 and self.has_sockets() and now < self.retry_ns

    def waiters_ahead(self, conn: ConnectionOpener | None, now: int) -> int:
        """Count the active waiters ahead of ``conn``, or all active waiters if ``conn`` is None."""
        ahead = 0
        for other, last_polled_ns in self.waiters.copy().items():
            if other is conn:
                break
            if now - last_polled_ns < STALLED_WAITER_NS:
                ahead += 1
        return ahead

    def must_wait(self, conn: ConnectionOpener, now: int) -> bool:
        """Return whether a connection that found no spare socket must wait instead of opening its own."""
        if not self.full_since_ns or not self.has_sockets():
            return False
        if conn not in self.waiters and now >= self.retry_ns:
            self.retry_ns = now + MAX_REJECTION_BACKOFF_NS
            return False
        self.waiters[conn] = now
        return True

    def take(self, conn: ConnectionOpener, ahead: int) -> Connection | None:
        """Return a working spare socket for ``conn``, or None if the ``ahead`` earlier waiters
        need them all.
        """
        while len(self.spares) > ahead:
            self.users.add(conn)
            try:
                spare, _ = self.spares.pop()
            except IndexError:
                break
            if spare.is_usable():
                self.waiters.pop(conn, None)
                return spare
            spare.cause = STALE_SPARE
            spare.close()
        self.users.discard(conn)
        return None

    def forget(self, conn: ConnectionOpener) -> None:
        self.users.discard(conn)
        self.waiters.pop(conn, None)

    def close_spares(self, keep: int = 0, unused_since_ns: int = NEVER) -> int:
        """Close the spare sockets that have been unused since ``unused_since_ns``, but leave ``keep`` open.
        Return when the next candidate became unused, or NEVER if there is none.
        """
        while len(self.spares) > keep:
            try:
                _, since_ns = self.spares[0]
                if since_ns > unused_since_ns:
                    return since_ns
                spare, _ = self.spares.popleft()
            except IndexError:
                break
            spare.close()
        return NEVER
