"""An acquire that found the lock taken: it waits in line, and as the first one tries again.

A try is the algorithm of https://redis.io/docs/latest/develop/use/patterns/distributed-locks/ ("Redlock"), on
one node or many. `redbolt._waiting.schedule` says when to try, and `redbolt._waiting.notifications` what the
servers report meanwhile.

On many nodes, simultaneous tries of several processes split the votes: each gets two nodes, and none gets
three. So while the lock is contended, only the first node in an order common to all is asked, and the others
after it has said yes. That node may keep the token of a client that died in the middle of a try while the
others are free. So if it has said no and nothing happens for a moment, all nodes are asked. The first in
the queue on the server has no such rivals, and asks all nodes when the key changes.
"""

from __future__ import annotations

import logging
from collections.abc import Generator
from typing import Any, Final

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._engine import AttemptArguments, Votes
from redbolt._engine.drivers import Attempt, LockSpec, OpenTracker, Round, Sender, Step, Wait
from redbolt._engine.outcomes import (
    CombinedVotes,
    causes,
    combined,
    foreign_type,
    other_kind,
    unavailable_error,
)
from redbolt._redis.commands import TTL
from redbolt._redis.quorum import GRANTED, NO, REFUSED, YES
from redbolt._redis.timeouts import longest_ns, shortened_ns
from redbolt._waiting.notifications import Notifications
from redbolt._waiting.outage import one_line, outage_of
from redbolt._waiting.queue import PATIENCE_NS, Queue
from redbolt._waiting.schedule import Facts, NextStep, Schedule, State, next_step
from redbolt._waiting.server_queue import Granted, Ticket, why_no_queue
from redbolt._waiting.waiter import Waiter
from redbolt.errors import SetupError, quoted
from redbolt.retry import Retry, jitter

__all__ = ["wait_for_turn"]

_log = logging.getLogger("redbolt")
_PENDING_NS: Final = (
    1_000_000  # between looks whether an earlier write of the caller's own token was answered
)
_SPREAD_S: Final = 0.1  # within which waiters make their last try at nodes that were unavailable for too long
_STALLED_NS: Final = 1_000_000_000  # beyond the time of a hand-off: its holder's event loop has stopped
_LAST_TRY_NS: Final = (
    10_000_000  # so long before its deadline, a waiter tries whatever its place on the server
)
_TYPE_NS: Final = 60_000_000_000  # the type of the key is asked for no more often


