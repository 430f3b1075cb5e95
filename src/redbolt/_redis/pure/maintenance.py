"""The watchdog job that maintains one engine's connections.

The job handles what requests leave behind: late replies, connections that are being opened, unreachable
nodes, pending undos, retired connections, and interrupted requests. It uses only idle connection sets, except
that it also flushes the outboxes of sets that are in use.

Counterparts: _core/socket_sharing.pxi, _core/watchdog.pxi.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from redbolt._base.clock import NEVER, now_ns
from redbolt._base.snapshots import snapshot
from redbolt._base.system import select
from redbolt._redis.engine.contract import SPARE_TIMEOUT_NS
from redbolt._redis.protocol.commands import EXISTS
from redbolt._redis.pure.connection import (
    BROKEN,
    CLOSED_BY_APPLICATION,
    DEAD,
    READY,
    RETIRED,
    Connection,
)
from redbolt._redis.pure.connection_set import ConnectionSet
from redbolt._redis.pure.node_state import NodeState
from redbolt._redis.pure.request import (
    UNDO_TTL_NS,
    PendingUndo,
    PlaceholderRequest,
    Request,
    WatcherRequest,
    delete_request,
)
from redbolt._redis.pure.resp import PREPARED
from redbolt._redis.pure.socket_sharing import SocketSharing
from redbolt._redis.pure.watchdog import WATCHDOG

if TYPE_CHECKING:
    from redbolt._redis.pure.pool import Pool

__all__ = ["Maintenance"]

_SURPLUS_TIMEOUT_NS = 60_000_000_000
_MAINTENANCE_TIMEOUT_NS = 1_000_000_000  # the timeout for connects and deletes that maintenance starts
# Stop reconnecting to nodes once the engine has been unused for this long.
_RECONNECT_WINDOW_NS = 5_000_000_000
_CLOSE_GRACE_NS = 1_000_000_000  # how long a closed engine may still connect to send cleanup deletes
_CHECK_AGAIN_NS = 50_000_000
_LEND_INTERVAL_NS = 2_000_000
_MS = 1_000_000


class Maintenance:
    """Maintains connections. Work that must not be interrupted is handed over by appending it to a queue."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self.reset()

    def reset(self) -> None:
        """Initialize the state. This is also called in a forked child."""
        self.due_ns = NEVER
        self.surplus_due_ns = NEVER
        self._surplus_timeout_ns = _SURPLUS_TIMEOUT_NS  # how long surplus connections are kept
        self.descriptors: dict[int, int] = {}
        self.interrupted: deque[Request] = deque()
        # Writes to undo, each with the connection on which its delete must be sent.
        self.writes_to_undo: deque[tuple[Connection, Request]] = deque()
        self.undos: deque[tuple[PendingUndo, int]] = deque()

    def has_queued_write(self, token: bytes) -> bool:
        """Return whether a write of this token, or the delete that rolls it back, is queued
        for the watchdog.
        """
        requests = snapshot(self.interrupted) + [request for _, request in snapshot(self.writes_to_undo)]
        for request in snapshot(self.interrupted):
            if isinstance(request, PlaceholderRequest):
                requests += request.requests
        return any(request.token == token for request in requests) or any(
            arguments[1] == token for (_, arguments), _ in snapshot(self.undos)
        )

    def has_unsent_undos(self) -> bool:
        """Return whether a cleanup delete is waiting to be sent to a node that may be reachable."""
        pool = self._pool
        return (
            bool(self.interrupted or self.writes_to_undo or self.undos)
            or any(_has_unsent_undos(conn) for conn in pool.connections.copy())
            or any(node.pending_undos and not node.unreachable for node in pool.nodes)
            or any(conn_set.outbox for conn_set in pool.conn_sets.copy())
        )

    def schedule_surplus_close(self, used_ns: int) -> None:
        """Schedule the closing of a surplus connection set that has been idle since ``used_ns``."""
        if used_ns + self._surplus_timeout_ns < self.surplus_due_ns:
            WATCHDOG.schedule_surplus_close(self, used_ns + self._surplus_timeout_ns)

    def is_idle(self) -> bool:
        """Return whether nothing is left to do except closing unused connections."""
        return self.due_ns == NEVER and not self.descriptors

    def close_unused(self) -> None:
        """Close all idle connection sets but one, because the watchdog is about to exit."""
        with self._pool.lock:
            # Reset the deadline first, so that one set concurrently by `schedule_surplus_close` is not
            # overwritten.
            self.surplus_due_ns = NEVER
            self._close_surplus(now_ns(), True)

    def drop_closed_sockets(self) -> None:
        """Discard the connections whose file descriptors the application has closed."""
        pool = self._pool
        with pool.lock:
            used = {id(conn_set) for conn_set in pool.conn_sets if conn_set.owner is not None}
            for conn in list(pool.connections):
                if id(conn.conn_set) not in used and conn.was_closed_by_application():
                    conn.end(CLOSED_BY_APPLICATION)
                    if conn in pool.retired:
                        pool.close_connection(conn)
                    else:
                        pool.clean_up_connection(conn)
            self.descriptors = {}
            self.due_ns = 0

    def do_work(self) -> None:
        """Run all maintenance that is possible without blocking, and schedule the next run."""
        pool = self._pool
        now = now_ns()
        with pool.lock:
            while self.interrupted:
                self._clean_up_interrupted(self.interrupted[0], now)
                self.interrupted.popleft()
            while self.writes_to_undo:
                self._undo(*self.writes_to_undo[0], now)
                self.writes_to_undo.popleft()
            self.send_undos(now)
            for conn_set in list(pool.conn_sets):
                if conn_set.outbox:
                    self._unless_sending(conn_set, partial(self.send_outbox, conn_set, now), now)
            for conn in list(pool.retired):
                self._unless_sending(conn.conn_set, partial(self._drain_retired, conn, now), now)
            for conn_set in list(pool.idle):
                if conn_set.owner is None:
                    self._service_set(conn_set, now)
            for node in pool.nodes:
                self._schedule_run(node.retry_undos(now))
                self._lend_idle(node, now)
                if (node.unresponsive or node.pending_undos) and not node.no_ping:
                    self._check_stale(node, now)
                if node.unresponsive or node.pending_undos:
                    self._service_node(node, now)
            self._close_surplus(now)

    def send_undos(self, now: int, own_set: ConnectionSet | None = None) -> None:
        """Send the queued cleanup deletes, preferably on ``own_set``, the caller's own connection set. The
        caller holds the pool's mutex.
        """
        while self.undos:
            self._send_undo(*self.undos[0], now, own_set)
            self.undos.popleft()

    def _schedule_run(self, when_ns: int) -> None:
        if when_ns < self.due_ns:
            self.due_ns = when_ns

    # ---- undoing abandoned requests ----

    def _clean_up_interrupted(self, request: Request, now: int) -> None:
        """Clean up after an interrupted request: repair its connection set, and undo its possible writes."""
        pool = self._pool
        left: list[ConnectionSet] = []
        for conn_set in list(pool.conn_sets):
            if conn_set.owner is None:
                self._repair_set(conn_set, now)  # the request may have been about to check out this set
            elif conn_set.owner is request:
                self._repair_set(conn_set, now)
                if isinstance(request, PlaceholderRequest):
                    left.append(conn_set)
                    continue
                if conn_set in pool.idle:
                    pool.idle.remove(conn_set)
                pool.idle.insert(0, conn_set)
                # Backdate the set, so that it is closed if another idle set exists.
                conn_set.used_ns = now - _SURPLUS_TIMEOUT_NS
                conn_set.unfinished = True
                conn_set.owner = None
        for each in request.requests if isinstance(request, PlaceholderRequest) else [request]:
            self._undo_everywhere(each, now)
        for conn_set in left:
            for node in pool.nodes:
                if node.sharing.full_since_ns and conn_set.tracking is None:
                    pool.lend(conn_set, node, now)
            pool.close_set(conn_set)

    def _undo_everywhere(self, request: Request, now: int) -> None:
        """Undo an abandoned request on all nodes."""
        pool = self._pool
        if not request.command.has_undo:
            return
        delete = request.undo_request(now)
        for node, conn in zip(pool.nodes, request.sent_on, strict=True):
            if conn is not None:
                self._undo(conn, request, now)
            elif request.command.deletes and not request.skipped_nodes >> node.index & 1:
                self._send_undo_on(node, delete, now)
        for index, conn_set in request.queued_elsewhere:
            pool.queue_elsewhere(conn_set, index, delete)

    def _repair_set(self, conn_set: ConnectionSet, now: int) -> None:
        """Retire the set's connections that the interrupt may have left in an inconsistent state."""
        pool = self._pool
        for conn in list(pool.connections):
            if conn.conn_set is not conn_set or conn in pool.retired:
                continue
            if conn.busy or conn.state >= RETIRED or conn_set.conns[conn.node.index] is not conn:
                conn.is_in_sync = False
                pool.retire(conn, now)
            elif conn.state > READY:
                pool.clean_up_connection(conn)
            else:
                conn_set.register(conn)

    def _undo(self, conn: Connection, request: Request, now: int) -> None:
        """Send or queue the delete that undoes a write that may have been sent on ``conn``."""
        delete = request.undo_request(now)
        if conn.state == READY:
            with conn.lock:
                conn.conn_set.unfinished = True
                conn.send_unawaited(delete)
        elif conn.state == RETIRED:
            conn.extra_undos[request.pending_undo()] = delete.expires_ns
            self._pool.extend_retirement(conn, conn.extra_undos, now)
            # If the connection's other deletes were already resent on another connection, resend
            # this one too.
            if conn.retry_ns == NEVER:
                conn.node.add_undo(request.pending_undo(), delete.expires_ns)
        else:
            conn.node.add_undo(request.pending_undo(), delete.expires_ns)

    def _send_undo(
        self, pending_undo: PendingUndo, maybe_written: int, now: int, own_set: ConnectionSet | None = None
    ) -> None:
        delete = delete_request(pending_undo, now, _MAINTENANCE_TIMEOUT_NS, now + UNDO_TTL_NS)
        for node in self._pool.nodes:
            if maybe_written >> node.index & 1:
                node.note_new_undo(pending_undo)
                self._send_undo_on(node, delete, now, own_set)

    def _send_undo_on(
        self, node: NodeState, delete: Request, now: int, own_set: ConnectionSet | None = None
    ) -> None:
        """Send a delete after the unanswered writes of its token, or on any connection if there are none."""
        token = delete.token
        assert token is not None
        pool = self._pool
        own = (
            None
            if own_set is None or own_set.has_unsent_write(node.index, token)
            else own_set.conns[node.index]
        )
        if own is not None and own.state != READY:
            own = None
        retired = [conn for conn in pool.retired if conn.node is node and conn.has_pending_write(token)]
        conn_sets = [
            other
            for other in pool.conn_sets
            if other is not own_set and other.has_pending_write(node.index, token)
        ]
        if own is not None and own.backlog <= own.max_backlog and not conn_sets and not retired:
            # Fast path: this skips searching the connection's pending replies, which may be many.
            self._send_undo_inline(own, delete, now)
            return
        if own_set is not None and own_set.has_pending_write(node.index, token):
            conn_sets.append(own_set)
        # If the delete goes out on several connections, any copy may run first. A copy that finds no token
        # must then not be recorded as a miss.
        if len(conn_sets) + len(retired) > 1:
            node.unsent_undos.discard(delete.pending_undo())
        for conn_set in conn_sets:
            if conn_set is own_set and own is not None:
                self._send_undo_inline(own, delete, now)
            else:
                pool.queue_elsewhere(conn_set, node.index, delete)
        for conn in retired:
            self._undo(conn, delete, now)
        if not conn_sets and not retired:
            ready = own or self._find_idle_connection(node)
            if ready is None or ready.backlog > ready.max_backlog:
                node.add_undo(delete.pending_undo(), delete.expires_ns)
            else:
                self._undo(ready, delete, now)

    def _send_undo_inline(self, conn: Connection, delete: Request, now: int) -> None:
        """Call `_undo` with the connection marked as busy, because the calling thread may be interrupted."""
        conn.busy = True
        self._undo(conn, delete, now)
        conn.busy = False

    def _unless_sending(self, conn_set: ConnectionSet, work: Callable[[], None], now: int) -> None:
        """Do work that needs a set's mutex, or try again soon if its owner is sending. Waiting for the owner
        could deadlock: a signal handler that has interrupted it may be waiting for the pool's mutex.
        """
        if not conn_set.lock.acquire(blocking=False):
            self._schedule_run(now + _MS)
            return
        try:
            work()
        finally:
            conn_set.lock.release()

    def send_outbox(self, conn_set: ConnectionSet, now: int) -> None:
        """Send the commands in a set's outbox. Hold back any command whose preceding write is still
        unsent.
        """
        waiting: list[tuple[int, Request]] = []
        while conn_set.outbox:
            index, request = conn_set.outbox[0]
            conn = conn_set.conns[index]
            before = request.predecessor_token
            if before is not None and (
                conn_set.has_unsent_write(index, before)
                or any(where == index and earlier.token == before for where, earlier in waiting)
            ):
                waiting.append((index, request))
                self._schedule_run(now + _MS)
            elif conn is not None and conn.state == READY:
                with conn.lock:
                    conn_set.unfinished = True
                    if conn_set.owner is None:
                        conn.busy = True
                    conn.send_unawaited(request)
                    if conn_set.owner is None:
                        conn.busy = False
                if conn_set.loop_connections is not None:
                    conn_set.wake_loop()  # make the loop schedule the reply's timeout
                elif conn_set is self._pool.scheduler.conn_set:
                    self._pool.scheduler.wake()
            elif request.command.has_undo:
                self._pool.nodes[index].add_undo(request.pending_undo(), request.expires_ns)
            conn_set.outbox.popleft()
        conn_set.outbox.extend(waiting)

    # ---- connections ----

    def _lend_idle(self, node: NodeState, now: int) -> None:
        """Turn the idle sockets of a node at its connection limit into spares. Event loops give up their
        sockets only if other callers are waiting.
        """
        if not node.sharing.full_since_ns:
            return
        is_wanted = node.sharing.waiters_ahead(None, now) > 0
        if is_wanted:
            self._schedule_run(now + _LEND_INTERVAL_NS)
            self._pool.scheduler.wake()
        for conn_set in list(self._pool.conn_sets):
            belongs_to_loop = conn_set.loop_connections is not None and conn_set.tracking is None
            if conn_set.owner is None or (is_wanted and belongs_to_loop):
                with conn_set.lock:
                    if all(request.results[node.index] is not None for request in conn_set.requests()):
                        self._pool.lend(conn_set, node, now)

    def _find_idle_connection(self, node: NodeState) -> Connection | None:
        """Return an idle, ready connection. Read from it first, in case the server has closed it."""
        for conn_set in reversed(self._pool.idle):
            conn = conn_set.conns[node.index]
            if conn_set.owner is None and conn is not None and conn.state == READY:
                conn.receive(None)
                if conn.state == READY:
                    return conn
                self._pool.clean_up_connection(conn)
        return None

    def _drain_retired(self, conn: Connection, now: int) -> None:
        """Read a retired (half-closed) connection until EOF. If its state is consistent, parse the replies to
        learn which cleanup deletes are no longer needed.
        """
        pool = self._pool
        if conn.out and conn.is_in_sync:
            pool.half_close(conn)
        for _ in range(64):
            left = len(conn.pending_replies)
            if not conn.is_in_sync:
                if not conn.discard_input():
                    break
                continue
            conn.receive(None)
            if conn.state == BROKEN:
                conn.state = RETIRED
            elif len(conn.pending_replies) == left:
                break
        if conn.state == DEAD or now >= conn.until_ns:
            pool.close_connection(conn)
            return
        if now >= conn.retry_ns:
            pool.resend_undos(conn)
        self._schedule_run(min(conn.until_ns, conn.retry_ns))
        self.descriptors[conn.fd] = (
            select.POLLIN | select.POLLOUT if conn.out and conn.is_in_sync else select.POLLIN
        )

    def _service_set(self, conn_set: ConnectionSet, now: int) -> None:
        events = dict(conn_set.poll.poll(0)) if conn_set.is_unfinished() else {}
        for conn in list(conn_set.conns):
            if conn is None or not conn.is_waiting():
                continue
            conn.advance(now, events.get(conn.polled[0], 0))
            _receive_all(conn)
            conn_set.register(conn)
            if conn.state > READY:
                self._pool.clean_up_connection(conn)
            elif conn.is_waiting():
                self._check_reply_timeout(conn, now)

    def _check_reply_timeout(self, conn: Connection, now: int) -> None:
        """Mark the node as unresponsive if a reply is overdue, and abandon the connection if
        it stays silent.
        """
        due_ns = conn.check_reply_timeout(now)
        node = conn.node
        if conn.state > READY:
            self._pool.clean_up_connection(conn)
            return
        self._schedule_run(due_ns)
        # Until a suspect node's reply is read, no other connect may start.
        may_be_down = node.unresponsive or node.is_suspect
        urgent = may_be_down or conn.state != READY or conn.out or conn.may_fall_back()
        if (urgent or node.failed_undos or self._pool.closed_ns) and conn.polled[0] != -1:
            self.descriptors[conn.polled[0]] = conn.polled[1]

    def _service_node(self, node: NodeState, now: int) -> None:
        """Send a node its pending cleanup deletes, and check whether an unresponsive node has recovered."""
        pool = self._pool
        node.expire_undos(now)
        if node.pending_undos:
            idle_conn = self._find_idle_connection(node)
            if idle_conn is not None:
                with idle_conn.lock:
                    idle_conn.conn_set.unfinished = True
                    idle_conn.send_pending_undos(now)
                # Nothing was sent if replies read in the meantime made the deletes unnecessary.
                if idle_conn.is_waiting():
                    self._check_reply_timeout(idle_conn, now)
        is_waiting = any(
            conn.node is node and conn.state <= READY and conn.is_waiting() and _will_be_read(conn, now)
            for conn in list(pool.connections)
        )
        # The remaining deletes of a closed engine wait until it is used again.
        has_undos = node.pending_undos and not 0 < pool.closed_ns <= now - _CLOSE_GRACE_NS
        used = now - pool.used_ns < _RECONNECT_WINDOW_NS or pool.scheduler.has_leases()
        if not has_undos and not (node.unresponsive and not pool.closed_ns and used):
            if not is_waiting:
                node.unresponsive = False  # nobody probes the node any longer, so the next request tries it
            return
        if is_waiting:
            # Wait for the connect or reply that is already in progress on this node.
            self._schedule_run(now + _CHECK_AGAIN_NS)
            return
        if node.unresponsive and (idle := self._find_idle_connection(node)) is not None:
            self._ping_node(idle, now)
            return
        if node.is_backing_off(now):
            deadline_ns = pool.closed_ns + _CLOSE_GRACE_NS if pool.closed_ns else NEVER
            self._schedule_run(min(node.next_connect_ns, deadline_ns))
            return
        conn_set = self._find_unconnected_set(node, now)
        if conn_set is None:
            self._schedule_run(now + _CHECK_AGAIN_NS)
            return
        conn_set.unfinished = True
        opened = pool.open(conn_set, node, now, _MAINTENANCE_TIMEOUT_NS)
        if opened.state > READY:
            pool.clean_up_connection(opened)
            self._schedule_run(node.next_connect_ns)
        elif opened.is_waiting():
            self._check_reply_timeout(opened, now)

    def _check_stale(self, node: NodeState, now: int) -> None:
        """Check all stale connections in parallel, so that each dropped one does not cost a separate
        timeout.
        """
        for conn_set in list(self._pool.idle):
            conn = conn_set.conns[node.index]
            if conn_set.owner is None and conn is not None and conn.state == READY and conn.is_stale(now):
                conn_set.unfinished = True
                conn.check_health(now, _MAINTENANCE_TIMEOUT_NS)
                self._check_reply_timeout(conn, now)

    def _ping_node(self, conn: Connection, now: int) -> None:
        """Probe the node on an idle connection. A key tracker's connection marked the node as unresponsive,
        and only a reply can show that it has recovered.
        """
        ping = Request(PREPARED[EXISTS.index], (b"",), _MAINTENANCE_TIMEOUT_NS, 0, 0)
        ping.due_ns = now + _MAINTENANCE_TIMEOUT_NS
        with conn.lock:
            conn.conn_set.unfinished = True
            conn.send_unawaited(ping)
        self._check_reply_timeout(conn, now)

    def _find_unconnected_set(self, node: NodeState, now: int) -> ConnectionSet | None:
        """Return an idle connection set that has no connection to the node, or None if all sets are in use.
        Create a set if none exists for requests.
        """
        pool = self._pool
        for conn_set in reversed(pool.idle):
            if conn_set.owner is None and conn_set.conns[node.index] is None:
                return conn_set
        if any(
            conn_set.tracking is None
            and conn_set.loop_connections is None
            and conn_set is not pool.scheduler.conn_set
            and not isinstance(conn_set.owner, WatcherRequest)
            for conn_set in pool.conn_sets
        ):
            return None
        conn_set = ConnectionSet(len(pool.nodes), None, now)
        pool.conn_sets.add(conn_set)
        pool.idle.insert(0, conn_set)
        return conn_set

    def _close_surplus(self, now: int, at_once: bool = False) -> None:
        """Close the connection sets that have been idle for too long, or all idle sets if ``at_once`` is
        true. Keep one set for requests. If the engine is closed, close all sets soon.
        """
        pool = self._pool
        closed = pool.closed_ns
        was_recently_full = any(_was_recently_full(node.sharing, now) for node in pool.nodes)
        self._surplus_timeout_ns = SPARE_TIMEOUT_NS if was_recently_full else _SURPLUS_TIMEOUT_NS

        for node in pool.nodes:
            since_ns = node.sharing.close_spares(
                0 if closed else 1, NEVER if closed or at_once else now - self._surplus_timeout_ns
            )
            self.surplus_due_ns = min(self.surplus_due_ns, since_ns + self._surplus_timeout_ns)
        for conn_set in list(pool.idle) if closed else pool.idle[:-1]:
            if conn_set.owner is not None:
                continue
            end = closed + _CLOSE_GRACE_NS if closed else conn_set.used_ns + self._surplus_timeout_ns
            if now >= end or at_once or (closed and not conn_set.is_unfinished()):
                pool.close_set(conn_set)
                continue
            if closed:
                self._schedule_run(end)
            else:
                self.surplus_due_ns = min(self.surplus_due_ns, end)


