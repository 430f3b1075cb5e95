"""The fast path for a lock that other processes wait for: join their queue, and claim the reservation.

It is the beginning of `redbolt._waiting.turn.Turn`, for the rows "hot Lock" and "hot transaction" of the
meter: a worker wakes with cold caches, so all code that it touches is slow. In any other case a `Turn` goes
on, with the same waiter and the same ticket.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from redbolt._base.clock import NEVER, now_ns
from redbolt._clients.sameness import spellings
from redbolt._engine import Votes
from redbolt._engine.contract import MESSAGE
from redbolt._engine.drivers import Attempt, Operation, Wait
from redbolt._engine.listener import Listener, board_for
from redbolt._operations.acquisition import Acquisition
from redbolt._operations.late_grants import hold_if_valid
from redbolt._operations.leases import label_of
from redbolt._operations.lock_object import RedisLock
from redbolt._redis.quorum import GRANTED
from redbolt._waiting.queue import PATIENCE_NS, Method, Queue
from redbolt._waiting.server_queue import (
    BEHIND,
    FIRST,
    RESERVED,
    Ticket,
    TicketForm,
    refused_engines,
    why_no_queue,
)
from redbolt._waiting.turn import LAST_JOIN_NS, QueuePlace, leave_queues
from redbolt._waiting.waiter import Waiter
from redbolt._waiting.watch import STALE_NS
from redbolt.lease import Lease

__all__ = ["LEAST_WAIT", "GeneralPath", "TicketCache", "take_hot_turn"]

LEAST_WAIT: Final = 0.01
"""With fewer seconds, a caller tries before it looks for a queue on the server."""

GeneralPath: TypeAlias = Callable[[Acquisition, QueuePlace | None], Operation[bool]]
"""Continues an acquire that leaves the fast path. The place is None after a grant that came too late."""


class TicketCache:
    """The parts of a queue ticket that are the same for every acquire of one lock. The queue keeps them.

    Attributes:
        profile: the profile of the locks for which the cache was made.
        form: the ticket's fixed arguments; None if these locks cannot use the fast path.
        new_token: makes tokens with the label of the last caller.
    """

    __slots__ = ("form", "new_token", "profile")

    def __init__(self, lock: RedisLock, queue: Queue) -> None:
        profile = self.profile = lock._lock_profile
        spec = lock._lock_spec
        joins = (
            spec.has_queue and profile.options.local_queue and profile.options.waiting in (None, Method.QUEUE)
        )
        can_use_fast_path = joins and not why_no_queue(queue.engine, spec.key)
        self.form = TicketForm(queue, spec) if can_use_fast_path else None
        self.new_token = partial(lock._lock_steps.new_token, b"")


def take_hot_turn(acquisition: Acquisition, general_path: GeneralPath) -> Operation[bool] | None:
    """The rest of an acquire that has sent nothing yet. None if it cannot use the fast path."""
    lock = acquisition.lock
    lease = acquisition.lease
    queue = lock._lock_steps.queue_of(lease)
    profile = lock._lock_profile
    if queue is None or queue.waiters or queue.outage is not None or profile.has_options:
        return None
    now = now_ns()
    if not queue.yields_until_ns <= now < queue.hot_until_ns or now < queue.handed_off_ns + PATIENCE_NS:
        return None
    if lease.value or lease._caller.may_wait is not None or _may_be_held_here(lock, lease):
        return None

    options = acquisition.options
    retry, blocking, timeout, token = options or (lock.retry, lock.blocking, lock.blocking_timeout, None)
    if not blocking or retry.count is not None or token is not None:
        return None
    started_ns = acquisition.started_ns or now
    until_ns = NEVER if timeout is None else started_ns + int(timeout * 1e9) - LAST_JOIN_NS
    if timeout is not None and (timeout <= LEAST_WAIT or now >= until_ns):
        return None

    if refused_engines and why_no_queue(queue.engine, lease.key):
        return None
    cache = queue.ticket_cache
    if cache is None or cache.profile is not profile:
        cache = queue.ticket_cache = TicketCache(lock, queue)
    if cache.form is None:
        return None
    acquisition.started_ns = started_ns
    return _wait_in_queues(acquisition, general_path, queue, cache, now, until_ns)


def _may_be_held_here(lock: RedisLock, lease: Lease) -> bool:
    """Whether somebody in this process may hold the lock. The caller might wait for itself then."""
    key = lease.key
    if lease._previous is not None or key in lease._table.leases:
        return True
    reentrant = lease._caller.reentrant
    if reentrant and (lock._lock_profile.servers, key, b"") in reentrant:
        return True
    return bool(lease._table.leases_of(key)) if spellings else False


def _wait_in_queues(
    acquisition: Acquisition,
    general_path: GeneralPath,
    queue: Queue,
    cache: TicketCache,
    now: int,
    until_ns: int,
) -> Operation[bool]:
    """Stay in the queue of the process and in that on the server until the caller has the lock or gives
    up.
    """
    lock = acquisition.lock
    engine = acquisition.engine
    lease = acquisition.lease
    form = cache.form
    assert form is not None
    label = lease._label or label_of(lock, lease._caller)
    new_token = cache.new_token
    if new_token.args[0] != label:
        new_token = cache.new_token = partial(lock._lock_steps.new_token, label)
    waiter = Waiter(form.spec, engine, True, acquisition.piggyback, new_token if label else None)
    lock._keep_queue(queue)
    if waiter.engine_ref not in queue.loop_monitors.senders:
        queue.loop_monitors.note_sender(engine)

    ticket = listener = failed = None
    try:
        queue.waiters.append(waiter)
        if queue.note_if_first(waiter, now):
            ticket = Ticket(engine, queue, form, waiter.new_token)
            board = board_for(engine, "queue")
            try:
                listener = board.listener_type(board, waiter.wake_event, ticket.value)
            except BaseException:  # it may be on the board already
                board.listeners.pop(ticket.value, None)
                raise
            waiter.listener = weakref.ref(listener)
            if len(queue.loop_monitors.senders) > 1:
                until_ns = min(until_ns, queue.loop_monitors.check(queue, waiter, engine, now))
            failed = yield from _join_and_try(acquisition, queue, waiter, ticket, listener, until_ns)

        if not lease.value:
            return (yield from general_path(acquisition, QueuePlace(waiter, ticket, listener, failed)))
    finally:
        try:
            leave_queues(engine, queue, waiter, ticket, listener)
        except BaseException:  # an interrupt hits that, too
            leave_queues(engine, queue, waiter, ticket, listener)
            raise

    if lock._lock_steps.is_held(lease):
        return True
    return (yield from general_path(acquisition, None))


def _join_and_try(
    acquisition: Acquisition, queue: Queue, waiter: Waiter, ticket: Ticket, listener: Listener, until_ns: int
) -> Operation[Votes | None]:
    """Join, wait for one message, and try once. Stop at anything else, and wait no longer than ``until_ns``.

    Returns:
        The votes of the request that has failed, if one has. After a grant, the lease has its value.
    """
    engine = acquisition.engine
    now = now_ns()
    heard_ns = listener.board.heard_ns[ticket.node]
    join = ticket.join(engine, listener.board.mailbox, heard_ns != 0, False, now)
    yield join
    if not ticket.hear_reply(queue, join.votes):
        return join.votes

    if ticket.state is BEHIND and heard_ns and now < heard_ns + STALE_NS:
        yield Wait(listener, min(ticket.confirm_ns, until_ns))
        _hear_message(queue, ticket, listener)

    if ticket.state is FIRST and ticket.try_ns < until_ns:
        yield Wait(waiter.wake_event, ticket.try_ns)
        is_its_turn = now_ns() >= ticket.try_ns
    else:
        is_its_turn = ticket.state is RESERVED
    # A hand-off and a fork take the waiter out of the queue.
    is_first = queue.known_first is waiter and waiter in queue.waiters
    if not is_its_turn or listener.events or waiter.dismissed or not is_first:
        return None

    spec = waiter.spec
    piggyback = waiter.piggyback
    token = waiter.new_token()
    arguments = ticket.exchange(token) if ticket.state is RESERVED else spec.arguments(token)
    votes = engine.votes() if piggyback is None else engine.votes(piggyback.commands, piggyback.count)
    queue.tries += 1
    try:
        if (yield Attempt(votes, arguments)):
            if piggyback is not None:
                piggyback.receive(token, votes)
            hold_if_valid(acquisition.lock, acquisition.lease, votes)
            ticket.hold(engine, queue)
            return None
    except BaseException:
        if votes.verdict == GRANTED:
            spec.undo(engine, votes.token, votes.maybe_written)
        raise

    if ticket.state is FIRST:
        ticket.note_refusal()
    return votes


def _hear_message(queue: Queue, ticket: Ticket, listener: Listener) -> None:
    """Tell the ticket the next event of its listener, if that is a message."""
    events = listener.events
    if events and events[0][0] == MESSAGE and len(words := events.pop(0)[3].split(b" ")) > 2:
        is_reserved = words[1] == b"reserved"  # that needs no clock
        ticket.hear(queue, words[1], words[2], 0 if is_reserved else now_ns())