def wait_for_turn(
    engine: Sender,
    queue: Queue,
    waiter: Waiter,
    retry: Retry,
    granted: Granted,
    open_tracker: OpenTracker,
    *,
    started_ns: int,
    deadline_ns: int | None,
    first: Votes | None = None,
    token: bytes | None = None,
    waiting: str | None = None,
) -> Generator[Step, Any, bool]:
    """Wait for the lock after a first try that was not granted, or without one.

    Args:
        engine: sends the commands.
        queue: the waiters of this process.
        waiter: the caller's place in it, with the lock that it wants.
        first: the votes of the first try; None if there was none.
        token: the caller's own token, or None for a new one with each try.
        retry: the number of tries, and the pauses where no server reports changes.
        waiting: the only way of waiting, or None for the best that the servers have.
        started_ns: when the acquire began.
        deadline_ns: when the waiting ends; None for never.
        granted: called with the votes of the granted try, or with the lease that was handed to the caller,
            before anything else can happen.
        open_tracker: gives the first waiter a tracker of keys.

    Returns:
        True if the lock was acquired, False if it stayed taken or the waiter was dismissed.

    Raises:
        NodesUnavailable: no quorum of nodes could be reached in the end; or, without a deadline or number of
            tries, for one lease length.
        SetupError: waiting cannot help: no quorum is possible, or the servers do not have the way of waiting
            that was asked for.
    """
    spec = waiter.spec
    if deadline_ns is None and retry.count is None:
        waiter.endless_ns = started_ns
    until_ns = NEVER if deadline_ns is None else deadline_ns
    # Most waiters of a hot lock are served before they are the first. They only sleep, and need no `_Turn`.
    only_sleeps = first is None and retry.count is None
    may_join = spec.has_queue and token is None and retry.count is None
    ticket: Ticket | None = None
    turn: _Turn | None = None
    generation, releases = process.generation, queue.releases
    try:
        queue.join(waiter)
        while True:
            if generation != process.generation:  # a signal handler has forked: the child waits for itself
                generation = process.generation
                if turn is not None:
                    turn.notifications.close()
                ticket = None
                waiter.stay()
                queue.join(waiter)
            if waiter.handed:
                granted(waiter.handed[0])
                waiter.accepted = True
                return True
            if waiter.dismissed:
                return False
            is_first = queue.is_first(waiter)
            if is_first and may_join and now_ns() < until_ns - _LAST_TRY_NS:
                if ticket is None and _has_rivals(
                    queue, spec, first if turn is None else turn.votes, until_ns
                ):
                    ticket = Ticket(engine, queue, waiter)
                if ticket is not None and ticket.is_first:
                    yield from ticket.refresh(engine, queue)
                elif ticket is not None:
                    if turn is not None:
                        turn.notifications.close()
                    if (
                        yield from ticket.wait(
                            engine, queue, waiter, open_tracker, until_ns - _LAST_TRY_NS, granted
                        )
                    ):
                        ticket.hold(queue)
                        return True
                    if ticket.tries_now:
                        first = turn = None
                        releases = queue.releases
                    continue
            if turn is None:
                now = now_ns()
                if only_sleeps and not is_first and now < until_ns and not (queue.outage or waiter.reserved):
                    yield Wait(waiter.wake_event, min(until_ns, queue.check_for_stall(waiter, now)))
                    continue
                if waiter.label:
                    spec = spec._replace(new_token=waiter.new_token)
                notifications = Notifications(engine, spec, queue, waiter, waiting, open_tracker)
                turn = _Turn(
                    engine,
                    spec,
                    queue,
                    waiter,
                    notifications,
                    first=first,
                    token=token,
                    retry=retry,
                    deadline_ns=deadline_ns,
                    granted=granted,
                )
                turn.releases_seen = releases
            turn.notifications.leads_queue = ticket is not None and ticket.leads(queue)
            outcome = yield from (turn.as_first() if is_first else turn.behind_others())
            if outcome and ticket is not None:
                ticket.hold(queue)
            if outcome is not None:
                return outcome
    finally:
        try:
            if ticket is not None:
                ticket.give_up(engine, queue, waiter)
            queue.leave(waiter)
        except BaseException:  # an interrupt hits that, too
            if ticket is not None:
                ticket.give_up(engine, queue, waiter)
            queue.leave(waiter)
            raise
        finally:
            if turn is not None:
                turn.notifications.close()


def _has_rivals(queue: Queue, spec: LockSpec, votes: Votes | CombinedVotes | None, until_ns: int) -> bool:
    """Whether the first waiter joins the queue on the server now. ``votes`` are those of its last attempt."""
    if queue.is_busy or queue.is_held_here():
        return False
    if votes is None:  # it must have time left for an attempt
        is_taken = queue.is_hot() and now_ns() + spec.node_timeout_ns // 2 < until_ns
    else:
        is_taken = votes.verdict == REFUSED
    return is_taken and not why_no_queue(queue, spec.key)


