"""A command that is sent to all nodes, and their answers.

Counterparts: _core/data.pxd, _core/engine.pxi, _core/key_tracker.pxi, _core/loop_request.pxi,
_core/replies.pxi, _core/request.pxi, _core/timeouts.pxi, _core/variants.pxi.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbolt._base import process
from redbolt._base.clock import NEVER
from redbolt._redis.engine.contract import MAX_KEY, PROBE_TOKEN
from redbolt._redis.protocol.commands import TTL
from redbolt._redis.protocol.packing import MAX_PACKED_BYTES, pack_command
from redbolt._redis.protocol.quorum import FAULT, GRANTED, NO, UNDECIDED, YES
from redbolt._redis.protocol.timeouts import EncodedTimeout
from redbolt._redis.pure.resp import (
    BULK,
    ERROR,
    INTEGER,
    PREPARED,
    RESULT_DELETED,
    RESULT_VOTE,
    STATUS,
    NodeResult,
    PreparedCommand,
    Reply,
    text_of,
)

if TYPE_CHECKING:
    from redbolt._redis.pure.connection import Connection
    from redbolt._redis.pure.connection_set import ConnectionSet
    from redbolt._redis.pure.replicas import Confirmations

__all__ = [
    "CLEANUP_RETRY_RANGE",
    "LATE_UNDO",
    "MAX_DEFER_NS",
    "MAX_UNDO_TTL_NS",
    "POST_TIMEOUT_NS",
    "UNDO_TTL_NS",
    "IgnoredCommand",
    "LoopRequest",
    "PendingUndo",
    "PipelinedCommands",
    "PipelinedReplies",
    "PlaceholderRequest",
    "Request",
    "Subscription",
    "TtlQuery",
    "VariantProbe",
    "WatcherRequest",
    "check_arguments",
    "check_names",
    "delete_request",
    "key_id_of",
    "undo_for",
]

type PendingUndo = tuple[int, tuple[bytes, ...]]
"""A cleanup delete that has yet to reach a node: (command index, arguments). The arguments start
with the key and token.
"""

# Limit cleanup retries: an exception that recurs this often is not an interrupt, and would loop forever.
CLEANUP_RETRY_RANGE = range(100)
UNDO_TTL_NS = 60_000_000_000
MAX_UNDO_TTL_NS = 86_400_000_000_000  # how long to keep trying to undo a write to a key without a TTL
POST_TIMEOUT_NS = 1_000_000_000
MAX_DEFER_NS = 50_000_000  # how long a command from `Engine.post` waits to be batched with another command
LATE_UNDO: NodeResult = (FAULT, 0, "the cleanup of an earlier unanswered write may still delete the token")


class Request:
    """A command for all nodes, and their answers. Each of its pending replies refers to this object."""

    # If true, replies count as votes no matter which call reads them; see `_redis.pure.renewal_scheduler`.
    accepts_votes = False

    # These defaults are class attributes, because most requests never change them.
    extending_thread = 0  # for an extension, the id of the thread or greenlet that is waiting for the result
    # When this undo delete was sent, if it is the first try. A retry cannot show whether the token existed.
    first_sent_ns = 0
    rejected = 0  # bitmask of the nodes whose error proves that the command was not executed
    fallback_nodes = 0  # bitmask of the nodes that were sent a fallback instead of their preferred variant
    grace_ns = 0  # how long to keep waiting after a quorum has answered; 0 means until the timeout
    shortened_by_ns = 0  # how much time `shorten_deadline` has taken off the timeout
    # A packed command to send before this one, cleared once sent; see `redbolt._redis.engine.Votes`.
    blocking_command = b""
    awaits_all = False  # whether to wait for the remaining nodes after a quorum has voted yes
    max_grace_ns = 0  # see `redbolt._redis.engine.Votes`
    held_nodes = 0  # bitmask of the nodes whose yes has waited for replicas
    awaits_replicas: bool | None = None  # None leaves that to the command
    skipped_nodes = 0  # bitmask of the nodes that this request skips
    # A (node index, connection set) pair for each time the command was queued on another caller's set.
    queued_elsewhere: tuple[tuple[int, ConnectionSet], ...] = ()

    def __init__(
        self,
        prepared: PreparedCommand,
        arguments: tuple[bytes, ...],
        node_timeout_ns: EncodedTimeout,
        expires_ns: int,
        nodes: int,
    ) -> None:
        self.command = prepared
        self.arguments = arguments  # the key, and then the token if there is one
        self.token = arguments[1] if len(arguments) > 1 else None
        self.node_timeout_ns = node_timeout_ns
        self.measures_latency = False  # the timeout is adaptive, so this request updates the latency estimate
        self.due_ns = self.begun_ns = 0
        self.generation = process.generation
        self.expires_ns = expires_ns  # after this time, the write no longer needs to be undone
        self.yes = self.no = self.deleted = 0
        self.maybe_executed = 0  # bitmask of the nodes that may have executed the command despite an error
        self.pending_votes = self.target_count = nodes
        self.pipelined: PipelinedCommands | None = None  # the commands sent right after this one
        self.confirmations: dict[int, Confirmations] | None = None  # what holds back each node's yes
        self.sends_asking = False  # send ASKING first, because the slot is still migrating to the node
        self.results: list[NodeResult | None] = [None] * nodes
        # For each node, the connection on which the command may have been sent.
        self.sent_on: list[Connection | None] = [None] * nodes
        # Bitmask of the nodes for which the command was sent or queued, except those that voted no.
        self.maybe_written = 0
        self.connecting_nodes = 0  # bitmask of the nodes to send to as soon as their connections are ready

    @property
    def key(self) -> bytes:
        """The key of the lock."""
        return self.arguments[0]

    @property
    def predecessor_token(self) -> bytes | None:
        """The token whose earlier writes must reach the server before this command."""
        return self.arguments[self.command.old_token_index] if self.command.old_token_index else self.token

    def is_write_of(self, token: bytes, deletes: bool) -> bool:
        """Return whether the request writes this token. A delete counts only if ``deletes`` is true."""
        return self.token == token and self.command.writes and (deletes or not self.command.deletes)

    def awaits_others(self, outcome: int) -> bool:
        """Return whether a request with ``awaits_all`` waits for more votes, although it has this verdict."""
        if not self.pending_votes:
            return False
        return outcome == GRANTED or (outcome == UNDECIDED and self.max_grace_ns > 0)

    def shorten_deadline(self, now: int) -> None:
        """Shorten the deadline to the grace period, once a quorum has answered without deciding the
        request.
        """
        # Allow more time if all replies are wanted, because the remaining nodes may be in another region.
        if self.grace_ns and self.awaits_all:
            self.grace_ns = max(self.grace_ns, self.node_timeout_ns // 2)
        if self.max_grace_ns:
            # The time that the verdict has taken is gone from the lease too.
            limit_ns = max(1_000_000, self.max_grace_ns - (now - self.begun_ns) // 2)
            self.grace_ns = min(self.grace_ns or NEVER, limit_ns)
        if self.grace_ns and now + self.grace_ns < self.due_ns:
            self.shortened_by_ns += self.due_ns - now - self.grace_ns
            self.due_ns = now + self.grace_ns

    def count_vote(self, index: int, result: NodeResult) -> None:
        """Record a node's vote, unless that node has already voted."""
        if self.results[index] is None:
            if self.pipelined is not None and self.pipelined.defer_vote(index, result):
                return
            if (
                self.confirmations
                and index in self.confirmations
                and self.confirmations[index].hold(self, result)
            ):
                return
            self.results[index] = result
            self.pending_votes -= 1
            vote = result[RESULT_VOTE]
            if vote == YES:
                self.yes += 1
                self.deleted += result[RESULT_DELETED]
            elif vote == NO:
                self.no += 1
                self.maybe_written &= ~(1 << index)

    def is_vote_deferred(self, index: int) -> bool:
        """Return whether the node's yes has had to wait for pipelined commands or for replicas."""
        if self.held_nodes >> index & 1:
            return True
        return self.pipelined is not None and self.pipelined.results[index] is not None

    def forget_confirmations(self, index: int) -> None:
        """Let the node's vote count without the connection that was to hold it back."""
        if self.confirmations is not None:
            self.confirmations.pop(index, None)

    def allow_time_for_wait(self, until_ns: int) -> None:
        """Move the deadline, so that a WAIT can end."""
        self.due_ns = max(self.due_ns, until_ns)

    def resend_as_variant(self, conn: Connection, variant: int) -> None:
        """Resend the command as ``variant``, because the previous variant is unsupported. The caller holds
        the connection's mutex.
        """
        conn.send_command(self, variant, self.command.packers[variant](self.arguments))

    def resend_without_script(self, conn: Connection) -> bool:
        """Return whether a fallback command replaces the script that the node has refused. Only a renewal
        sends one; otherwise that is left to the caller.
        """
        return False

    def resend_after_reconnect(self, conn: Connection) -> None:
        """Resend the command on the node's next connection, because this one reached the wrong server."""
        self.forget_confirmations(conn.node.index)
        self.sent_on[conn.node.index] = None
        self.maybe_written &= ~(1 << conn.node.index)
        self.connecting_nodes |= 1 << conn.node.index

    def unawaited_copy(self, now: int) -> Request:
        """Return a fire-and-forget copy of this request."""
        # `self.expires_ns` is 0 if the request has not started yet.
        expires_ns = self.expires_ns or now + UNDO_TTL_NS
        request = Request(self.command, self.arguments, self.node_timeout_ns, expires_ns, 0)
        request.due_ns = now + self.node_timeout_ns
        request.sends_asking = self.sends_asking
        return request

    def pending_undo(self) -> PendingUndo:
        """Return the delete that undoes this request. Valid only if ``command.has_undo`` is true."""
        return undo_for(self.command, self.arguments)

    def undo_request(self, now: int) -> Request:
        """Return a fire-and-forget request for the delete that undoes this command."""
        expires_ns = self.expires_ns or now + UNDO_TTL_NS
        request = delete_request(self.pending_undo(), now, self.node_timeout_ns, expires_ns)
        request.sends_asking = self.sends_asking
        return request


