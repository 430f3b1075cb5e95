"""The in-process queue of calls that wait for a rate limiter.

Only the first waiter makes bookings. A booking reserves capacity on the server for a specific time.
"""

from __future__ import annotations

import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Hashable
from itertools import islice
from typing import Final, NamedTuple

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.snapshots import snapshot
from redbolt._base.tokens import fresh_token
from redbolt._redis.engine.drivers import WakeEvent
from redbolt._services.limiter.requests import Reply
from redbolt._services.limiter.rules import MAIN_LIMIT, Demand, Rules

__all__ = ["Booking", "CallQueue", "WaitingCall", "join", "queue_of", "queues"]

_STALL_THRESHOLD_NS: Final = 500_000_000  # the first waiter counts as stalled when it is this far overdue
_MAX_TYPICAL_DELAY_NS: Final = 1_000_000_000
_MAX_GROUP_SIZE: Final = 64

queues: Final[dict[Hashable, CallQueue]] = {}
"""The non-empty queues, keyed by the limiter's servers and Redis key."""
# The mutex is reentrant, because a signal handler or the garbage collector may run while it is held.
_lock = threading.RLock()


class Booking(NamedTuple):
    """Capacity that the server has reserved for a call at a specific time.

    On the local clock, that time is between ``earliest_ns`` and ``latest_ns``.
    """

    demand: Demand
    reply: Reply
    earliest_ns: int
    latest_ns: int

    @property
    def is_due(self) -> bool:
        """Whether the booked time is at most one round trip away, so it is too late to cancel."""
        return self.earliest_ns <= now_ns() + (self.latest_ns - self.earliest_ns)


class WaitingCall:
    """A thread or a task that waits in a limiter's queue.

    Attributes:
        scheduler: identifies a task's event loop, because all tasks of a loop stall together. Each waiting
            thread has a unique value.
        booking: this waiter's booking, which an earlier waiter may have made.
        queue: the waiter's queue, or None after the waiter has left or was removed for stalling.
    """

    def __init__(self, rules: Rules, demand: Demand, event: WakeEvent, scheduler: Hashable) -> None:
        self.rules = rules
        self.demand = demand
        self.event = event
        self.scheduler = scheduler
        self.booking: Booking | None = None
        self.queue: CallQueue | None = None

    def can_use(self, booking: Booking, rules: Rules) -> bool:
        """Return whether a booking made under ``rules`` has exactly this call's weight and quota amounts.

        A larger booking would waste the excess capacity, and could be later than necessary.
        """
        return booking.demand == self.demand and rules.limits == self.rules.limits

    def utilization_of(self, booking: Booking, rules: Rules) -> float:
        """Return the fraction of a booking's capacity that this call would use, summed over the weight and
        the quotas. Return 0 if the call cannot use the booking, for example because the booking is too small.
        """
        booked = booking.demand
        if self.booking is not None or rules.limits != self.rules.limits:
            return 0
        if any(amount > booked.get(name, 0) for name, amount in self.demand.items()):
            return 0
        return sum(amount / booked[name] for name, amount in self.demand.items())