class _Turn:
    """One waiting acquire.

    Attributes:
        votes: those of its last try.
        schedule: when it tries again.
        unheard_nodes: nodes that were asked alone and could not answer, and why.
        releases_seen: how many releases of this process it has reacted to.
        asks_all_at_once: whether the next try asks all nodes at once.
        first_since_ns: when it learned that it is the first.
    """

    def __init__(
        self,
        engine: Sender,
        spec: LockSpec,
        queue: Queue,
        waiter: Waiter,
        notifications: Notifications,
        *,
        first: Votes | None,
        token: bytes | None,
        retry: Retry,
        deadline_ns: int | None,
        granted: Granted,
    ) -> None:
        self.engine = engine
        self.spec = spec
        self.queue = queue
        self.waiter = waiter
        self.notifications = notifications
        self.token = token
        self.deadline_ns = deadline_ns
        self.granted = granted
        self.votes: Votes | CombinedVotes | None = None
        self.schedule = Schedule(retry)
        self.unheard_nodes: dict[str, str] = {}
        self.releases_seen = queue.releases
        self.asks_all_at_once = False
        self.first_since_ns = 0
        if first is not None:
            self.schedule.tries = 1
            self.plan_next(first)
            if queue.registers and first.verdict == REFUSED:
                self.schedule.retry_by(now_ns())
        elif retry.count is not None:
            self.schedule.pause(now_ns())

    # ---- behind others ----

    def behind_others(self) -> Generator[Step, Any, bool | None]:
        """Wait until something has changed; None then. Only the first waiter talks to the servers."""
        queue, waiter, schedule = self.queue, self.waiter, self.schedule
        waiter.state = State.RESERVED if waiter.reserved else State.IN_LINE
        now = now_ns()
        until_ns = NEVER if self.deadline_ns is None else self.deadline_ns
        if waiter.reserved:  # whether it gets the lock is known within the time limit of a node
            until_ns = min(until_ns + longest_ns(self.spec.node_timeout_ns), NEVER)
        if now >= until_ns:
            return self.end()
        if waiter.reserved:
            stalled_ns = now + 2 * longest_ns(self.spec.node_timeout_ns) + _STALLED_NS
            yield Wait(waiter.wake_event, min(until_ns, stalled_ns))
            if now_ns() >= stalled_ns and waiter.reserved:
                waiter.dismissed = True
            return None
        outage = queue.outage
        if outage is not None and outage.tried_ns >= waiter.gives_up_ns(outage.since_ns):
            raise unavailable_error(self.engine, queue.last_votes, self.spec, "cannot acquire")
        if schedule.counts_tries:  # a pause counts as a try: the first waiter makes it for all
            if now >= schedule.pause_until_ns:
                schedule.tries += 1
                schedule.pause(now)
            if schedule.tries_used_up:
                return self.end()
            until_ns = min(until_ns, schedule.pause_until_ns)
        yield Wait(waiter.wake_event, min(until_ns, queue.check_for_stall(waiter, now)))
        return None

    # ---- as the first ----

    def as_first(self) -> Generator[Step, Any, bool | None]:
        """Do what is next, and wait or try. True: the lock was acquired; False: the waiting is over; None:
        something has changed.
        """
        queue, waiter = self.queue, self.waiter
        now = now_ns()
        if queue.known_first is not waiter:
            queue.known_first = waiter
            self.first_since_ns = now
            if queue.stall_checker is waiter:
                queue.stall_checker = None
        step = next_step(now, self._facts(now))
        waiter.state = step.state
        if step.state is State.OVER:
            return self.end()
        if step.state is State.TRIES:
            return (yield from self._try(now))
        if step.state not in (State.LAST_TRY_MADE, State.TRUSTS_HOLDER) and (yield from self._mention_type()):
            return None  # that took its time
        if step.state is State.CHECKS:
            yield from self._check_all_nodes()
        elif step.state is State.LISTENS:
            return (yield from self._listen(now, step))
        else:
            yield Wait(waiter.wake_event, step.until_ns)
        return None

    def _facts(self, now: int) -> Facts:
        """What decides about the next step."""
        queue, schedule = self.queue, self.schedule
        counts = schedule.counts_tries
        trusts_until_ns = 0
        holder_is_here = queue.is_busy or queue.is_held_here() or now < queue.handed_off_ns + PATIENCE_NS
        if holder_is_here and not (counts and now >= schedule.pause_until_ns):
            trusts_until_ns = max(queue.handed_off_ns, self.first_since_ns) + PATIENCE_NS
            if now >= trusts_until_ns and schedule.retry_at_ns == 0:  # a first try would be futile
                schedule.wait_for_change(now, self.notifications.listens())
        if now >= trusts_until_ns and self.releases_seen != queue.releases:
            self.releases_seen = queue.releases
            if schedule.reacts:
                schedule.retry_by(self.notifications.try_at_ns(now))
        listens = schedule.reacts and self.notifications.listens()
        if listens and schedule.retry_at_ns == NEVER and self.notifications.fails():
            schedule.back_off(now)
        return Facts(
            deadline_ns=NEVER if self.deadline_ns is None else self.deadline_ns,
            last_try_ns=self._last_try_ns(),
            last_try_made=schedule.last_try_made,
            tries_used_up=schedule.tries_used_up,
            trusts_holder_until_ns=trusts_until_ns,
            counted_pause_ns=schedule.pause_until_ns if counts else NEVER,
            retry_at_ns=schedule.retry_at_ns,
            listens=listens,
            check_at_ns=schedule.check_at_ns,
        )

    def _last_try_ns(self) -> int:
        """When the last try begins, if there is a deadline: before it by about as long as a try takes."""
        if self.deadline_ns is None:
            return NEVER
        votes = self.votes
        took_ns = 0 if votes is None else min(2 * (votes.ended_ns - votes.started_ns), 5_000_000)
        return self.deadline_ns - 1_000_000 - took_ns

    def _listen(self, now: int, step: NextStep) -> Generator[Step, Any, bool | None]:
        """Wait for what the servers report. True if a try followed at once, and was granted."""
        schedule, notifications = self.schedule, self.notifications
        schedule.check_soon(now, notifications.differs())
        votes: Votes | None = None
        ready: AttemptArguments | None = None  # without rivals, all nodes are asked at once
        if notifications.answers_at_once() and not (self.token and self.engine.pending(self.token)):
            votes = self.spec.votes(self.engine)
            ready = (votes, *self.spec.arguments(self.token), -1)
        try:
            try_at_ns = yield from notifications.listen(min(step.until_ns, schedule.check_at_ns), ready)
            if votes is not None and votes.started_ns:
                self.queue.tries += 1
                counts = not schedule.counts_tries
                schedule.tries += counts
                if votes.verdict == GRANTED:
                    self.granted(votes)
                    self._note_grant()
                    return True
                return (yield from self._conclude(votes, -1, counts))
        except BaseException:
            if votes is not None and votes.verdict == GRANTED:
                self.spec.undo(self.engine, votes.token, votes.maybe_written)
            raise
        if notifications.doubts_first_node:
            notifications.doubts_first_node = False
            schedule.check_at_ns = now_ns()
        if notifications.listens():
            schedule.retry_at_ns = min(schedule.retry_at_ns, try_at_ns)
        else:  # no server reports changes after all
            schedule.pause(now_ns())
            if notifications.may_have_missed:
                notifications.may_have_missed = False
                schedule.retry_at_ns = now_ns()
        return None

    def _check_all_nodes(self) -> Generator[Step, Any, None]:
        """Ask whether a quorum is free, although the first node says no."""
        votes, spec = self.engine.votes(), self.spec
        yield Round(votes, TTL, spec.key, (), spec.quorum, spec.node_timeout_ns)
        if votes.verdict == GRANTED:
            self.asks_all_at_once = True
            self.schedule.retry_at_ns = now_ns()  # not 0, which leaves the lock to a holder in this process
        self.schedule.after_check(votes.verdict not in (GRANTED, REFUSED))

    def _mention_type(self) -> Generator[Step, Any, bool]:
        """Log it once if the key is none that a lock of this kind makes. Returns whether it was asked for."""
        queue, votes = self.queue, self.votes
        if votes is None or votes.verdict != REFUSED or now_ns() < queue.type_ns + _TYPE_NS:
            return False
        queue.type_ns = now_ns()
        if found := (yield from foreign_type(self.engine, self.spec)):
            _log.warning("waiting for lock %s, but %s", quoted(self.spec.key), other_kind(one_line(found)))
        return True

    # ---- a try ----

    def _try(self, now: int) -> Generator[Step, Any, bool | None]:
        """Try to acquire the lock; True if that was granted."""
        spec, schedule = self.queue.for_attempt(self.spec), self.schedule
        schedule.last_try_made = now >= self._last_try_ns()
        if self.token is not None and self.engine.pending(self.token):
            schedule.retry_at_ns = now + _PENDING_NS
            return None
        counts = now >= schedule.pause_until_ns or not schedule.counts_tries
        votes = spec.votes(self.engine)
        try:
            self.queue.tries += 1
            schedule.tries += counts
            at_once = schedule.last_try_made or self.asks_all_at_once or not self.notifications.listens()
            first = -1 if at_once or self.notifications.races_holder() else self.notifications.first_node()
            if first < 0:
                yield Attempt(votes, spec.arguments(self.token), -1, self.notifications.tracker(-1))
            else:
                alone = spec._replace(quorum=1)
                yield Attempt(
                    votes, alone.arguments(self.token), 1 << first, self.notifications.tracker(1 << first)
                )
            return (yield from self._conclude(votes, first, counts))
        except BaseException:
            if votes.verdict == GRANTED:
                spec.undo(self.engine, votes.token, votes.maybe_written)
            raise

    def _conclude(self, votes: Votes, first: int, counts: bool) -> Generator[Step, Any, bool | None]:
        """Continue after a try on the ``first`` node, or on all (below 0). True if the lock was granted."""
        engine, spec, schedule = self.engine, self.spec, self.schedule
        both: Votes | CombinedVotes = votes
        others: Votes | None = None
        schedule.check_at_ns = NEVER
        check_at_ns = NEVER
        try:
            if first >= 0:
                if votes.verdict == GRANTED:
                    others = spec.votes(engine)
                    rest = spec._replace(quorum=spec.quorum - 1, node_timeout_ns=self._time_for_others_ns())
                    yield Attempt(
                        others, rest.arguments(votes.token), (1 << len(engine.nodes)) - 1 - (1 << first)
                    )
                    both = combined(votes, others)
                    if both.verdict != GRANTED:
                        late = others.maybe_written if others.verdict == GRANTED else 0
                        spec.undo(engine, votes.token, 1 << first | late)
                elif votes.verdict == REFUSED:
                    check_at_ns = votes.ended_ns
                else:
                    self.unheard_nodes.update(causes(engine, votes))
                    self.notifications.skip(first)  # the next node is asked at once, in the same try
                    schedule.tries -= counts
                    schedule.retry_at_ns = 0
                    return None
            if both.verdict == GRANTED:
                self.granted(both)
                self._note_grant()
                if self.asks_all_at_once:
                    self.notifications.pass_over()
                return True
        except BaseException:
            if others is not None and others.verdict == GRANTED:
                spec.undo(engine, others.token, others.maybe_written)
            raise
        self.asks_all_at_once = False
        schedule.after_try()
        if check_at_ns != NEVER:
            schedule.check_after_first(check_at_ns)
        self.notifications.refused(both)
        self.plan_next(both)
        return None

    def _time_for_others_ns(self) -> int:
        """How long the other nodes may take after the first one was asked: what is left until the deadline,
        and the time limit of a node beyond it.
        """
        timeout_ns = self.spec.node_timeout_ns
        if self.deadline_ns is None:
            return timeout_ns
        return shortened_ns(timeout_ns, max(0, now_ns() - self.deadline_ns))

    def _note_grant(self) -> None:
        self.queue.note_grant()
        if self.queue.outage is not None:
            self._end_outage()

    # ---- after a try that was not granted ----

    def plan_next(self, votes: Votes | CombinedVotes) -> None:
        """Decide when to try again.

        Raises:
            NodesUnavailable: no quorum has answered for a lease length, and nothing else ends the waiting.
            SetupError: no quorum is possible, and waiting cannot help.
        """
        schedule, listens = self.schedule, self.notifications.listens()
        self.votes = self.queue.last_votes = votes
        now, took_ns = now_ns(), votes.ended_ns - votes.started_ns
        self.unheard_nodes.clear()
        if votes.verdict == REFUSED:
            if self.queue.outage is not None:
                self._end_outage()
            if self.spec.announce is not None:
                command, arguments = self.spec.announce
                self.engine.post(command, self.spec.key, arguments)
            if not votes.yes:
                schedule.after_refusal(now, listens)
                if self.spec.retry_ns and not schedule.counts_tries:
                    schedule.retry_by(now + self.spec.retry_ns)
            elif schedule.after_split(now, took_ns, listens):
                self.notifications.listen_to_all()
            return
        error = unavailable_error(self.engine, votes, self.spec, "cannot acquire")
        if isinstance(error, SetupError):
            raise error
        gives_up_ns = self._note_outage(votes, now)
        if now - took_ns >= gives_up_ns:
            raise error
        schedule.after_fault(now)
        schedule.retry_by(gives_up_ns + int(jitter(_SPREAD_S) * 1e9))

    def _note_outage(self, votes: Votes | CombinedVotes, now: int) -> int:
        """No quorum has answered: log that from time to time, and return when this waiter gives up."""
        queue, key = self.queue, self.spec.key
        outage = queue.outage
        if outage is None:
            outage = queue.outage = outage_of(self.engine.nodes, key, now)
        warns = outage.fault(now - (votes.ended_ns - votes.started_ns), now)
        outcomes = zip(self.engine.nodes, votes.outcomes(), strict=True)
        able = {node.address for node, (vote, _) in outcomes if vote in (YES, NO)}
        known = {node: cause for node, cause in outage.causes.items() if node not in able}
        outage.causes = known | causes(self.engine, votes)  # a request does not wait for all nodes
        if warns:
            faults = [f"{node}: {cause}" for node, cause in outage.causes.items()]
            _log.warning(
                "still waiting for lock %s: its servers have been unavailable for %.0f s (%s)",
                quoted(key),
                (now - outage.since_ns) / 1e9,
                one_line("; ".join(faults) or "they answer too late"),
            )
        if queue.is_first(self.waiter):
            queue.wake_overdue(outage, now)
        return self.waiter.gives_up_ns(outage.since_ns)

    def _end_outage(self) -> None:
        """A quorum has answered again."""
        outage, self.queue.outage = self.queue.outage, None
        if outage is not None and outage.end(now_ns()):
            _log.info("the servers of lock %s are available again", quoted(self.spec.key))

    # ---- the end of the waiting ----

    def end(self) -> bool:
        """The waiting is over. Returns False: the lock stayed taken.

        Raises:
            NodesUnavailable, SetupError: the nodes could not say whether it is taken.
        """
        queue, votes, token = self.queue, self.votes, self.token
        self.waiter.state = State.OVER
        is_owed_reply = token is not None and self.engine.pending(token)
        if not queue.is_first(self.waiter) or (votes is None and not is_owed_reply):
            votes = queue.last_votes
            if votes is None or queue.is_held_here():  # others were before it, and still are
                return False
        if votes is None or votes.verdict != REFUSED:
            raise unavailable_error(self.engine, votes, self.spec, "cannot acquire")
        total, quorum = len(self.engine.nodes), self.spec.quorum
        if len(self.unheard_nodes) > total - quorum:  # that it was taken is not known any more
            what = f"cannot acquire {quoted(self.spec.key)}"
            reached = f"{total - len(self.unheard_nodes)} of {total} nodes are left to ask; it needs {quorum}"
            raise self.spec.errors.NodesUnavailable(f"{what}: {reached}", self.spec.key, self.unheard_nodes)
        return False
