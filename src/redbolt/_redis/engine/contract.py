"""The engine contract: what both engines, the native and the pure one, have to do.

Terms: a node is one Redis server, and its vote is its yes or no reply to a request. An attempt is a request
that tries to acquire a lock. An undo is a token-checked delete that reverts a write. The variants of a
command are equivalent ways to send it, such as a plain Redis command, EVALSHA or EVAL. A key tracker is a set
of connections that receives key change notifications for waiters.

An engine talks to a fixed tuple of nodes and follows these rules. Each rule ends with the tests that verify
it on both engines.

Requests and connections

1.  A request sends one command to every node before it reads from any. It runs in the calling thread, with
    one poll for all nodes, while other Python threads run. It ends when the votes have decided it
    (`quorum.verdict`), or ``node_timeout_ns`` after its start. An adaptive timeout is fixed when the request
    begins, and is shortened once a quorum has answered (see `_redis.protocol.timeouts`); renewals always use
    its upper bound. `test_all_nodes_are_written_to_before_any_is_read`,
    `test_request_ends_as_soon_as_its_verdict_is_certain`
2.  A connection set has one connection to each node. One thread uses it for one request at a time; idle sets
    are kept on a stack. Each event loop has its own set, which serves many concurrent requests.
    `test_concurrent_threads_use_separate_connections`
3.  A connection has a queue of pending replies, first in, first out. A reply answers only the request that
    sent its command. A reply that arrives after the end of its request is read later, and is not a vote.
    `test_late_reply_is_not_counted_for_the_next_request`
4.  Commands for one token are executed in order. If a connection has an unanswered command for the token, the
    next command for that token uses the same connection. This applies even if another thread is using the
    connection, in which case the reply is not awaited. A command with ``old_token_index`` is ordered after
    the writes of the token that ``old_token_index`` names. Deletes need not be ordered among themselves.
    `test_write_uses_the_connection_that_has_an_unanswered_write_of_its_token`,
    `test_write_order_is_kept_with_many_threads_and_tokens`

Undo

5.  If an attempt is not granted or is interrupted, its undo is sent on the same connection to every node that
    did not vote no. A node that voted no also gets the undo if an earlier variant failed with an ambiguous
    error and may have been executed. Each command specifies the delete that serves as its undo.
    `test_failed_attempt_is_undone_on_nodes_that_may_have_executed_it`,
    `test_interrupted_attempt_is_undone`, `test_an_attempt_that_a_proxy_answers_with_an_error_is_undone`
6.  Every unanswered write is remembered with its undo. If the connection ends, the undo is the first command
    on the next connection to the node, until the lease would have ended (for a release: for a minute). A
    delete that is answered with an error is retried for the same period, with a backoff of at least 0.1
    seconds, if it may succeed later (`server_errors.should_retry_delete`). The undo of an attempt that the
    server has rejected (`server_errors.is_server_state_error`) is not retried.
    `test_an_unanswered_write_is_undone_first_on_the_next_connection`,
    `test_failed_delete_is_retried_until_it_succeeds`
7.  A node that does not reply, or does not accept a connection, within ``node_timeout_ns`` is unresponsive.
    It receives only deletes until it sends any reply or completes the handshake of a new connection. The
    watchdog (the engine's background thread) probes the node immediately. If it stops probing because the
    engine is idle or closed, the next request tries the node. The silent connection is abandoned
    after one second of silence. An event loop's connection is kept longer, because later requests on it may
    still be answered in time. It is abandoned when the node answers on another connection, or after an
    additional timeout of at most 2 seconds. `test_an_unresponsive_node_receives_only_deletes`,
    `test_any_late_reply_makes_an_unresponsive_node_available_again`
8.  A delete whose reply is not awaited is sent as a plain command only if that command has already succeeded
    on this connection. Otherwise it is sent as an EVAL with the full script. A command that ``may_run_late``
    follows rule 19 instead.
    `test_a_background_undo_connects_to_nodes_that_have_no_connection`
9.  A connection that is abandoned with possibly unread replies is retired: its sending side is shut down, and
    it is read until EOF, or reset after a timeout. Its unanswered writes are undone, even if their replies
    arrive later. EOF may never arrive, so these undos and any unanswered deletes are also sent on another
    connection as soon as they are overdue. The other nodes may have granted the lock, so until such a late
    undo completes, its node cannot vote on extending or renewing that token on that key. Until a failed
    delete succeeds, its node cannot vote on any write of that token on that key. If a reply makes the engine
    send a delete, the token's unanswered writes on that connection count as faults, because the delete will
    run after them. A delete that was already resent is not sent again when the connection ends, because its
    token may be back in use. `test_replaced_connection_is_drained`,
    `test_retired_connection_is_reset_if_server_never_closes_it`,
    `test_write_acknowledged_on_retired_connection_is_undone`,
    `test_node_with_pending_undo_does_not_count_toward_extend_quorum`,
    `test_extend_vote_is_discarded_if_late_error_reply_triggers_delete`

Processes and limits

10. A forked child never uses its parent's connections, watchdog or buffered tokens.
    `test_a_forked_child_makes_connections_of_its_own`, `test_tokens_are_different_after_a_fork`
11. The client buffers at most `MAX_REPLY` bytes of a reply, whatever a node sends. A longer reply closes the
    connection, with one exception: if a pipelined command returns a string of more than `MAX_VALUE` bytes,
    the string is skipped within the request's timeout, and the command gets the error `TOO_LONG`.
    `test_endless_reply_fails_the_request_with_bounded_memory`,
    `test_oversized_pipelined_reply_is_skipped_and_reported_as_too_long`

Renewal

12. The watchdog renews leases on dedicated connections, which never create a token. Renewals that are due at
    about the same time are sent together. A renewal is a request, so rules 3, 4 and 7 apply. Only nodes that
    still have the token vote yes. After a quorum has voted yes, the token is restored on the nodes that voted
    no. A restore has an undo as in rule 6, and does not count as a vote. A node that refuses a renewal's
    script gets the command's ``fallback`` instead, each time. That can lower a TTL, so if the renewal then
    fails, `Renewal.note_unanswered` applies.
    `test_user_without_scripts_keeps_a_renewed_lock`,
    `test_renewals_that_are_due_soon_join_the_current_batch`,
    `test_a_renewal_restores_the_token_on_a_node_that_lost_it`,
    `test_a_missing_token_is_not_restored_without_a_quorum`
13. After `Renewal.stop` returns, the watchdog sends no more writes of the token. Rule 4 applies to the writes
    that it has already sent. `test_stop_racing_with_a_renewal_allows_no_write_after_the_release`,
    `test_a_stopped_renewal_sends_no_further_commands`

Event loops

14. An event loop's connections never block the loop. The commands of one loop iteration are sent with one
    write per node, when `LoopConnections.flush` is called. An undo is sent immediately, because the loop may
    not run another iteration. A single command is also sent immediately if the previous iteration had only
    one command. Only the loop's thread reads the connections. The loop stops watching a descriptor before the
    descriptor is closed. While a connection has 2 MB of unanswered commands, further requests wait in FIFO
    order, and all timeouts restart whenever replies arrive. Each request counts an extra 1 KB toward this
    limit, plus 8 KB if it has pipelined commands, for their replies. Rules 1 to 11 apply as they do for
    threads. `test_requests_of_one_loop_iteration_share_one_packet_per_node`,
    `test_burst_beyond_the_backlog_limit_is_queued_and_sent_in_order`,
    `test_cancelling_an_attempt_sends_its_undo_without_waiting_for_the_loop`

Errors and idle connections

15. The meaning of a server's error is read from `_redis.protocol.server_errors.ERROR_TABLE`. An error about
    the server, not the command, ends the connection; the name of the node is looked up again, and the same
    request sends its command once more on a new connection.
    `test_every_command_falls_back_to_eval_on_any_proxy_error_text`,
    `test_lock_works_while_one_of_five_servers_returns_errors`
16. A connection is checked with a PING before use if it was idle for longer than `HEALTH_CHECK_IDLE_NS`. It
    is also checked if, while it was idle, another connection to its node timed out, was reset or could not be
    opened. If the PING gets no reply, or the server has closed the connection, the same request reconnects.
    The engine never touches a descriptor that the application has closed.
    `test_idle_connection_is_pinged_before_use`,
    `test_one_dropped_connection_triggers_a_check_of_the_other_connections`,
    `test_calls_succeed_after_the_server_closes_the_idle_connection`
17. The watchdog thread runs only while there is work, or a spare connection to close. If it is needed and
    cannot be started, `Engine.renew` raises RuntimeError, and the calling thread sends the undos itself.
    `test_watchdog_exits_soon_after_the_last_lease_is_released`

Pipelined commands

18. The pipelined commands of `Engine.votes` are sent right behind the request's own command, in the same
    packet. A yes counts when all their replies have arrived; an attempt is undone if some are missing.
    `test_attempt_is_undone_if_its_pipelined_commands_get_no_reply`

Variants

19. No request waits to find out which variant of a command a node supports. Each connection sends a script's
    full text before it uses the digest. Until the node has accepted a plain command, a fallback variant that
    is sure to work is sent instead. From the second use on, a probe precedes the fallback in the same packet.
    The probe is the plain command with `PROBE_TOKEN`, and changes nothing. If a node closes the connection on
    a probe, it gets no more probes until it has been unreachable. That would lose the replies to other
    tasks, so an event loop sends no probe while a reply is pending.
    `test_script_is_used_until_a_probe_of_a_plain_command_succeeds`,
    `test_script_is_first_sent_with_eval_on_each_connection`,
    `test_proxy_that_hangs_up_on_a_probe_is_not_probed_again`

Server connection limits

20. A node is full from the time it rejects a connection until it accepts one. A `MAX_CLIENTS_ERROR` error is
    a rejection, and the commands on that connection then count as unsent. A new connection that gets no
    successful reply while another connection works also counts as rejected. While the node is full, threads
    and renewals return their sockets after each request, and event loops return theirs when another caller is
    waiting. Callers get the sockets in FIFO order, subject to their timeouts. After a backoff, one caller at
    a time tries to connect, for up to half of its timeout. All unused sockets except one are closed after
    `SPARE_TIMEOUT_NS`. Key trackers do not share sockets.
    `test_threads_share_the_connections_that_maxclients_allows`,
    `test_a_lease_is_renewed_on_the_only_connection`,
    `test_a_lease_is_renewed_and_released_however_new_connections_fail`

Host names

21. An additional connection goes to the same address as the open connections. A host name or a primary is
    looked up only if no connection works, or if one has failed or was closed by the server since the last
    lookup. After an orderly close, as at the end of `asyncio.run`, a primary stays known for `PRIMARY_TTL_NS`
    from its lookup. An error covered by rule 15, such as READONLY, also causes a lookup, even on a new
    connection. If the lookup fails or is slow, the last addresses are used, except after `Engine.note_move`.
    If the name no longer resolves to one of its addresses, the open connections are replaced before their
    next use. This happens at most once per `HEALTH_CHECK_IDLE_NS`, since some names alternate between the
    addresses of one server.
    `test_additional_connection_stays_on_healthy_server_after_dns_change`,
    `test_new_connection_uses_the_current_dns_address`, `test_last_known_address_is_used_while_dns_fails`

Requests to some of the nodes

22. A request asks only the nodes in its ``maybe_written`` bitmask. Each other node counts as a yes that has
    deleted nothing, which is right for a delete. For any other command, the caller raises the quorum by the
    number of those nodes (`drivers.Request.only_for`). Such a command never reaches them, whereas a delete
    follows an unanswered write of its token there (rule 4).
    `test_release_is_sent_only_to_nodes_that_may_have_the_token`,
    `test_write_to_some_nodes_needs_a_whole_quorum_of_them`,
    `test_write_to_some_nodes_does_not_follow_a_pending_write_to_another`

Replicas

23. The yes of a `ReplicatedNode` waits for its replicas, by the rules of `redbolt._redis.protocol.replicas`.
    That wait moves the deadline of rule 1. An engine also serves its watcher, as specified in
    `redbolt._redis.engine.replica_watcher`. `test_yes_waits_until_the_replica_has_the_write`

Restarted nodes

24. In a rolling restart, tokens must be restored on one node before the next node loses them. So an engine
    with several nodes renews leases early, if they have a ``restore`` command and a renewal would extend
    them. If it has sent no renewal for `HEARTBEAT_NS`, it renews one lease. This heartbeat finds closed
    connections. When a node first votes on a new renewal connection, a sweep renews all leases: at the rate
    in `SWEEP_RATES`, and none within `HEARTBEAT_NS` of its last renewal. A renewal postpones the next one, so
    its restore is sent even if the connection has no room for more renewals; see `MAX_RENEWAL_BACKLOG`.
    `test_heartbeat_renews_one_lease_a_second`, `test_all_tokens_are_restored_after_a_restart`,
    `test_node_that_hangs_up_on_each_connection_causes_no_sweep`,
    `test_burst_of_renewals_restores_every_token`
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

from redbolt._base.arguments import MAX_KEY
from redbolt._redis.clients.node import Node
from redbolt._redis.engine.settings import AttemptSettings, Grant, Settings
from redbolt._redis.protocol.commands import RELEASE, Command
from redbolt._redis.protocol.timeouts import EncodedTimeout

if TYPE_CHECKING:
    from asyncio import Future

__all__ = [
    "CLOSED_IN_HANDSHAKE",
    "EVENT_TYPE",
    "EVENT_VALUE",
    "GONE",
    "HEALTH_CHECK_IDLE_NS",
    "HEARTBEAT_CANDIDATES",
    "HEARTBEAT_NS",
    "HELD_TOO_LONG",
    "KEY_CHANGED",
    "MAX_CLIENTS_ERROR",
    "MAX_KEY",
    "MAX_REJECTION_BACKOFF_NS",
    "MAX_RENEWAL_BACKLOG",
    "MAX_REPLY",
    "MAX_VALUE",
    "MESSAGE",
    "MIN_REJECTION_BACKOFF_NS",
    "NODE_READY",
    "NOTIFICATION_CHANNEL_PREFIX",
    "NO_FREE_CONNECTION_ERROR",
    "OUTCOME_TEXT",
    "PRIMARY_TTL_NS",
    "PROBE_TOKEN",
    "RAN_OUT",
    "READABLE",
    "SPARE_TIMEOUT_NS",
    "STALLED_WAITER_NS",
    "SWEEP_RATES",
    "TOO_LONG",
    "TRACKING_LOST",
    "TTL_REPORTED",
    "UNANSWERED",
    "WRITABLE",
    "Engine",
    "Event",
    "LoopAdapter",
    "LoopConnections",
    "Renewal",
    "Votes",
    "WakeEvent",
    "canonical_order",
]

MAX_REPLY = 1_048_576
"""Maximum size of a reply in bytes. If a server sends more, the connection is closed."""
MAX_VALUE = MAX_REPLY - 32_768  # leaves room for later replies that arrive in the same read
"""Maximum size in bytes of a string reply to a pipelined command. Longer strings are skipped."""
TOO_LONG: Final = "the value is too long"
"""The error that a pipelined command gets instead of a string longer than `MAX_VALUE`."""
MAX_CLIENTS_ERROR: Final = "max number of clients"
"""Part of the error that a server sends at its connection limit. With TLS, the server just disconnects."""
NO_FREE_CONNECTION_ERROR: Final = "no connection became free in time, and the server accepts no more: "
"""The error text for a request that timed out waiting for a shared socket, because the server is at its
connection limit. The server's last rejection message is appended.
"""
SPARE_TIMEOUT_NS: Final = 1_000_000_000
"""How long unused connections are kept after the server has rejected a connection."""
MAX_REJECTION_BACKOFF_NS: Final = 1_000_000_000
"""The backoff between connects to a node that has reported `MAX_CLIENTS_ERROR`."""
MIN_REJECTION_BACKOFF_NS: Final = 50_000_000
"""The initial reconnect backoff after a rejection other than `MAX_CLIENTS_ERROR`, which may be transient. The
backoff doubles up to `MAX_REJECTION_BACKOFF_NS`.
"""
STALLED_WAITER_NS: Final = 100_000_000
"""A caller that waits for a socket is skipped if it has not polled for this long, for example because its
event loop is blocked.
"""
PROBE_TOKEN: Final = b"redbolt-trial-5f1c9e2ab7d04c38"
"""A dummy token that matches no lock. It is used to test whether a server supports a command."""
PRIMARY_TTL_NS: Final = 1_000_000_000
"""How long the result of a primary's lookup serves new connections although none is open; see rule 21."""
HEALTH_CHECK_IDLE_NS: Final = 55_000_000_000
"""How long a connection may be idle before it needs a health check. Firewalls drop idle connections after a
minute or more.
"""
HEARTBEAT_NS: Final = 1_000_000_000
"""How long an engine with several nodes may send no renewal before it renews a lease early; see rule 24."""
HEARTBEAT_CANDIDATES: Final = 256
"""How many leases are searched for one that can serve as the heartbeat. This bounds the cost of the search if
most leases are fixed.
"""
SWEEP_RATES: Final = {"native": 10_000, "pure": 5_000}
"""How many leases each engine renews early per second, so that a sweep leaves time for urgent renewals."""
MAX_RENEWAL_BACKLOG: Final = 4_194_304
"""The limit on a renewal connection's unanswered commands, in bytes. Renewals begin to wait far below it.
That leaves room for the commands that follow them on a restarted node: a script's full text, and a restore.
"""


