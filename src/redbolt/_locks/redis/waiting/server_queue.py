"""The server-side queue of processes, which lets a release wake one process instead of all.

The queue is advisory; only the lock key determines the holder. A lost or ignored queue affects latency and
order, never mutual exclusion. ``queue.lua`` maintains the queue on one node and announces whose turn it is. A
process joins with a ticket, refreshes its entry periodically, and acts on the status in the script's replies
and notifications. It leaves the queue when it releases the lock. A reservation alone does not grant the lock,
and notifications carry no data.

A suspended process regains its position when it resumes.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from enum import Enum
from functools import lru_cache
from typing import Final
from zlib import crc32

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.engine import Engine, Settings, Votes
from redbolt._redis.engine.contract import MAX_KEY, OUTCOME_TEXT
from redbolt._redis.engine.drivers import Attempt, AttemptArguments, LockSpec, Sender
from redbolt._redis.protocol.commands import ACQUIRE, HAND_OFF, QUEUE_JOIN, QUEUE_LEAVE, QUEUE_QUIT, Command
from redbolt._redis.protocol.keys import has_stray_braces, related_key
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.protocol.quorum import GRANTED
from redbolt._redis.protocol.server_errors import classify_error, is_transient

__all__ = [
    "BEHIND",
    "BEHIND_MS",
    "FIRST",
    "JOIN_VALIDITY_MS",
    "NEXT",
    "RESERVED",
    "UNSUPPORTED_RETRY_NS",
    "Ticket",
    "TicketState",
    "TicketTemplate",
    "engines_without_queue",
    "is_queue_refusal",
    "keys_of_queue",
    "mark_queue_unsupported",
    "no_queue_reason",
    "wake_up_keys_of",
]

# How long the lock is reserved for the next waiter. If that waiter never claims the lock, the other waiters
# are delayed by this long.
_RESERVATION_MS: Final = 600
# The request that joins the queue is sent like an acquire attempt, so it needs a lease length. A reply that
# takes longer than this is ignored.
JOIN_VALIDITY_MS: Final = 60_000
UNSUPPORTED_RETRY_NS: Final = 600_000_000_000  # retry interval for a server that does not support the queue
# The refresh interval and TTL of a queue entry. The first waiter refreshes its entry less often, because it
# has other requests to send, and the second waiter notices if a free lock stays unclaimed.
BEHIND_MS: Final = 900, 2000
_FIRST_REFRESH_AND_TTL_MS: Final = 2500, 3500

_unsupported_reasons: weakref.WeakKeyDictionary[Engine, tuple[str, int]] = weakref.WeakKeyDictionary()
engines_without_queue: Final[dict[object, object]] = _unsupported_reasons.data  # type: ignore[attr-defined]
"""The engines for which `mark_queue_unsupported` was called. This is a plain dictionary, so checking whether
it is empty runs no Python code.
"""


@lru_cache(maxsize=64)
def keys_of_queue(key: bytes) -> tuple[bytes, bytes]:
    """Return the two keys of a lock's queue: the sorted set of tickets, and the hash of their entries."""
    tickets = related_key("redbolt_queue", key)
    if b"{" in key:  # the locks "a" and "{a}" must not serve each other's waiters
        tickets += b":tickets"
    return tickets, tickets + b":sleepers"


def wake_up_keys_of(key: bytes) -> tuple[bytes, bytes]:
    """Return the two wake-up keys of a lock's queue; see `redbolt._locks.redis.waiting.pipelined_acquire`."""
    tickets = keys_of_queue(key)[0]
    return tickets + b":door0", tickets + b":door1"


@lru_cache(maxsize=64)
def _format_entry(
    channel: bytes, entry_suffix: bytes, can_pipeline: bool, ttl_ms: int
) -> tuple[bytes, bytes]:
    """Format a queue entry and its TTL as arguments for the script, which fills in the deadline. Cached for
    speed; see the "hot Lock" instruction-count benchmark.
    """
    return b"%b %b%%d %b" % (channel, b"00" if can_pipeline else b"0", entry_suffix), b"%d" % ttl_ms


