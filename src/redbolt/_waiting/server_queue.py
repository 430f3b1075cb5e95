"""The queue of processes on the server, so that a release serves one of them and not all.

The key decides, and the queue only advises: if it is lost or ignored, that costs time and order, never
exclusion. ``queue.lua`` keeps it, on one node, and says whose turn it is. A process joins with a ticket,
confirms its place from time to time, and does what the script's reply or message says. It leaves with its
release. Nobody enters on a reservation, and a message carries no data.

A process that was frozen gets its place back when it continues.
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
from redbolt._engine import Engine, Settings, Votes
from redbolt._engine.contract import MAX_KEY
from redbolt._engine.drivers import Arguments, Attempt, LockSpec, Sender
from redbolt._redis.commands import ACQUIRE, HAND_OFF, QUEUE_JOIN, QUEUE_LEAVE, QUEUE_QUIT, Command
from redbolt._redis.keys import has_stray_braces, related_key
from redbolt._redis.packing import pack_command
from redbolt._redis.quorum import GRANTED
from redbolt._waiting.queue import Queue
from redbolt._waiting.waiter import PipelinedCommands

__all__ = [
    "BEHIND",
    "BEHIND_MS",
    "FIRST",
    "NEXT",
    "RESERVED",
    "Ticket",
    "TicketState",
    "TicketTemplate",
    "keys_of_doors",
    "keys_of_queue",
    "refuse_queue",
    "refused_engines",
    "why_no_queue",
]  # fmt: skip

_RESERVED_MS: Final = 600  # what a waiter costs that does not take its reservation
_JOIN_VALID_MS: Final = 60_000  # an attempt needs a lease, and a later reply does not count
_REFUSED_NS: Final = 600_000_000_000  # a server without a queue is not asked again for so long
# How often a place is confirmed, and how long it lasts without that. The first has other requests to send,
# and if it lets a free lock wait, the next one finds that out.
BEHIND_MS: Final = 900, 2000
_FIRST_MS: Final = 2500, 3500

_refusals: weakref.WeakKeyDictionary[Engine, tuple[str, int]] = weakref.WeakKeyDictionary()
refused_engines: Final[dict[object, object]] = _refusals.data  # type: ignore[attr-defined]
"""Empty unless `refuse_queue` was called. It is a plain dictionary, so a test of it runs no Python code."""


@lru_cache(maxsize=64)
def keys_of_queue(key: bytes) -> tuple[bytes, bytes]:
    """Return the two keys of a lock's queue: the sorted set of tickets, and the hash of their places."""
    tickets = related_key("redbolt_queue", key)
    if b"{" in key:  # the locks "a" and "{a}" must not serve each other's waiters
        tickets += b":tickets"
    return tickets, tickets + b":sleepers"


def keys_of_doors(key: bytes) -> tuple[bytes, bytes]:
    """Return the keys of the two doors of a lock's queue; see `redbolt._waiting.doors`."""
    tickets = keys_of_queue(key)[0]
    return tickets + b":door0", tickets + b":door1"


@lru_cache(maxsize=64)
def _place(mailbox: bytes, terms: bytes, wants_door: bool, life_ms: int) -> tuple[bytes, bytes]:
    """Format a place and its lifetime as arguments of the script, which fills in the deadline. The cache is
    for the row "hot Lock" of the meter.
    """
    return b"%b %b%%d %b" % (mailbox, b"00" if wants_door else b"0", terms), b"%d" % life_ms


def why_no_queue(engine: Engine, key: bytes) -> str:
    """Why the waiters of a lock cannot join a queue on the server; empty if they can."""
    if len(key) > MAX_KEY // 8:
        return "the name is too long"
    if engine.slot is not None and has_stray_braces(key):
        return "the braces in the name are not a hash tag"
    reason, until_ns = _refusals.get(engine, ("", 0))
    return reason if reason and now_ns() < until_ns else ""


def refuse_queue(engine: Engine, index: int, reason: str) -> None:
    """Note that a node has no queue for this engine."""
    _refusals[engine] = f"{engine.nodes[index].address}: {reason}", now_ns() + _REFUSED_NS


class TicketState(Enum):
    """The script's latest advice for a ticket. The values are the words in its replies and messages."""

    BEHIND = b"behind"  # others are ahead: wait for a message
    AGAIN = b"again"  # join again; the ticket is BEHIND meanwhile
    FIRST = b"first"  # try after a pause
    WATCH = b"watch"  # try when the key changes
    RESERVED = b"reserved"  # exchange the reservation for a lease
    FREE = b"free"  # nobody holds the lock or waits for it: try without a ticket
    UNKNOWN = b""  # a word of another version


