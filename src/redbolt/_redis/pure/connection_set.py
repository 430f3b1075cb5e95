"""A set of connections, one per node, that are polled together. A thread checks out a set per request.

Counterparts: _core/connection_set.pxi, _core/data.pxd, _core/events.pxi, _core/loop_request.pxi.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from redbolt._base import greenlets
from redbolt._base.background import real_rlock
from redbolt._base.clock import now_ns
from redbolt._base.snapshots import snapshot
from redbolt._redis.engine import Event
from redbolt._redis.pure.connection import (
    READY,
    Connection,
)
from redbolt._redis.pure.request import Request

if TYPE_CHECKING:
    from redbolt._redis.pure.loop_connections import LoopConnections

__all__ = ["STALL_THRESHOLD_NS", "ConnectionSet"]

STALL_THRESHOLD_NS: Final = 10_000_000
"""If a poll or loop iteration is late by more than this, the delay is attributed to this process,
not to the servers.
"""
_STALL_GRACE_NS: Final = 50_000_000  # the extra time allowed for connecting after this process was delayed


class ConnectionSet:
    """Only the request in ``owner`` may use the connections. ``owner`` is None while the set is idle."""

    def __init__(self, nodes: int, owner: Request | None, now: int, tracking: bool | None = None) -> None:
        self.owner = owner
        # Whether a key tracker uses CLIENT TRACKING; None if the set is not a tracker.
        self.tracking = tracking
        self.events: deque[Event] = deque()  # events not yet delivered to the adapter
        # The `LoopConnections` that owns this set, if any.
        self.loop_connections: weakref.ref[LoopConnections] | None = None
        self.is_flush_scheduled = False  # a flush is scheduled for the end of this loop iteration
        self.used_ns = now
        self.watched_ns = 0  # equals `used_ns` as long as only the watcher of the replicas has used the set
        # A hint that this idle set may still await a reply or connect; see `is_unfinished`.
        self.unfinished = False
        self.conns: list[Connection | None] = [None] * nodes
        self.outbox: deque[tuple[int, Request]] = deque()
        """(node index, request) pairs from other callers. Each must be sent on this set, so that it runs
        after an unanswered write of the same token.
        """
        self.lent_sockets: deque[tuple[int, int]] = deque()
        """The node index and descriptor of each socket that was lent out but is still watched by the loop."""
        self.poll = greenlets.poll()
        self.by_fd: dict[int, Connection] = {}
        self.lock = real_rlock()  # held while sending; `Pool.unlock` releases it after an interrupt

    def is_watchers(self) -> bool:
        """Return whether only the watcher of the replicas has used the set."""
        return self.used_ns == self.watched_ns

    def register(self, conn: Connection) -> None:
        """Make the poll wait for the events that the connection needs."""
        events = conn.poll_events()
        wanted = (conn.fd, events) if events else (-1, 0)
        known = conn.polled
        if wanted == known or (self.loop_connections is not None and not self._listen(conn, *wanted)):
            return
        if known[0] not in (-1, wanted[0]):
            self._forget(known[0])
        if wanted[0] != -1:
            self.by_fd[wanted[0]] = conn
            self.poll.register(*wanted)
        conn.polled = wanted

    def unregister(self, conn: Connection) -> None:
        """Remove a connection from the poll. This must be called before its descriptor is closed."""
        if conn.polled[0] != -1:
            if self.loop_connections is not None:
                self._listen(conn, conn.polled[0], 0)
            self._forget(conn.polled[0])
            conn.polled = (-1, 0)

    def hand_over(self, conn: Connection) -> None:
        """Stop polling a socket that stays open for another caller to use. Any thread may call this."""
        if self.loop_connections is not None:
            self.lent_sockets.append((conn.node.index, conn.fd))
            self.wake_loop()
        self._forget(conn.fd)
        conn.polled = (-1, 0)

    def _listen(self, conn: Connection, fd: int, events: int) -> bool:
        """Register the events with the event loop too. Return False if that is deferred to the loop's
        thread.
        """
        connections = None if self.loop_connections is None else self.loop_connections()
        return connections is not None and connections.listen(conn.node.index, fd, events)

    def flush_later(self) -> None:
        """Schedule a flush for the end of this loop iteration."""
        connections = None if self.loop_connections is None else self.loop_connections()
        if connections is not None:
            connections.adapter.flush_soon()
            connections.flush_scheduled_ns = now_ns()
            self.is_flush_scheduled = True

    def _forget(self, fd: int) -> None:
        self.by_fd.pop(fd, None)
        try:
            self.poll.unregister(fd)
        except KeyError, ValueError:
            pass

    def wake_loop(self) -> None:
        """Have the event loop run its timers, if the set belongs to one. Any thread may call this."""
        connections = None if self.loop_connections is None else self.loop_connections()
        if connections is not None:
            connections.wake()

    def notify(self, event_type: int, index: int, key_id: int = 0, value: int | bytes = 0) -> None:
        """Queue an event for delivery, if this set belongs to a key tracker."""
        if self.tracking is not None:
            self.events.append((event_type, index, key_id, value))

    def extend_connect_timeouts(self, late_ns: int) -> None:
        """Compensate for a delay in this process. Extend the deadlines of the connections that are being
        opened, and of the requests that wait for them.
        """
        if late_ns <= STALL_THRESHOLD_NS:
            return
        more_ns = late_ns + _STALL_GRACE_NS

        extended = 0  # bitmask of the nodes whose connect deadline was extended
        for conn in self.conns:
            if conn is not None and conn.state < READY and conn.extend_connect_timeout(more_ns):
                extended |= 1 << conn.node.index

        for request in self.requests():
            if request.connecting_nodes & extended:
                request.due_ns += more_ns

    # ---- unfinished work ----

    def is_unfinished(self) -> bool:
        """Return whether a reply or a connection is still awaited."""
        for conn in self.conns:  # noqa: SIM110 - a generator takes twice as long
            if conn is not None and (conn.pending_replies or conn.state != READY):
                return True
        return False

    def may_fall_back(self) -> bool:
        """Return whether an unanswered write to a responsive node may need resending as a
        fallback command.
        """
        for conn in self.conns:
            if (
                conn is not None
                and conn.has_unverified_write
                and not conn.node.unresponsive
                and conn.may_fall_back()
            ):
                return True
        return False

    def is_overdue(self, now: int) -> bool:
        """Return whether a reply is overdue or, for an unresponsive node, it is time to abandon the
        connection.
        """
        for conn in self.conns:
            if conn is not None and conn.is_waiting():
                due_ns = conn.abandon_ns() if conn.node.unresponsive else conn.due_ns()
                if due_ns <= now:
                    return True
        return False

    def has_unsent_write(self, index: int, token: bytes, deletes: bool = True) -> bool:
        """Return whether a request on this set has an unsent write of the token for a node."""
        for request in self.requests():
            if (
                request.token == token  # a cheap check first, as a loop may have thousands of requests
                and request.is_write_of(token, deletes)
                and request.results[index] is None
                and request.sent_on[index] is None
            ):
                return True
        return False

    def requests(self) -> Iterable[Request]:
        """Return the requests that are using this set. Only an event loop's set can have more than one."""
        if self.loop_connections is None:
            return () if self.owner is None else (self.owner,)
        connections = self.loop_connections()
        return () if connections is None else connections.requests()

    def may_have_pending_write(self, token: bytes) -> bool:
        """Return whether `has_pending_write` may be true for some node. This is a cheap pre-check."""
        owner = self.owner
        return (
            self.unfinished
            or bool(self.outbox)
            or self.loop_connections is not None
            or (owner is not None and owner.token == token)
        )

    def has_pending_write(self, index: int, token: bytes, deletes: bool = True) -> bool:
        """Return whether a write of the token on a node is unanswered here, or still to be sent. Deletes
        count only if ``deletes`` is true.
        """
        conn = self.conns[index]
        return (
            (conn is not None and conn.has_pending_write(token, deletes))
            or self.has_unsent_write(index, token, deletes)
            or any(
                node_index == index and request.is_write_of(token, deletes)
                for node_index, request in snapshot(self.outbox)
            )
        )
