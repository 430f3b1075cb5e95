"""The line in which the waiters of one process stand for a limiter's key. Only the first one books."""

from __future__ import annotations

import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Hashable
from itertools import islice
from typing import Final, NamedTuple

from redbolt._base import process
from redbolt._base.clock import now_ns
from redbolt._base.tokens import fresh_token
from redbolt._engine.drivers import WakeEvent
from redbolt._limiter.requests import Answer
from redbolt._limiter.rules import OWN, Demand, Rules

__all__ = ["Booking", "Line", "WaitingCall", "join", "line_of", "lines"]

_STALLED_NS: Final = 500_000_000  # a first waiter that is so late does not run
_MOST_USUAL_DELAY_NS: Final = 1_000_000_000
_MOST_IN_GROUP: Final = 64

lines: Final[dict[Hashable, Line]] = {}
"""The lines that have waiters, by their servers and key."""
_lock = threading.RLock()  # reentrant: a signal handler or the garbage collector may run in between


class Booking(NamedTuple):
    """A time that the server has booked. By this process's clock, it lies between the two bounds."""

    demand: Demand
    answer: Answer
    earliest_ns: int
    latest_ns: int

    @property
    def is_due(self) -> bool:
        """Whether its time comes before a request could withdraw it."""
        return self.earliest_ns <= now_ns() + (self.latest_ns - self.earliest_ns)


class WaitingCall:
    """A thread or a task in a line.

    Attributes:
        home: what the tasks of one loop share, since they stall together. A thread has its own.
        booking: made by the waiter itself, or by one before it.
        line: where it stands. None once it has left, or was sent away for stalling.
    """

    def __init__(self, rules: Rules, demand: Demand, event: WakeEvent, home: Hashable) -> None:
        self.rules = rules
        self.demand = demand
        self.event = event
        self.home = home
        self.booking: Booking | None = None
        self.line: Line | None = None

    def can_use(self, booking: Booking, rules: Rules) -> bool:
        """Whether a booking that was made under these rules is for just this demand. A larger one would
        waste the difference, and could be later than the call needs.
        """
        return booking.demand == self.demand and rules.limits == self.rules.limits

    def share_of(self, booking: Booking, rules: Rules) -> float:
        """How much of a booking it would use, summed over the quotas; 0 if that is not enough for it."""
        booked = booking.demand
        if self.booking is not None or rules.limits != self.rules.limits:
            return 0
        if any(amount > booked.get(name, 0) for name, amount in self.demand.items()):
            return 0
        return sum(amount / booked[name] for name, amount in self.demand.items())


