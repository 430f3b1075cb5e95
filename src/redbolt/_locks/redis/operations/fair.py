"""Waits for a fair lock, whose queue is kept on the server.

Each waiter has its own queue entry. Only the first few waiters of a process or event loop are awake: they
listen for notifications and make attempts. The rest sleep, and the first sleeper refreshes all their entries.
The cost of a grant is therefore independent of the number of waiters.

Entries expire if a process stalls. A sleeper whose entry expired rejoins at the back of both the server-side
and the in-process queue, so that the two queues keep the same order.
"""

from __future__ import annotations

import weakref
from dataclasses import replace
from enum import Enum, auto
from typing import Final

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.retry import Retry
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.wait_loop import TokenInDoubtError, WaitLoop, WaitOptions
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine import Engine, Votes
from redbolt._redis.engine.contract import MAX_KEY, OUTCOME_TEXT
from redbolt._redis.engine.drivers import (
    MAX_WAIT_SLICE_NS,
    Attempt,
    LockSpec,
    Operation,
    Request,
    Sender,
    Wait,
)
from redbolt._redis.protocol.commands import FAIR_REFRESH
from redbolt._redis.protocol.quorum import GRANTED, REFUSED

__all__ = ["wait_in_server_queue"]

_AWAKE_WAITERS: Final = 2  # two waiters stay awake, so the second is already listening when it is next
# The maximum number of queue entries to refresh per request. Lua limits the number of arguments in a call.
_MAX_REFRESH_ENTRIES: Final = 2000
_ARRIVAL_TIMEOUT_NS: Final = 1_000_000_000  # how long a thread may wait for earlier threads to join the queue


class _SleepOutcome(Enum):
    """The outcome of a waiter's sleep."""

    DID_NOT_SLEEP = auto()
    SLEPT = auto()
    LOST_QUEUE_ENTRY = auto()


class _AttemptCounter:
    """Applies the retry limit to a sleeping waiter, by counting each backoff interval as one attempt."""

    def __init__(self, retry: Retry) -> None:
        self._retry = retry
        self.count = 0
        self.backoff_end_ns = NEVER if retry.count is None else 0

    def is_limit_reached(self, now: int) -> bool:
        """Count an elapsed backoff interval as a try. Return whether the retry limit is reached."""
        if now >= self.backoff_end_ns:
            self.count += 1
            self.backoff_end_ns = now + int(self._retry.pause(self.count) * 1e9)
        return self._retry.count is not None and self.count >= self._retry.count