class LoopRequest(Request):
    """A request made from an event loop. Until it is decided, its replies count as votes no matter
    which call reads them.
    """

    def __init__(
        self,
        prepared: PreparedCommand,
        arguments: tuple[bytes, ...],
        node_timeout_ns: EncodedTimeout,
        nodes: int,
        quorum: int,
    ) -> None:
        Request.__init__(self, prepared, arguments, node_timeout_ns, expires_ns=0, nodes=nodes)
        self.accepts_votes = True
        self.quorum = quorum
        self.lease_ms = -1  # -1 unless this is an acquire attempt
        self.drift_ns = 0
        self.answered: list[LoopRequest] | None = None  # each vote appends the request to this list

    def count_vote(self, index: int, result: NodeResult) -> None:
        """Record a node's vote, unless it has already voted, and queue the request for evaluation."""
        Request.count_vote(self, index, result)
        if self.answered is not None:
            self.answered.append(self)


class PipelinedCommands:
    """The commands pipelined after a request's main command, and their replies; see
    `redbolt._redis.engine.Votes`.
    """

    def __init__(self, data: bytes, count: int, nodes: int) -> None:
        self.data = data
        self.count = count
        self.latest: list[PipelinedReplies | None] = [None] * nodes  # the batch last sent to each node
        self.replies: list[list[bytes | int | str | None]] = [[] for _ in range(nodes)]
        self.missing_replies = [0] * nodes  # the number of outstanding replies per node
        self.results: list[NodeResult | None] = [None] * nodes  # yes votes held back until all replies arrive

    def defer_vote(self, index: int, result: NodeResult) -> bool:
        """Defer a yes vote while replies to the pipelined commands are outstanding. Return
        True if deferred.
        """
        if result[RESULT_VOTE] != YES or not self.missing_replies[index]:
            return False
        # Keep the first answer, because a delete that was sent twice finds the token only the first time.
        if self.results[index] is None:
            self.results[index] = result
        return True


