"""The wait loop of an acquire that has found the lock taken: it queues up, and tries again once it is first.

A try is the algorithm of https://redis.io/docs/latest/develop/use/patterns/distributed-locks/ ("Redlock"), on
one node or on all at once. One rule says when: as soon as the key may be free on a quorum of nodes
(`redbolt._waiting.watch`), but not before an earliest time, and no later than a latest one. Behind other
processes (`redbolt._waiting.server_queue`) there is only the last try, just before the deadline.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.long_waits import FIRST_CHECK_NS, LongWait
from redbolt._engine import Votes
from redbolt._engine.contract import MESSAGE
from redbolt._engine.drivers import SLICE_NS, Arguments, Attempt, LockSpec, Operation, Sender, Wait
from redbolt._engine.listener import Listener
from redbolt._engine.outcomes import causes, foreign_key, unavailable_error
from redbolt._redis.quorum import GRANTED, NO, REFUSED, YES
from redbolt._redis.server_errors import meaning_of, passes
from redbolt._redis.timeouts import longest_ns
from redbolt._waiting.outage import one_line
from redbolt._waiting.queue import HAND_OFF_WAIT_NS, Method, Queue
from redbolt._waiting.server_queue import NEXT, Ticket, TicketState, TicketTemplate
from redbolt._waiting.split_vote import settle_split
from redbolt._waiting.table import STREAK_NS, STREAK_TURNS
from redbolt._waiting.waiter import Waiter
from redbolt._waiting.watch import Watch, growing_pause_ns
from redbolt.errors import SetupError, quoted
from redbolt.lease import Lease
from redbolt.retry import Retry, jitter

if TYPE_CHECKING:
    from redbolt._operations.lock_object import RedisLock

__all__ = [
    "LAST_JOIN_NS",
    "Granted",
    "QueuePlace",
    "TokenInDoubtError",
    "WaitLoop",
    "WaitTerms",
    "leave_queues",
]

Granted: TypeAlias = Callable[[Votes | Lease], None]

_log = logging.getLogger("redbolt")
_MS: Final = 1_000_000
_SECOND: Final = 1000 * _MS
_GAP_NS: Final = 2 * _MS  # after a refusal; also the shortest wait that is worth listening
_SPLITS: Final = 3  # more split votes in a row are no race: some nodes are held by somebody
_SPREAD_NS: Final = 100 * _MS  # within which waiters make their last try in an outage
_DOUBT_NS: Final = 250 * _MS  # an undo that takes longer, while the servers answer, is on a lost connection
_AT_FRONT: Final = TicketState.FIRST, TicketState.WATCH

LAST_JOIN_NS: Final = 2 * _GAP_NS
"""The time before its deadline at which a waiter stops relying on the queue on the server."""


class TokenInDoubtError(Exception):
    """Ends a wait whose token a late undo may still delete, so that the caller can begin with another.

    Attributes:
        tries: how many tries the wait has made.
    """

    def __init__(self, tries: int) -> None:
        self.tries = tries


class QueuePlace(NamedTuple):
    """The place in the queues that `redbolt._operations.hot_turn` has taken, and that a `WaitLoop` takes
    over.

    Attributes:
        waiter: the caller's entry in the queue of the process.
        ticket, listener: None unless the waiter has sent a join to the queue on the server.
        failed: the votes of its last request, if that has failed: the join, or else a try.
    """

    waiter: Waiter
    ticket: Ticket | None
    listener: Listener | None
    failed: Votes | None


def leave_queues(
    engine: Sender, queue: Queue, waiter: Waiter, ticket: Ticket | None, listener: Listener | None
) -> None:
    """Remove a waiter from the process's queue and from the server's queue. A waiter without the lock leaves
    its place on the server to the next waiter. Idempotent.
    """
    if ticket is not None and queue.ticket is not ticket:
        if not waiter.accepted and not waiter.gone and len(queue.waiters) > 1:
            queue.keep_arrival(ticket.arrival)
        ticket.quit(engine)

    queue.leave(waiter)
    if queue.loop_monitors.by_sender:
        queue.loop_monitors.leave(queue, waiter, engine)
    if listener is not None:
        listener.close()


class WaitTerms(NamedTuple):
    """The options that say how, and for how long, an acquire waits.

    Attributes:
        retry: the number of tries, and the pauses where no server reports changes.
        granted: called with the votes of the granted try, or with the lease that was handed to the caller,
            before anything else can happen.
        started_ns: when the acquire began.
        deadline_ns: when the waiting ends; None for never.
        token: the caller's own token, or None for a new one with each try.
        waiting: the only way of waiting, or None for the best that the servers have.
        lock: the lock object, through which a long wait finds the holders in this process.
        has_other_tokens: whether the caller can begin again with another token; see `TokenInDoubtError`.
    """

    retry: Retry
    granted: Granted
    started_ns: int
    deadline_ns: int | None
    token: bytes | None = None
    waiting: str | None = None
    lock: RedisLock | None = None
    has_other_tokens: bool = False


class WaitLoop:
    """The wait loop of one acquire, after a first attempt that was not granted, or without one.

    Args:
        engine: sends the commands.
        queue: the waiters of this process.
        waiter: the caller's entry in the queue, with the lock that it wants.
        terms: how and for how long the caller waits.
    """

    _long_wait: LongWait | None = None
    _holder_check_ns = NEVER

    def __init__(self, engine: Sender, queue: Queue, waiter: Waiter, terms: WaitTerms) -> None:
        self._engine = engine
        self._queue = queue
        self._waiter = waiter
        self._spec = waiter.spec
        self._retry = terms.retry
        self._granted = terms.granted
        self._token = terms.token
        self._waiting = terms.waiting
        self._has_other_tokens = terms.has_other_tokens

        started_ns = terms.started_ns
        self._deadline_ns = NEVER if terms.deadline_ns is None else terms.deadline_ns
        self._last_try_ns = self._deadline_ns - _GAP_NS
        self._key_check_ns = started_ns + _SECOND  # see `_warn_of_foreign_key`
        self._releases = queue.releases

        self._votes: Votes | None = None  # of its last try
        self._watch: Watch | None = None
        self._ticket: Ticket | None = None
        self._owes_try = False  # it has held back for others, and does not know whether the lock is taken
        self._failures = 0  # faults and split votes in a row
        self._tries = 0
        self._join_ns = 0  # it does not join the queue on the server before
        self._earliest_ns = 0  # of the next try
        self._latest_ns = 0
        self._pause_end_ns = 0  # a try counts from then on
        self._postponed_ns = 0  # since when its token has kept it from trying; else 0

        if terms.deadline_ns is None and terms.retry.count is None:
            waiter.endless_ns = started_ns
            self._lock = terms.lock
            self._holder_check_ns = started_ns + FIRST_CHECK_NS
        if (half_ns := (started_ns + self._deadline_ns) // 2) < queue.yields_until_ns:
            queue.shorten_yield(half_ns)  # it must not use up the time of any waiter

    def wait(self, first: Votes | None = None, place: QueuePlace | None = None) -> Operation[bool]:
        """Wait for the lock. ``first`` holds the votes of the first attempt, if there was one. ``place`` is
        given if the waiter has already joined the queues on the fast path.

        Returns:
            True if the lock was acquired, False if it stayed taken or the waiter was dismissed.

        Raises:
            NodesUnavailable: no quorum of nodes could be reached in the end; or, without a deadline or number
                of tries, for one lease length.
            SetupError: waiting cannot help: no quorum is possible, or the servers do not have the way of
                waiting that was asked for.
        """
        queue = self._queue
        waiter = self._waiter
        queue.loop_monitors.note_sender(self._engine)
        try:
            self._begin(first, place)
            while True:
                if waiter.generation != process.generation:  # a signal handler has forked
                    self._join_after_fork()
                if waiter.handed and waiter.claim_lease():
                    self._granted(waiter.handed[0])
                    waiter.accepted = True
                    return True
                if waiter.dismissed:
                    return False

                now = now_ns()
                step = self._as_first(now) if queue.note_if_first(waiter, now) else self._behind_others(now)
                if step is None:
                    return (yield from self._settle_split()) or self._end()
                if isinstance(step, Wait):
                    until_ns = queue.loop_monitors.check(queue, waiter, self._engine, now)
                    if queue.known_first is waiter:
                        if now >= self._holder_check_ns:
                            self._holder_check_ns = self._check_holders(now)
                        until_ns = min(until_ns, self._holder_check_ns)
                    is_thread = self._engine is queue.engine
                    until_ns = min(until_ns, now + SLICE_NS if is_thread else NEVER)
                    yield step._replace(until_ns=until_ns) if until_ns < step.until_ns else step
                elif (yield from step):
                    return True
        finally:
            try:
                self._leave()
            except BaseException:  # an interrupt hits that, too
                self._leave()
                raise

    def _begin(self, first: Votes | None, place: QueuePlace | None) -> None:
        """Join the process's queue, and plan the next step from the first attempt or the fast path's
        place.
        """
        if place is None:
            self._queue.waiters.append(self._waiter)
        elif place.ticket is not None:
            self._take_over(place.ticket, place.listener, place.failed)
        if first is not None:
            self._plan_after_first(first)

    def _take_over(self, ticket: Ticket, listener: Listener | None, failed: Votes | None) -> None:
        """Continue with the ticket and the listener of the fast path."""
        self._ticket = ticket
        watch = self._watch = Watch(self._engine, self._queue, self._waiter, self._waiting, True)
        watch.listener = listener
        if self._waiter.generation != process.generation:  # what it has heard is meant for the parent
            return

        if failed is None:
            self._follow_advice(ticket, now_ns())
        elif ticket.arrival:
            self._plan_after_first(failed)
        else:
            self._note_failed_join(ticket, watch, failed, was_listed=False)
        if ticket.state is TicketState.FREE:  # so it tries before it joins again
            self._queue.clear_contention()

    def _join_after_fork(self) -> None:
        """Join the queue of the child. The ticket belongs to the parent."""
        self._ticket = None
        self._waiter.stay()
        self._queue.loop_monitors.note_sender(self._engine)
        self._queue.waiters.append(self._waiter)

    def _leave(self) -> None:
        listener = None if self._watch is None else self._watch.listener
        leave_queues(self._engine, self._queue, self._waiter, self._ticket, listener)

    def _check_holders(self, now: int) -> int:
        """Warn if the wait is stuck behind a holder in this process. Return the time of the next check."""
        lock = self._lock
        if lock is None:
            return NEVER

        key = self._spec.key
        layout = lock._lock_layout
        holders: Sequence[Hashable]
        if layout.is_shared or layout.side:  # the table does not list readers and permits
            holders = lock._lock_engine.renewed_tokens(key)
        else:
            leases = lock._lock_profile.table.leases_of(key)
            holders = [(lease.value, lease.acquired_ns) for lease in leases if lease.held]

        self._long_wait = self._long_wait or LongWait(quoted(key), getattr(lock, "permits", 1))
        return self._long_wait.check(holders, now)

    def _settle_split(self) -> Operation[bool]:
        """Retry the last attempt if its vote was split. Return whether that has acquired the lock."""

        def retry(spec: LockSpec) -> Operation[Votes | None]:
            self._spec = spec
            yield from self._try(now_ns())
            return self._votes

        if self._votes is None or not self._queue.is_first(self._waiter):
            return False
        return (yield from settle_split(self._engine, self._spec, self._votes, retry, self._token))

    def _end(self) -> bool:
        """End a wait that has not got the lock, and return False.

        Raises:
            NodesUnavailable, SetupError: the nodes could not say whether it is taken.
        """
        queue = self._queue
        votes = self._votes
        token = self._token
        is_owed_reply = token is not None and self._engine.pending(token)
        if not queue.is_first(self._waiter) or (votes is None and not is_owed_reply):
            votes = queue.last_votes
            if votes is None or queue.is_held_here():  # others were before it, and still are
                return False

        if votes is None or votes.verdict != REFUSED:
            raise unavailable_error(self._engine, votes, self._spec, "cannot acquire")
        return False

    # ---- the next step; None if the waiting is over ----

    def _behind_others(self, now: int) -> Wait | None:
        """Wait until something has changed. Only the first waiter talks to the servers."""
        queue = self._queue
        waiter = self._waiter
        if waiter.reserved:
            return self._await_hand_off(now)

        until_ns = self._deadline_ns
        if now >= until_ns:
            return None

        outage = queue.outage
        if outage is not None and outage.tried_ns >= waiter.gives_up_ns(outage.since_ns):
            raise unavailable_error(self._engine, queue.last_votes, self._spec, "cannot acquire")

        if self._retry.count is not None:  # a pause counts as a try: the first waiter makes it for all
            if now >= self._pause_end_ns:
                self._tries += self._pause_end_ns != 0
                self._latest_ns = self._pause_end_ns = now + self._pause_ns()
            if self._tries >= self._retry.count:
                return None
            until_ns = min(until_ns, self._pause_end_ns)
        return Wait(waiter.wake_event, min(until_ns, queue.check_for_stall(waiter, now)))

    def _await_hand_off(self, now: int) -> Wait | None:
        """Wait for a holder that is handing the lock to this waiter. The outcome is known within one node
        timeout.
        """
        waiter = self._waiter
        limit_ns = longest_ns(self._spec.node_timeout_ns)
        waiter.reserved_ns = waiter.reserved_ns or now
        stalled_ns = waiter.reserved_ns + 2 * limit_ns + _SECOND  # its holder's event loop has stopped
        if now >= stalled_ns:
            waiter.dismiss()

        until_ns = self._deadline_ns + limit_ns
        return None if now >= until_ns else Wait(waiter.wake_event, min(until_ns, stalled_ns))

    def _as_first(self, now: int) -> Wait | Operation[bool] | None:
        """Choose the first waiter's next step: a wait, or an operation that returns whether it got the
        lock.
        """
        queue = self._queue
        count = self._retry.count
        if now >= self._deadline_ns or (count is not None and self._tries >= count):
            return self._try(now) if self._owes_try else None

        watch = self._watch or Watch(self._engine, queue, self._waiter, self._waiting, count is None)
        self._watch = watch
        if watch.listener is not None:
            self._handle_events(watch, now)
        if self._ticket is not None and watch.method is not Method.QUEUE:
            self._wait_without_ticket(self._ticket, now)

        ticket = self._ticket
        if ticket is not None and ticket.state is TicketState.RESERVED:
            return self._try(now)

        is_held_here = now < queue.handed_off_ns + HAND_OFF_WAIT_NS or (ticket is None and queue.has_holder())
        if is_held_here and (step := self._expect_hand_off(now)):
            return step
        return self._compete(watch, is_held_here, now)

    def _compete(self, watch: Watch, is_held_here: bool, now: int) -> Wait | Operation[bool]:
        """Ask the servers for the lock, through their queue if other processes want it. No hand-off is
        expected.
        """
        queue = self._queue
        if self._releases != queue.releases:  # this process has released the lock, so its plan is outdated
            self._releases = queue.releases
            self._votes = None
            self._earliest_ns = self._latest_ns = 0

        if now < (until_ns := min(queue.yields_until_ns, self._last_try_ns)):
            self._owes_try = True
            return Wait(self._waiter.wake_event, until_ns)

        ticket = self._ticket
        if watch.method is Method.QUEUE and now < self._last_try_ns - _GAP_NS:
            is_contended = queue.hot_until_ns if self._votes is None else self._votes.verdict == REFUSED
            may_join = now >= self._join_ns and not is_held_here and queue.outage is None
            if ticket is None and may_join and is_contended:
                template = TicketTemplate(queue, self._spec)
                ticket = self._ticket = Ticket(self._engine, queue, template, self._waiter.new_token)
            # Also during an outage that another caller has met: a ticket that is behind makes no attempts.
            if ticket is not None and now >= ticket.confirm_ns:
                return self._confirm(ticket, watch, now)
        return self._try_or_listen(ticket, watch, now)

    def _expect_hand_off(self, now: int) -> Wait | None:
        """Wait a moment for the holder in this process to hand the lock off."""
        pause_end_ns = NEVER if self._retry.count is None else self._pause_end_ns or NEVER
        trust_ns = max(self._queue.handed_off_ns, self._waiter.first_since_ns) + HAND_OFF_WAIT_NS
        if now < (until_ns := min(trust_ns, pause_end_ns, self._last_try_ns)):
            return Wait(self._waiter.wake_event, until_ns)
        if not self._latest_ns:  # a first try would be futile
            self._latest_ns = self._next_latest_ns(now, True)
        return None

    def _try_or_listen(self, ticket: Ticket | None, watch: Watch, now: int) -> Wait | Operation[bool]:
        """Make an attempt if the key may be free and the attempt is due. Otherwise wait until then."""
        queue = self._queue
        waiter = self._waiter
        try_ns = self._last_try_ns
        if ticket is None or ticket.state is not TicketState.BEHIND:
            try_ns = min(max(watch.free_ns(), self._earliest_ns), self._latest_ns, try_ns)
        if self._last_try_ns >= self._deadline_ns:  # another try would not end in time
            return Wait(waiter.wake_event, self._deadline_ns)
        if now >= try_ns:
            return self._try(now)
        if now >= self._key_check_ns and queue.outage is None:
            return self._warn_of_foreign_key(now)

        is_soon = try_ns <= max(now + _GAP_NS, self._earliest_ns)  # a listener does not wake so exactly
        if watch.method is Method.POLLING or is_soon:
            return Wait(waiter.wake_event, try_ns)
        for due_ns in (self._key_check_ns, self._join_ns if ticket is None else ticket.confirm_ns):
            try_ns = min(try_ns, due_ns + _MS if due_ns > now else NEVER)
        return watch.listen(ticket, now, try_ns - _MS)

    def _handle_events(self, watch: Watch, now: int) -> None:
        """Process the events that the listener has received from the servers."""
        while watch.listener is not None and watch.listener.events:
            what, index, _, value = watch.listener.events.pop(0)
            if what != MESSAGE:
                watch.handle_event(self._ticket, what, index, value, now)
            elif self._ticket is not None and len(words := value.split(b" ")) > 2 and words[1] != NEXT:
                state = self._ticket.apply_advice(self._queue, words[1], words[2], now)
                self._owes_try = state is TicketState.FIRST
                if state in _AT_FRONT:
                    self._plan_at_front(self._ticket, now)

    def _warn_of_foreign_key(self, now: int) -> Operation[bool]:
        """Log a warning, at most once a minute, if the key was not written by a lock of this kind."""
        queue = self._queue
        self._key_check_ns = now + 60 * _SECOND
        if not queue.claim_key_check(now, self._key_check_ns):
            return False

        if found := (yield from foreign_key(self._engine, self._spec, not queue.is_shared)):
            _log.warning("waiting for lock %s, but %s", quoted(self._spec.key), one_line(found))
        return False

    # ---- the queue on the server ----

    def _confirm(self, ticket: Ticket, watch: Watch, now: int) -> Operation[bool]:
        """Join the queue, or confirm the place, and wait for a message if others are ahead."""
        dispatcher = watch.open(ticket).dispatcher
        is_known = dispatcher.replied_ns[ticket.node] != 0
        is_refused = self._votes is not None
        was_listed = ticket.is_listed
        step = ticket.join(self._engine, dispatcher.mailbox, is_known, is_refused, now)
        yield step
        if not ticket.apply_reply(self._queue, step.votes):
            self._note_failed_join(ticket, watch, step.votes, was_listed)
            return False

        now = step.votes.ended_ns
        self._follow_advice(ticket, now)
        if ticket.state is TicketState.BEHIND:
            yield watch.listen(ticket, now, min(ticket.confirm_ns, self._last_try_ns - _MS))
            now = now_ns()
            self._handle_events(watch, now)

        is_its_turn = ticket.state in (TicketState.RESERVED, TicketState.FREE)
        is_wanted = not (self._waiter.handed or self._waiter.dismissed)
        return is_its_turn and is_wanted and (yield from self._try(now))

    def _note_failed_join(self, ticket: Ticket, watch: Watch, votes: Votes, was_listed: bool) -> None:
        """Continue without the server's queue, because its script has not answered with an advice."""
        self._owes_try = self._votes is None
        # The engine undoes a join that was not granted, but no earlier one.
        ticket.note_failed_join(was_listed or votes.verdict == GRANTED)
        self._wait_without_ticket(ticket, votes.ended_ns)

        _, reply = votes.outcomes()[ticket.node]
        if reply.partition(" ")[0].isupper() and not passes(meaning_of(reply.encode())):
            watch.drop(ticket.node, reply.removeprefix("NOQUEUE "))  # an error that lasts

    def _follow_advice(self, ticket: Ticket, now: int) -> None:
        """Plan the next step from the script's latest advice for the ticket."""
        self._owes_try = ticket.state is TicketState.FIRST
        if ticket.state in _AT_FRONT:
            self._plan_at_front(ticket, now)
        elif ticket.state is TicketState.FREE:
            self._ticket = None

    def _plan_at_front(self, ticket: Ticket, now: int) -> None:
        """Plan the next attempt of a ticket that has no other process ahead of it."""
        if ticket.state is TicketState.FIRST:
            self._earliest_ns = self._latest_ns = ticket.try_ns
        elif ticket.was_behind:
            self._latest_ns = self._next_latest_ns(now, True)

    def _wait_without_ticket(self, ticket: Ticket, now: int) -> None:
        """Give up the ticket, and do not join the server's queue for a second. The next ticket inherits its
        place.
        """
        ticket.quit(self._engine)
        self._queue.keep_arrival(ticket.arrival)
        self._ticket = None
        self._join_ns = now + _SECOND
        self._queue.clear_contention()
        self._latest_ns = 0

    # ---- a try ----

    def _try(self, now: int) -> Operation[bool]:
        """Try to acquire the lock, or exchange a reservation for a full lease. True if that was granted."""
        engine = self._engine
        queue = self._queue
        ticket = self._ticket
        spec = queue.for_attempt(self._spec) if queue.registers else self._spec
        state = None if ticket is None else ticket.state

        self._owes_try = False
        if now >= self._last_try_ns:
            self._last_try_ns = self._deadline_ns
        if self._token is not None and engine.pending(self._token):
            self._postpone_try(now)
            return False

        self._postponed_ns = 0
        token = self._token or self._waiter.new_token()
        arguments: Arguments = spec.key, token, spec, spec.extra
        if ticket is not None and state is TicketState.RESERVED:
            arguments = ticket.exchange(token)
            ticket.rejoin()  # in case the reservation has expired

        # Other tries are often refused, and would read in vain.
        pipelined = self._waiter.pipelined if state in (TicketState.RESERVED, TicketState.FIRST) else None
        if pipelined is None:
            votes = spec.votes(engine)
        else:
            votes = spec.votes(engine, pipelined.commands, pipelined.count)

        counts = now >= self._pause_end_ns or self._retry.count is None
        self._tries += counts
        queue.tries += 1
        try:
            if (yield Attempt(votes, arguments)):
                if pipelined is not None:
                    pipelined.receive(token, votes)
                self._accept(votes, ticket)
                self._votes = votes
                return True
        except BaseException:
            if votes.verdict == GRANTED:
                spec.undo(engine, votes.token, votes.maybe_written)
            raise

        if ticket is not None and state is TicketState.FIRST:
            ticket.note_refusal()
        self._plan(votes, counts)
        return False

    def _postpone_try(self, now: int) -> None:
        """Delay the attempt by a moment, because an earlier request with the caller's own token is
        unanswered.

        Raises:
            TokenInDoubtError: that lasts, and the caller has other tokens.
        """
        self._postponed_ns = self._postponed_ns or now
        is_lasting = self._postponed_ns + _DOUBT_NS <= now < self._last_try_ns - _GAP_NS
        if is_lasting and self._has_other_tokens and not self._engine.unavailable():
            raise TokenInDoubtError(self._tries)

        pause_ns = min(max(_MS, (now - self._postponed_ns) // 8), _SPREAD_NS)
        self._earliest_ns = self._latest_ns = now + pause_ns
        if self._ticket is not None:
            self._ticket.postpone_try()

    def _accept(self, votes: Votes, ticket: Ticket | None) -> None:
        """Pass a granted attempt to the caller, and then update the queues."""
        queue = self._queue
        self._granted(votes)
        if queue.registers:
            queue.note_grant()

        if ticket is not None:
            ticket.hold(self._engine, queue)
        else:
            self._note_grant_without_ticket()
        if queue.outage is not None:
            self._end_outage()

    def _note_grant_without_ticket(self) -> None:
        """Update the process's queue after a grant that bypassed the server's queue."""
        queue = self._queue
        queue.clear_contention()
        queue.keep_arrival(b"")
        if self._votes is not None and queue.table is not None:  # it has won a race: it yields after one turn
            queue.table.note_streak(self._spec.key, (STREAK_TURNS, 4 * STREAK_NS, 0))

    # ---- the time of the next try ----

    def _plan_after_first(self, votes: Votes) -> None:
        """Count the try that the caller has made before it waited, and plan the next one."""
        self._tries = 1
        self._plan(votes, True)
        if self._queue.registers and votes.verdict == REFUSED:  # the server does not know this waiter yet
            self._latest_ns = 0

    def _plan(self, votes: Votes, counts: bool) -> None:
        """Set the earliest and the latest time of the next attempt, after one that was not granted.

        Raises:
            NodesUnavailable: no quorum has answered for a lease length, and nothing else ends the waiting.
            SetupError: no quorum is possible, and waiting cannot help.
        """
        now = now_ns()
        joins = self._retry.count is None
        watch = self._watch or Watch(self._engine, self._queue, self._waiter, self._waiting, joins)
        self._watch = watch
        if self._votes is None:  # it begins to listen before it asks what the key holds
            self._key_check_ns = now if watch.method is Method.POLLING else now + 2 * _GAP_NS
        self._votes = self._queue.last_votes = votes

        took_ns = votes.ended_ns - votes.started_ns
        if self._last_try_ns < self._deadline_ns:  # it begins about as long before the end as a try takes
            self._last_try_ns = self._deadline_ns - _MS - min(2 * took_ns, 5 * _MS)

        if votes.verdict == REFUSED:
            self._failures = self._failures + 1 if votes.yes else 0  # a split vote is a failure
            self._plan_after_refusal(watch, took_ns, counts, now)
        else:
            self._failures += 1
            self._plan_after_fault(watch, votes, now)

    def _plan_after_refusal(self, watch: Watch, took_ns: int, counts: bool, now: int) -> None:
        """Plan the next attempt after a refusal: when the key changes, or soon after a split vote."""
        self._earliest_ns = now + (growing_pause_ns(self._failures, took_ns) if self._failures else _GAP_NS)
        if self._queue.outage is not None:
            self._end_outage()
        watch.refused(now)

        self._latest_ns = self._next_latest_ns(now, counts)
        if 0 < self._failures <= _SPLITS:
            self._latest_ns = min(self._latest_ns, self._earliest_ns)

    def _plan_after_fault(self, watch: Watch, votes: Votes, now: int) -> None:
        """Plan the next attempt after no quorum has answered, without the server's queue; or give up."""
        self._earliest_ns = now + growing_pause_ns(self._failures)
        error = unavailable_error(self._engine, votes, self._spec, "cannot acquire")
        if isinstance(error, SetupError):
            raise error
        gives_up_ns = self._note_outage(votes, now)
        if votes.started_ns >= gives_up_ns:
            raise error

        watch.restore(now)
        if self._ticket is not None:
            self._wait_without_ticket(self._ticket, now)

        self._latest_ns = self._pause_end_ns = now + self._pause_ns()
        if self._retry.count is None:
            self._latest_ns = min(self._latest_ns, self._earliest_ns, gives_up_ns + int(jitter(_SPREAD_NS)))
        self._earliest_ns = self._latest_ns

    def _next_latest_ns(self, now: int, counts: bool) -> int:
        """Return the time of the next attempt on a taken lock if no change of the key is reported."""
        assert self._watch is not None
        if self._retry.count is None and self._watch.method is not Method.POLLING:
            return now + self._spec.retry_ns if self._spec.retry_ns else NEVER
        if counts:
            self._pause_end_ns = now + self._pause_ns()
        return self._pause_end_ns

    def _pause_ns(self) -> int:
        return int(self._retry.pause(max(1, self._tries)) * 1e9)

    # ---- outages ----

    def _note_outage(self, votes: Votes, now: int) -> int:
        """Record that no quorum has answered, log that from time to time, and return when this waiter gives
        up.
        """
        queue = self._queue
        key = self._spec.key
        outage = queue.note_outage(self._engine.nodes, key, now)
        warns = outage.fault(votes.started_ns, now)

        outcomes = zip(self._engine.nodes, votes.outcomes(), strict=True)
        able = {node.address for node, (vote, _) in outcomes if vote in (YES, NO)}
        known = {node: cause for node, cause in outage.causes.items() if node not in able}
        outage.causes = known | causes(self._engine, votes)  # a request does not wait for all nodes

        if warns:
            faults = [f"{node}: {cause}" for node, cause in outage.causes.items()]
            _log.warning(
                "still waiting for lock %s: its servers have been unavailable for %.0f s (%s)",
                quoted(key),
                (now - outage.since_ns) / 1e9,
                one_line("; ".join(faults) or "they answer too late"),
            )

        if queue.is_first(self._waiter):
            queue.wake_overdue(outage, now)
        return self._waiter.gives_up_ns(outage.since_ns)

    def _end_outage(self) -> None:
        """Record that a quorum has answered again, and log the end of the outage."""
        if self._queue.end_outage(now_ns()):
            _log.info("the servers of lock %s are available again", quoted(self._spec.key))