def no_queue_reason(engine: Engine, key: bytes) -> str:
    """Return the reason why a lock cannot use the server-side queue, or an empty string if it can."""
    if len(key) > MAX_KEY // 8:
        return "the name is too long"
    if engine.slot is not None and has_stray_braces(key):
        return "the braces in the name are not a hash tag"
    reason, until_ns = _unsupported_reasons.get(engine, ("", 0))
    return reason if reason and now_ns() < until_ns else ""


def is_queue_refusal(cause: str) -> bool:
    """Return whether a join failed with a permanent server error, rather than a transient fault."""
    return cause.partition(" ")[0].isupper() and not is_transient(classify_error(cause.encode()))


def mark_queue_unsupported(engine: Engine, index: int, reason: str) -> None:
    """Record that this engine cannot use the server-side queue on a node."""
    _unsupported_reasons[engine] = (
        f"{engine.nodes[index].address}: {reason}",
        now_ns() + UNSUPPORTED_RETRY_NS,
    )


class TicketState(Enum):
    """A ticket's latest queue status. The values appear in the script's replies and notifications."""

    BEHIND = b"behind"  # other waiters are ahead: wait for a notification
    REJOIN = b"again"  # rejoin the queue; until then the ticket counts as BEHIND
    FIRST = b"first"  # first in the queue: try to acquire after a backoff
    WATCH = b"watch"  # try to acquire when the key changes
    RESERVED = b"reserved"  # exchange the reservation for a lease
    FREE = b"free"  # nobody holds the lock or waits for it: try without a ticket
    UNKNOWN = b""  # a status from another redbolt version


_STATES: Final[dict[bytes, TicketState]] = {state.value: state for state in TicketState}
# Enum attribute lookups are slow; see the "hot Lock" instruction-count benchmark.
BEHIND: Final = TicketState.BEHIND
FIRST: Final = TicketState.FIRST
RESERVED: Final = TicketState.RESERVED

NEXT: Final = b"next"
"""The notification that tells a waiter that it is next, and may send a pipelined acquire. The notification
does not change the ticket's state, and the waiter may ignore it.
"""


class TicketTemplate:
    """The arguments that all tickets for one lock have in common.

    Attributes:
        spec, key: the lock and its key.
        keys, wake_up_keys: the queue's keys and its wake-up keys.
        is_reservable: whether the key is reserved for a ticket when its turn comes.
        has_label: whether the ticket's value includes a label that identifies the caller.
        entry_suffix: the suffix of a queue entry: the reservation time, and whether the lock is shared.
        join_settings, exchange_settings: the request settings for joining the queue, and for claiming a
        reservation.
        leave_command: the packed command that leaves the queue, without its last argument (the ticket).
    """

    __slots__ = (
        "entry_suffix",
        "exchange_settings",
        "has_label",
        "is_reservable",
        "join_settings",
        "key",
        "keys",
        "leave_command",
        "spec",
        "wake_up_keys",
    )

    def __init__(self, queue: Queue, spec: LockSpec) -> None:
        self.spec = spec
        self.key = spec.key
        self.keys = keys_of_queue(spec.key)
        self.wake_up_keys = wake_up_keys_of(spec.key)
        self.has_label = spec.redis_type == "string" and not queue.is_shared
        self.join_settings = Settings(JOIN_VALIDITY_MS, 1, 0, spec.node_timeout_ns, QUEUE_JOIN)
        self.exchange_settings = Settings(
            spec.lease_ms, spec.quorum, spec.drift_ns, spec.node_timeout_ns, HAND_OFF
        )

        nodes = queue.engine.nodes
        is_plain = spec.command is ACQUIRE and not spec.fence
        self.is_reservable = is_plain and len(nodes) == 1 and nodes[0].restart_grace is None
        reserved_ms = min(_RESERVATION_MS, spec.lease_ms) if self.is_reservable else 0
        self.entry_suffix = b"%d %b" % (reserved_ms, b"s" if queue.is_shared else b"")

        call, script, key_count = QUEUE_LEAVE.variants[0][:3]
        assert isinstance(call, bytes)
        assert isinstance(script, bytes)
        assert isinstance(key_count, bytes)
        leave_command = pack_command(
            (call, script, key_count, spec.key, *self.keys, *self.wake_up_keys, b"leave", b"")
        )
        self.leave_command = leave_command.removesuffix(b"$0\r\n\r\n")