class PipelinedReplies(Request):
    """The pending replies to one batch of a request's pipelined commands on one node."""

    def __init__(self, request: Request, pipelined: PipelinedCommands, index: int) -> None:
        super().__init__(PREPARED[TTL.index], (request.key,), request.node_timeout_ns, 0, 0)
        self.begun_ns, self.due_ns = request.begun_ns, request.due_ns
        self.main_request = request
        pipelined.latest[index] = self
        pipelined.missing_replies[index] = pipelined.count
        pipelined.replies[index].clear()

    def handle_reply(self, index: int, reply: Reply, current: Request | None) -> None:
        """Store one reply. After the last reply, count the node's vote."""
        request = self.main_request
        pipelined = request.pipelined
        if pipelined is None or pipelined.latest[index] is not self:
            return  # this reply is outdated, because the command has been resent as another variant
        if request is not current and not request.accepts_votes:
            return
        kind, value = reply
        replies = pipelined.replies[index]
        result = pipelined.results[index]
        if kind == ERROR and isinstance(value, bytes):
            replies.append(text_of(value))
        else:
            replies.append(value if kind in (BULK, INTEGER, STATUS) else None)
        pipelined.missing_replies[index] -= 1
        if result is not None and not pipelined.missing_replies[index]:
            request.count_vote(index, result)