def _receive_all(conn: Connection) -> None:
    """Read until no further reply arrives. With TLS, one read returns one record, and an unread reply would
    count as overdue.
    """
    while conn.is_open():
        awaited = len(conn.pending_replies)
        conn.receive(None)
        if not 0 < len(conn.pending_replies) < awaited:
            return


def _was_recently_full(sharing: SocketSharing, now: int) -> bool:
    """Return whether a node is at its connection limit or has recently rejected a connection."""
    return sharing.full_since_ns != 0 or (
        sharing.rejected_ns != 0 and now - sharing.rejected_ns < _SURPLUS_TIMEOUT_NS
    )


def _has_unsent_undos(conn: Connection) -> bool:
    """Return whether a connection has a cleanup delete to send, or has stalled with one that
    must be resent.
    """
    if conn.node.unresponsive:
        return conn.state == READY and bool(conn.unanswered_undos())
    return bool(conn.out or (conn.extra_undos and conn.retry_ns != NEVER))


def _will_be_read(conn: Connection, now: int) -> bool:
    """Return whether the watchdog, a request or an unblocked event loop will read the connection's reply."""
    if conn.conn_set.tracking is not None or isinstance(conn.conn_set.owner, WatcherRequest):
        return False
    if conn.conn_set.loop_connections is None:
        return True
    try:
        return now < conn.due_ns()
    except IndexError:  # another thread has just read the last pending reply
        return True
