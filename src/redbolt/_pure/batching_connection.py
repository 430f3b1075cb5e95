"""One connection of an event loop: the commands of one loop iteration are sent together."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbolt._base.system import select
from redbolt._pure.connection import HANDSHAKE, NO_SIGNAL, READY, Connection
from redbolt._pure.request import Confirmation, PipelinedCommand, PipelinedCommands, Request
from redbolt._redis.timeouts import EncodedTimeout

if TYPE_CHECKING:
    from redbolt._pure.connection_set import ConnectionSet
    from redbolt._pure.node_state import NodeState

__all__ = ["BatchingConnection"]

# The limit on unanswered commands, in bytes. It is high because all tasks of a loop share the connection.
_MAX_OF_ALL = 4_194_304
_REQUEST_WEIGHT = 1024  # added to the backlog per request, because even short requests take server time
_REPLY_WEIGHT = 8192  # added to the backlog for the replies to pipelined commands, which may be long


class BatchingConnection(Connection):
    """An event loop's connection. Commands are batched until the end of the loop iteration, except for
    cleanup deletes, which are sent immediately.

    WAIT and WAITAOF block the connection, and cover all earlier writes on it. So the writes that are sent
    together are followed by one such command per distinct replica count and timeout.
    """

    most_backlog = _MAX_OF_ALL
    # Above this backlog, requests wait; the remaining room is reserved for commands that cannot wait.
    full_backlog = _MAX_OF_ALL // 2

    def __init__(
        self, conn_set: ConnectionSet, node: NodeState, now: int, node_timeout_ns: EncodedTimeout
    ) -> None:
        Connection.__init__(self, conn_set, node, now, node_timeout_ns)
        self.stuck = False  # the socket's send buffer is full
        self._unconfirmed: dict[bytes, list[PipelinedCommand]] = {}
        """The WAIT commands to send after the writes in ``out``, each with the requests that share its
        reply.
        """

    def interest(self) -> int:
        """Return the poll events that the connection is waiting for."""
        if self.state in (HANDSHAKE, READY):
            return select.POLLIN | select.POLLOUT if self.stuck else select.POLLIN
        return Connection.interest(self)

    def put(self, request: Request, variant: int, data: bytes) -> None:
        """Queue a command and its pending reply."""
        size = len(data) + _REQUEST_WEIGHT if request.kept else len(data)
        if request.blocking_command:
            self.queue_blocking_command(request)
        if request.asking:
            self.ask_first(request)
        if request.command.writes and request.command.proofs[variant] & ~self.proven:
            self.has_unproven = True
        self.unanswered.append((request, variant, size))
        self.out += data
        if request.pipelined is not None:
            size += self._put_pipelined(request, request.pipelined)
        self.backlog += size
        if self.state > READY:  # the watchdog is draining this connection, so the loop will not flush it
            self.flush()
        elif not self.conn_set.flush_is_due:
            self.conn_set.flush_later()

    def _put_pipelined(self, request: Request, pipelined: PipelinedCommands) -> int:
        """Queue the pipelined commands of a request, except for a WAIT, which follows at the next flush.
        Return what they add to the backlog.
        """
        pipelined_command = PipelinedCommand(request, pipelined, self.node.index)
        data = pipelined.data
        count = pipelined.count
        if pipelined.least:
            # Find the start of the final WAIT command, whose only "*" is its RESP array header.
            start = data.rindex(b"*")
            self._unconfirmed.setdefault(data[start:], []).append(pipelined_command)
            data = data[:start]
            count -= 1
        if not count:
            return 0

        weight = len(data) + _REPLY_WEIGHT
        self.unanswered.extend([(pipelined_command, 0, 0)] * (count - 1) + [(pipelined_command, 0, weight)])
        self.out += data
        return weight

    def _put_confirmations(self) -> None:
        """Queue the WAITs for the writes that are about to be sent."""
        unconfirmed = self._unconfirmed
        self._unconfirmed = {}
        for command, pipelined in unconfirmed.items():
            self.unanswered.append((Confirmation(pipelined), 0, 0))
            self.out += command

    def hold(self, request: Request, variant: int, data: bytes) -> None:
        """Queue a command to be sent with the next command, or when the loop next runs its timers."""
        if request.command.writes and request.command.proofs[variant] & ~self.proven:
            self.has_unproven = True
        self.unanswered.append((request, variant, len(data)))
        self.backlog += len(data)
        self.out += data

    def put_safely(self, request: Request) -> None:
        """Send a command without waiting for its reply."""
        variant = request.command.safe_variant(self.proven)
        self._prolong_trust()
        self.note_if_first(request)
        if request.asking:
            self.ask_first(request)
        self.hold(request, variant, request.command.packers[variant](request.arguments))
        self.flush()

    def flush(self) -> None:
        """Send queued data until the socket takes no more."""
        sock = self.sock
        if sock is None:
            return  # the loop's thread closed the socket while another thread was about to flush
        if self._unconfirmed:
            self._put_confirmations()
        stuck = False
        try:
            while self.out:
                del self.out[: sock.send(self.out, NO_SIGNAL)]
        except (BlockingIOError, InterruptedError):
            stuck = True
        except OSError:
            self.out.clear()
        if stuck != self.stuck:
            self.stuck = stuck
            self.conn_set.register(self)