# The event types that a key tracker reports to `LoopAdapter.notify`.
KEY_CHANGED: Final = 0
"""A key has changed or expired. The key id identifies the key; 0 means that it may be any key."""
TTL_REPORTED: Final = 1
"""The reply to `LoopConnections.track`. The value is the TTL of the key in ms: -1 if it never expires, -2 if
there is no such key.
"""
TRACKING_LOST: Final = 2
"""The node has stopped sending notifications. The value is 0 if the connection was closed or could not be
opened, or if the event buffer overflowed. It is 1 if the node does not support or permit this tracking
method. It may also be `CLOSED_IN_HANDSHAKE`. Keys that were tracked on the node have to be tracked again.
"""
CLOSED_IN_HANDSHAKE: Final = 2
"""The `TRACKING_LOST` value for a connection that a proxy or a transient fault closed during the handshake.
The engine reconnects after backoffs of at least 1, 2, 4, 8 and 16 seconds. If all of these retries fail, it
reports the value 1 (unsupported) instead.
"""
NODE_READY: Final = 3
"""The node is connected now, so that keys can be tracked there. The connection may have replaced another
one, so keys that were tracked there before have to be tracked again.
"""
MESSAGE: Final = 4
"""A message on a channel whose name begins with `NOTIFICATION_CHANNEL_PREFIX`. The key id identifies the
channel, and the value is the message as bytes. A message longer than `MAX_KEY` bytes is reported as
KEY_CHANGED instead.
"""
NOTIFICATION_CHANNEL_PREFIX: Final = b"redbolt_mailbox:"