class WatcherRequest(Request):
    """A request of the watcher of the replicas; see `redbolt._redis.engine.replica_watcher.Query`."""

    blocks = False


class IgnoredCommand(Request):
    """A placeholder for a command whose reply is discarded."""

    __slots__ = ()


class VariantProbe(Request):
    """A probe that tests whether a node supports the plain (non-script) variant of a command. It uses a dummy
    token, so it writes nothing.
    """

    def __init__(self, request: Request, variant: int) -> None:
        super().__init__(PREPARED[TTL.index], (request.key,), request.node_timeout_ns, 0, 0)
        self.begun_ns = request.begun_ns
        self.due_ns = request.due_ns
        self.probed_command = request.command
        self.variant = variant
        arguments = list(request.arguments)
        arguments[1] = PROBE_TOKEN
        if self.probed_command.old_token_index:
            arguments[self.probed_command.old_token_index] = PROBE_TOKEN
        self.data = self.probed_command.packers[variant](tuple(arguments))


class PlaceholderRequest(Request):
    """The owner of an event loop's or key tracker's connection set. ``requests`` holds the requests that were
    in flight when the set was abandoned.
    """

    def __init__(self, nodes: int) -> None:
        super().__init__(PREPARED[TTL.index], (b"",), 0, 0, nodes)
        self.requests: list[LoopRequest] = []


class TtlQuery(Request):
    """A query for a key's TTL, for a key tracker. Nothing waits for the reply, which becomes an event."""

    def __init__(self, key: bytes, node_timeout_ns: EncodedTimeout) -> None:
        super().__init__(PREPARED[TTL.index], (key,), node_timeout_ns, 0, 0)
        self.data = self.command.packers[0](self.arguments)
        self.key_id = key_id_of(key)


class Subscription(Request):
    """Subscribes a key tracker to a pub/sub channel. The reply is a push message or an error."""

    def __init__(self, channel: bytes, ttl_query: TtlQuery) -> None:
        super().__init__(ttl_query.command, (channel,), ttl_query.node_timeout_ns, 0, 0)
        self.data = pack_command((b"SUBSCRIBE", channel))
        self.due_ns = ttl_query.due_ns


def key_id_of(key: bytes) -> int:
    """Return the id that identifies a key in key change notifications."""
    return hash(key) or 1


def undo_for(prepared: PreparedCommand, arguments: tuple[bytes, ...]) -> PendingUndo:
    """Return the delete that undoes a command with these arguments."""
    return prepared.undo, arguments[: PREPARED[prepared.undo].argument_count]


def delete_request(
    pending_undo: PendingUndo, now: int, node_timeout_ns: EncodedTimeout, expires_ns: int
) -> Request:
    """Build a fire-and-forget request for a pending cleanup delete."""
    index, arguments = pending_undo
    request = Request(PREPARED[index], arguments, node_timeout_ns, expires_ns, 0)
    request.due_ns = now + node_timeout_ns
    return request


def check_arguments(prepared: PreparedCommand, arguments: tuple[bytes, ...]) -> None:
    """Raise ValueError if the command's arguments are missing or too long."""
    if len(arguments) < prepared.argument_count:
        raise ValueError(
            f"the command lacks arguments: it needs {prepared.argument_count}, not {len(arguments)}"
        )
    # Fast path for the "Lock" benchmark: if the total fits the limit, so does each argument.
    if len(b"".join(arguments)) <= MAX_KEY:
        return

    packed = prepared.packed_argument
    for argument in arguments[:packed] if packed else arguments:
        if len(argument) > MAX_KEY:
            raise ValueError(f"a key or token must be at most {MAX_KEY} bytes, got {len(argument)}")
    if packed and len(arguments[packed]) > MAX_PACKED_BYTES:
        raise ValueError(f"a command must be at most {MAX_PACKED_BYTES} bytes, got {len(arguments[packed])}")


def check_names(*names: bytes) -> None:
    """Raise ValueError for a key or a channel that is too long."""
    for name in names:
        if len(name) > MAX_KEY:
            raise ValueError(f"a key or channel must be at most {MAX_KEY} bytes, got {len(name)}")
