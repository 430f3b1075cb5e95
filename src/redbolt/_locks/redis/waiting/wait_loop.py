"""The wait loop of a contended acquire: the caller joins the queue, and retries once it is first.

Each attempt runs the Redlock algorithm (https://redis.io/docs/latest/develop/use/patterns/distributed-locks/)
on one node or on all nodes in parallel. An attempt is made as soon as the key may be free on a quorum of
nodes (`redbolt._locks.redis.waiting.key_watch`), bounded by an earliest and a latest time. A waiter that is
queued behind other processes (`_locks.redis.waiting.server_queue`) makes only a final attempt, just before
its deadline.

If that queue is unavailable, a waiter backs off in a crowd (`redbolt._locks.redis.waiting.crowds`).

Rules:

1. Only the first waiter of a process contacts the servers.
2. The state is derived in each iteration rather than stored, because other callers, notifications and the
   passage of time all change it.
3. In any state, the wait succeeds if a holder in this process hands the lock off, and fails if the waiter is
   dismissed. It also fails at the deadline or the retry limit, except that a hand-off in progress gets one
   more node timeout, and a first waiter with ``_must_attempt`` gets one more attempt.
4. However the wait ends, `leave_queues` runs. A holder's ticket may stay queued until the release.

States, of which the first that matches applies. From "reserved" on, the waiter is first in its process:

    state       condition                          method               next
    ----------  ---------------------------------  -------------------  ------------------------------------
    receiving   not first, and a hand-off to this  _await_hand_off      acquired; another state if the
                waiter is in progress                                   hand-off fails
    following   not first in this process          _step_behind_others  receiving; a state below once first
    reserved    the server has reserved the key    _attempt             acquired; joining if refused
                for the ticket
    expecting   this process holds the lock, and   _expect_hand_off     acquired; a state below after
                may hand it off soon                                    `HAND_OFF_WAIT_NS`
    yielding    this process lets other processes  _request_lock        a state below, at
                go first                                                ``Queue.yields_until_ns``
    joining     a contended lock needs a ticket,   _join_or_refresh     by `TicketState`: reserved, queued,
                or the ticket needs a refresh                           attempting or watching
    queued      other processes are ahead of the   _attempt_or_listen   by `TicketState` if notified; else
                ticket                                                  joining, or the final attempt
    attempting  an attempt is due                  _attempt             acquired; else joining or watching
    watching    otherwise                          _attempt_or_listen   attempting or joining

The time fields are readings of `now_ns`. A due time of 0 means at once, and `NEVER` means not scheduled:

    field                 meaning
    --------------------  ----------------------------------------------------------------------------------
    _deadline_ns          when the wait times out
    _final_attempt_ns     when the final attempt starts, so that it can finish before the deadline; equal to
                          the deadline once that attempt has begun
    _earliest_attempt_ns  until then, a change of the key triggers no attempt
    _latest_attempt_ns    when to make an attempt even if no change of the key is reported
    _backoff_end_ns       when the `Retry` backoff ends; earlier attempts do not count towards the retry limit
    _earliest_join_ns     until then, a waiter without a ticket stays out of the server-side queue
    _crowd_backoff_ns     the end of the backoff in a crowd without that queue; 0 until it is chosen
    _postponed_since_ns   since when an unanswered request with the same token has delayed attempts, or 0
    _key_check_ns         when `_warn_of_foreign_key` next runs
    _holder_check_ns      when `_check_long_wait` next runs; only for a wait without a deadline or retry limit

So a watching waiter makes its next attempt at:

    min(max(KeyWatch.earliest_free_ns(), _earliest_attempt_ns), _latest_attempt_ns, _final_attempt_ns)
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.long_waits import FIRST_CHECK_NS, LongWaitMonitor
from redbolt._base.retry import Retry, jitter
from redbolt._locks.redis.lease.lease import GrantRecord
from redbolt._locks.redis.waiting.crowds import RaceCounter, crowd_of
from redbolt._locks.redis.waiting.key_watch import KeyWatch, exponential_backoff_ns
from redbolt._locks.redis.waiting.lock_registry import MIN_STREAK_ACQUISITIONS, MIN_STREAK_NS
from redbolt._locks.redis.waiting.outage import sanitize_for_log
from redbolt._locks.redis.waiting.queue import HAND_OFF_WAIT_NS, Queue, WaitMethod
from redbolt._locks.redis.waiting.server_queue import (
    NEXT,
    Ticket,
    TicketState,
    TicketTemplate,
    is_queue_refusal,
)
from redbolt._locks.redis.waiting.split_vote import retry_split_vote
from redbolt._locks.redis.waiting.waiter import PipelinedCommands, Waiter
from redbolt._redis.engine import Votes
from redbolt._redis.engine.contract import MESSAGE
from redbolt._redis.engine.drivers import (
    MAX_WAIT_SLICE_NS,
    Attempt,
    AttemptArguments,
    LockSpec,
    Operation,
    Sender,
    Wait,
)
from redbolt._redis.engine.listener import Listener
from redbolt._redis.engine.outcomes import causes, describe_foreign_key, unavailable_error
from redbolt._redis.protocol.quorum import GRANTED, NO, REFUSED, YES
from redbolt._redis.protocol.timeouts import max_timeout_ns
from redbolt.errors import SetupError, quoted

if TYPE_CHECKING:
    from redbolt._locks.redis.operations.lock_protocols import RedisLock

__all__ = [
    "JOIN_CUTOFF_NS",
    "GrantCallback",
    "QueueEntries",
    "TokenInDoubtError",
    "WaitLoop",
    "WaitOptions",
    "leave_queues",
]

type GrantCallback = Callable[[Votes | GrantRecord], None]

_log = logging.getLogger("redbolt")
_MS: Final = 1_000_000
_SECOND: Final = 1000 * _MS
# The backoff after a refused attempt. Waits shorter than this sleep instead of listening for notifications.
_MIN_BACKOFF_NS: Final = 2 * _MS
# After this many consecutive split votes, assume that a holder has the key on some nodes, and stop treating
# the split as a race between waiters.
_MAX_SPLIT_VOTES: Final = 3
_MAX_JITTER_NS: Final = 100 * _MS  # maximum jitter for the waiters' final attempts in an outage
# If undoing an attempt takes longer than this while the servers are reachable, assume that the
# connection was lost.
_UNDO_TIMEOUT_NS: Final = 250 * _MS
_CROWD_POLL_NS: Final = 100 * _MS  # the polling interval during the backoff in a crowd; redis-py's default
_FRONT_STATES: Final = TicketState.FIRST, TicketState.WATCH

JOIN_CUTOFF_NS: Final = 2 * _MIN_BACKOFF_NS
"""How long before its deadline a waiter stops relying on the server-side queue."""


class TokenInDoubtError(Exception):
    """Raised when the delayed undo of an earlier attempt could still delete the waiter's token. The
    caller restarts with a new token.

    Attributes:
        tries: the number of acquire attempts made so far.
    """

    def __init__(self, tries: int) -> None:
        self.tries = tries


class QueueEntries(NamedTuple):
    """The queue entries that `_locks.redis.operations.contended_fast_path` created, for a `WaitLoop` to take
    over.

    Attributes:
        waiter: the caller's entry in the in-process queue.
        ticket, listener: None unless the waiter has requested to join the server-side queue.
        failed_votes: the votes of the waiter's last request (a join or an attempt), if it failed.
    """

    waiter: Waiter
    ticket: Ticket | None
    listener: Listener | None
    failed_votes: Votes | None


def leave_queues(
    engine: Sender, queue: Queue, waiter: Waiter, ticket: Ticket | None, listener: Listener | None
) -> None:
    """Remove a waiter from the in-process and server-side queues. If the waiter did not acquire the lock, the
    next waiter inherits its server-side position. Idempotent.
    """
    if ticket is not None and queue.ticket is not ticket:
        if not waiter.accepted and not waiter.has_left and len(queue.waiters) > 1:
            queue.save_arrival(ticket.arrival)
        ticket.quit(engine)

    queue.leave(waiter)
    if queue.loop_monitors.by_sender:
        queue.loop_monitors.leave(queue, waiter, engine)
    if listener is not None:
        listener.close()


class WaitOptions(NamedTuple):
    """The options that say how, and for how long, an acquire waits.

    Attributes:
        retry: the number of attempts, and the backoff to use if no server reports key changes.
        on_grant: a callback that runs as soon as the lock is acquired. It receives the votes of the
            successful attempt, or the grant that was handed to the caller.
        started_ns: when the acquire began.
        deadline_ns: when the waiting ends; None for never.
        token: the caller's own token, or None to generate a token for each attempt.
        waiting: the required waiting method, or None for the best method that the servers support.
        lock: the lock object, which is used to look up holders in this process during a long wait.
        check_deadlock: the deadlock check for a wait without a timeout or retry limit; see
            `redbolt._locks.holders.deadlocks.DeadlockCheck.poll`.
        can_change_token: whether the caller can begin again with another token; see `TokenInDoubtError`.
    """

    retry: Retry
    on_grant: GrantCallback
    started_ns: int
    deadline_ns: int | None
    token: bytes | None = None
    waiting: str | None = None
    lock: RedisLock | None = None
    check_deadlock: Callable[[int], int] | None = None
    can_change_token: bool = False


class WaitLoop:
    """The wait loop of one acquire whose first attempt failed or was skipped.

    The module's docstring lists its states and time fields.

    Args:
        engine: sends the commands.
        queue: the waiters of this process.
        waiter: the caller's entry in the queue, with the lock that it wants.
        options: how and for how long the caller waits.
    """

    _long_wait: LongWaitMonitor | None = None
    _holder_check_ns = NEVER
    _crowd_backoff_ns = 0
    _races: RaceCounter | None = None

    def __init__(self, engine: Sender, queue: Queue, waiter: Waiter, options: WaitOptions) -> None:
        self._engine = engine
        self._queue = queue
        self._waiter = waiter
        self._spec = waiter.spec
        self._retry = options.retry
        self._on_grant = options.on_grant
        self._token = options.token
        self._forced_method = options.waiting
        self._check_deadlock = options.check_deadlock
        self._can_change_token = options.can_change_token

        started_ns = options.started_ns
        self._deadline_ns = NEVER if options.deadline_ns is None else options.deadline_ns
        self._final_attempt_ns = self._deadline_ns - _MIN_BACKOFF_NS
        self._key_check_ns = started_ns + _SECOND
        self._releases = queue.releases

        self._votes: Votes | None = None
        self._watch: KeyWatch | None = None
        self._ticket: Ticket | None = None
        # True if the waiter must make an attempt before giving up. It has let other waiters go first, so it
        # does not know whether the lock is held.
        self._must_attempt = False
        # The number of consecutive attempts that ended in a server failure or a split vote.
        self._failures = 0
        self._tries = 0

        self._earliest_join_ns = 0
        self._earliest_attempt_ns = 0
        self._latest_attempt_ns = 0
        self._backoff_end_ns = 0
        self._postponed_since_ns = 0

        if options.deadline_ns is None and options.retry.count is None:
            waiter.unbounded_since_ns = started_ns
            self._lock = options.lock
            self._holder_check_ns = started_ns + FIRST_CHECK_NS
        if (half_ns := (started_ns + self._deadline_ns) // 2) < queue.yields_until_ns:
            # Spend at most half of this waiter's timeout on letting other processes go first.
            queue.shorten_yield(half_ns)

    def wait(self, first_votes: Votes | None = None, entries: QueueEntries | None = None) -> Operation[bool]:
        """Wait for the lock. ``first_votes`` holds the votes of the first attempt, if there was one.
        ``entries`` is given if the waiter has already joined the queues on the fast path.

        Returns:
            True if the lock was acquired, False if it stayed taken or the waiter was dismissed.

        Raises:
            NodesUnavailable: no quorum was reachable when the wait ended or, without a deadline or retry
                limit, for one lease length.
            SetupError: no quorum is possible, or the servers do not support the requested waiting method.
        """
        queue = self._queue
        waiter = self._waiter
        queue.loop_monitors.note_sender(self._engine)
        try:
            self._begin(first_votes, entries)
            while True:
                # A different generation means that a signal handler forked, and this is the child process.
                if waiter.generation != process.generation:
                    self._join_after_fork()
                if waiter.handed_leases and waiter.claim_lease():
                    self._on_grant(waiter.handed_leases[0]._as_grant())
                    waiter.accepted = True
                    return True
                if waiter.dismissed:
                    return False

                now = now_ns()
                step = (
                    self._step_as_first_waiter(now)
                    if queue.note_if_first(waiter, now)
                    else self._step_behind_others(now)
                )
                if step is None:
                    return (yield from self._retry_split_vote()) or self._give_up()
                if isinstance(step, Wait):
                    until_ns = self._run_checks(now)
                    yield step._replace(until_ns=until_ns) if until_ns < step.until_ns else step
                elif (yield from step):
                    return True
        finally:
            try:
                self._leave()
            except BaseException:  # the cleanup itself can be interrupted
                self._leave()
                raise

    def _begin(self, first_votes: Votes | None, entries: QueueEntries | None) -> None:
        """Join the in-process queue or take over the fast path's entries, and plan the next step."""
        if entries is None:
            self._queue.waiters.append(self._waiter)
        elif entries.ticket is not None:
            self._adopt_ticket(entries.ticket, entries.listener, entries.failed_votes)
        if first_votes is not None:
            self._plan_after_first_attempt(first_votes)

    def _adopt_ticket(self, ticket: Ticket, listener: Listener | None, failed_votes: Votes | None) -> None:
        """Take over the server-side queue entry and the listener that the fast path created."""
        self._ticket = ticket
        watch = self._watch = KeyWatch(self._engine, self._queue, self._waiter, self._forced_method, True)
        watch.listener = listener
        # In a forked child, ignore the events received so far, because they belong to the parent.
        if self._waiter.generation != process.generation:
            return

        if failed_votes is None:
            self._follow_status(ticket, now_ns())
        elif ticket.arrival:
            self._plan_after_first_attempt(failed_votes)
        else:
            self._note_failed_join(ticket, watch, failed_votes, had_entry=False)
        if ticket.state is TicketState.FREE:
            # The lock is free, so try to acquire it before rejoining the server-side queue.
            self._queue.clear_contention()

    def _join_after_fork(self) -> None:
        """Rejoin the queue in a forked child. The ticket belongs to the parent."""
        self._ticket = None
        self._waiter.reset_after_fork()
        self._queue.loop_monitors.note_sender(self._engine)
        self._queue.waiters.append(self._waiter)

    def _leave(self) -> None:
        listener = None if self._watch is None else self._watch.listener
        leave_queues(self._engine, self._queue, self._waiter, self._ticket, listener)

    def _run_checks(self, now: int) -> int:
        """Check for stopped event loops and deadlocks. Return the time by which the waiter must wake up."""
        queue = self._queue
        until_ns = queue.loop_monitors.check(queue, self._waiter, self._engine, now)
        if queue.known_first is self._waiter:
            if now >= self._holder_check_ns:
                self._holder_check_ns = self._check_long_wait(now)
            until_ns = min(until_ns, self._holder_check_ns)
        if self._check_deadlock is not None:
            until_ns = min(until_ns, self._check_deadlock(now))

        is_thread = self._engine is queue.engine
        return min(until_ns, now + MAX_WAIT_SLICE_NS) if is_thread else until_ns

    def _check_long_wait(self, now: int) -> int:
        """Warn if the wait is stuck behind a holder in this process. Return the time of the next check."""
        lock = self._lock
        if lock is None:
            return NEVER

        key = self._spec.key
        layout = lock._lock_layout
        holders: Sequence[Hashable]
        # The registry lists only exclusive locks, so look up readers and semaphore holders in the engine.
        if layout.is_shared or layout.is_read_write:
            holders = lock._lock_engine.renewed_tokens(key)
        else:
            leases = lock._lock_profile.registry.leases_of(key)
            holders = [(lease.value, lease.acquired_ns) for lease in leases if lease.held]

        self._long_wait = self._long_wait or LongWaitMonitor(quoted(key), getattr(lock, "permits", 1))
        return self._long_wait.check(holders, now)

    def _retry_split_vote(self) -> Operation[bool]:
        """Retry the last attempt if its vote was split. Return whether a retry acquired the lock."""

        def retry(spec: LockSpec) -> Operation[Votes | None]:
            self._spec = spec
            yield from self._attempt(now_ns())
            return self._votes

        if self._votes is None or not self._queue.is_first(self._waiter):
            return False
        return (yield from retry_split_vote(self._engine, self._spec, self._votes, retry, self._token))

    def _give_up(self) -> bool:
        """End an unsuccessful wait, and return False.

        Raises:
            NodesUnavailable, SetupError: the nodes could not report whether the lock is held.
        """
        queue = self._queue
        votes = self._votes
        token = self._token
        is_reply_pending = token is not None and self._engine.pending(token)
        if not queue.is_first(self._waiter) or (votes is None and not is_reply_pending):
            votes = queue.last_votes
            if votes is None or queue.is_held_in_process():  # other callers are still ahead of this waiter
                return False

        if votes is None or votes.verdict != REFUSED:
            raise unavailable_error(self._engine, votes, self._spec, "cannot acquire")
        return False

    # ---- choosing the next step; None ends the wait ----

    def _step_behind_others(self, now: int) -> Wait | None:
        """Return the next wait for a waiter that is not first. Only the first waiter contacts the servers."""
        queue = self._queue
        waiter = self._waiter
        if waiter.reserved:
            return self._await_hand_off(now)

        until_ns = self._deadline_ns
        if now >= until_ns:
            return None

        outage = queue.outage
        if outage is not None and outage.last_attempt_ns >= waiter.outage_deadline_ns(outage.since_ns):
            raise unavailable_error(self._engine, queue.last_votes, self._spec, "cannot acquire")

        # Each backoff interval counts as an attempt, since the first waiter tries on behalf of all.
        if self._retry.count is not None:
            if now >= self._backoff_end_ns:
                if self._backoff_end_ns != 0:
                    self._tries += 1
                self._latest_attempt_ns = self._backoff_end_ns = now + self._backoff_ns()
            if self._tries >= self._retry.count:
                return None
            until_ns = min(until_ns, self._backoff_end_ns)
        return Wait(waiter.wake_event, min(until_ns, queue.check_for_stall(waiter, now)))

    def _await_hand_off(self, now: int) -> Wait | None:
        """Wait for a holder that is handing the lock to this waiter. The outcome is known within one node
        timeout.
        """
        waiter = self._waiter
        timeout_ns = max_timeout_ns(self._spec.node_timeout_ns)
        waiter.reserved_ns = waiter.reserved_ns or now
        # If the hand-off has not finished by this time, assume that the holder's event loop has stopped.
        stalled_ns = waiter.reserved_ns + 2 * timeout_ns + _SECOND
        if now >= stalled_ns:
            waiter.dismiss()

        until_ns = self._deadline_ns + timeout_ns
        return None if now >= until_ns else Wait(waiter.wake_event, min(until_ns, stalled_ns))

    def _step_as_first_waiter(self, now: int) -> Wait | Operation[bool] | None:
        """Choose the first waiter's next step: a wait, or an operation that returns whether it got the
        lock.
        """
        queue = self._queue
        if self._has_reached_limit(now):
            return self._attempt(now) if self._must_attempt else None

        watch = self._watch or self._start_watch()
        if watch.listener is not None:
            self._handle_events(watch, now)
        if self._ticket is not None and watch.method is not WaitMethod.QUEUE:
            self._wait_without_ticket(self._ticket, now)

        if self._ticket is not None and self._ticket.state is TicketState.RESERVED:
            return self._attempt(now)

        if self._releases != queue.releases:  # this process released the lock, so the retry schedule is stale
            self._releases = queue.releases
            self._votes = None
            self._earliest_attempt_ns = self._latest_attempt_ns = 0

        is_held_in_process = self._may_get_hand_off(now)
        if is_held_in_process and (step := self._expect_hand_off(now)):
            return step
        return self._request_lock(watch, is_held_in_process, now)

    def _has_reached_limit(self, now: int) -> bool:
        """Return whether the deadline has passed, or all permitted attempts have been made."""
        count = self._retry.count
        return now >= self._deadline_ns or (count is not None and self._tries >= count)

    def _may_get_hand_off(self, now: int) -> bool:
        """Return whether this process has just handed the lock off, or has a holder or a transaction in
        flight while the waiter has no ticket.
        """
        if now < self._queue.handed_off_ns + HAND_OFF_WAIT_NS:
            return True
        return self._ticket is None and self._queue.has_holder()

    def _start_watch(self) -> KeyWatch:
        may_join = self._retry.count is None
        self._watch = KeyWatch(self._engine, self._queue, self._waiter, self._forced_method, may_join)
        return self._watch

    def _request_lock(self, watch: KeyWatch, is_held_in_process: bool, now: int) -> Wait | Operation[bool]:
        """Request the lock from the servers when no hand-off is expected. Use the server-side queue if other
        processes contend for the lock.
        """
        queue = self._queue
        if now < (until_ns := min(queue.yields_until_ns, self._final_attempt_ns)):
            self._must_attempt = True
            return Wait(self._waiter.wake_event, until_ns)

        ticket = self._ticket
        if watch.method is WaitMethod.QUEUE and now < self._final_attempt_ns - _MIN_BACKOFF_NS:
            is_contended = queue.hot_until_ns if self._votes is None else self._votes.verdict == REFUSED
            may_join = now >= self._earliest_join_ns and not is_held_in_process and queue.outage is None
            if ticket is None and may_join and is_contended:
                template = TicketTemplate(queue, self._spec)
                ticket = self._ticket = Ticket(self._engine, queue, template, self._waiter.new_token)
            # Refresh the queue entry even if another caller has seen an outage. A waiter that is queued
            # behind other processes makes no acquire attempts, so it has no other way to detect a recovery.
            if ticket is not None and now >= ticket.refresh_ns:
                return self._join_or_refresh(ticket, watch, now)
        return self._attempt_or_listen(ticket, watch, now)

    def _expect_hand_off(self, now: int) -> Wait | None:
        """Wait a moment for the holder in this process to hand the lock off."""
        backoff_end_ns = NEVER if self._retry.count is None else self._backoff_end_ns or NEVER
        hand_off_due_ns = max(self._queue.handed_off_ns, self._waiter.first_since_ns) + HAND_OFF_WAIT_NS
        if now < (until_ns := min(hand_off_due_ns, backoff_end_ns, self._final_attempt_ns)):
            return Wait(self._waiter.wake_event, until_ns)
        if not self._latest_attempt_ns:
            # This process holds the lock, so an immediate attempt would be refused. Schedule a later attempt
            # instead.
            self._latest_attempt_ns = self._next_poll_ns(now, True)
        return None

    def _attempt_or_listen(self, ticket: Ticket | None, watch: KeyWatch, now: int) -> Wait | Operation[bool]:
        """Make an attempt if the key may be free and the attempt is due. Otherwise wait until then."""
        queue = self._queue
        waiter = self._waiter
        attempt_ns = self._final_attempt_ns
        if ticket is None or ticket.state is not TicketState.BEHIND:
            attempt_ns = min(
                max(watch.earliest_free_ns(), self._earliest_attempt_ns), self._latest_attempt_ns, attempt_ns
            )
        # Another attempt would not finish before the deadline.
        if self._final_attempt_ns >= self._deadline_ns:
            return Wait(waiter.wake_event, self._deadline_ns)
        if now >= attempt_ns:
            return self._attempt(now)
        if now >= self._key_check_ns and queue.outage is None:
            return self._warn_of_foreign_key(now)

        # A listener's timeout is too coarse for short waits.
        is_soon = attempt_ns <= max(now + _MIN_BACKOFF_NS, self._earliest_attempt_ns)
        if watch.method is WaitMethod.POLLING or is_soon:
            return Wait(waiter.wake_event, attempt_ns)
        for due_ns in (self._key_check_ns, self._earliest_join_ns if ticket is None else ticket.refresh_ns):
            attempt_ns = min(attempt_ns, due_ns + _MS if due_ns > now else NEVER)
        return watch.listen(ticket, now, attempt_ns - _MS)

    def _handle_events(self, watch: KeyWatch, now: int) -> None:
        """Process the events that the listener has received from the servers."""
        while watch.listener is not None and watch.listener.events:
            event, index, _, value = watch.listener.events.pop(0)
            if event != MESSAGE:
                watch.handle_event(self._ticket, event, index, value, now)
            elif self._ticket is not None and len(parts := value.split(b" ")) > 2 and parts[1] != NEXT:
                state = self._ticket.apply_status(self._queue, parts[1], parts[2], now)
                self._must_attempt = state is TicketState.FIRST
                if state in _FRONT_STATES:
                    self._plan_at_front(self._ticket, now)

    def _warn_of_foreign_key(self, now: int) -> Operation[bool]:
        """Log a warning, at most once a minute, if the key was not written by a lock of this kind."""
        queue = self._queue
        self._key_check_ns = now + 60 * _SECOND
        if not queue.claim_key_check(now, self._key_check_ns):
            return False

        if key_problem := (yield from describe_foreign_key(self._engine, self._spec, not queue.is_shared)):
            _log.warning("waiting for lock %s, but %s", quoted(self._spec.key), sanitize_for_log(key_problem))
        return False

    # ---- the queue on the server ----

    def _join_or_refresh(self, ticket: Ticket, watch: KeyWatch, now: int) -> Operation[bool]:
        """Join the queue or refresh the entry, then wait for a notification if other tickets are ahead."""
        dispatcher = watch.open(ticket).dispatcher
        has_permissions = dispatcher.is_subscribed(ticket.node)
        is_lock_held = self._votes is not None
        had_entry = ticket.may_have_entry
        step = ticket.join(self._engine, dispatcher.notification_channel, has_permissions, is_lock_held, now)
        yield step
        if not ticket.apply_reply(self._queue, step.votes):
            self._note_failed_join(ticket, watch, step.votes, had_entry)
            return False

        now = step.votes.ended_ns
        self._follow_status(ticket, now)
        if ticket.state is TicketState.BEHIND:
            yield watch.listen(ticket, now, min(ticket.refresh_ns, self._final_attempt_ns - _MS))
            now = now_ns()
            self._handle_events(watch, now)

        may_attempt = ticket.state in (TicketState.RESERVED, TicketState.FREE)
        is_still_waiting = not (self._waiter.handed_leases or self._waiter.dismissed)
        return may_attempt and is_still_waiting and (yield from self._attempt(now))

    def _note_failed_join(self, ticket: Ticket, watch: KeyWatch, votes: Votes, had_entry: bool) -> None:
        """Continue without the server-side queue, because the join did not return a queue status."""
        self._must_attempt = self._votes is None
        # The engine undoes only the failed request, so an entry from an earlier join may still exist.
        ticket.note_failed_join(had_entry or votes.verdict == GRANTED)
        self._wait_without_ticket(ticket, votes.ended_ns)

        _, reply = votes.outcomes()[ticket.node]
        if is_queue_refusal(reply):
            watch.fall_back(ticket.node, reply.removeprefix("NOQUEUE "))

    def _follow_status(self, ticket: Ticket, now: int) -> None:
        """Plan the next step from the ticket's latest queue status."""
        self._must_attempt = ticket.state is TicketState.FIRST
        if ticket.state in _FRONT_STATES:
            self._plan_at_front(ticket, now)
        elif ticket.state is TicketState.FREE:
            self._ticket = None

    def _plan_at_front(self, ticket: Ticket, now: int) -> None:
        """Plan the next attempt of a ticket that has no other process ahead of it."""
        if ticket.state is TicketState.FIRST:
            self._earliest_attempt_ns = self._latest_attempt_ns = ticket.attempt_ns
        elif ticket.was_behind:
            self._latest_attempt_ns = self._next_poll_ns(now, True)

    def _wait_without_ticket(self, ticket: Ticket, now: int) -> None:
        """Leave the server-side queue, and stay out of it for one second. The process keeps its position when
        it rejoins.
        """
        ticket.quit(self._engine)
        self._queue.save_arrival(ticket.arrival)
        self._ticket = None
        self._earliest_join_ns = now + _SECOND
        self._queue.clear_contention()
        self._latest_attempt_ns = 0

    # ---- attempts ----

    def _attempt(self, now: int) -> Operation[bool]:
        """Try to acquire the lock, or exchange a reservation for a full lease. Return True on success."""
        engine = self._engine
        queue = self._queue
        ticket = self._ticket
        spec = queue.spec_for_attempt(self._spec) if queue.attempt_registers_waiter else self._spec
        state = None if ticket is None else ticket.state

        self._must_attempt = False
        if now >= self._final_attempt_ns:
            self._final_attempt_ns = self._deadline_ns
        if self._token is not None and engine.pending(self._token):
            self._postpone_attempt(now)
            return False

        self._postponed_since_ns = 0
        token = self._token or self._waiter.new_token()
        arguments = self._prepare_attempt(spec, token, state)

        # Pipeline a transaction's reads only if it is this waiter's turn. Other attempts are often refused,
        # which would waste the reads.
        pipelined = self._waiter.pipelined if state in (TicketState.RESERVED, TicketState.FIRST) else None
        votes = self._new_votes(spec, pipelined)
        is_counted = self._count_attempt(now)

        try:
            if (yield Attempt(votes, arguments)):
                if pipelined is not None:
                    pipelined.receive(token, votes)
                self._accept_grant(votes, ticket)
                self._votes = votes
                return True
        except BaseException:
            if votes.verdict == GRANTED:
                spec.undo(engine, votes.token, votes.maybe_written)
            raise

        if ticket is not None and state is TicketState.FIRST:
            ticket.note_refusal()
        self._plan_next_attempt(votes, is_counted)
        return False

    def _prepare_attempt(self, spec: LockSpec, token: bytes, state: TicketState | None) -> AttemptArguments:
        """Return the arguments of a plain attempt, or of the exchange of a reservation."""
        ticket = self._ticket
        if ticket is None or state is not TicketState.RESERVED:
            return spec.key, token, spec, spec.extra

        arguments = ticket.exchange(token)
        # Plan to rejoin the queue, in case the reservation has expired and this attempt fails.
        ticket.rejoin()
        return arguments

    def _new_votes(self, spec: LockSpec, pipelined: PipelinedCommands | None) -> Votes:
        if pipelined is None:
            return spec.votes(self._engine)
        return spec.votes(self._engine, pipelined.commands, pipelined.count)

    def _count_attempt(self, now: int) -> bool:
        """Count an attempt. Return whether it also counts towards the retry limit."""
        is_counted = now >= self._backoff_end_ns or self._retry.count is None
        if is_counted:
            self._tries += 1
        self._queue.tries += 1
        return is_counted

    def _postpone_attempt(self, now: int) -> None:
        """Delay the attempt by a moment, because an earlier request with the caller's own token is
        unanswered.

        Raises:
            TokenInDoubtError: the request stays unanswered, and the caller can switch to another token.
        """
        self._postponed_since_ns = self._postponed_since_ns or now
        is_undo_overdue = (
            self._postponed_since_ns + _UNDO_TIMEOUT_NS <= now < self._final_attempt_ns - _MIN_BACKOFF_NS
        )
        if is_undo_overdue and self._can_change_token and not self._engine.unavailable():
            raise TokenInDoubtError(self._tries)

        backoff_ns = min(max(_MS, (now - self._postponed_since_ns) // 8), _MAX_JITTER_NS)
        self._earliest_attempt_ns = self._latest_attempt_ns = now + backoff_ns
        # Also delay joining the queue. A join returns immediately while the lock is free, so the loop would
        # spin.
        self._earliest_join_ns = max(self._earliest_join_ns, self._latest_attempt_ns)
        if self._ticket is not None:
            self._ticket.postpone_attempt()

    def _accept_grant(self, votes: Votes, ticket: Ticket | None) -> None:
        """Pass a granted attempt to the caller, and then update the queues."""
        queue = self._queue
        self._on_grant(votes)
        if queue.attempt_registers_waiter:
            queue.note_grant()

        if ticket is not None:
            ticket.hold(self._engine, queue, votes.ended_ns)
        else:
            self._note_grant_without_ticket()
        if queue.outage is not None:
            self._end_outage()

    def _note_grant_without_ticket(self) -> None:
        """Update the process's queue after a grant that bypassed the server's queue."""
        queue = self._queue
        queue.clear_contention()
        queue.save_arrival(b"")
        # This process won a race for the lock, so make it let other processes go first after it releases.
        if self._votes is not None and queue.registry is not None:
            queue.registry.note_streak(self._spec.key, (MIN_STREAK_ACQUISITIONS, 4 * MIN_STREAK_NS, 0))

    # ---- scheduling the next attempt ----

    def _plan_after_first_attempt(self, votes: Votes) -> None:
        """Count the caller's initial attempt, and schedule the next attempt."""
        self._tries = 1
        self._plan_next_attempt(votes, True)
        if self._queue.attempt_registers_waiter and votes.verdict == REFUSED:
            # The initial attempt did not register this waiter on the server, so retry as soon as possible.
            self._latest_attempt_ns = 0

    def _plan_next_attempt(self, votes: Votes, is_counted: bool) -> None:
        """After a failed attempt, set the earliest and latest time of the next attempt.

        Raises:
            NodesUnavailable: no quorum replied for one lease length, and the wait has no other limit.
            SetupError: no quorum is possible, and waiting cannot help.
        """
        now = now_ns()
        watch = self._watch or self._start_watch()
        # After the first failed attempt, schedule the check that the key really contains a lock. Leave time
        # to subscribe to notifications first.
        if self._votes is None:
            self._key_check_ns = now if watch.method is WaitMethod.POLLING else now + 2 * _MIN_BACKOFF_NS
        self._votes = self._queue.last_votes = votes

        took_ns = votes.ended_ns - votes.started_ns
        if self._final_attempt_ns < self._deadline_ns:  # leave enough time for the final attempt to finish
            self._final_attempt_ns = self._deadline_ns - _MS - min(2 * took_ns, 5 * _MS)

        if votes.verdict == REFUSED:
            # A refusal counts as a failure only if the vote was split, that is, if some nodes granted the
            # lock.
            self._failures = self._failures + 1 if votes.yes else 0
            self._plan_after_refusal(watch, took_ns, is_counted, now)
        else:
            self._failures += 1
            self._plan_after_fault(watch, votes, now)

    def _plan_after_refusal(self, watch: KeyWatch, took_ns: int, is_counted: bool, now: int) -> None:
        """Plan the next attempt after a refusal: when the key changes, or soon after a split vote."""
        self._earliest_attempt_ns = now + (
            exponential_backoff_ns(self._failures, took_ns) if self._failures else _MIN_BACKOFF_NS
        )
        if self._queue.outage is not None:
            self._end_outage()
        # Holders of a shared lock run in parallel, and readers and writers register with their attempts. A
        # backoff would leave such locks idle.
        if watch.lacks_queue and not (self._queue.is_shared or self._queue.attempt_registers_waiter):
            self._back_off_in_crowd(watch, now)
        watch.note_refusal(now)

        self._latest_attempt_ns = self._next_poll_ns(now, is_counted)
        if 0 < self._failures <= _MAX_SPLIT_VOTES:
            self._latest_attempt_ns = min(self._latest_attempt_ns, self._earliest_attempt_ns)
        if now + _CROWD_POLL_NS < self._crowd_backoff_ns:
            # The crowd may be gone, and the other waiters of this process depend on this one.
            self._latest_attempt_ns = min(self._latest_attempt_ns, now + _CROWD_POLL_NS)

    def _back_off_in_crowd(self, watch: KeyWatch, now: int) -> None:
        """Count a lost race. If the key is crowded, ignore its changes for a moment, once for each wait."""
        crowd = crowd_of(self._queue.engine, self._spec.key)
        if self._crowd_backoff_ns <= now and watch.earliest_free_ns() <= now:
            self._races = self._races or RaceCounter()
            self._races.note_race(crowd, now)
        if not self._crowd_backoff_ns and now < crowd.until_ns:
            self._crowd_backoff_ns = now + crowd.take_backoff_ns(self._deadline_ns - now)
        self._earliest_attempt_ns = max(self._earliest_attempt_ns, self._crowd_backoff_ns)

    def _plan_after_fault(self, watch: KeyWatch, votes: Votes, now: int) -> None:
        """After failing to reach a quorum, leave the server-side queue and schedule a retry, or give up."""
        self._earliest_attempt_ns = now + exponential_backoff_ns(self._failures)
        error = unavailable_error(self._engine, votes, self._spec, "cannot acquire")
        if isinstance(error, SetupError):
            raise error
        outage_deadline_ns = self._note_outage(votes, now)
        if votes.started_ns >= outage_deadline_ns:
            raise error

        watch.retry_preferred_method(now)
        if self._ticket is not None:
            self._wait_without_ticket(self._ticket, now)

        self._latest_attempt_ns = self._backoff_end_ns = now + self._backoff_ns()
        if self._retry.count is None:
            self._latest_attempt_ns = min(
                self._latest_attempt_ns,
                self._earliest_attempt_ns,
                outage_deadline_ns + int(jitter(_MAX_JITTER_NS)),
            )
        self._earliest_attempt_ns = self._latest_attempt_ns

    def _next_poll_ns(self, now: int, is_counted: bool) -> int:
        """Return the time at which to retry a held lock if no key change is reported."""
        assert self._watch is not None
        if self._retry.count is None and self._watch.method is not WaitMethod.POLLING:
            return now + self._spec.retry_ns if self._spec.retry_ns else NEVER
        if is_counted:
            self._backoff_end_ns = now + self._backoff_ns()
        return self._backoff_end_ns

    def _backoff_ns(self) -> int:
        return int(self._retry.pause(max(1, self._tries)) * 1e9)

    # ---- outages ----

    def _note_outage(self, votes: Votes, now: int) -> int:
        """Record a failure to reach a quorum, with a rate-limited warning. Return the time at which this
        waiter gives up.
        """
        queue = self._queue
        key = self._spec.key
        outage = queue.note_outage(self._engine.nodes, key, now)
        should_warn = outage.note_fault(votes.started_ns, now)

        outcomes = zip(self._engine.nodes, votes.outcomes(), strict=True)
        available = {node.address for node, (vote, _) in outcomes if vote in (YES, NO)}
        earlier_causes = {node: cause for node, cause in outage.causes.items() if node not in available}
        # Keep the errors from earlier attempts too, because a request may finish before all nodes have
        # replied.
        outage.causes = earlier_causes | causes(self._engine, votes)

        if should_warn:
            faults = [f"{node}: {cause}" for node, cause in outage.causes.items()]
            _log.warning(
                "still waiting for lock %s: its servers have been unavailable for %.0f s (%s)",
                quoted(key),
                (now - outage.since_ns) / 1e9,
                sanitize_for_log("; ".join(faults) or "the replies arrive too late"),
            )

        if queue.is_first(self._waiter):
            queue.wake_on_outage_timeout(outage, now)
        return self._waiter.outage_deadline_ns(outage.since_ns)

    def _end_outage(self) -> None:
        """Record that a quorum has answered again, and log the end of the outage."""
        if self._queue.end_outage(now_ns()):
            _log.info("the servers of lock %s are available again", quoted(self._spec.key))