class _FairWaiters:
    """The threads of a process, or the tasks of a loop, that wait for one lock.

    Attributes:
        arriving: threads that are about to join the server-side queue. They join one at a time, because they
            use different connections and the local order must match the server's.
        sleeping: the sleeping waiters, in the same order as on the server.
        tokens: the tokens of the sleepers.
        awake: the waiters that listen for notifications and make attempts.
        max_awake: the maximum number of awake waiters. The limit grows if, after a failure, a sleeping
            waiter is ahead of the awake waiters in the server-side queue.
        refreshed_ns: when the sleepers' entries were last refreshed.
        failed_refresh: the votes of that refresh, if the server did not reply.
        has_lost_entry: whether that refresh found a sleeper's entry missing.
    """

    def __init__(self, engine: Engine) -> None:
        self.arriving = Queue(engine)
        self.sleeping = Queue(engine)
        self.tokens: set[bytes] = set()
        self.awake: set[Waiter] = set()
        self.max_awake = _AWAKE_WAITERS
        self.refreshed_ns = now_ns()
        self.failed_refresh: Votes | None = None
        self.has_lost_entry = False
        self._generation = process.generation

    def wait_for_earlier_arrivals(self, waiter: Waiter, until_ns: int) -> Operation[None]:
        """Wait until earlier threads have joined the server-side queue."""
        self.arriving.waiters.append(waiter)
        until_ns = min(until_ns, now_ns() + _ARRIVAL_TIMEOUT_NS)
        while not self.arriving.is_first(waiter) and now_ns() < until_ns:
            yield Wait(waiter.wake_event, until_ns)

    def sleep(
        self, engine: Sender, waiter: Waiter, token: bytes, tries: _AttemptCounter, options: WaitOptions
    ) -> Operation[_SleepOutcome]:
        """Sleep until the waiter is near the front, the deadline passes, or the retry limit is reached."""
        until_ns = NEVER if options.deadline_ns is None else options.deadline_ns
        outcome = _SleepOutcome.DID_NOT_SLEEP
        checked_ns = self.refreshed_ns
        slice_ns = MAX_WAIT_SLICE_NS if engine is self.sleeping.engine else NEVER
        # The statuses from the latest refresh of the queue entries, such as "first"; see
        # ``fair_refresh.lua``.
        statuses: list[str] = []

        while (now := now_ns()) < until_ns and self._generation == process.generation:
            is_first = self.sleeping.is_first(waiter)
            refresh_ns = self.refreshed_ns + waiter.spec.retry_ns if is_first else NEVER
            may_wake = tries.is_limit_reached(now) or (is_first and len(self.awake) < self.max_awake)

            if is_first and self.has_lost_entry and checked_ns != self.refreshed_ns and now < refresh_ns:
                # A sleeper lost its queue entry. Check whether it was this waiter.
                checked_ns = self.refreshed_ns
                own_statuses = yield from self._refresh(engine, waiter.spec, [token])
                if "lost" in own_statuses:
                    return _SleepOutcome.LOST_QUEUE_ENTRY
                statuses += own_statuses
            elif "first" in statuses:  # a sleeping waiter heads the server-side queue, so wake more waiters
                statuses.clear()
                if len(self.awake) >= self.max_awake:
                    self.max_awake *= 2
            elif now >= refresh_ns and (len(self.tokens) > 1 or not may_wake):
                statuses = yield from self._refresh_all(engine, waiter.spec, until_ns)
            elif may_wake:
                break
            else:
                wake_ns = until_ns if options.check_deadlock is None else options.check_deadlock(now)
                yield Wait(waiter.wake_event, min(wake_ns, refresh_ns, tries.backoff_end_ns, now + slice_ns))
            outcome = _SleepOutcome.SLEPT
        return outcome

    def _refresh_all(self, engine: Sender, spec: LockSpec, until_ns: int) -> Operation[list[str]]:
        """Refresh the queue entries of all sleepers. Return the status words of the replies."""
        tokens = list(self.tokens)
        batch_size = min(_MAX_REFRESH_ENTRIES, MAX_KEY // (max(map(len, tokens)) + 1))
        statuses: list[str] = []
        for start in range(0, len(tokens), batch_size):
            if now_ns() >= until_ns:
                return statuses  # the next sleeping waiter takes over refreshing the queue entries
            statuses += yield from self._refresh(engine, spec, tokens[start : start + batch_size])
            if self.failed_refresh is not None:
                break

        # Set this flag before `refreshed_ns`, because sleeping waiters read the flag when `refreshed_ns`
        # changes.
        self.has_lost_entry = "lost" in statuses
        self.refreshed_ns = now_ns()
        return statuses

    def _refresh(self, engine: Sender, spec: LockSpec, tokens: list[bytes]) -> Operation[list[str]]:
        """Refresh the entries of these tokens. Return the reply's status words; see ``fair_refresh.lua``."""
        votes = engine.votes()
        yield Request(
            votes, FAIR_REFRESH, spec.key, (b"\n".join(tokens), *spec.extra), 1, spec.node_timeout_ns
        )
        self.failed_refresh = None if votes.verdict == GRANTED else votes
        return votes.outcomes()[0][OUTCOME_TEXT].split() if votes.verdict == GRANTED else []

    def leave(self, waiter: Waiter, token: bytes) -> None:
        """Remove a waiter from all queues and sets of the group. Idempotent."""
        self.awake.discard(waiter)
        self.tokens.discard(token)
        for queue in (self.arriving, self.sleeping):
            queue.leave(waiter)
            queue.wake_first()


_groups: weakref.WeakValueDictionary[tuple[weakref.ref[Sender], bytes], _FairWaiters] = (
    weakref.WeakValueDictionary()
)
process.on_fork(_groups.clear)


def wait_in_server_queue(
    lock: RedisLock, engine: Sender, options: WaitOptions, first_votes: Votes | None
) -> Operation[bool]:
    """Wait for a fair lock after the ``first_votes`` attempt failed. If the connection is lost during an
    attempt, undoing that attempt removes the waiter's queue entry, so the waiter rejoins with a new
    token.
    """
    options = options._replace(can_change_token=options.token is None)
    while True:
        try:
            return (yield from _wait_with_one_token(lock, engine, options, first_votes))
        except TokenInDoubtError as error:
            if options.retry.count is not None:
                tries_left = max(1, options.retry.count - error.tries)
                options = options._replace(retry=replace(options.retry, count=tries_left))


def _wait_with_one_token(
    lock: RedisLock, engine: Sender, options: WaitOptions, first_votes: Votes | None
) -> Operation[bool]:
    """Wait for a fair lock, using the same token for every attempt. Each waiter makes its own attempts, and
    has its own channel on which the server announces that the waiter is next.
    """
    token = options.token or lock._lock_layout.new_token()
    spec = lock._lock_spec._replace(
        extra=(b"%d" % lock._lock_layout.fair_entry_ttl_ms,),
        channel=b"%b:%b" % (lock._lock_layout.channel, token),
        is_channel_private=True,
        methods=("channel", "polling"),
    )

    queue = Queue(lock._lock_engine)
    # If no time is left for another attempt, the first attempt determines the result.
    queue.last_votes = first_votes
    member = Waiter(spec, engine, accepts_handoff=False)
    name = weakref.ref(engine), spec.key
    group = _groups.get(name) or _groups.setdefault(name, _FairWaiters(lock._lock_engine))

    retry = options.retry
    until_ns = NEVER if options.deadline_ns is None else options.deadline_ns
    votes: Votes | None = None
    tries = _AttemptCounter(retry)
    acquired = may_have_entry = False
    try:
        # Join the queue, and sleep until this waiter is near the front.
        while True:
            if engine is lock._lock_engine:
                yield from group.wait_for_earlier_arrivals(member, until_ns)
            group.tokens.add(token)
            group.sleeping.waiters.append(member)
            if now_ns() < until_ns:
                may_have_entry = True
                votes = queue.last_votes = spec.votes(engine)
                if (yield Attempt(votes, spec.arguments(token))):
                    options.on_grant(votes)
                    acquired = True
                    return True
            group.arriving.leave(member)

            outcome = yield from group.sleep(engine, member, token, tries, options)
            if outcome is not _SleepOutcome.LOST_QUEUE_ENTRY:
                break
            group.leave(member, token)

        # After sleeping, the last attempt's result is stale. Each elapsed backoff interval counts towards the
        # retry limit.
        if outcome is _SleepOutcome.SLEPT or tries.count > 1:
            votes = None
            queue.last_votes = group.failed_refresh or queue.last_votes
            if retry.count is not None:
                retry = replace(retry, count=max(1, retry.count - tries.count + 1))
                votes = queue.last_votes
        if now_ns() >= until_ns and queue.last_votes is not None and queue.last_votes.verdict == REFUSED:
            return False

        # Stay awake: listen for notifications and make attempts.
        group.awake.add(member)
        group.tokens.discard(token)
        group.sleeping.leave(member)
        waiter = Waiter(spec, engine, accepts_handoff=False)
        wait_loop = WaitLoop(engine, queue, waiter, options._replace(retry=retry, token=token))
        acquired = yield from wait_loop.wait(votes)
        return acquired
    finally:
        try:
            group.leave(member, token)
        except BaseException:  # the cleanup itself can be interrupted
            group.leave(member, token)
            raise
        finally:
            lock._wait_queue.method = queue.method
            if not acquired and (may_have_entry or queue.tries):
                # Delete the token on the server, which also removes the waiter's queue entry.
                spec.undo(engine, token, -1)