# What an event loop listens for; see `LoopAdapter.listen`.
READABLE: Final = 1
"""The descriptor is readable."""
WRITABLE: Final = 2
"""The descriptor is writable."""

# Why a lease was lost; see `Renewal.lost`.
GONE: Final = 1
"""A quorum of nodes said that they do not have the token."""
UNANSWERED: Final = 2
"""No quorum of nodes answered a renewal in time."""
HELD_TOO_LONG: Final = 3
"""The lease reached its maximum hold time."""
RAN_OUT: Final = 4
"""The lease expired without a renewal: either renewal is disabled, or this process did not run in time."""

type Event = tuple[int, int, int, Any]
"""A key tracker event: (event type, node index, key id, value)."""
EVENT_TYPE: Final = 0
EVENT_VALUE: Final = 3

OUTCOME_TEXT: Final = 1
"""The index of the text in each pair that `Votes.outcomes` returns."""


class Votes(Protocol):
    """The result of one request. `Engine.votes` creates it; the engine fills it before its call returns.

    The attribute ``sends_asking`` is False unless a `SlotEngine` sets it. Then the command follows an
    ``ASKING``, because its slot is migrating to the node.

    Attributes:
        blocking_command: a packed command to send once, just before an attempt on a single node is first
            sent; or empty. The command may block, and its reply is ignored. It is omitted while the node is
            full; see rule
            20.
        awaits_all: whether a request that a quorum has granted still waits for the other nodes. They get
            at least half of an adaptive timeout.
        max_grace_ns: 0; or, with ``awaits_all``, the most time that the other nodes get, less half of the
            time that the verdict has taken. They then also get it once no quorum is possible.
    """

    blocking_command: bytes
    awaits_all: bool
    max_grace_ns: int

    @property
    def verdict(self) -> int:
        """The request's overall result: GRANTED, REFUSED or UNDECIDED; see `_redis.protocol.quorum`."""

    @property
    def yes(self) -> int:
        """How many nodes said yes."""

    @property
    def no(self) -> int:
        """How many nodes said no."""

    @property
    def deleted(self) -> int:
        """How many nodes have deleted a token."""

    @property
    def token(self) -> bytes:
        """The lock token that the acquire attempt used."""

    @property
    def started_ns(self) -> int:
        """The time just before the first byte was sent."""

    @property
    def ended_ns(self) -> int:
        """The time when the request's result was decided."""

    @property
    def valid_until_ns(self) -> int:
        """The time until which the lock is valid, if the attempt acquired it."""

    @property
    def maybe_written(self) -> int:
        """Bitmask of the nodes that may have executed the command: it was sent, and they did not vote no."""

    def await_replicas(self, is_wanted: bool) -> None:
        """Decide whether the yes waits for the node's replicas, instead of leaving that to the command."""

    def outcomes(self) -> list[tuple[int, str]]:
        """Return a (vote, text) pair for each node. The vote is OPEN (no answer), YES, NO or FAULT. The text
        is the error message of a fault, or the text of the reply.
        """

    def replies(self) -> list[list[bytes | int | str | None]]:
        """Return each node's replies to the pipelined commands. They are complete if the node voted yes. A
        reply is bytes, an int, None (for nil or an array), or a str (an error message).
        """


