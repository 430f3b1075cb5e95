"""The fast path for a lock that other processes contend for: join the server-side queue, and claim the lock
once the server has reserved it for this waiter.

Threads send pipelined acquires only on this path; see `redbolt._locks.redis.waiting.pipelined_acquire`.

The fast path covers the first steps of `redbolt._locks.redis.waiting.wait_loop.WaitLoop` with less code,
because a worker wakes with cold CPU caches; see the "hot Lock" and "hot transaction" instruction-count
benchmarks. In all other cases a `WaitLoop` takes over, with the same waiter and ticket.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from time import time
from typing import Final

from redbolt._base.clock import NEVER, now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.acquisition import Acquisition
from redbolt._locks.redis.operations.late_grants import hold_if_valid
from redbolt._locks.redis.operations.leases import label_of
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.waiting.key_watch import STALE_NS
from redbolt._locks.redis.waiting.pipelined_acquire import PipelinedAcquire, pipelined_acquire_for
from redbolt._locks.redis.waiting.queue import HAND_OFF_WAIT_NS, Queue, WaitMethod
from redbolt._locks.redis.waiting.server_queue import (
    BEHIND,
    FIRST,
    NEXT,
    RESERVED,
    Ticket,
    TicketTemplate,
    engines_without_queue,
    no_queue_reason,
)
from redbolt._locks.redis.waiting.wait_loop import JOIN_CUTOFF_NS, QueueEntries, leave_queues
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.clients.server_identity import aliases
from redbolt._redis.engine import Votes
from redbolt._redis.engine.contract import EVENT_TYPE, EVENT_VALUE, MESSAGE
from redbolt._redis.engine.drivers import Attempt, Operation, Wait
from redbolt._redis.engine.listener import Listener, dispatcher_for
from redbolt._redis.protocol.quorum import GRANTED, REFUSED
from redbolt._redis.protocol.replicas import STALLED_GRANT_NS

__all__ = ["MIN_QUEUE_WAIT", "GeneralPath", "TicketCache", "acquire_contended"]

MIN_QUEUE_WAIT: Final = 0.01
"""A caller whose timeout is at most this many seconds makes an attempt instead of joining the queue."""

type GeneralPath = Callable[[Acquisition, QueueEntries | None], Operation[bool]]
"""A function that continues an acquire when the fast path cannot finish it. The `QueueEntries` is None if the
lock was granted but expired before the caller could use it.
"""


class TicketCache:
    """Caches the server-side queue arguments that are the same for every acquire of a lock. Stored on the
    lock's `Queue`.

    Attributes:
        profile: the profile of the locks for which the cache was made.
        template: the ticket's fixed arguments; None if these locks cannot use the fast path.
        pipelined_acquire: the state for pipelined acquires; None if these locks cannot use them.
        new_token: makes tokens with the label of the last caller.
    """

    __slots__ = ("new_token", "pipelined_acquire", "profile", "template")

    def __init__(self, lock: RedisLock, queue: Queue) -> None:
        profile = self.profile = lock._lock_profile
        spec = lock._lock_spec
        uses_server_queue = (
            spec.has_queue
            and profile.options.local_queue
            and profile.options.waiting in (None, WaitMethod.QUEUE)
        )
        can_use_fast_path = uses_server_queue and not no_queue_reason(queue.engine, spec.key)
        template = self.template = TicketTemplate(queue, spec) if can_use_fast_path else None
        self.pipelined_acquire = None
        if template is not None and template.is_reservable:
            self.pipelined_acquire = pipelined_acquire_for(
                spec, template.wake_up_keys, has_own_connection=lock._blocks_threads
            )
        self.new_token = partial(lock._lock_steps.new_token, b"")


def acquire_contended(acquisition: Acquisition, general_path: GeneralPath) -> Operation[bool] | None:
    """Return an operation that acquires a contended lock on the fast path, or None if the fast path does not
    apply. The acquire must not have sent anything yet.
    """
    lock = acquisition.lock
    lease = acquisition.lease
    queue = lock._lock_steps.queue_of(lease)
    profile = lock._lock_profile
    if queue is None or queue.waiters or queue.outage is not None or not profile.has_contended_fast_path:
        return None
    now = now_ns()
    if not queue.yields_until_ns <= now < queue.hot_until_ns or now < queue.handed_off_ns + HAND_OFF_WAIT_NS:
        return None
    if lease.value or lease._caller.on_new_waiter is not None or _may_be_held_in_process(lock, lease):
        return None

    options = acquisition.options
    retry, blocking, timeout, token = options or (lock.retry, lock.blocking, lock.blocking_timeout, None)
    if not blocking or retry.count is not None or token is not None:
        return None
    started_ns = acquisition.started_ns or now
    until_ns = NEVER if timeout is None else started_ns + int(timeout * 1e9) - JOIN_CUTOFF_NS
    if timeout is not None and (timeout <= MIN_QUEUE_WAIT or now >= until_ns):
        return None

    if engines_without_queue and no_queue_reason(queue.engine, lease.key):
        return None
    cache = queue.ticket_cache
    if cache is None or cache.profile is not profile:
        cache = queue.ticket_cache = TicketCache(lock, queue)
    if cache.template is None:
        return None
    acquisition.started_ns = started_ns
    return _wait_in_queues(acquisition, general_path, queue, cache, now, until_ns)


def _may_be_held_in_process(lock: RedisLock, lease: Lease) -> bool:
    """Return whether this process may already hold the lock, in which case the caller could wait
    for itself.
    """
    key = lease.key
    if lease._previous is not None or key in lease._table.leases:
        return True
    reentrant = lease._caller.reentrant
    if reentrant and (lock._lock_profile.servers, key, b"") in reentrant:
        return True
    return bool(lease._table.leases_of(key)) if aliases else False


def _wait_in_queues(
    acquisition: Acquisition,
    general_path: GeneralPath,
    queue: Queue,
    cache: TicketCache,
    now: int,
    until_ns: int,
) -> Operation[bool]:
    """Wait in the process's queue and in the server's queue until the caller has the lock or gives up."""
    lock = acquisition.lock
    engine = acquisition.engine
    lease = acquisition.lease
    template = cache.template
    assert template is not None
    label = lease._label or label_of(lock, lease._caller)
    new_token = cache.new_token
    if new_token.args[0] != label:
        new_token = cache.new_token = partial(lock._lock_steps.new_token, label)
    waiter = Waiter(template.spec, engine, True, acquisition.pipelined, new_token if label else None, now)
    lock._keep_queue(queue)
    if waiter.engine_ref not in queue.loop_monitors.senders:
        queue.loop_monitors.note_sender(engine)

    ticket = listener = failed_votes = None
    try:
        queue.waiters.append(waiter)
        if queue.note_if_first(waiter, now):
            ticket = Ticket(engine, queue, template, waiter.new_token)
            dispatcher = dispatcher_for(engine, "queue")
            listener = dispatcher.listener_type(dispatcher, waiter.wake_event, ticket.value)
            dispatcher.listeners[ticket.value] = listener
            waiter.listener = weakref.ref(listener)
            if len(queue.loop_monitors.senders) > 1:
                until_ns = min(until_ns, queue.loop_monitors.check(queue, waiter, engine, now))
            failed_votes = yield from _join_and_attempt(
                acquisition, queue, waiter, ticket, listener, cache.pipelined_acquire, until_ns
            )

        if not lease.value:
            return (
                yield from general_path(acquisition, QueueEntries(waiter, ticket, listener, failed_votes))
            )
    finally:
        try:
            leave_queues(engine, queue, waiter, ticket, listener)
        except BaseException:  # the cleanup itself can be interrupted
            leave_queues(engine, queue, waiter, ticket, listener)
            raise

    has_stalled = ticket is not None and ticket.granted_ns - lease.acquired_ns >= STALLED_GRANT_NS
    if lock._lock_steps.is_held(lease) and not has_stalled:
        return True
    return (yield from general_path(acquisition, None))


def _join_and_attempt(
    acquisition: Acquisition,
    queue: Queue,
    waiter: Waiter,
    ticket: Ticket,
    listener: Listener,
    pipelined_acquire: PipelinedAcquire | None,
    until_ns: int,
) -> Operation[Votes | None]:
    """Join the server's queue, wait for one message, and make one attempt. Return early on any other event,
    and at ``until_ns``.

    Returns:
        The votes of the failed request, or None. A refused pipelined acquire does not count as a failure. On
        success, ``lease.value`` is set.
    """
    engine = acquisition.engine
    now = now_ns()
    replied_ns = listener.dispatcher.replied_ns[ticket.node]
    can_pipeline = pipelined_acquire is not None and pipelined_acquire.is_usable(now, until_ns)
    join = ticket.join(
        engine, listener.dispatcher.notification_channel, replied_ns != 0, False, now, can_pipeline
    )
    yield join
    if not ticket.apply_reply(queue, join.votes):
        return join.votes

    # Build the acquire request before waiting, because any work done while the lock is reserved delays all
    # processes.
    pipelined = waiter.pipelined
    votes = engine.votes() if pipelined is None else engine.votes(pipelined.commands, pipelined.count)
    # A token's label contains the acquire time in whole seconds, so the token is outdated at the next second.
    label_expires = int(time()) + 1.0
    attempt = Attempt(votes, ticket.exchange(waiter.new_token()))

    wake_up_key_number = b""
    if ticket.state is BEHIND and replied_ns and now < replied_ns + STALE_NS:
        yield Wait(listener, min(ticket.refresh_ns, until_ns))
        wake_up_key_number = _read_messages(queue, ticket, listener)
    if not (
        wake_up_key_number
        and pipelined_acquire is not None
        and pipelined_acquire.is_usable(now_ns(), until_ns)
    ):
        pipelined_acquire = None

    if ticket.state is FIRST and ticket.attempt_ns < until_ns:
        yield Wait(waiter.wake_event, ticket.attempt_ns)
        may_attempt = now_ns() >= ticket.attempt_ns
    else:
        may_attempt = pipelined_acquire is not None or ticket.state is RESERVED
    # Check that the waiter is still queued, because a hand-off or a fork may have removed it.
    is_first = queue.known_first is waiter and waiter in queue.waiters
    if not may_attempt or listener.events or waiter.dismissed or not is_first:
        return None

    if pipelined_acquire is not None:
        votes.blocking_command = pipelined_acquire.pop_commands[wake_up_key_number]
        attempt = Attempt(votes, ticket.exchange(waiter.new_token(), pipelined_acquire.exchange_settings))
    elif ticket.state is FIRST:
        attempt = Attempt(votes, waiter.spec.arguments(waiter.new_token()))
    elif time() >= label_expires:
        attempt = Attempt(votes, ticket.exchange(waiter.new_token()))
    return (yield from _send_attempt(acquisition, queue, waiter, ticket, attempt, pipelined_acquire))


def _send_attempt(
    acquisition: Acquisition,
    queue: Queue,
    waiter: Waiter,
    ticket: Ticket,
    attempt: Attempt,
    pipelined_acquire: PipelinedAcquire | None,
) -> Operation[Votes | None]:
    """Send the attempt for `_join_and_attempt`. If ``pipelined_acquire`` is given, the attempt is a pipelined
    acquire.
    """
    engine = acquisition.engine
    votes = attempt.votes
    queue.tries += 1
    try:
        if (yield attempt):
            if waiter.pipelined is not None:
                waiter.pipelined.receive(votes.token, votes)
            hold_if_valid(acquisition.lock, acquisition.lease, votes)
            ticket.hold(engine, queue, votes.ended_ns)
            if pipelined_acquire is not None:
                pipelined_acquire.refusals = 0
            return None
    except BaseException:
        if votes.verdict == GRANTED:
            waiter.spec.undo(engine, votes.token, votes.maybe_written)
        raise

    if pipelined_acquire is not None:
        pipelined_acquire.note_refusal(votes.ended_ns)
        if votes.verdict == REFUSED:  # the ticket stays queued, and is notified when its turn comes
            return None
    if ticket.state is FIRST:
        ticket.note_refusal()
    else:
        ticket.rejoin()  # the reservation has expired
    return votes


def _read_messages(queue: Queue, ticket: Ticket, listener: Listener) -> bytes:
    """Apply the listener's pending notifications to the ticket, up to the first queue status.

    Returns:
        The number of a wake-up key if the ticket is next and its turn has not come yet; otherwise empty.
    """
    events = listener.events
    wake_up_key_number = b""
    while (
        events
        and events[0][EVENT_TYPE] == MESSAGE
        and len(parts := events.pop(0)[EVENT_VALUE].split(b" ")) > 2
    ):
        if parts[1] != NEXT:
            is_reserved = parts[1] == b"reserved"  # a reservation can be handled without reading the clock
            ticket.apply_status(queue, parts[1], parts[2], 0 if is_reserved else now_ns())
            return b""
        wake_up_key_number = b"1" if parts[2] == b"1" else b"0"
    return wake_up_key_number
