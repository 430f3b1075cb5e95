"""One connection of an event loop: the commands of one loop iteration are sent together.

Counterparts: _core/connection.pxi, _core/loop_request.pxi.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbolt._base.system import select
from redbolt._redis.protocol.timeouts import EncodedTimeout
from redbolt._redis.pure.connection import HANDSHAKE, NO_SIGNAL, READY, Connection
from redbolt._redis.pure.request import PipelinedCommands, PipelinedReplies, Request

if TYPE_CHECKING:
    from redbolt._redis.pure.connection_set import ConnectionSet
    from redbolt._redis.pure.node_state import NodeState

__all__ = ["BatchingConnection"]

# The limit on unanswered commands, in bytes. It is high because all tasks of a loop share the connection.
_MAX_LOOP_BACKLOG = 4_194_304
_REQUEST_WEIGHT = 1024  # added to the backlog per request, because even short requests take server time
_REPLY_WEIGHT = 8192  # added to the backlog for the replies to pipelined commands, which may be long


class BatchingConnection(Connection):
    """An event loop's connection. Commands are batched until the end of the loop iteration, except for
    cleanup deletes, which are sent immediately.
    """

    __slots__ = ("is_send_blocked",)

    max_backlog = _MAX_LOOP_BACKLOG
    # Above this backlog, requests wait; the remaining room is reserved for commands that cannot wait.
    usual_soft_limit = _MAX_LOOP_BACKLOG // 2

    def __init__(
        self, conn_set: ConnectionSet, node: NodeState, now: int, node_timeout_ns: EncodedTimeout
    ) -> None:
        Connection.__init__(self, conn_set, node, now, node_timeout_ns)
        self.is_send_blocked = False  # the socket's send buffer is full

    def poll_events(self) -> int:
        """Return the poll events that the connection is waiting for."""
        if self.state in (HANDSHAKE, READY):
            return select.POLLIN | select.POLLOUT if self.is_send_blocked else select.POLLIN
        return Connection.poll_events(self)

    def send_command(self, request: Request, variant: int, data: bytes) -> None:
        """Queue a command and its pending reply."""
        size = len(data) + _REQUEST_WEIGHT if request.accepts_votes else len(data)
        if request.begun_ns >= self.node.replicas.lone_until_ns:
            self.await_replicas(request)
        if request.blocking_command:
            self.queue_blocking_command(request)
        if request.sends_asking:
            self.queue_asking(request)
        if request.command.writes and request.command.variant_bits[variant] & ~self.verified_variants:
            self.has_unverified_write = True
        self.pending_replies.append((request, variant, size))
        self.out += data
        if request.pipelined is not None:
            size += self._queue_pipelined(request, request.pipelined)
        self.backlog += size
        if self.state > READY:  # the watchdog is draining this connection, so the loop will not flush it
            self.flush()
        elif not self.conn_set.is_flush_scheduled:
            self.conn_set.flush_later()

    def _queue_pipelined(self, request: Request, pipelined: PipelinedCommands) -> int:
        """Queue the pipelined commands of a request. Return what they add to the backlog."""
        pipelined_replies = PipelinedReplies(request, pipelined, self.node.index)
        data = pipelined.data
        count = pipelined.count
        weight = len(data) + _REPLY_WEIGHT
        self.pending_replies.extend(
            [(pipelined_replies, 0, 0)] * (count - 1) + [(pipelined_replies, 0, weight)]
        )
        self.out += data
        return weight

    def defer(self, request: Request, variant: int, data: bytes) -> None:
        """Queue a command to be sent with the next command, or when the loop next runs its timers."""
        if request.command.writes and request.command.variant_bits[variant] & ~self.verified_variants:
            self.has_unverified_write = True
        self.pending_replies.append((request, variant, len(data)))
        self.backlog += len(data)
        self.out += data

    def send_unawaited(self, request: Request) -> None:
        """Send a command without waiting for its reply."""
        variant = self.choose_unawaited_variant(request)
        self._postpone_check_unless_due()
        self.note_if_first_undo(request)
        if request.sends_asking:
            self.queue_asking(request)
        self.defer(request, variant, request.command.packers[variant](request.arguments))
        self.flush()

    def flush(self) -> None:
        """Send queued data until the socket takes no more."""
        sock = self.sock
        if sock is None:
            return  # the loop's thread closed the socket while another thread was about to flush
        if self.confirmations is not None and self.node.replicas.count:
            self.out += self.confirmations.next_wait()
        is_send_blocked = False
        try:
            while self.out:
                del self.out[: sock.send(self.out, NO_SIGNAL)]
        except BlockingIOError, InterruptedError:
            is_send_blocked = True
        except OSError:
            self.out.clear()
        if is_send_blocked != self.is_send_blocked:
            self.is_send_blocked = is_send_blocked
            self.conn_set.register(self)