class CallQueue:
    """The waiting calls for one limiter's key, in their order of arrival.

    Attributes:
        token: identifies this queue on the server when it has the right to book next; see ``rate/wait.lua``.
        since_ns: when a waiter was last admitted, or else when the queue was created.
        due_ns: the deadline for the first waiter's next step, used to detect a stalled waiter.
        ready_ns: the earliest time at which a waiter can be admitted, as far as is known.
        remaining: the limiter's remaining capacity after the last grant.
        outage_began_ns: when the current server outage began, or None.
    """

    def __init__(self, name: Hashable) -> None:
        self.token = fresh_token()
        self.since_ns = self.due_ns = now_ns()
        self.ready_ns = 0
        self.remaining = 0
        self.outage_began_ns: int | None = None

        self._name = name
        self._delays_ns: deque[int] = deque(maxlen=2)
        self._last_due_ns = 0
        self._waiters: OrderedDict[WaitingCall, None] = OrderedDict()
        self._by_scheduler: dict[Hashable, OrderedDict[WaitingCall, None]] = {}
        self._unbooked: set[WaitingCall] = set()
        self._unbooked_demand: Counter[str] = Counter()

    @property
    def first(self) -> WaitingCall | None:
        with _lock:
            return next(iter(self._waiters), None)

    def typical_delay_ns(self, booking: Booking) -> int:
        """Return how long after their booked time waiters typically run, due to network latency or load.

        This is the lesser of the last two delays, so that a single stall does not count.
        """
        delays = snapshot(self._delays_ns) or [0]
        if len(delays) == 1:
            delays.append(booking.latest_ns - booking.earliest_ns)
        return min(*delays, _MAX_TYPICAL_DELAY_NS)

    def note_delay(self, due_ns: int) -> None:
        """Record how long after ``due_ns`` a waiter ran. Waiters with the same due time count once."""
        if due_ns != self._last_due_ns:
            self._last_due_ns = due_ns
            self._delays_ns.append(now_ns() - due_ns)

    def is_stall_monitor(self, waiter: WaitingCall) -> bool:
        """Return whether this is the first waiter of its thread or event loop.

        Such a waiter periodically checks whether the waiter at the front of the queue has stalled.
        """
        with _lock:
            return next(iter(self._by_scheduler.get(waiter.scheduler, ())), waiter) is waiter

    def total_demand_with(self, demand: Demand, rules: Rules) -> Demand:
        """Return the total capacity that a new call and all waiters without a booking need.

        The total covers the weight, and the quotas that ``rules`` defines.
        """
        with _lock:
            total = {name: demand.get(name, 0) + self._unbooked_demand[name] for name in rules.limits}
        return {name: amount for name, amount in total.items() if amount}

    def add(self, waiter: WaitingCall) -> None:
        waiter.queue = self
        self._waiters[waiter] = None
        self._by_scheduler.setdefault(waiter.scheduler, OrderedDict())[waiter] = None
        self.set_booked(waiter, waiter.booking is not None)

    def set_booked(self, waiter: WaitingCall, is_booked: bool) -> None:
        """Record whether the server has reserved a waiter's capacity, so wait estimates count it once."""
        with _lock:
            if is_booked and waiter in self._unbooked:
                self._unbooked.remove(waiter)
                self._unbooked_demand.subtract(waiter.demand)
            elif not is_booked and waiter not in self._unbooked and waiter.queue is self:
                self._unbooked.add(waiter)
                self._unbooked_demand.update(waiter.demand)

    def select_group(self, first: WaitingCall) -> tuple[list[WaitingCall], Demand]:
        """Select the waiters to book in one request, and return them with the total capacity they need.

        The group is the first waiter, plus the following waiters that probably fit the remaining capacity.
        """
        group = [first]
        total = Counter(first.demand)
        capacity = first.rules.max_per_call | {
            MAIN_LIMIT: min(self.remaining, first.rules.max_per_call[MAIN_LIMIT])
        }
        with _lock:
            others = list(islice(self._waiters, 1, min(self.remaining + 1, _MAX_GROUP_SIZE)))

        for waiter in others:
            if waiter.booking is not None or waiter.rules.limits != first.rules.limits:
                break
            if any(total[name] + amount > capacity[name] for name, amount in waiter.demand.items()):
                break
            group.append(waiter)
            total.update(waiter.demand)
        return group, dict(total)

    def leave(self, waiter: WaitingCall) -> None:
        with _lock:
            was_first = self.first is waiter
            self.set_booked(waiter, True)
            self._waiters.pop(waiter, None)
            waiter.queue = None

            was_stall_monitor = self.is_stall_monitor(waiter)
            siblings = self._by_scheduler.get(waiter.scheduler, OrderedDict())
            siblings.pop(waiter, None)
            if not siblings:
                self._by_scheduler.pop(waiter.scheduler, None)
            elif was_stall_monitor:
                next(iter(siblings)).event.wake()

            first = self.first
            if first is None:
                if queues.get(self._name) is self:
                    del queues[self._name]
            elif was_first:
                self.due_ns = now_ns()
                self.ready_ns = 0
                first.event.wake()

    def give_up(self, waiter: WaitingCall) -> Booking | None:
        """Remove a waiter, and offer its booking to another waiter. Return the booking if none takes it."""
        with _lock:
            booking = waiter.booking
            waiter.booking = None
            if booking is not None:
                others = (other for other in self._waiters if other is not waiter and other.booking is None)
                successor = next(others, None)
                if successor is not None and successor.can_use(booking, waiter.rules):
                    successor.booking = booking
                    self.set_booked(successor, True)
                    booking = None
            self.leave(waiter)
            if booking is not None and booking.is_due and self._reassign_to_best_fit(booking, waiter.rules):
                return None
            return booking

    def _reassign_to_best_fit(self, booking: Booking, rules: Rules) -> bool:
        """Reassign a booking that can no longer be cancelled. Return whether a waiter took it.

        Among the waiters near the front, choose the waiter that wastes the least of the booked capacity, and
        move it to the front. This delays no other waiter.
        """
        candidates = [
            waiter
            for waiter in islice(self._waiters, _MAX_GROUP_SIZE)
            if waiter.utilization_of(booking, rules)
        ]
        if not candidates:
            return False

        successor = max(candidates, key=lambda waiter: waiter.utilization_of(booking, rules))
        successor.booking = booking
        self.set_booked(successor, True)
        self._waiters.move_to_end(successor, last=False)
        self._by_scheduler[successor.scheduler].move_to_end(successor, last=False)
        successor.event.wake()
        return True

    def drop_stalled(self, scheduler: Hashable) -> None:
        """If the first waiter has stalled, remove all waiters of its thread or event loop.

        Do nothing if that is the caller's own ``scheduler``. Removed waiters rejoin when they run again.
        """
        with _lock:
            first = self.first
            if first is None or first.scheduler == scheduler or now_ns() < self.due_ns + _STALL_THRESHOLD_NS:
                return
            stalled = list(self._by_scheduler.get(first.scheduler, (first,)))
            for waiter in stalled:
                waiter.event.wake()
            for waiter in stalled:
                self.leave(waiter)

    def forget_bookings(self) -> None:
        """Drop the first waiter's booking after a limiter reset, so the waiter can book an earlier time."""
        with _lock:
            self.ready_ns = 0
            if (first := self.first) is not None:
                first.booking = None
                first.event.wake()


def queue_of(name: Hashable, scheduler: Hashable) -> CallQueue | None:
    """Return the queue that a new call must wait in, if any, after dropping stalled waiters."""
    process.check_process()
    if (queue := queues.get(name)) is not None:
        queue.drop_stalled(scheduler)
    return queues.get(name)


def join(name: Hashable, waiter: WaitingCall) -> CallQueue:
    with _lock:
        queue = queues.get(name) or queues.setdefault(name, CallQueue(name))
        queue.add(waiter)
        return queue


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    queues.clear()


process.on_fork(_after_fork)
