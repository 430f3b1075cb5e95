"""Handles a rate limiter call that is not granted immediately: the call waits in a queue, or is refused.

A waiter makes a booking, which reserves capacity on the server for a future time. If the waiter gives up, the
next waiter takes over the booking, provided that it needs the same weight and quotas. Otherwise the booking
is cancelled. If it is too late to cancel, the booking goes to a waiter near the front that needs no more than
was booked.

A killed process wastes its booking, so ``rate/wait.lua`` books at most 1.5 seconds ahead. A call with a
weight or a quota may book further ahead if the ACL user cannot access the key that `claim_key` returns.

A waiter that misses its booked time by more than a tenth of the shortest period books again, because its call
would count in the wrong window. This tolerance is between 0.1 and 1 second, plus the typical scheduling and
network delay. It doubles with each miss, so that a slow process is eventually admitted.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from redbolt._base.clock import NEVER, now_ns
from redbolt._locks.redis.waiting.outage import Outage, outage_of, sanitize_for_log
from redbolt._redis.engine import Votes
from redbolt._redis.engine.contract import OUTCOME_TEXT
from redbolt._redis.engine.drivers import MAX_WAIT_SLICE_NS, Operation, Request, RunNested, Sleep, Wait
from redbolt._redis.protocol.quorum import GRANTED
from redbolt._services.limiter.admission import Admission
from redbolt._services.limiter.keys import claim_key
from redbolt._services.limiter.queue import Booking, CallQueue, WaitingCall, join, queue_of
from redbolt._services.limiter.requests import Reply, Requests, parse_reply
from redbolt._services.limiter.rules import MAIN_LIMIT, Demand
from redbolt.errors import NodesUnavailable, quoted
lazy from redbolt._services.limiter.cancellation_shield import Shield

__all__ = ["Call"]

_log = logging.getLogger("redbolt")
# How often a waiter checks whether the first waiter has stalled.
_STALL_CHECK_INTERVAL_NS: Final = 250_000_000
_REPLY_TIMEOUT_NS: Final = 500_000_000  # the first waiter is overdue if its request takes longer than this
_OUTAGE_BACKOFF_NS: Final = 100_000_000
# How long a call without a timeout waits for an unavailable server. A lock with the default lease waits
# equally long.
_OUTAGE_TIMEOUT_NS: Final = 30_500_000_000
_MIN_LATENESS_NS: Final = 100_000_000
_MAX_LATENESS_NS: Final = 1_000_000_000
_MIN_RETRY_US: Final = 1000
_BOOKING_HORIZON_NS: Final = 1_500_000_000  # how far ahead rate/wait.lua reserves capacity


class Call:
    """One call of ``acquire`` or ``peek``.

    Args:
        requests: builds and sends the call's requests.
        demand: the call's weight, and the amount that it uses of each quota.
        timeout: the maximum wait in seconds, or None for no limit.
        began_ns: when the call began.

    Attributes:
        has_waited: whether the call had to wait in the queue.
    """

    def __init__(self, requests: Requests, demand: Demand, timeout: float | None, began_ns: int) -> None:
        self.has_waited = False
        self._requests = requests
        self._demand = demand
        self._began_ns = began_ns
        self._deadline_ns = NEVER if timeout is None else int(min(began_ns + timeout * 1e9, NEVER))
        self._may_wait = timeout != 0
        # Holds the queue's token while the server may be keeping this call's position among the waiting
        # processes, so that `_withdraw` can give that position up; see rate/wait.lua.
        self._claim_token = b""
        self._is_task = hasattr(requests.engine, "sleep_until")
        self._scheduler = requests.engine if self._is_task else object()
        self._allowed_lateness_ns = min(
            max(requests.rules.shortest_period_ns // 10, _MIN_LATENESS_NS), _MAX_LATENESS_NS
        )

    def peek(self) -> Operation[Admission]:
        """Report whether the call would be granted now, without consuming any capacity."""
        queue = queue_of(self._requests.queue_name, self._scheduler)
        if queue is not None:
            return (yield from self._refuse(queue.total_demand_with(self._demand, self._requests.rules)))
        reply = yield from self._requests.peek(self._demand)
        return reply.admission(reply.wait_us)

    def acquire(self, first_votes: Votes | None) -> Operation[Admission]:
        """Acquire capacity, waiting if allowed, and return the `Admission` that grants or refuses the call.

        ``first_votes`` holds the reply to the fast-path request, if that request was sent.
        """
        requests = self._requests
        ready_ns = 0
        if first_votes is not None or queue_of(requests.queue_name, self._scheduler) is None:
            try:
                reply = yield from self._try_without_waiting(first_votes)
            except NodesUnavailable:
                if not self._may_wait or now_ns() >= self._deadline_ns:
                    raise
            else:
                ready_ns = self._began_ns + 1000 * reply.wait_us
                if reply.is_booked or not self._may_wait or ready_ns > self._deadline_ns:
                    return reply.admission(reply.wait_us)

        total = None
        if (
            self._deadline_ns < NEVER
            and (queue := queue_of(requests.queue_name, self._scheduler)) is not None
        ):
            total = queue.total_demand_with(self._demand, requests.rules)
            soonest_ns = max(now_ns(), queue.ready_ns) + requests.rules.min_duration_ns(total)
            if not self._may_wait or soonest_ns > self._deadline_ns:
                return (yield from self._refuse(total))

        self.has_waited = self._may_wait
        waiter = WaitingCall(requests.rules, self._demand, requests.engine.wake_event(), self._scheduler)
        return (yield from self._wait_in_queue(waiter, total, ready_ns))

    def _try_without_waiting(self, first_votes: Votes | None) -> Operation[Reply]:
        """Try to acquire capacity without waiting. If a grant arrives too late to be used, try once more."""
        requests = self._requests
        arguments = requests.arguments(self._demand)
        reply = yield from requests.execute(arguments, first_votes)
        if reply.is_booked and now_ns() - self._began_ns >= requests.rules.max_grant_age_ns:
            reply = yield from requests.execute(arguments)
        return reply

    def _wait_in_queue(
        self, waiter: WaitingCall, total: Demand | None, ready_ns: int
    ) -> Operation[Admission]:
        """Wait in the queue until the call is granted or refused. Always leave the queue afterwards.

        ``total`` is the capacity that this call and the waiters ahead need, or None to skip the check that
        refuses the call early.
        """
        try:
            queue = join(self._requests.queue_name, waiter)
            if queue.first is waiter:
                queue.ready_ns = ready_ns
                queue.note_delay(self._began_ns)
            admission = None if total is None else (yield from self._early_refusal(waiter, total))
            while admission is None:
                admission = yield from self._step(waiter)
        except GeneratorExit:
            self._leave(waiter)
            raise
        except BaseException:
            yield from self._withdraw(self._leave(waiter))
            raise

        yield from self._withdraw(self._leave(waiter))
        return admission

    def _early_refusal(self, waiter: WaitingCall, total: Demand) -> Operation[Admission | None]:
        """Return a refusal if the server predicts that the waiters ahead will outlast this call's timeout."""
        requested_ns = now_ns()
        with suppress(NodesUnavailable):
            reply = yield from self._requests.peek(total)
            is_next = waiter.booking is not None or (
                waiter.queue is not None and waiter.queue.first is waiter
            )
            if reply.wait_us and not is_next and requested_ns + 1000 * reply.wait_us > self._deadline_ns:
                return reply.admission(reply.wait_us)
        return None

    def _refuse(self, total: Demand) -> Operation[Admission]:
        """Refuse a call because other waiters are ahead. The server estimates the retry delay."""
        reply = yield from self._requests.peek(total)
        return reply.admission(max(reply.wait_us, _MIN_RETRY_US))

    def _step(self, waiter: WaitingCall) -> Operation[Admission | None]:
        """Run one step of the wait loop. Return the call's result, or None if it must keep waiting."""
        queue = waiter.queue or join(self._requests.queue_name, waiter)
        if queue.first is not waiter:
            return (yield from self._wait_behind_first(waiter, queue))
        if waiter.booking is not None:
            return (yield from self._use_booking(waiter, queue, waiter.booking))

        requested_ns = now_ns()
        try:
            refusal = yield from self._book(waiter, queue)
        except NodesUnavailable as error:
            now = now_ns()
            queue.outage_began_ns = queue.outage_began_ns or now
            self._log_outage(error, requested_ns)
            is_too_long = now >= max(queue.outage_began_ns, self._began_ns) + _OUTAGE_TIMEOUT_NS
            if now >= self._deadline_ns or (self._deadline_ns == NEVER and is_too_long):
                raise
            queue.due_ns = min(now + _OUTAGE_BACKOFF_NS, self._deadline_ns)
            yield Sleep(queue.due_ns)
            return None

        if queue.outage_began_ns is not None and self._outage().end(now_ns()):
            _log.info("the server of rate limiter %s is available again", quoted(self._requests.key))
        queue.outage_began_ns = None
        return refusal

    def _outage(self) -> Outage:
        return outage_of(*self._requests.queue_name, now_ns())

    def _log_outage(self, error: NodesUnavailable, requested_ns: int) -> None:
        """Log a server outage after one second and then once a minute, as lock waiters do."""
        outage = self._outage()
        if outage.note_fault(requested_ns, now_ns()):
            _log.warning(
                "still waiting for rate limiter %s: its server has been unavailable for %.0f s (%s)",
                quoted(self._requests.key),
                (now_ns() - outage.since_ns) / 1e9,
                sanitize_for_log("; ".join(f"{node}: {cause}" for node, cause in error.causes.items())),
            )

    def _wait_behind_first(self, waiter: WaitingCall, queue: CallQueue) -> Operation[Admission | None]:
        """Wait behind the first waiter, until woken or until the deadline."""
        now = now_ns()
        if now >= self._deadline_ns:
            yield from self._withdraw(self._leave(waiter))
            return (yield from self._refuse(queue.total_demand_with(self._demand, waiter.rules)))

        until_ns = now + _STALL_CHECK_INTERVAL_NS if queue.is_stall_monitor(waiter) else NEVER
        yield Wait(waiter.event, min(until_ns, self._deadline_ns))
        queue.drop_stalled(waiter.scheduler)
        return None

    def _use_booking(
        self, waiter: WaitingCall, queue: CallQueue, booking: Booking
    ) -> Operation[Admission | None]:
        """Grant the call if its reserved time has come. Otherwise sleep, or refuse if that time is too late.

        Return None after sleeping, and also if the waiter missed the time and must book again.
        """
        now = now_ns()
        if now < booking.latest_ns:
            # A booking taken over from a waiter with a longer timeout may be past this call's deadline.
            if booking.earliest_ns > self._deadline_ns:
                refusal = booking.reply._replace(remaining=0)
                return refusal.admission((booking.latest_ns - now) // 1000 + 1)
            queue.due_ns = booking.latest_ns
            queue.ready_ns = booking.earliest_ns
            yield Wait(waiter.event, min(booking.latest_ns, now + MAX_WAIT_SLICE_NS))
            return None

        waiter.booking = None
        is_late = now > booking.earliest_ns + queue.typical_delay_ns(booking) + self._allowed_lateness_ns
        queue.note_delay(booking.earliest_ns)
        if is_late:
            # Book again, because the call would run in a later window than the server counted it in. Double
            # the tolerance, so that a caller that is always late is eventually admitted.
            self._allowed_lateness_ns *= 2
            return None

        queue.since_ns = now
        queue.remaining = booking.reply.remaining
        return booking.reply.admission(0)

    def _book(self, waiter: WaitingCall, queue: CallQueue) -> Operation[Admission | None]:
        """Request a booking. If capacity allows, one request books for a group of waiters, so that the queue
        can admit more than one waiter per round trip.
        """
        requests = self._requests
        group, total = queue.select_group(waiter)
        queue.remaining = 0
        if len(group) > 1:
            yield from self._request(queue, group, requests.arguments(total))
            return None

        now = now_ns()
        timeout_us = b"%d" % (max(self._deadline_ns - now, 0) // 1000)
        waited_us = b"%d" % ((now - queue.since_ns) // 1000)
        extra_arguments = b"wait", timeout_us, waited_us, queue.token, claim_key(requests.key)
        self._claim_token = queue.token
        reply = yield from self._request(queue, group, requests.arguments(self._demand, *extra_arguments))
        if reply.status != "LATER":
            self._claim_token = b""
        if reply.status == "UNBOOKED":
            return reply.admission(reply.wait_us)

        if reply.status == "LATER":
            queue.ready_ns = now + 1000 * reply.wait_us
            queue.due_ns = now_ns() + 1000 * reply.detail
            yield Wait(waiter.event, queue.due_ns)
        return None

    def _request(
        self, queue: CallQueue, group: list[WaitingCall], arguments: tuple[bytes, ...]
    ) -> Operation[Reply]:
        """Send a booking request, and divide the reserved capacity among the waiters in ``group``."""
        requests = self._requests
        votes = requests.engine.votes()
        step = requests.request(votes, arguments)
        requested_ns = now_ns()
        queue.due_ns = requested_ns + _REPLY_TIMEOUT_NS
        shield = None
        reply = None
        may_be_booked = queue.ready_ns <= requested_ns + _BOOKING_HORIZON_NS

        def note_sent() -> None:
            for waiter in group:
                queue.set_booked(waiter, may_be_booked)

        try:
            if self._is_task:
                shield = Shield(requests.engine, note_sent)
                yield RunNested(shield, _single_step(step))
            else:
                note_sent()
                yield step
            reply = yield from requests.execute(arguments, votes)
            return reply
        finally:
            if reply is None and shield is not None and shield.has_ended and votes.verdict == GRANTED:
                reply = parse_reply(votes.outcomes()[0][OUTCOME_TEXT])
            if reply is not None and reply.is_booked:
                _distribute_booking(reply, group, requested_ns)
            for waiter in group:
                queue.set_booked(waiter, waiter.booking is not None)

    def _leave(self, waiter: WaitingCall) -> Booking | None:
        """Leave the queue. Return the waiter's booking if no other waiter takes it over."""
        if (queue := waiter.queue) is not None:
            return queue.give_up(waiter)
        booking = waiter.booking
        waiter.booking = None
        return booking

    def _withdraw(self, booking: Booking | None) -> Operation[None]:
        """Cancel this call's booking on the server, or give up its right to book next.

        The request is not retried. If it fails, the booked capacity is wasted.
        """
        requests = self._requests
        token, self._claim_token = self._claim_token, b""
        if booking is not None and booking.reply.detail and now_ns() < booking.latest_ns:
            extra_arguments = b"withdraw", b"%d" % booking.reply.detail, b"%d" % booking.reply.wait_us
            yield requests.request(
                requests.engine.votes(), requests.arguments(booking.demand, *extra_arguments)
            )
        elif token:
            arguments = requests.arguments(self._demand, b"leave", b"", b"", token, claim_key(requests.key))
            yield requests.request(requests.engine.votes(), arguments)


def _single_step(step: Request) -> Operation[None]:
    yield step


def _distribute_booking(reply: Reply, group: list[WaitingCall], requested_ns: int) -> None:
    wait_ns = 1000 * reply.wait_us
    latest_ns = now_ns() + wait_ns
    remaining = reply.remaining
    for waiter in reversed(group):
        waiter_reply = reply._replace(remaining=remaining)
        waiter.booking = Booking(waiter.demand, waiter_reply, requested_ns + wait_ns, latest_ns)
        remaining += waiter.demand[MAIN_LIMIT]
