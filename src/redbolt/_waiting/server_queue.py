"""The queue of processes on the server, so that a release serves one of them and not all.

The key decides, and the queue only advises: if it is lost or ignored, that costs time and order, never
exclusion. ``queue.lua`` keeps it, on one node.

1. The first waiter of a process joins with a ticket after a refusal; on a hot lock, without an attempt.
2. The first in the queue watches the key and tries, as a waiter without a queue does. So it also follows
   holders that know no queue. The others sleep at their mailboxes.
3. A holder stays the first until it releases. The same request serves the next one: it reserves a plain key
   for that ticket, with a short lease, and only wakes the waiter of any other lock.
4. The waiter exchanges the reservation for a token with a full lease. A transaction reads its data in that
   request. Nobody enters on a reservation, and a message carries no data.
5. A sleeper checks its place after a while, and from then on after each change of the key. If the first is
   still the same and the lock is free, it takes the lock and calls the roll: the queue is emptied, and those
   who are alive join again with their old times of arrival. So any number of frozen waiters cost one delay.
   If other clients keep the lock busy meanwhile, the sleeper watches the key as the first should.
6. Now and then a release leaves a hot lock free for a moment, for clients that know no queue.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator
from typing import Any, Final, TypeAlias

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._engine import (
    KEY_CHANGED,
    MAX_KEY,
    MESSAGE,
    TRACKING_LOST,
    TTL_REPORTED,
    Engine,
    Settings,
    Votes,
    is_of_slot,
)
from redbolt._engine.drivers import Attempt, OpenTracker, Sender, Step, Wait
from redbolt._redis.commands import ACQUIRE, HAND_OFF, QUEUE_CALL, QUEUE_JOIN, QUEUE_LEAVE, QUEUE_QUIT
from redbolt._redis.keys import has_stray_braces, related_key
from redbolt._redis.packing import pack_command
from redbolt._redis.quorum import GRANTED
from redbolt._redis.server_errors import meaning_of, passes
from redbolt._waiting.mailbox import Mailbox, idle_mailbox
from redbolt._waiting.queue import Queue, SharedQueue, Waiting
from redbolt._waiting.waiter import Reader, Waiter
from redbolt.lease import Lease
from redbolt.retry import jitter

__all__ = ["Granted", "Ticket", "keys_of_queue", "why_no_queue"]

Granted: TypeAlias = Callable[[Votes | Lease], None]

_RESERVED_MS: Final = 600  # what a waiter costs that does not take its reservation
_CHECK_NS: Final = 250_000_000
_STAGGER_NS: Final = 4_000_000  # for each place, so that the next in line checks first
_STAGGERED: Final = 32
_BUSY_NS: Final = 2_000_000_000  # a key that changes within this time is hardly just being renewed
_MOST_BUSY: Final = 5  # so many such changes in a row end the sleep at any place
_ENDLESS_NS: Final = 5_000_000_000  # between checks of a key without a TTL
_LIFE_MS: Final = 60_000  # the queue outlives the key by so much
_REFRESH_NS: Final = 30_000_000_000
_FREE_SHARE: Final = 0.06  # of the time; see rule 6
_FREE_EVERY_NS: Final = 50_000_000
_FREE_EVERY_TURNS: Final = 8  # if they take longer
_LONGEST_FREE_NS: Final = 20_000_000
_REFUSED_NS: Final = 600_000_000_000  # a server without a queue is not asked again for so long

_IN_QUEUE: Final = Waiting("queue", "other processes are ahead in the queue on the server")
_refusals: weakref.WeakKeyDictionary[Engine, tuple[str, int]] = weakref.WeakKeyDictionary()


def keys_of_queue(key: bytes) -> tuple[bytes, bytes]:
    """The keys of the tickets and of the sleepers."""
    tickets = related_key("redbolt_queue", key)
    if b"{" in key:  # the locks "a" and "{a}" must not serve each other's waiters
        tickets += b":tickets"
    return tickets, tickets + b":sleepers"


def why_no_queue(queue: Queue, key: bytes) -> str:
    """Why the waiters of a lock cannot join a queue on the server; empty if they can."""
    if len(key) > MAX_KEY // 8:
        return "the name is too long"
    if is_of_slot(queue.engine) and has_stray_braces(key):
        return "the braces in the name are not a hash tag"
    reason, until_ns = _refusals.get(queue.engine, ("", 0))
    return reason if reason and now_ns() < until_ns else ""


class Ticket:
    """The place of a process in the queue on the server, from its first waiter's wait to its release.

    Attributes:
        is_first: whether the waiter has to watch the key and try by itself.
        tries_now: whether the lock was free when it became the first.
        is_held: whether the process has the lock, and its release gives up the place.
    """

    def __init__(self, engine: Sender, queue: Queue, waiter: Waiter) -> None:
        self.is_first = self.tries_now = self.is_held = self._is_listed = False
        self._mailbox: Mailbox | None = None
        self._is_behind = False  # whether it has others ahead, so that getting the lock overtakes them
        self._was_alone = False  # whether it found neither a queue nor a holder
        self._joins = self._busy_checks = self._tracked_ns = 0
        self._joined_ns = self._round_trip_ns = self._held_ns = 0
        self._check_ns = 0  # when it joins, or joins again to check its place
        self._delay_ns = 0  # from a change of the key to the check
        self._first_seen = ""
        spec = self._spec = waiter.spec
        self._engine, self._generation = queue.engine, process.generation
        self._value = new_token(waiter.label or b":::")
        self._arrival, queue.arrival = queue.arrival, b""
        self._was_hot = queue.is_hot()
        self._node = self._reserved_ms = 0
        nodes = engine.nodes
        if len(nodes) > 1:
            away = engine.unavailable()
            self._node = next((index for index in queue.order if not away >> index & 1), 0)
        elif spec.command is ACQUIRE and waiter.accepts_handoff and nodes[0].restart_grace is None:
            self._reserved_ms = min(_RESERVED_MS, spec.lease_ms)
        self._keys = keys_of_queue(spec.key)
        # The release is prepared now: while the lock is held, all other processes wait for such work.
        self._leaving = self._leave(0) if len(nodes) == 1 else None
        self._lot = jitter(1.0) if self._reserved_ms and self._was_hot else 1.0  # a low one pauses; rule 6

    # ---- waiting ----

    def wait(
        self, engine: Sender, queue: Queue, waiter: Waiter, open_tracker: OpenTracker, until_ns: int,
        granted: Granted,
    ) -> Generator[Step, Any, bool]:  # fmt: skip
        """Take one step behind others. True if the lock was acquired; else the caller looks again."""
        mailbox = self._mailbox = self._mailbox or idle_mailbox(engine)
        if mailbox is None or mailbox.node != self._node:
            if self._joins:  # it knows that others are ahead
                yield from self._subscribe(engine, queue, open_tracker, until_ns)
                return False
            mailbox = None
        if now_ns() >= self._check_ns:
            return (yield from self._check(engine, queue, waiter, mailbox, granted))
        assert mailbox is not None
        waiter.tracker = mailbox.tracker
        if (
            waiter.handed or waiter.dismissed or not queue.is_first(waiter)
        ):  # it was woken without the tracker
            return False
        for what, index, _, value in (yield from mailbox.listen(min(until_ns, self._check_ns))):
            if what == MESSAGE and value.startswith(self._value):
                _, subject, rest = value.split(b" ", 2)
                self._is_behind = False
                if subject == b"reserved":
                    return (yield from self._take(engine, queue, waiter, granted))
                if subject == b"first":
                    return (
                        yield from self._follow(engine, queue, waiter, int(rest) * 1000, until_ns, granted)
                    )
                self._check_ns = 0
            elif what == TRACKING_LOST and index == self._node:
                mailbox.node = -1
            elif what == KEY_CHANGED or (what == TTL_REPORTED and value != -1):
                ends_ns = value * 1_000_000 if value > 0 else 0
                self._check_ns = min(self._check_ns, now_ns() + ends_ns + self._delay_ns)
        return False

    def _subscribe(
        self, engine: Sender, queue: Queue, open_tracker: OpenTracker, until_ns: int
    ) -> Generator[Step, Any, None]:
        mailbox = self._mailbox = self._mailbox or Mailbox(engine, open_tracker)
        if not (
            yield from mailbox.subscribe(self._node, self._keys[0], self._spec.node_timeout_ns, until_ns)
        ):
            self._refuse("it does not know or permit SUBSCRIBE with CLIENT TRACKING")
        self._check_ns = 0
        if mailbox.node != self._node:
            self._do_without(engine, queue)

    def _join(self, engine: Sender, queue: Queue, mailbox: Mailbox | None) -> Generator[Step, Any, list[str]]:
        """Join the queue, or confirm the place. Returns the words of the reply; none if there is no queue."""
        self._joins += 1
        self._is_behind = False
        sleeper, spec, votes = b"", self._spec, engine.votes()
        if mailbox is not None:
            sleeper = b"%b %d %d " % (mailbox.channel, self._joins, self._reserved_ms)
        extra = (*self._keys, self._arrival, sleeper)
        self._is_listed = True
        settings = Settings(_LIFE_MS, 1, 0, spec.node_timeout_ns, QUEUE_JOIN)
        yield Attempt(votes, (spec.key, self._value, settings, extra), 1 << self._node)
        self._joined_ns, self._round_trip_ns = votes.started_ns, votes.ended_ns - votes.started_ns
        text = votes.outcomes()[self._node][1]
        if votes.verdict == GRANTED:
            return text.split()
        self._is_listed = self._joins > 1  # the engine undoes this join if it was sent, but no earlier one
        if text.partition(" ")[0].isupper() and not passes(meaning_of(text.encode())):
            self._refuse(text.removeprefix("NOQUEUE "))
        elif len(engine.nodes) == 1 and not self.is_first:
            queue.last_votes = votes  # if no time is left for an attempt, the lock is not known to be taken
        self._do_without(engine, queue)
        return []

    def _check(
        self,
        engine: Sender,
        queue: Queue,
        waiter: Waiter,
        mailbox: Mailbox | None,
        granted: Granted,
    ) -> Generator[Step, Any, bool]:
        """Find out the place, and when to check it again. True if the lock was acquired."""
        is_due = self._check_ns != 0
        reply = yield from self._join(engine, queue, mailbox)
        if reply == ["reserved"]:  # the message is late or lost
            return (yield from self._take(engine, queue, waiter, granted))
        if len(reply) != 4:
            self._do_without(engine, queue)
            return False
        place, left_ms, now = int(reply[0]), int(reply[2]), now_ns()
        is_shared = isinstance(queue, SharedQueue)
        self._arrival, self._is_behind = reply[1].encode(), place > 0
        if place == 0:
            self._become_first(waiter, tries_now=left_ms == -2 or is_shared)
            if self._joins == 1 and self.tries_now and self._was_hot:
                self._was_alone = True
                queue.forget_rivals()
            return False
        queue.note_rivals()
        queue.method, queue.last_votes = _IN_QUEUE, None
        stagger_ns = min(place, _STAGGERED) * _STAGGER_NS
        is_same, self._first_seen = is_due and reply[3] == self._first_seen, reply[3]
        self._delay_ns = _CHECK_NS + stagger_ns
        self._check_ns = now + self._delay_ns
        if not is_same or mailbox is None:
            self._busy_checks = 0
            return False
        if left_ms == -2 or is_shared:
            arguments = self._spec.arguments(waiter.new_token())
            return (yield from self._attempt(engine, queue, waiter, arguments, granted))
        self._busy_checks = self._busy_checks + 1 if now < self._tracked_ns + _BUSY_NS else 1
        self._tracked_ns = now
        if self._busy_checks > min(place, _MOST_BUSY):
            if (yield from self._join(engine, queue, None)) == ["reserved"]:
                return (yield from self._take(engine, queue, waiter, granted))
            self._is_behind = True
            self._become_first(waiter, tries_now=True)
            return False
        mailbox.may_rest = False  # reports of the key would pile up
        mailbox.tracker.track(self._spec.key, 1 << self._node, self._spec.node_timeout_ns)
        self._check_ns = now + stagger_ns + (_ENDLESS_NS if left_ms < 0 else left_ms * 1_000_000)
        return False

    def leads(self, queue: Queue) -> bool:
        """Whether it is the first in the queue of an exclusive lock."""
        return (
            self.is_first and self._is_listed and not self._is_behind and not isinstance(queue, SharedQueue)
        )

    def refresh(self, engine: Sender, queue: Queue) -> Generator[Step, Any, None]:
        """Keep the place of the first from expiring while it watches the key."""
        if self._is_listed and now_ns() >= self._joined_ns + _REFRESH_NS:
            yield from self._join(engine, queue, None)

    def _become_first(self, waiter: Waiter, tries_now: bool) -> None:
        self.is_first, self.tries_now, waiter.tracker = True, tries_now, None
        self._put_back_mailbox()

    def _do_without(self, engine: Sender, queue: Queue) -> None:
        """Wait as if there were no queue."""
        self.is_first = True
        self.tries_now = self._joins > 1
        self._quit(engine)
        queue.forget_rivals()

    def _refuse(self, reason: str) -> None:
        address = self._engine.nodes[self._node].address
        _refusals[self._engine] = f"{address}: {reason}", now_ns() + _REFUSED_NS

    def _put_back_mailbox(self) -> None:
        mailbox, self._mailbox = self._mailbox, None
        if mailbox is not None:
            mailbox.put_back()

    # ---- getting the lock ----

    def _follow(
        self, engine: Sender, queue: Queue, waiter: Waiter, pause_ns: int, until_ns: int,
        granted: Granted,
    ) -> Generator[Step, Any, bool]:  # fmt: skip
        """Become the first without a reservation. If the lock is probably free, try before watching it."""
        self._become_first(waiter, tries_now=True)
        if pause_ns:
            yield Wait(engine.wake_event(), min(until_ns, now_ns() + pause_ns))
        elif self._reserved_ms or isinstance(queue, SharedQueue):
            return False
        if waiter.dismissed or not queue.is_first(waiter) or queue.outage or now_ns() >= until_ns:
            return False
        return (
            yield from self._attempt(engine, queue, waiter, self._spec.arguments(waiter.new_token()), granted)
        )

    def _take(
        self, engine: Sender, queue: Queue, waiter: Waiter, granted: Granted
    ) -> Generator[Step, Any, bool]:
        """Exchange the reservation for a token with a full lease."""
        self._check_ns = 0  # if it has expired
        spec = self._spec
        exchange = Settings(spec.lease_ms, spec.quorum, spec.drift_ns, spec.node_timeout_ns, HAND_OFF)
        return self._attempt(
            engine, queue, waiter, (spec.key, waiter.new_token(), exchange, (self._value,)), granted
        )

    def _attempt(
        self, engine: Sender, queue: Queue, waiter: Waiter, arguments: Any, granted: Granted
    ) -> Generator[Step, Any, bool]:
        spec, reader = self._spec, waiter.reader
        votes = spec.votes(engine) if reader is None else spec.votes(engine, reader.commands, reader.count)
        queue.tries += 1
        try:
            if not (yield Attempt(votes, arguments)):
                return False
            if reader is not None:
                reader.receive(votes.token, votes)
            granted(votes)
            queue.grants += 1
            return True
        except BaseException:
            if votes.verdict == GRANTED:
                spec.undo(engine, votes.token, votes.maybe_written)
            raise

    # ---- leaving ----

    def hold(self, queue: Queue) -> None:
        """The waiter has acquired the lock. If several may hold it, the next one tries now."""
        self._held_ns = now_ns()
        if self._is_listed and self._is_behind:  # see rule 5
            self._engine.undo(self._spec.key, self._value, 1 << self._node, QUEUE_CALL, self._keys)
        if self._is_listed and not isinstance(queue, SharedQueue):
            before, queue.ticket, self.is_held = queue.ticket, self, True
            if before is not None:
                before.leave(self._engine, queue)
        elif self._is_listed and not self._was_alone:
            queue.note_rivals()

    def _quit(self, engine: Sender) -> None:
        """Give up the place and its reservation, unless the lock is held. Idempotent; never blocks."""
        if self._is_listed and not self.is_held and self._generation == process.generation:
            engine.undo(self._spec.key, self._value, 1 << self._node, QUEUE_QUIT, self._keys)
            self._is_listed = False
        self._put_back_mailbox()

    def give_up(self, engine: Sender, queue: Queue, waiter: Waiter) -> None:
        """The waiter leaves. If it has not got the lock, the next one of the process takes its place."""
        waiter.tracker = None
        if self.is_held:
            self._put_back_mailbox()
            return
        if not self._held_ns and not waiter.accepted and len(queue.waiters) > 1:
            queue.arrival = self._arrival
        self._quit(engine)

    def leaving(self) -> Reader | None:
        """The command that gives up the place, to send behind the release. `leave` has to follow."""
        if self._lot * _FREE_EVERY_TURNS >= 1:
            return self._leaving
        turn_ns = now_ns() - self._held_ns + self._round_trip_ns
        every_ns = max(_FREE_EVERY_NS, _FREE_EVERY_TURNS * turn_ns)
        if self._lot * every_ns >= turn_ns:
            return self._leaving
        free_ns = min(int(every_ns * _FREE_SHARE), _LONGEST_FREE_NS)
        # The lock is also free while the message and the next attempt travel.
        pause_ns = max(free_ns - self._round_trip_ns, free_ns // 2)
        return self._leave(pause_ns // 1000)

    def _leave(self, pause_us: int) -> Reader:
        script: Any = QUEUE_LEAVE.variants[0][:3]
        words = (*script, self._spec.key, *self._keys, b"leave", self._value, b"%d" % pause_us)
        return Reader(pack_command(words), 1)

    def leave(self, engine: Sender, queue: Queue, votes: Votes | None = None) -> None:
        """Give up the place after the release, unless ``votes`` confirm that `leaving` did."""
        if queue.ticket is self:
            queue.ticket = None
        reply = votes.replies()[0][-1:] if votes is not None and votes.verdict == GRANTED else []
        if reply == [1]:
            queue.note_rivals()
        elif reply != [0]:
            if not self._was_alone:  # no reply tells whether others wait
                queue.note_rivals()
            spec, node, threads = self._spec, 1 << self._node, self._engine
            if votes is not None and engine is threads and len(engine.nodes) > 1:
                # The process may end before the agent sends an undo. This round waits for no reply either,
                # since the nodes that are not asked make up its quorum.
                args = (self._value, *self._keys)
                threads.round(
                    threads.votes(), QUEUE_LEAVE, spec.key, args, 1, spec.node_timeout_ns, maybe_written=node
                )
            else:
                engine.undo(spec.key, self._value, node, QUEUE_LEAVE, self._keys)