class Ticket(PipelinedCommands):
    """A process's entry in the server-side queue. The entry exists from the time the first waiter joins until
    the lock is released. The command that leaves the queue is pipelined with the release, so this class
    extends `PipelinedCommands`, which stores that command and the replies.

    Attributes:
        value: the ticket's name in the queue, and the value of the key during its reservation.
        node: the index of the node that has the queue.
        arrival: when the ticket joined the queue, by that node's clock; empty until then.
        state: the latest queue status.
        was_behind: whether the previous status was BEHIND.
        attempt_ns: the time at which the first ticket should make its attempt.
        refresh_ns: when the ticket next joins the queue or refreshes its entry.
        may_have_entry: whether the server may have an entry for this ticket, which `quit` must remove.
        round_trip_ns: how long the latest join took.
        granted_ns: when the waiter got the lock.
    """

    count = 1
    round_trip_ns = 0
    granted_ns = 0

    def __init__(
        self, engine: Sender, queue: Queue, template: TicketTemplate, new_labeled_token: Callable[[], bytes]
    ) -> None:
        """Create a ticket. ``new_labeled_token`` returns a token with the label of the waiter."""
        self._template = template
        self._generation = process.generation
        value = self.value = new_labeled_token() if template.has_label else new_token(b":::")
        self.state = BEHIND
        self.was_behind = True
        self.refresh_ns = 0
        self.attempt_ns = 0
        self.may_have_entry = False
        self.votes = None
        self.arrival = queue.take_arrival() if queue.arrival else b""

        self.node = 0
        if len(engine.nodes) > 1:
            unavailable = engine.unavailable()
            self.node = next((index for index in queue.order if not unavailable >> index & 1), 0)

        # Pack the leave command now, because work done while holding the lock delays all other processes.
        self.commands = b"%b$%d\r\n%b\r\n" % (template.leave_command, len(value), value)

    def join(
        self,
        engine: Sender,
        channel: bytes,
        has_permissions: bool,
        is_lock_held: bool,
        now: int,
        can_pipeline: bool = False,
    ) -> Attempt:
        """Build the request that joins the queue or refreshes the ticket's entry.

        Args:
            engine: sends the request.
            channel: the waiter's notification channel.
            has_permissions: whether the user is known to have the permissions that the queue needs.
            is_lock_held: whether the lock is known to be held. If False, no entry is added for a free lock.
            now: the current time.
            can_pipeline: whether the waiter can send a pipelined acquire.
        """
        template = self._template
        interval_ms, ttl_ms = BEHIND_MS if self.state is BEHIND else _FIRST_REFRESH_AND_TTL_MS
        # Add jitter, so that waiters that arrived together do not refresh their entries at the same time.
        jitter_ms = crc32(self.value[:16]) % (interval_ms // 5)
        self.refresh_ns = now + (interval_ms + jitter_ms) * 1_000_000
        self.may_have_entry = True

        arrival = self.arrival or (b"" if is_lock_held else b"?")
        entry, ttl = _format_entry(channel, template.entry_suffix, can_pipeline, ttl_ms)
        tickets, entries = template.keys
        extra = tickets, entries, arrival if has_permissions else b"!" + arrival, entry, ttl
        arguments = template.key, self.value, template.join_settings, extra
        return Attempt(engine.votes(), arguments, 1 << self.node)

    def apply_reply(self, queue: Queue, votes: Votes) -> bool:
        """Apply the reply to a `join`. Return False if the reply is not a queue status."""
        parts = votes.outcomes()[self.node][OUTCOME_TEXT].encode().split()
        if votes.verdict != GRANTED or len(parts) != 3:
            return False
        self.round_trip_ns = votes.ended_ns - votes.started_ns
        self.apply_status(queue, parts[0], parts[1], votes.ended_ns, parts[2])
        return True

    def exchange(self, token: bytes, settings: Settings | None = None) -> AttemptArguments:
        """Return the arguments of the attempt that exchanges the ticket's reservation for a full lease."""
        return self._template.key, token, settings or self._template.exchange_settings, (self.value,)

    def note_failed_join(self, may_have_entry: bool) -> None:
        """Record that a `join` did not return a queue status."""
        self.may_have_entry = may_have_entry

    def apply_status(
        self, queue: Queue, status: bytes, delay_us: bytes, now: int, arrival: bytes = b""
    ) -> TicketState:
        """Apply a queue status from a notification, or from a `join` reply, which includes ``arrival``.

        Returns:
            The new state of the ticket.
        """
        state = _STATES.get(status) or TicketState.UNKNOWN
        self.arrival = arrival or self.arrival
        self.was_behind = self.state is BEHIND
        self.state = state
        if state is RESERVED:
            return state

        delay_ns = int(delay_us) * 1000 if delay_us.isdigit() else 0
        if state is BEHIND:
            max_delay_ns = BEHIND_MS[0] * 1_000_000
            self.refresh_ns = now + (delay_ns if delay_ns < max_delay_ns else max_delay_ns)
            queue.note_contention(now, True)
        elif state is FIRST:
            self.attempt_ns = now + delay_ns
        elif state is TicketState.REJOIN:
            self.rejoin()
        elif state is TicketState.FREE:
            self.may_have_entry = False
        return state

    def rejoin(self) -> None:
        """Assume that other tickets are ahead, and schedule an immediate rejoin."""
        self.state = BEHIND
        self.refresh_ns = 0

    def refresh_now(self) -> None:
        """Schedule an immediate refresh of the queue entry."""
        self.refresh_ns = 0

    def postpone_attempt(self) -> None:
        """Handle an acquire attempt that cannot be sent yet. The ticket stays first in the queue, but no
        longer assumes that the lock is reserved for it.
        """
        self.state = TicketState.FIRST

    def note_refusal(self) -> None:
        """Record that the attempt of the first ticket was refused. Its next attempt waits for a change of the
        key.
        """
        self.state = TicketState.WATCH

    def hold(self, engine: Sender, queue: Queue, granted_ns: int) -> None:
        """Record that the waiter has acquired the lock, so that the release also removes its queue entry. For
        a shared lock, remove the entry immediately, so that the next waiter can proceed.
        """
        self.granted_ns = granted_ns
        previous = queue.ticket
        queue.ticket = self
        self.may_have_entry = False

        if queue.is_shared:
            self._send(engine, QUEUE_LEAVE)
            queue.note_contention(now_ns())
        elif previous is not None:
            previous.leave(queue)

    def quit(self, engine: Sender) -> None:
        """Drop the queue entry and its reservation, unless the lock is held. Idempotent; never blocks."""
        if self.may_have_entry and self._generation == process.generation:
            self._send(engine, QUEUE_QUIT)
            self.may_have_entry = False

    def leave(self, queue: Queue) -> None:
        """Leave the server's queue after the release, unless the release itself has done so."""
        if queue.ticket is self:
            queue.ticket = None

        votes = self.votes if self.votes is not None and self.votes.verdict == GRANTED else None
        replies = () if votes is None else votes.replies()[self.node]
        # There may be no reply yet, if the other nodes formed a quorum before this node replied.
        others_wait = replies[-1] if replies else None
        if others_wait != 0:
            queue.note_contention(now_ns() if votes is None else votes.ended_ns)
        if others_wait not in (0, 1):
            self._send(queue.engine, QUEUE_LEAVE)

    def _send(self, engine: Sender, command: Command) -> None:
        template = self._template
        keys = template.keys + template.wake_up_keys if command is QUEUE_LEAVE else template.keys
        engine.undo(template.key, self.value, 1 << self.node, command, keys)