class WakeEvent(Protocol):
    """An event that a thread waits on until another thread of the process wakes it."""

    def wait(self, until_ns: int) -> bool:
        """Block until `wake` is called (True) or until ``until_ns`` (False). A `wake` since the last wait
        also counts. Spurious wake-ups are possible, and return True.
        """

    def wake(self) -> None:
        """End the current wait, or the next one if no thread is waiting."""


class Renewal(Protocol):
    """The watchdog's renewal of one lease. Renewal stops when this object is no longer referenced.

    The watchdog sends renewal requests on the schedule that `_redis.protocol.quorum` defines. If a quorum
    votes yes, the lease is extended, unless it has already expired. If a quorum votes no, the lease is lost
    (GONE), and the token is deleted from the remaining nodes. After any other result, the watchdog retries
    until time runs out. However short the validity that the holder gives it, the watchdog has at least three
    quarters of that time. A lease that is only monitored, not renewed, is lost when its validity ends.
    """

    @property
    def valid_until_ns(self) -> int:
        """The time until which the lease is valid, or 0 once the lease is lost."""

    @property
    def started_ns(self) -> int:
        """The time just before sending the command that last set the key's TTL."""

    @property
    def length_ms(self) -> int:
        """The TTL that the key was last given."""

    @property
    def until_ns(self) -> int:
        """The deadline for holding the lease; see `bound`."""

    @property
    def maybe_written(self) -> int:
        """Bitmask of the nodes that may have the token."""

    @property
    def lost(self) -> int:
        """Why the lease was lost (GONE, UNANSWERED, HELD_TOO_LONG or RAN_OUT), or 0. As long as the process
        is running, this is set and the wake event is woken no later than the end of validity.
        """

    @property
    def renewed(self) -> int:
        """How many renewals were granted."""

    @property
    def failed(self) -> int:
        """How many renewals were not granted."""

    @property
    def busy(self) -> bool:
        """Whether a renewal is in flight: some node has neither answered nor timed out."""

    @property
    def awaits_quorum(self) -> bool:
        """Whether a renewal is in flight and fewer than a quorum of nodes have answered it."""

    def stop(self) -> None:
        """Stop renewing and reporting losses, and wake the threads in `wait`. Idempotent."""

    def pause(self) -> None:
        """Suspend renewals until `resume` is called. The lease can still be lost in the meantime."""

    def resume(self) -> None:
        """Resume renewals, immediately if one is due."""

    def note(self, started_ns: int, length_ms: int, valid_until_ns: int) -> None:
        """Record that the holder has set the key's TTL itself, and reschedule the next renewal."""

    def shorten(self, valid_until_ns: int) -> None:
        """Shorten the lease so that it is valid only until ``valid_until_ns``. A later time is ignored."""

    def note_unanswered(self, max_validity_ns: int) -> None:
        """Record that an unanswered command may still set a shorter TTL. From now on, each renewal or `note`
        is valid for at most ``max_validity_ns`` from its start. The smallest value ever given applies.
        """

    def bound(self, until_ns: int) -> None:
        """Set a new deadline for holding the lease, when it passes to another holder."""

    def lose(self, reason: int) -> None:
        """Mark the lease as lost, when the holder has detected the loss itself."""

    def wait(self, until_ns: int, unless: Callable[[], bool]) -> bool:
        """Sleep until the lease is lost or stopped, `wake_waiters` is called, or the clock reads
        ``until_ns``. The sleep may end earlier.

        Args:
            until_ns: the deadline for the sleep.
            unless: called once a wake-up can no longer be missed. If it returns True, the sleep is skipped.

        Returns:
            False, at once, if nothing would wake the thread: the lease is already lost or stopped, belongs to
            the parent process, or is renewed natively while threads are greenlets.
        """

    def wake_waiters(self) -> None:
        """Wake all threads that are blocked in `wait`."""