_STATES: Final[dict[bytes, TicketState]] = {state.value: state for state in TicketState}
# For the row "hot Lock" of the meter: an attribute of an enum is slow.
BEHIND: Final = TicketState.BEHIND
FIRST: Final = TicketState.FIRST
RESERVED: Final = TicketState.RESERVED

NEXT: Final = b"next"
"""The word of a message that invites an attempt ahead. It changes no state, and a waiter may ignore it."""


class TicketTemplate:
    """The arguments that all tickets for one lock have in common.

    Attributes:
        spec, key: the lock and its key.
        keys, doors: the keys of the lock's queue, and those of its doors.
        is_reservable: whether the key is reserved for a ticket when its turn comes.
        has_label: whether a ticket names its caller.
        terms: the end of a place: for how long the key is reserved for the ticket, and whether it is shared.
        joining, exchanging: the settings of a join, and of the exchange of a reservation.
        leaving: the packed command that gives up a place, without its last argument, the ticket.
    """

    __slots__ = (
        "doors", "exchanging", "has_label", "is_reservable", "joining", "key", "keys", "leaving", "spec",
        "terms",
    )  # fmt: skip

    def __init__(self, queue: Queue, spec: LockSpec) -> None:
        self.spec = spec
        self.key = spec.key
        self.keys = keys_of_queue(spec.key)
        self.doors = keys_of_doors(spec.key)
        self.has_label = spec.redis_type == "string" and not queue.is_shared
        self.joining = Settings(_JOIN_VALID_MS, 1, 0, spec.node_timeout_ns, QUEUE_JOIN)
        self.exchanging = Settings(spec.lease_ms, spec.quorum, spec.drift_ns, spec.node_timeout_ns, HAND_OFF)

        nodes = queue.engine.nodes
        is_plain = spec.command is ACQUIRE and not (spec.fence or spec.confirmation)
        self.is_reservable = is_plain and len(nodes) == 1 and nodes[0].restart_grace is None
        reserved_ms = min(_RESERVED_MS, spec.lease_ms) if self.is_reservable else 0
        self.terms = b"%d %b" % (reserved_ms, b"s" if queue.is_shared else b"")

        call, script, key_count = QUEUE_LEAVE.variants[0][:3]
        assert isinstance(call, bytes)
        assert isinstance(script, bytes)
        assert isinstance(key_count, bytes)
        leaving = pack_command((call, script, key_count, spec.key, *self.keys, *self.doors, b"leave", b""))
        self.leaving = leaving.removesuffix(b"$0\r\n\r\n")


