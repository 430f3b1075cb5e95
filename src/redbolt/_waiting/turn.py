"""An acquire that found the lock taken: it waits in line, and as the first one tries again.

A try is the algorithm of https://redis.io/docs/latest/develop/use/patterns/distributed-locks/ ("Redlock"), on
one node or on all at once. One rule says when: as soon as the key may be free on a quorum of nodes
(`redbolt._waiting.watch`), but not before an earliest time, and no later than a latest one. Behind other
processes (`redbolt._waiting.server_queue`) there is only the last try, just before the deadline.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._engine import Settings, Votes
from redbolt._engine.contract import MESSAGE
from redbolt._engine.drivers import SLICE_NS, Attempt, Operation, Sender, Wait
from redbolt._engine.outcomes import causes, foreign_key, unavailable_error
from redbolt._redis.commands import HAND_OFF
from redbolt._redis.quorum import GRANTED, NO, REFUSED, YES
from redbolt._redis.server_errors import meaning_of, passes
from redbolt._redis.timeouts import longest_ns
from redbolt._waiting.outage import one_line, outage_of
from redbolt._waiting.queue import PATIENCE_NS, Queue, Waiting
from redbolt._waiting.server_queue import BEHIND_MS, Ticket
from redbolt._waiting.table import RUN_NS, RUN_TURNS
from redbolt._waiting.waiter import Waiter
from redbolt._waiting.watch import Watch, growing_pause_ns
from redbolt.errors import SetupError, quoted
from redbolt.lease import Lease
from redbolt.retry import Retry, jitter

__all__ = ["Granted", "Turn"]

Granted: TypeAlias = Callable[[Votes | Lease], None]

_log = logging.getLogger("redbolt")
_MS: Final = 1_000_000
_SECOND: Final = 1000 * _MS
_GAP_NS: Final = 2 * _MS  # after a refusal; also the shortest wait that is worth listening
_SPLITS: Final = 3  # more split votes in a row are no race: some nodes are held by somebody
_SPREAD_NS: Final = (
    100 * _MS
)  # within which waiters make their last try at nodes that have failed for too long
_IN_QUEUE: Final = Waiting("queue", "other processes are ahead in the queue on the server")


class Turn:
    """One waiting acquire, after a first try that was not granted, or without one.

    Args:
        engine: sends the commands.
        queue: the waiters of this process.
        waiter: the caller's place in it, with the lock that it wants.
        retry: the number of tries, and the pauses where no server reports changes.
        granted: called with the votes of the granted try, or with the lease that was handed to the caller,
            before anything else can happen.
        started_ns: when the acquire began.
        deadline_ns: when the waiting ends; None for never.
        token: the caller's own token, or None for a new one with each try.
        waiting: the only way of waiting, or None for the best that the servers have.
    """

    def __init__(
        self,
        engine: Sender,
        queue: Queue,
        waiter: Waiter,
        retry: Retry,
        granted: Granted,
        *,
        started_ns: int,
        deadline_ns: int | None,
        token: bytes | None = None,
        waiting: str | None = None,
    ) -> None:
        self._engine, self._queue, self._waiter, self._spec = engine, queue, waiter, waiter.spec
        self._retry, self._granted, self._token, self._waiting = retry, granted, token, waiting
        self._deadline_ns = NEVER if deadline_ns is None else deadline_ns
        self._last_try_ns = self._deadline_ns - _GAP_NS
        self._mention_ns = started_ns + _SECOND
        self._releases = queue.releases
        self._votes: Votes | None = None  # of its last try
        self._watch: Watch | None = None
        self._ticket: Ticket | None = None
        self._owes_try = False  # it has held back for others, and does not know whether the lock is taken
        self._failures = 0  # faults and split votes in a row
        self._tries = self._first_since_ns = self._join_ns = self._earliest_ns = self._latest_ns = 0
        self._pause_end_ns = 0  # a try counts from then on
        if deadline_ns is None and retry.count is None:
            waiter.endless_ns = started_ns
        if (half_ns := (started_ns + self._deadline_ns) // 2) < queue.yields_until_ns:
            queue.yields_until_ns = half_ns  # a yield must not use up the time of any waiter
            queue.wake_first()

    def wait(self, first: Votes | None = None) -> Operation[bool]:
        """Wait for the lock. ``first`` are the votes of the first try; None if there was none.

        Returns:
            True if the lock was acquired, False if it stayed taken or the waiter was dismissed.

        Raises:
            NodesUnavailable: no quorum of nodes could be reached in the end; or, without a deadline or number
                of tries, for one lease length.
            SetupError: waiting cannot help: no quorum is possible, or the servers do not have the way of
                waiting that was asked for.
        """
        queue, waiter = self._queue, self._waiter
        queue.lookouts.note_sender(self._engine)
        try:
            queue.waiters.append(waiter)
            if first is not None:
                self._tries = 1
                self._plan(first, True)
                self._latest_ns = 0 if queue.registers and first.verdict == REFUSED else self._latest_ns
            while True:
                if waiter.generation != process.generation:  # a signal handler has forked
                    self._ticket = None
                    waiter.stay()
                    queue.lookouts.note_sender(self._engine)
                    queue.waiters.append(waiter)
                if waiter.handed and waiter.claim_lease():
                    self._granted(waiter.handed[0])
                    waiter.accepted = True
                    return True
                if waiter.dismissed:
                    return False
                now = now_ns()
                step = self._as_first(now) if queue.is_first(waiter) else self._behind_others(now)
                if step is None:
                    return self._end()
                if isinstance(step, Wait):
                    until_ns = queue.lookouts.check(queue, waiter, self._engine, now)
                    if self._engine is queue.engine:  # a thread
                        until_ns = min(until_ns, now + SLICE_NS)
                    yield step._replace(until_ns=until_ns) if until_ns < step.until_ns else step
                elif (yield from step):
                    return True
        finally:
            try:
                self._leave()
            except BaseException:  # an interrupt hits that, too
                self._leave()
                raise

    def _leave(self) -> None:
        """Leave both queues. Without the lock, it leaves its place on the server to the next waiter."""
        queue, ticket = self._queue, self._ticket
        if ticket is not None and queue.ticket is not ticket:
            if not self._waiter.accepted and len(queue.waiters) > 1:
                queue.arrival = ticket.arrival
            ticket.quit(self._engine)
        queue.leave(self._waiter)
        queue.lookouts.leave(queue, self._waiter, self._engine)
        if self._watch is not None and self._watch.listener is not None:
            self._watch.listener.close()

    def _end(self) -> bool:
        """The waiting is over. Returns False: the lock stayed taken.

        Raises:
            NodesUnavailable, SetupError: the nodes could not say whether it is taken.
        """
        queue, votes, token = self._queue, self._votes, self._token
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
        queue, waiter, until_ns = self._queue, self._waiter, self._deadline_ns
        if waiter.reserved:  # whether it gets the lock is known within the time limit of a node
            limit_ns = longest_ns(self._spec.node_timeout_ns)
            waiter.reserved_ns = waiter.reserved_ns or now
            stalled_ns = waiter.reserved_ns + 2 * limit_ns + _SECOND  # its holder's event loop has stopped
            if now >= stalled_ns:
                waiter.dismiss()
            until_ns += limit_ns
            return None if now >= until_ns else Wait(waiter.wake_event, min(until_ns, stalled_ns))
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

    def _as_first(self, now: int) -> Wait | Operation[bool] | None:
        """Wait, or talk to the servers. Those steps return whether the lock was acquired."""
        queue, waiter, count = self._queue, self._waiter, self._retry.count
        if queue.known_first is not waiter:
            queue.known_first, self._first_since_ns = waiter, now
            if queue.stall_checker is waiter:
                queue.stall_checker = None
        if now >= self._deadline_ns or (count is not None and self._tries >= count):
            return self._try(now) if self._owes_try else None
        watch = self._watch = self._watch or Watch(self._engine, queue, waiter, self._waiting, count is None)
        if watch.listener is not None:
            self._take_events(watch, now)
        if self._ticket is not None and watch.method != "queue":
            self._do_without(self._ticket, now)
        if (ticket := self._ticket) is not None and ticket.word == b"reserved":
            return self._try(now)
        is_here = now < queue.handed_off_ns + PATIENCE_NS or (ticket is None and queue.has_holder())
        if is_here and (step := self._trust_holder(now)):
            return step
        if self._releases != queue.releases:  # this process has released the lock
            self._releases, self._votes, self._earliest_ns, self._latest_ns = queue.releases, None, 0, 0
        if now < (until_ns := min(queue.yields_until_ns, self._last_try_ns)):
            self._owes_try = True
            return Wait(waiter.wake_event, until_ns)
        if watch.method == "queue" and now < self._last_try_ns - _GAP_NS and queue.outage is None:
            has_rivals = queue.hot_until_ns if self._votes is None else self._votes.verdict == REFUSED
            if ticket is None and now >= self._join_ns and not is_here and has_rivals:
                ticket = self._ticket = Ticket(self._engine, queue, waiter)
            if ticket is not None and now >= ticket.confirm_ns:
                return self._confirm(ticket, watch, now)
        return self._try_or_listen(ticket, watch, now)

    def _trust_holder(self, now: int) -> Wait | None:
        """Wait a moment for the holder in this process to hand the lock off."""
        pause_end_ns = NEVER if self._retry.count is None else self._pause_end_ns or NEVER
        trust_ns = max(self._queue.handed_off_ns, self._first_since_ns) + PATIENCE_NS
        if now < (until_ns := min(trust_ns, pause_end_ns, self._last_try_ns)):
            return Wait(self._waiter.wake_event, until_ns)
        if not self._latest_ns:  # a first try would be futile
            self._latest_ns = self._next_latest_ns(now, True)
        return None

    def _try_or_listen(self, ticket: Ticket | None, watch: Watch, now: int) -> Wait | Operation[bool]:
        """Apply the rule."""
        queue, waiter, try_ns = self._queue, self._waiter, self._last_try_ns
        if ticket is None or ticket.word != b"behind":
            try_ns = min(max(watch.free_ns(), self._earliest_ns), self._latest_ns, try_ns)
        if self._last_try_ns >= self._deadline_ns:  # another try would not end in time
            return Wait(waiter.wake_event, self._deadline_ns)
        if now >= try_ns:
            return self._try(now)
        if now >= self._mention_ns and queue.outage is None:
            return self._mention_key(now)
        if watch.method == "polling" or try_ns <= max(now + _GAP_NS, self._earliest_ns):  # poll() is inexact
            return Wait(waiter.wake_event, try_ns)
        for due_ns in (self._mention_ns, self._join_ns if ticket is None else ticket.confirm_ns):
            try_ns = min(try_ns, due_ns + _MS if due_ns > now else NEVER)
        return watch.listen(ticket, now, try_ns - _MS)

    def _take_events(self, watch: Watch, now: int) -> None:
        """Take what the servers have reported."""
        while watch.listener is not None and watch.listener.events:
            what, index, _, value = watch.listener.events.popleft()
            if what != MESSAGE:
                watch.take(self._ticket, what, index, value, now)
            elif self._ticket is not None and len(words := value.split(b" ")) > 2:
                self._hear(self._ticket, words[1], words[2], now)

    def _mention_key(self, now: int) -> Operation[bool]:
        """Log it if the key is none that a lock of this kind makes, at most once a minute."""
        queue, self._mention_ns = self._queue, now + 60 * _SECOND
        if now >= queue.mention_ns:
            queue.mention_ns = self._mention_ns
            if found := (yield from foreign_key(self._engine, self._spec, not queue.is_shared)):
                _log.warning("waiting for lock %s, but %s", quoted(self._spec.key), one_line(found))
        return False

    # ---- the queue on the server ----

    def _confirm(self, ticket: Ticket, watch: Watch, now: int) -> Operation[bool]:
        """Join the queue, or confirm the place, and wait for a message if others are ahead."""
        board, is_refused, was_listed = watch.open(ticket).board, self._votes is not None, ticket.is_listed
        step = ticket.join(self._engine, board.mailbox, board.heard_ns[ticket.node] != 0, is_refused, now)
        is_granted, votes = (yield step), step.votes
        text, now = votes.outcomes()[ticket.node][1], votes.ended_ns
        if not is_granted or len(words := text.encode().split()) != 3:
            self._owes_try = not is_refused
            ticket.is_listed = was_listed or is_granted  # the engine undoes this join, but no earlier one
            self._do_without(ticket, now)
            if text.partition(" ")[0].isupper() and not passes(meaning_of(text.encode())):
                watch.drop(ticket.node, text.removeprefix("NOQUEUE "))
            return False
        word, pause, ticket.arrival = words
        self._hear(ticket, word, pause, now)
        if word == b"behind":
            yield watch.listen(ticket, now, min(ticket.confirm_ns, self._last_try_ns - _MS))
            self._take_events(watch, now := now_ns())
        elif word == b"free":
            self._ticket, ticket.is_listed = None, False
        is_wanted = not (self._waiter.handed or self._waiter.dismissed)
        return ticket.word in (b"reserved", b"free") and is_wanted and (yield from self._try(now))

    def _hear(self, ticket: Ticket, word: bytes, pause_us: bytes, now: int) -> None:
        """Do as the script says."""
        pause_ns = int(pause_us) * 1000 if pause_us.isdigit() else 0
        before, ticket.word, self._owes_try = ticket.word, word, word == b"first"
        if word == b"behind":
            ticket.confirm_ns = now + min(pause_ns, BEHIND_MS[0] * _MS)
            self._queue.note_rivals(now)
            self._queue.method, self._queue.last_votes = _IN_QUEUE, None
        elif word == b"first":
            self._earliest_ns = self._latest_ns = now + pause_ns
        elif word == b"watch" and before == b"behind":
            self._latest_ns = self._next_latest_ns(now, True)
        elif word == b"again":
            ticket.word, ticket.confirm_ns = b"behind", 0

    def _do_without(self, ticket: Ticket, now: int) -> None:
        """Wait as if there were no queue, for a second at least. The place is kept for later."""
        ticket.quit(self._engine)
        self._queue.arrival, self._ticket, self._join_ns = ticket.arrival, None, now + _SECOND
        self._queue.forget_rivals()
        self._latest_ns = 0

    # ---- a try ----

    def _try(self, now: int) -> Operation[bool]:
        """Try to acquire the lock, or exchange a reservation for a full lease. True if that was granted."""
        engine, queue, waiter, ticket = self._engine, self._queue, self._waiter, self._ticket
        spec = queue.for_attempt(self._spec) if queue.registers else self._spec
        word, self._owes_try = b"" if ticket is None else ticket.word, False
        if now >= self._last_try_ns:
            self._last_try_ns = self._deadline_ns
        if self._token is not None and engine.pending(self._token):
            self._earliest_ns = self._latest_ns = now + _MS
            if ticket is not None:
                ticket.word = b"first"
            return False
        token = self._token or waiter.new_token()
        arguments: Any = spec.key, token, spec, spec.extra
        if ticket is not None and word == b"reserved":
            exchange = Settings(spec.lease_ms, spec.quorum, spec.drift_ns, spec.node_timeout_ns, HAND_OFF)
            arguments = spec.key, token, exchange, (ticket.value,)
            ticket.word, ticket.confirm_ns = b"behind", 0  # if the reservation has expired
        piggyback = waiter.piggyback if word in (b"reserved", b"first") else None  # others are often refused
        votes = (
            spec.votes(engine)
            if piggyback is None
            else spec.votes(engine, piggyback.commands, piggyback.count)
        )
        counts = now >= self._pause_end_ns or self._retry.count is None
        self._tries += counts
        queue.tries += 1
        try:
            if (yield Attempt(votes, arguments)):
                if piggyback is not None:
                    piggyback.token, piggyback.votes = token, votes
                self._granted(votes)
                if queue.registers:
                    queue.note_grant()
                if ticket is not None:
                    ticket.hold(engine, queue)
                else:
                    self._note_grant_outside()
                if queue.outage is not None:
                    self._end_outage()
                return True
        except BaseException:
            if votes.verdict == GRANTED:
                spec.undo(engine, votes.token, votes.maybe_written)
            raise
        if ticket is not None and word == b"first":
            ticket.word = b"watch"
        self._plan(votes, counts)
        return False

    def _note_grant_outside(self) -> None:
        """The lock was acquired without a place in the queue on the server."""
        queue = self._queue
        queue.forget_rivals()
        queue.arrival = b""
        if self._votes is not None and queue.table is not None:  # it has won a race: it yields after one turn
            queue.table.note_run(self._spec.key, (RUN_TURNS, 4 * RUN_NS, 0))

    def _plan(self, votes: Votes, counts: bool) -> None:
        """After a try that was not granted: the earliest and the latest time of the next one.

        Raises:
            NodesUnavailable: no quorum has answered for a lease length, and nothing else ends the waiting.
            SetupError: no quorum is possible, and waiting cannot help.
        """
        joins, now = self._retry.count is None, now_ns()
        watch = self._watch = self._watch or Watch(
            self._engine, self._queue, self._waiter, self._waiting, joins
        )
        if self._votes is None:  # it begins to listen before it asks what the key holds
            self._mention_ns = now if watch.method == "polling" else now + 2 * _GAP_NS
        self._votes = self._queue.last_votes = votes
        is_refused, took_ns = votes.verdict == REFUSED, votes.ended_ns - votes.started_ns
        if self._last_try_ns < self._deadline_ns:  # it begins about as long before the end as a try takes
            self._last_try_ns = self._deadline_ns - _MS - min(2 * took_ns, 5 * _MS)
        failures = self._failures = (
            0 if is_refused and not votes.yes else self._failures + 1
        )  # or split votes
        self._earliest_ns = now + (growing_pause_ns(failures, took_ns * is_refused) if failures else _GAP_NS)
        if is_refused:
            self._end_outage()
            watch.refused(now)
            self._latest_ns = self._next_latest_ns(now, counts)
            if 0 < self._failures <= _SPLITS:
                self._latest_ns = min(self._latest_ns, self._earliest_ns)
            return
        error = unavailable_error(self._engine, votes, self._spec, "cannot acquire")
        if isinstance(error, SetupError) or votes.started_ns >= (
            gives_up_ns := self._note_outage(votes, now)
        ):
            raise error
        watch.restore(now)
        if self._ticket is not None:
            self._do_without(self._ticket, now)
        self._latest_ns = self._pause_end_ns = now + self._pause_ns()
        if self._retry.count is None:
            self._latest_ns = min(self._latest_ns, self._earliest_ns, gives_up_ns + int(jitter(_SPREAD_NS)))
        self._earliest_ns = self._latest_ns

    def _next_latest_ns(self, now: int, counts: bool) -> int:
        """When to try for a lock that is taken, although no change was reported."""
        assert self._watch is not None
        if self._retry.count is None and self._watch.method != "polling":
            return now + self._spec.retry_ns if self._spec.retry_ns else NEVER
        if counts:
            self._pause_end_ns = now + self._pause_ns()
        return self._pause_end_ns

    def _pause_ns(self) -> int:
        return int(self._retry.pause(max(1, self._tries)) * 1e9)

    # ---- outages ----

    def _note_outage(self, votes: Votes, now: int) -> int:
        """No quorum has answered: log that from time to time, and return when this waiter gives up."""
        queue, key = self._queue, self._spec.key
        outage = queue.outage = queue.outage or outage_of(self._engine.nodes, key, now)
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
        """A quorum has answered again."""
        outage, self._queue.outage = self._queue.outage, None
        if outage is not None and outage.end(now_ns()):
            _log.info("the servers of lock %s are available again", quoted(self._spec.key))
