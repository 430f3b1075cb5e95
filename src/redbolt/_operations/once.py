"""The layout and the acquire of the lock for a job that runs once in each period."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._engine import Votes
from redbolt._engine.drivers import Operation, Request, Sender, Sleep
from redbolt._engine.outcomes import causes, unavailable_error
from redbolt._holders.reports import while_waiting
from redbolt._operations.lock_object import RedisLock
from redbolt._profile.layout import CommandCall, StringLayout, related_key
from redbolt._redis.commands import EXISTS, ONCE_ACQUIRE, ONCE_RELEASE, ONCE_RESTS, SERVER_TIME
from redbolt._redis.quorum import GRANTED, YES
from redbolt._redis.server_errors import is_setup_fault
from redbolt._waiting.split_vote import has_holder
from redbolt.errors import NodesUnavailable, quoted
from redbolt.lease import Lease
from redbolt.node import Node
from redbolt.retry import jitter

__all__ = ["OnceLayout", "Period", "Schedule", "acquire_run", "record_key", "record_run"]

_log = logging.getLogger("redbolt")
_PAUSES: Final = (0.05, 0.1, 0.2)  # seconds at most, before the next try
_OUTAGE_PAUSE: Final = 0.5
_RECORD_PAUSE: Final = 0.2
_LONGEST_RECORD_PAUSE: Final = 2.0


class Period(NamedTuple):
    """How often a job runs, all in milliseconds.

    Attributes:
        every: the period. For a cron schedule, the time until the run after the next one.
        least: for how long it does not run again after a run has begun, even if that has failed.
        early: by how much a run may come before it is due, since neither clocks nor schedulers are exact.
        due: for a cron schedule, the time of the next run since 1970; otherwise 0.
    """

    every: int
    least: int
    early: int
    due: int = 0

    def period_at(self, now_ms: int) -> Period:
        """Return this period, which is the same at all times. So a `Period` is also a `Schedule`."""
        return self

    def warn_if_far(self, name: str | bytes, now_ms: int) -> None:
        """Do nothing, since a plain period has no scheduled times that a call could miss."""


class Schedule(Protocol):
    """The times at which a job runs."""

    def period_at(self, now_ms: int) -> Period:
        """The rules for a run that begins at this time of the servers, in milliseconds since 1970."""

    def warn_if_far(self, name: str | bytes, now_ms: int) -> None:
        """Log a call at this time if it is far from each scheduled time."""


def record_key(key: bytes) -> bytes:
    """The key that remembers the last run of a job."""
    return related_key("redbolt_once", key)


class OnceLayout(StringLayout):
    """A string key with a token, and a second key that remembers the last run.

    Attributes:
        schedule: when the job runs.
        wait_ns: how long an acquire waits for another run to end.
        began_ns: when the run has begun.
        done: whether it has succeeded.
    """

    acquire = ONCE_ACQUIRE
    hand_off = None
    has_related_keys = True
    has_transactions = False
    needs_release_reply = True

    def __init__(self, key: bytes, nodes: tuple[Node, ...], schedule: Schedule, wait_ns: int) -> None:
        self._memory = record_key(key)
        self.schedule = schedule
        self.wait_ns = wait_ns

        # A cron schedule gets its period in the acquire, which reads the servers' time.
        self.set_period(schedule if isinstance(schedule, Period) else Period(0, 0, 0))
        self.is_ready = isinstance(schedule, Period)

        self.began_ns = now_ns()
        self.done = False
        self._all_nodes = (1 << len(nodes)) - 1

    def note_grant(self, lease: Lease, votes: Votes) -> None:
        lease.touch(self._all_nodes)  # they all record the run, even those that were not asked

    def set_period(self, period: Period, time: bytes = b"") -> None:
        """Set the rules of this run, and the time by which all servers judge it instead of their own."""
        self._period = period
        self.extra = (self._memory, b"%d" % max(period.every, period.least), time)

    def release(self, lease: Lease) -> CommandCall:
        every, least, early, due = self._period
        held_ms = (now_ns() - self.began_ns) // 1_000_000
        done = (due or 1) if self.done else 0  # 0 after a failure; for a cron schedule, the next run
        numbers = (every, least, held_ms, early, done)
        return ONCE_RELEASE, (lease.value, self._memory, *(b"%d" % number for number in numbers))


def _choose_run(lock: RedisLock, layout: OnceLayout, engine: Sender, is_first: bool) -> Operation[None]:
    """Find the scheduled time that this call belongs to, by the median of the servers' clocks."""
    votes = engine.votes()
    spec = lock._lock_spec
    yield Request(votes, SERVER_TIME, spec.key, (), spec.quorum, spec.node_timeout_ns)
    if votes.verdict != GRANTED:
        raise unavailable_error(engine, votes, spec, "cannot acquire")

    times = sorted(int(text) for vote, text in votes.outcomes() if vote == YES)
    now_ms = times[(len(times) - 1) // 2]
    if is_first:  # the time that a call has waited is not its scheduler's fault
        layout.schedule.warn_if_far(spec.key, now_ms)
    layout.set_period(layout.schedule.period_at(now_ms), b"%d" % now_ms)


def acquire_run(
    lock: RedisLock, layout: OnceLayout, engine: Sender, acquire: Callable[[], Operation[bool]]
) -> Operation[bool]:
    """Acquire the lock for one run of a job. Wait for another run only as long as the layout says."""
    deadline_ns = now_ns() + layout.wait_ns
    if (yield from _try_despite_outage(lock, layout, engine, acquire, is_first=True)):
        return True
    if not layout.wait_ns:
        return False

    waiting = _wait_for_run(lock, layout, engine, acquire, deadline_ns)
    return (yield from while_waiting(lock, waiting) if events.wait_observers else waiting)


def _wait_for_run(
    lock: RedisLock,
    layout: OnceLayout,
    engine: Sender,
    acquire: Callable[[], Operation[bool]],
    deadline_ns: int,
) -> Operation[bool]:
    """Try again until the lock is acquired, the job needs no run, or the time is up.

    It polls, because the release of a job wakes nobody, and the queues of waiters know nothing of its record.
    """
    retry = lock._acquire_options().retry
    tries = 1
    while now_ns() < deadline_ns and tries != retry.count:
        if (yield from _rests(lock, layout, engine)):
            return False
        yield Sleep(min(now_ns() + int(retry.pause(tries) * 1e9), deadline_ns))

        tries += 1
        layout.began_ns = now_ns()
        if (yield from _try_despite_outage(lock, layout, engine, acquire, is_first=False)):
            return True
    return False


def _try_despite_outage(
    lock: RedisLock,
    layout: OnceLayout,
    engine: Sender,
    acquire: Callable[[], Operation[bool]],
    *,
    is_first: bool,
) -> Operation[bool]:
    """Ask for the run that is due now. Wait up to one lease length for servers that are unavailable."""
    spec = lock._lock_spec
    is_chosen = layout.is_ready
    has_failed = False
    deadline_ns = now_ns() + spec.lease_ms * 1_000_000

    while True:
        try:
            if not is_chosen:
                yield from _choose_run(lock, layout, engine, is_first)
                is_chosen = True
            if spec.quorum > 1 or has_failed:
                return (yield from _contend(lock, layout, engine, acquire))
            return (yield from acquire())
        except NodesUnavailable as error:
            if now_ns() >= deadline_ns:
                raise
            if not has_failed:
                _log.warning("job %s waits for its servers: %s", quoted(spec.key), error)
            has_failed = True
        yield _pause(_OUTAGE_PAUSE)


def _contend(
    lock: RedisLock, layout: OnceLayout, engine: Sender, acquire: Callable[[], Operation[bool]]
) -> Operation[bool]:
    """Try a few times, unless a quorum remembers a run. A refusal may come from a token that is about to be
    undone: its host got only some of the servers, or got no answer in time.
    """
    options = lock._lock_profile.options

    for pause in _PAUSES:
        layout.began_ns = now_ns()
        try:
            if (yield from acquire()):
                return True
        except NodesUnavailable:
            if options.quorum == 1:  # of several servers, it may be a split vote
                raise

        if (yield from _rests(lock, layout, engine)):
            return False
        yield _pause(pause)

    if (yield from acquire()):
        return True
    is_running = options.quorum == 1 or (yield from has_holder(engine, lock._lock_spec, awaits_all=True))
    if not is_running and not (yield from _rests(lock, layout, engine)):
        _log.warning(
            "job %s is skipped, although no quorum of its servers shows another host's run: they disagree, or"
            " that run has just failed",
            quoted(lock._server_key),
        )
    return False


def _rests(lock: RedisLock, layout: OnceLayout, engine: Sender) -> Operation[bool]:
    """Whether a quorum remembers a run that rules out another one now."""
    record = layout.extra[0]
    rules = layout.extra[1:]
    options = lock._lock_profile.options

    votes = engine.votes()
    yield Request(votes, ONCE_RESTS, record, rules, options.quorum, options.node_timeout_ns)
    return votes.verdict == GRANTED


def record_run(lock: RedisLock, engine: Sender, lease: Lease, votes: Votes) -> Operation[Votes]:
    """Repeat the unconfirmed release of a successful run while its lease lasts. Returns the latest votes.

    The engine's own repeats are not enough: they end with the process, which often exits after its job.
    """
    spec = lock._lock_spec
    pause = _RECORD_PAUSE
    while votes.verdict != GRANTED and now_ns() < lease.valid_until_ns:
        refusals = sum(map(is_setup_fault, causes(engine, votes).values()))
        if len(engine.nodes) - refusals < spec.quorum:
            break

        yield Sleep(min(now_ns() + int(pause * 1e9), lease.valid_until_ns))

        # Each failed write would stay queued in the engine, and delay the next one.
        probe = engine.votes()
        yield Request(probe, EXISTS, spec.key, (), spec.quorum, spec.node_timeout_ns)
        if len(engine.nodes) - len(causes(engine, probe)) < spec.quorum:
            continue

        pause = min(2 * pause, _LONGEST_RECORD_PAUSE)
        command, arguments = lock._lock_layout.release(lease)
        votes = engine.votes()
        yield Request(
            votes, command, spec.key, arguments, spec.quorum, spec.node_timeout_ns, lease.maybe_written
        )
    return votes


def _pause(longest: float) -> Sleep:
    """A pause of random length, so that hosts do not try at the same time again."""
    return Sleep(now_ns() + int((0.2 + jitter(0.8)) * longest * 1e9))