class Ticket(PipelinedCommands):
    """The entry of a process in the server's queue, from its first waiter's join to its release. As a
    `PipelinedCommands`, it also holds the command that leaves the queue, and the votes of the release
    that has sent that command.

    Attributes:
        value: the ticket's name in the queue, and the value of the key during its reservation.
        node: the index of the node that has the queue.
        arrival: its time of arrival by that node's clock; empty until it has joined.
        state: the script's latest advice.
        was_behind: whether the ticket was behind others before that advice.
        try_ns: the time at which the first ticket should make its attempt.
        confirm_ns: when the ticket next joins the queue, or confirms its place.
        is_listed: whether the ticket may be in the queue, and has to `quit`.
    """

    count = 1

    def __init__(
        self, engine: Sender, queue: Queue, template: TicketTemplate, labeled: Callable[[], bytes]
    ) -> None:
        """Create a ticket. ``labeled`` returns a token with the label of the waiter."""
        self._template = template
        self._generation = process.generation
        value = self.value = labeled() if template.has_label else new_token(b":::")
        self.state = BEHIND
        self.was_behind = True
        self.confirm_ns = 0
        self.try_ns = 0
        self.is_listed = False
        self.votes = None
        self.arrival = queue.take_arrival() if queue.arrival else b""

        self.node = 0
        if len(engine.nodes) > 1:
            away = engine.unavailable()
            self.node = next((index for index in queue.order if not away >> index & 1), 0)

        # The release is prepared now: while the lock is held, all other processes wait for such work.
        self.commands = b"%b$%d\r\n%b\r\n" % (template.leaving, len(value), value)

    def join(
        self,
        engine: Sender,
        mailbox: bytes,
        is_known: bool,
        is_refused: bool,
        now: int,
        wants_door: bool = False,
    ) -> Attempt:
        """Build the request that joins the queue, or confirms the ticket's place.

        Args:
            engine: sends the request.
            mailbox: where the waiter is woken.
            is_known: whether the user is known to have the rights for the queue.
            is_refused: whether the lock is known to be taken. If not, a free lock needs no place.
            now: the clock.
            wants_door: whether the waiter would make an attempt ahead.
        """
        template = self._template
        pause_ms, life_ms = BEHIND_MS if self.state is BEHIND else _FIRST_MS
        spread_ms = crc32(self.value[:16]) % (pause_ms // 5)  # or waiters that came together would stay so
        self.confirm_ns = now + (pause_ms + spread_ms) * 1_000_000
        self.is_listed = True

        arrival = self.arrival or (b"" if is_refused else b"?")
        place, life = _place(mailbox, template.terms, wants_door, life_ms)
        tickets, places = template.keys
        extra = tickets, places, arrival if is_known else b"!" + arrival, place, life
        arguments = template.key, self.value, template.joining, extra
        return Attempt(engine.votes(), arguments, 1 << self.node)

    def apply_reply(self, queue: Queue, votes: Votes) -> bool:
        """Apply the reply to a `join`. Return False if the reply is not an advice."""
        words = votes.outcomes()[self.node][1].encode().split()
        if votes.verdict != GRANTED or len(words) != 3:
            return False
        self.apply_advice(queue, words[0], words[1], votes.ended_ns, words[2])
        return True

    def exchange(self, token: bytes, settings: Settings | None = None) -> Arguments:
        """Return the arguments of the attempt that exchanges the ticket's reservation for a full lease."""
        return self._template.key, token, settings or self._template.exchanging, (self.value,)

    def note_failed_join(self, may_be_listed: bool) -> None:
        """Record that the script has not answered a `join` with an advice."""
        self.is_listed = may_be_listed

    def apply_advice(
        self, queue: Queue, word: bytes, pause_us: bytes, now: int, arrival: bytes = b""
    ) -> TicketState:
        """Apply an advice of the script. It comes in a message, or with ``arrival`` in the reply to a `join`.

        Returns:
            The new state of the ticket.
        """
        state = _STATES.get(word) or TicketState.UNKNOWN
        self.arrival = arrival or self.arrival
        self.was_behind = self.state is BEHIND
        self.state = state
        if state is RESERVED:
            return state

        pause_ns = int(pause_us) * 1000 if pause_us.isdigit() else 0
        if state is BEHIND:
            longest_ns = BEHIND_MS[0] * 1_000_000
            self.confirm_ns = now + (pause_ns if pause_ns < longest_ns else longest_ns)
            queue.note_contention(now, True)
        elif state is FIRST:
            self.try_ns = now + pause_ns
        elif state is TicketState.AGAIN:
            self.rejoin()
        elif state is TicketState.FREE:
            self.is_listed = False
        return state

    def rejoin(self) -> None:
        """Assume that others are ahead, and ask the script at once."""
        self.state = BEHIND
        self.confirm_ns = 0

    def confirm_now(self) -> None:
        """Make the next confirmation of the place due."""
        self.confirm_ns = 0

    def postpone_try(self) -> None:
        """Keep the ticket first, but stop relying on its reservation, because its attempt cannot be sent
        yet.
        """
        self.state = TicketState.FIRST

    def note_refusal(self) -> None:
        """Record that the attempt of the first ticket was refused. Its next attempt waits for a change of the
        key.
        """
        self.state = TicketState.WATCH

    def hold(self, engine: Sender, queue: Queue) -> None:
        """Record that the waiter has the lock, so that its release leaves the queue. For a shared lock, leave
        the queue at once, which serves the next ticket.
        """
        before = queue.ticket
        queue.ticket = self
        self.is_listed = False

        if queue.is_shared:
            self._send(engine, QUEUE_LEAVE)
            queue.note_contention(now_ns())
        elif before is not None:
            before.leave(queue)

    def quit(self, engine: Sender) -> None:
        """Give up the place and its reservation, unless the lock is held. Idempotent; never blocks."""
        if self.is_listed and self._generation == process.generation:
            self._send(engine, QUEUE_QUIT)
            self.is_listed = False

    def leave(self, queue: Queue) -> None:
        """Leave the server's queue after the release, unless the release itself has done so."""
        if queue.ticket is self:
            queue.ticket = None

        votes = self.votes if self.votes is not None and self.votes.verdict == GRANTED else None
        replies = () if votes is None else votes.replies()[self.node]
        others_wait = replies[-1] if replies else None  # a quorum may have been faster
        if others_wait != 0:
            queue.note_contention(now_ns() if votes is None else votes.ended_ns)
        if others_wait not in (0, 1):
            self._send(queue.engine, QUEUE_LEAVE)

    def _send(self, engine: Sender, command: Command) -> None:
        template = self._template
        keys = template.keys + template.doors if command is QUEUE_LEAVE else template.keys
        engine.undo(template.key, self.value, 1 << self.node, command, keys)