class Line:
    """Waiters in their order of arrival.

    Attributes:
        token: names the line in a claim.
        since_ns: since when the line has waited for its next grant.
        due_ns: when the first waiter will act again at the latest.
        ready_ns: no waiter goes before then, as far as is known.
        room: what was left of the limits after the last grant.
        outage_ns: since when the server has not answered, or None.
    """

    def __init__(self, name: Hashable) -> None:
        self.token = fresh_token()
        self.since_ns = self.due_ns = now_ns()
        self.ready_ns = 0
        self.room = 0
        self.outage_ns: int | None = None

        self._name = name
        self._delays_ns: deque[int] = deque(maxlen=2)
        self._last_due_ns = 0
        self._waiters: OrderedDict[WaitingCall, None] = OrderedDict()
        self._homes: dict[Hashable, OrderedDict[WaitingCall, None]] = {}
        self._unbooked: set[WaitingCall] = set()
        self._unbooked_demand: Counter[str] = Counter()

    @property
    def first(self) -> WaitingCall | None:
        with _lock:
            return next(iter(self._waiters), None)

    def usual_delay_ns(self, booking: Booking) -> int:
        """How late waiters usually are, because the server is far away or the process is busy. It is the
        lesser of two delays, so that one stall does not count.
        """
        delays = list(self._delays_ns) or [0]
        if len(delays) == 1:
            delays.append(booking.latest_ns - booking.earliest_ns)
        return min(*delays, _MOST_USUAL_DELAY_NS)

    def note_delay(self, due_ns: int) -> None:
        """Note that a waiter sees now what happened at ``due_ns`` at the earliest. A group counts once."""
        if due_ns != self._last_due_ns:
            self._last_due_ns = due_ns
            self._delays_ns.append(now_ns() - due_ns)

    def is_monitor(self, waiter: WaitingCall) -> bool:
        """Whether a waiter is the first of its home, and so has to notice if another home stalls."""
        with _lock:
            return next(iter(self._homes.get(waiter.home, ())), waiter) is waiter

    def demand_with(self, demand: Demand, rules: Rules) -> Demand:
        """A newcomer's demand, plus what the waiters have yet to book of the limits that it knows."""
        with _lock:
            total = {name: demand.get(name, 0) + self._unbooked_demand[name] for name in rules.limits}
        return {name: amount for name, amount in total.items() if amount}

    def add(self, waiter: WaitingCall) -> None:
        waiter.line = self
        self._waiters[waiter] = None
        self._homes.setdefault(waiter.home, OrderedDict())[waiter] = None
        self.set_booked(waiter, waiter.booking is not None)

    def set_booked(self, waiter: WaitingCall, is_booked: bool) -> None:
        """Note whether the server knows a waiter's demand, so that an estimate counts it once."""
        with _lock:
            if is_booked and waiter in self._unbooked:
                self._unbooked.remove(waiter)
                self._unbooked_demand.subtract(waiter.demand)
            elif not is_booked and waiter not in self._unbooked and waiter.line is self:
                self._unbooked.add(waiter)
                self._unbooked_demand.update(waiter.demand)

    def group_of(self, first: WaitingCall) -> tuple[list[WaitingCall], Demand]:
        """The first waiter and the next ones for which there is probably room now, and their demand."""
        group = [first]
        total = Counter(first.demand)
        most = first.rules.most | {OWN: min(self.room, first.rules.most[OWN])}
        with _lock:
            others = list(islice(self._waiters, 1, min(self.room + 1, _MOST_IN_GROUP)))

        for waiter in others:
            if waiter.booking is not None or waiter.rules.limits != first.rules.limits:
                break
            if any(total[name] + amount > most[name] for name, amount in waiter.demand.items()):
                break
            group.append(waiter)
            total.update(waiter.demand)
        return group, dict(total)

    def leave(self, waiter: WaitingCall) -> None:
        with _lock:
            was_first = self.first is waiter
            self.set_booked(waiter, True)
            self._waiters.pop(waiter, None)
            waiter.line = None

            was_monitor = self.is_monitor(waiter)
            neighbours = self._homes.get(waiter.home, OrderedDict())
            neighbours.pop(waiter, None)
            if not neighbours:
                self._homes.pop(waiter.home, None)
            elif was_monitor:
                next(iter(neighbours)).event.wake()

            first = self.first
            if first is None:
                if lines.get(self._name) is self:
                    del lines[self._name]
            elif was_first:
                self.due_ns = now_ns()
                self.ready_ns = 0
                first.event.wake()

    def give_up(self, waiter: WaitingCall) -> Booking | None:
        """Leave, and pass the waiter's booking to the next one. Returns a booking that nobody takes."""
        with _lock:
            booking = waiter.booking
            waiter.booking = None
            if booking is not None:
                others = (other for other in self._waiters if other is not waiter and other.booking is None)
                heir = next(others, None)
                if heir is not None and heir.can_use(booking, waiter.rules):
                    heir.booking = booking
                    self.set_booked(heir, True)
                    booking = None
            self.leave(waiter)
            if booking is not None and booking.is_due and self._give_to_closest(booking, waiter.rules):
                return None
            return booking

    def _give_to_closest(self, booking: Booking, rules: Rules) -> bool:
        """Let the one of the next waiters go first that wastes the least of a booking. That delays nobody."""
        fitting = [one for one in islice(self._waiters, _MOST_IN_GROUP) if one.share_of(booking, rules)]
        if not fitting:
            return False

        heir = max(fitting, key=lambda one: one.share_of(booking, rules))
        heir.booking = booking
        self.set_booked(heir, True)
        self._waiters.move_to_end(heir, last=False)
        self._homes[heir.home].move_to_end(heir, last=False)
        heir.event.wake()
        return True

    def drop_stalled(self, home: Hashable) -> None:
        """If the first waiter is overdue, send away all of its home, unless that is the caller's. They join
        again when they run.
        """
        with _lock:
            first = self.first
            if first is None or first.home == home or now_ns() < self.due_ns + _STALLED_NS:
                return
            stalled = list(self._homes.get(first.home, (first,)))
            for waiter in stalled:
                waiter.event.wake()
            for waiter in stalled:
                self.leave(waiter)

    def forget_bookings(self) -> None:
        """The limiter was reset, so the first waiter can book an earlier time."""
        with _lock:
            self.ready_ns = 0
            if (first := self.first) is not None:
                first.booking = None
                first.event.wake()


def line_of(name: Hashable, home: Hashable) -> Line | None:
    """The line that a newcomer from ``home`` must not pass, if there is one."""
    process.check_process()
    if (line := lines.get(name)) is not None:
        line.drop_stalled(home)
    return lines.get(name)


def join(name: Hashable, waiter: WaitingCall) -> Line:
    with _lock:
        line = lines.get(name) or lines.setdefault(name, Line(name))
        line.add(waiter)
        return line


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    lines.clear()


process.on_fork(_after_fork)
