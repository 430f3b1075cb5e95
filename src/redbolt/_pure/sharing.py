"""A node that accepts no more connections: its users take turns at the open sockets.

See rule 20 of `redbolt._engine.contract`. No lock is taken: a socket that changes hands is among the spare
ones or has a user at each moment.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from redbolt._base.clock import NEVER
from redbolt._engine.contract import ATTENTIVE_NS, CLIENT_LIMIT, FIRST_RETRY_NS, RETRY_LIMIT_NS

if TYPE_CHECKING:
    from redbolt._pure.connection import Connection
    from redbolt._pure.opening import Opening

__all__ = ["Sharing"]


class Sharing:
    """The sockets for requests to one node, and the connections that wait for one.

    Attributes:
        full_ns: since when the node has refused all new connections; 0 if it accepts them.
        retry_ns: when the next connect may be tried.
        refused_ns: when it last refused one; 0 if it never has.
        refusal: how it did so.
        users: the connections that have a socket, or are opening one.
        spares: connections of no set, each with a socket and the time since when that is unused.
        waiters: when each has last looked for a spare socket, in the order of their arrival.
    """

    def __init__(self) -> None:
        self.full_ns = self.retry_ns = self.refused_ns = 0
        self.refusal = ""
        self.users: set[Opening] = set()
        self.spares: deque[tuple[Connection, int]] = deque()
        self.waiters: dict[Opening, int] = {}

    def note_refusal(self, cause: str, now: int) -> None:
        self.refusal = cause
        self.refused_ns = now
        self.full_ns = self.full_ns or now
        backoff_ns = RETRY_LIMIT_NS if CLIENT_LIMIT in cause else FIRST_RETRY_NS + now - self.full_ns
        self.retry_ns = now + min(backoff_ns, RETRY_LIMIT_NS)

    def has_sockets(self) -> bool:
        return bool(self.users or self.spares)

    def has_just_refused(self, now: int) -> bool:
        """Whether a key tracker would try in vain to connect."""
        return self.full_ns != 0 and self.has_sockets() and now < self.retry_ns

    def waiters_ahead(self, conn: Opening | None, now: int) -> int:
        """How many connections have waited longer, and still look for a socket. With None, how many wait."""
        ahead = 0
        for other, looked_ns in self.waiters.copy().items():
            if other is conn:
                break
            ahead += now - looked_ns < ATTENTIVE_NS
        return ahead

    def must_wait(self, conn: Opening, now: int) -> bool:
        """Whether a connection that has found no spare socket waits for one, or else opens its own."""
        if not self.full_ns or not self.has_sockets():
            return False
        if conn not in self.waiters and now >= self.retry_ns:
            self.retry_ns = now + RETRY_LIMIT_NS
            return False
        self.waiters[conn] = now
        return True

    def take(self, conn: Opening, ahead: int) -> Connection | None:
        """A spare socket that works, if there is one beyond those of the waiters ``ahead``."""
        while len(self.spares) > ahead:
            self.users.add(conn)
            try:
                spare, _ = self.spares.pop()
            except IndexError:
                break
            if spare.is_usable():
                self.waiters.pop(conn, None)
                return spare
            spare.close()
        self.users.discard(conn)
        return None

    def forget(self, conn: Opening) -> None:
        self.users.discard(conn)
        self.waiters.pop(conn, None)

    def close_spares(self, keep: int = 0, unused_since_ns: int = NEVER) -> int:
        """Close the spare sockets that are unused for so long. Return since when the next is, or NEVER."""
        while len(self.spares) > keep:
            try:
                since_ns = self.spares[0][1]
                if since_ns > unused_since_ns:
                    return since_ns
                spare, _ = self.spares.popleft()
            except IndexError:
                break
            spare.close()
        return NEVER