class Engine(Protocol):
    """Sends lock commands to a fixed tuple of nodes. The native and pure engines implement this protocol."""

    nodes: tuple[Node, ...]

    def __hash__(self) -> int:
        """Engines are keys of caches, and compare by identity."""

    @property
    def kind(self) -> str:
        """Which implementation serves the calls: "native" or "pure"."""

    @property
    def slot(self) -> int | None:
        """The cluster slot that this engine serves; None if it serves any key."""

    @property
    def in_use(self) -> bool:
        """Whether the engine is open: it was never closed, or was used again after closing."""

    def votes(self, commands: bytes = b"", count: int = 0) -> Votes:
        """Return an empty result for one call of `attempt` or `request`.

        Args:
            commands: pipelined commands, which the call sends to each node right after the main command, in
                the same packet. Each is packed by `_redis.protocol.packing.pack_command`. They are sent
                whatever the reply to the main command is. A yes counts when all their replies have arrived.
            count: the number of pipelined commands.
        """

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        settings: AttemptSettings,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> bool:
        """Try once to acquire a lock, and undo the attempt if it is not granted.

        Args:
            votes: receives the result, even if the call raises an exception.
            key: the key of the lock.
            token: the value to set; None for a new one (128 random bits, in hexadecimal).
            settings: the command, the TTL, the quorum and the timeouts.
            extra: the arguments between the token and the lease.
            nodes: bitmask of the nodes to ask; by default all. The other nodes do not count, and are OPEN in
                the outcomes.

        Returns:
            Whether the lock was granted: a quorum voted yes, and some validity remains.
        """

    def request(
        self,
        votes: Votes,
        command: Command,
        key: bytes,
        args: tuple[bytes, ...],
        quorum: int,
        node_timeout_ns: EncodedTimeout,
        maybe_written: int = -1,
    ) -> None:
        """Send a command to all nodes, and count their votes.

        Args:
            votes: receives the result, even if the call raises an exception.
            command: the command to send.
            key: the key of the lock.
            args: the remaining arguments. For a write command, ``args[0]`` is the token.
            quorum: how many nodes must say yes.
            node_timeout_ns: how long a node may take to answer.
            maybe_written: a bitmask of the nodes to ask; for a delete, those that may have the token. The
                others count as a yes; see rule 22. Default: all.
        """

    def undo(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        """Delete a token on the ``maybe_written`` nodes, if it is there, without waiting for replies.
        ``extra`` are the command's arguments after the token.
        """

    def post(self, command: Command, key: bytes, args: tuple[bytes, ...], maybe_written: int = -1) -> None:
        """Send a command to each connected ``maybe_written`` node, without waiting for replies. It is sent
        together with the next command or after 50 ms, and delivery is not guaranteed. For a write command,
        ``args[0]`` is the token, and rules 4 and 6 apply. A command that sets or extends a token is sent
        immediately.
        """

    def pending(self, token: bytes) -> bool:
        """Return whether an unanswered write of this token may still be executed on any connection, or a
        delete of the token is waiting to be sent or retried.
        """

    def renew(
        self,
        key: bytes,
        token: bytes,
        settings: Settings,
        grant: Grant,
        until_ns: int,
        wake_event: WakeEvent | None = None,
    ) -> Renewal:
        """Register a newly granted lease with the watchdog, to renew or monitor. This call sends nothing.

        Args:
            key: the key of the lock.
            token: the token that identifies the lease on the nodes.
            settings: the commands, the quorum, the timeouts, and the TTL that the key has and that each
                renewal sets.
            grant: which nodes may have the token, when the TTL was set, and until when the lease is valid.
            until_ns: the deadline for holding the lease. No renewal extends it beyond this time.
            wake_event: woken when the lease is lost.
        """

    def refresh_addresses(self) -> None:
        """Look up the servers that use discovery again, without blocking. If a server's address has changed,
        its connections are replaced on their next use.
        """

    def note_move(self, discovery: object, is_failover: bool = True) -> None:
        """Stop using the address of the nodes with this discovery, and look up their new one without
        blocking. Even if that fails, no further request goes to the old address.

        After a failover, no later request waits for a connect to the old address, and its timeouts do not
        count against the node. ``is_failover`` is false if only the name of the server may have changed.
        """

    def wake_event(self) -> WakeEvent:
        """Create an event that one thread can wait on and another can wake."""

    def unavailable(self) -> int:
        """Return a bitmask of the nodes that are unresponsive or backing off after a failed connect."""

    def replica_missed_ns(self) -> int:
        """Return when a WAIT last reported too few replicas, or 0."""

    def has_deleted(self, key: bytes, token: bytes, since_ns: int) -> bool:
        """Return whether a delete that no caller was waiting for has removed this token since ``since_ns``.
        Single-node engines remember about the last thousand such deletes.
        """

    def renewed_tokens(self, key: bytes) -> list[bytes]:
        """Return the tokens of the leases on this key that the watchdog renews or monitors."""

    def missed_undos(self) -> list[tuple[int, int, int, int]]:
        """Return and clear the records of recent undo deletes whose first try did not find the
        token. Each record holds the key's `key_id`, the token's `key_id`, the node index, and the
        time the delete was sent.
        """

    def key_id(self, key: bytes) -> int:
        """Return the id that identifies a key in key tracker events. It is never 0."""

    def loop_connections(self, adapter: LoopAdapter, tracking: bool | None = None) -> LoopConnections:
        """Create connections for an event loop, which are opened on first use. If ``tracking`` is not None,
        they form a key tracker, which uses CLIENT TRACKING (True) or only subscribes to channels (False).
        """

    def idle_since_ns(self) -> int | None:
        """Return when the engine was created or last used. Return None while it renews a lease, awaits a
        reply or has a pending undo.
        """

    def disconnect(self) -> None:
        """If the engine is idle, close the connections that no thread, key tracker or event loop is using."""

    def close(self) -> None:
        """Gracefully close the connections, except those of open key trackers and event loops. If the engine
        is used again, it opens new connections.
        """


class LoopAdapter(Protocol):
    """The event loop interface that `LoopConnections` uses. It is invalid after the loop ends or after a
    fork.
    """

    def future(self) -> Future[Any]:
        """Create a future on the loop."""

    def listen(self, index: int, fd: int, events: int) -> None:
        """Call `LoopConnections.read` and `LoopConnections.write` of node ``index`` whenever ``fd`` is ready.
        ``events`` are READABLE, WRITABLE, both, or 0 to stop watching.
        """

    def flush_soon(self) -> None:
        """Call `LoopConnections.flush` once, at the end of this loop iteration."""

    def run_timers_by(self, due_ns: int) -> None:
        """Call `LoopConnections.run_timers` no later than ``due_ns``. This is a no-op if an earlier call is
        already scheduled.
        """

    def wake(self) -> bool:
        """Call `LoopConnections.run_timers` soon. Thread-safe. Return False if the loop is not running."""

    def notify(self, event_type: int, index: int, key_id: int, value: int, /) -> object:
        """Receive a key tracker event. If the adapter has a list ``inbox``, the engine may instead append the
        `Event` there, which saves a Python call.
        """


class LoopConnections(Protocol):
    """The connections of one event loop to the nodes of an engine: one to each node, for all tasks of the
    loop.

    Only the loop's thread calls the methods, except for `cancel`, `undo` and `close`, which a finalizer may
    call in any thread. In a forked child they raise RuntimeError, or do nothing where nobody could handle an
    error.

    A key tracker uses RESP3, and raises ValueError for `attempt`, `request`, `undo` and `post`. It may go
    unread indefinitely, and creates no work for the watchdog during that time. When it is next used, it
    reports TRACKING_LOST for each connection that has closed or was still being opened.
    `test_idle_tracker_does_not_keep_the_watchdog_running`,
    `test_connect_left_unfinished_by_an_idle_tracker_is_not_a_node_failure`
    """

    def attempt(
        self,
        votes: Votes,
        key: bytes,
        token: bytes | None,
        settings: AttemptSettings,
        extra: tuple[bytes, ...] = (),
        nodes: int = -1,
    ) -> Future[bool]:
        """Like `Engine.attempt`. The future returns whether the lock was granted, and ``votes`` is filled by
        the time it completes.
        """

    def request(
        self,
        votes: Votes,
        command: Command,
        key: bytes,
        args: tuple[bytes, ...],
        quorum: int,
        node_timeout_ns: EncodedTimeout,
        maybe_written: int = -1,
    ) -> Future[None]:
        """Like `Engine.request`. ``votes`` is filled by the time the future completes."""

    def is_busy(self) -> bool:
        """Return whether any request is running."""

    def has_request(self, votes: Votes) -> bool:
        """Return whether only these connections can `cancel` the request of ``votes``, as while it runs."""

    def cancel(self, votes: Votes) -> None:
        """Cancel a request that the caller no longer waits for. Call this even if the future has already
        completed. As after an interrupt, an attempt is undone on every node that may have received it,
        granted or not, and the verdict is UNDECIDED. An unsent delete stays queued for its node. The future
        is left unchanged.
        """

    def undo(
        self,
        key: bytes,
        token: bytes,
        maybe_written: int = -1,
        command: Command = RELEASE,
        extra: tuple[bytes, ...] = (),
    ) -> None:
        """Like `Engine.undo`, but sent immediately on these connections."""

    def post(self, command: Command, key: bytes, args: tuple[bytes, ...], maybe_written: int = -1) -> None:
        """Like `Engine.post`, but sent on these connections."""

    def track(self, key: bytes, nodes: int, node_timeout_ns: EncodedTimeout, channel: bytes = b"") -> None:
        """Ask nodes for the TTL of a key, which makes them report its next change. Only for a key tracker.

        The query is sent at the end of the loop iteration. If a node has no connection, one is opened, and
        NODE_READY signals when the node can be queried. If a node is unresponsive or backing off,
        TRACKING_LOST is reported immediately.

        Args:
            key: the key.
            nodes: bitmask of the nodes to ask.
            node_timeout_ns: after this timeout, a node is marked unresponsive and TRACKING_LOST is reported.
            channel: a channel to subscribe to. Consecutive calls with the same channel subscribe only once. A
                message on the channel is reported as KEY_CHANGED with the channel's id.
        """

    def read(self, index: int) -> None:
        """Read from a node, and complete the futures of the requests that its replies decide. The task that
        awaits the first future may run before this method returns, so never call it from a task.
        """

    def write(self, index: int) -> None:
        """Handle a node's socket becoming writable or connected."""

    def flush(self) -> None:
        """Send the commands that were queued during this loop iteration."""

    def run_timers(self) -> None:
        """Run the timers that are due: end requests that timed out, continue connecting, find unresponsive
        nodes and replace their connections. Then tell the adapter when to call this again.
        """

    def close(self) -> None:
        """Gracefully close the connections. Requests in flight end as UNDECIDED. Idempotent."""


def canonical_order(nodes: tuple[Node, ...]) -> tuple[int, ...]:
    """Return the node indexes in an order that is the same in all processes. Requests write to the nodes in
    reverse order. The first node holds the waiter queue, so by the time it notifies the next waiter, the
    other nodes have already received the release.
    """
    return tuple(sorted(range(len(nodes)), key=lambda index: nodes[index].address))
