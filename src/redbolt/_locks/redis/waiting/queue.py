"""The in-process FIFO queue of waiters for one lock name. Only the first waiter contacts the servers.

This module uses no mutex, because an interrupt could leave it locked. Each change to a list or deque is a
single atomic call. When two threads race, the thread whose ``pop`` succeeds wins.
"""

from __future__ import annotations

import weakref
from collections import deque
from enum import StrEnum
from itertools import islice
from typing import TYPE_CHECKING, Final

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns, on_offset
from redbolt._base.snapshots import snapshot
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.waiting.outage import Outage, outage_of
from redbolt._locks.redis.waiting.stalled_loops import LoopMonitors
from redbolt._locks.redis.waiting.turn_limits import MAX_HANDOFFS, turn_limit_ns, updated_round_trip_ns
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._locks.redis.waiting.waiter_list import new_waiter_list
from redbolt._redis.clients.node import Node
from redbolt._redis.engine import Engine, Votes, on_close, on_idle
from redbolt._redis.engine.contract import canonical_order
from redbolt._redis.engine.drivers import LockSpec, Sender

if TYPE_CHECKING:
    from redbolt._locks.redis.operations.contended_fast_path import TicketCache
    from redbolt._locks.redis.waiting.lock_registry import LockRegistry
    from redbolt._locks.redis.waiting.server_queue import Ticket

__all__ = ["HAND_OFF_WAIT_NS", "Queue", "SharedQueue", "WaitMethod", "Waiting"]

HOT_NS: Final = 1_000_000_000
"""How long acquires keep joining the server-side queue after contention with other processes was seen."""
HAND_OFF_WAIT_NS: Final = 20_000_000
"""How long the first waiter waits for a hand-off from a holder in this process."""
_SWEEP_INTERVAL_NS: Final = 50_000_000
# The longest time for which a process leaves the lock free for others. redis-py's waiters poll every 100 ms.
_MAX_YIELD_NS: Final = 110_000_000
_DISTANT_PAST_NS: Final = -(1 << 62)


class WaitMethod(StrEnum):
    """The waiting methods, in order of preference."""

    QUEUE = "queue"  # wait for a notification from the server-side queue
    TRACKING = "tracking"  # wait for the server to report a key change
    CHANNEL = "channel"  # wait for the message that a release publishes
    POLLING = "polling"  # sleep between attempts


class Waiting(str):
    """The waiting method: "queue", "tracking", "channel" or "polling". ``reason`` explains the choice."""

    __slots__ = ("reason",)
    reason: str

    def __new__(cls, method: str, reason: str) -> Waiting:
        self = super().__new__(cls, method)
        self.reason = reason
        return self


_NOT_WAITED: Final = Waiting(WaitMethod.TRACKING, "not waited yet")
_IN_QUEUE: Final = Waiting(WaitMethod.QUEUE, "other processes are ahead in the queue on the server")


class Queue:
    """The waiters of this process for one lock.

    Attributes:
        engine: the engine for the lock's nodes.
        registry: the registry that lists this queue and the key's lease; None for a private queue.
        registry_key: the lock's key and the engine, under which the registry lists this queue.
        ticket_cache: cached arguments for joining the server-side queue; see
            `redbolt._locks.redis.operations.contended_fast_path`.
        waiters: the waiters, in order of arrival. Only the first waiter contacts the servers.
        ticket: the server-side queue entry, while this process holds the lock; see `server_queue`.
        arrival: the arrival time of an abandoned ticket; the next ticket inherits its position.
        hot_until_ns: the time until which the lock counts as contended, or 0; see `is_hot`.
        yields_until_ns: the time until which this process yields to other processes; see `yield_turn`.
        handoffs: how often the lock was handed off since it was last acquired from the servers.
        turn_began_ns: when the lock was last acquired from the servers. Valid once ``handoffs`` is above 0.
        last_batch_size: the number of queued updates that the last holder committed together with its own.
        releases: how often the lock was released to the servers.
        handed_off_ns: the start time of the latest hand-off or release; reset once the lock is released.
        known_first: the first waiter, once it has noticed that it is first.
        stall_checker: a waiter that wakes the first waiter if the queue stalls, since the first waiter may
            not know that it is first. Without a stall checker, the first waiter is woken immediately, which
            is usually unnecessary.
        loop_monitors: the waiters that check whether the first waiter's event loop is still running.
        last_votes: the votes of the first waiter's last request.
        outage: the outage of the servers, if no quorum answered the first waiter's last attempt.
        missed_handoffs: the number of consecutive hand-offs that each node answered too late.
        key_check_ns: when the first waiter may check the type of the key again.
        method: how the first waiter waits, or would wait.
        tries: how many attempts the waiters have made.
    """

    # True if an acquire attempt also registers the waiter on the server; see `spec_for_attempt`.
    attempt_registers_waiter = False
    # True if the lock can have several holders at once.
    is_shared = False

    def __init__(self, engine: Engine, key: bytes = b"", registry: LockRegistry | None = None) -> None:
        self.engine = engine
        self.registry = registry
        self.registry_key = (key, engine)
        self.ticket_cache: TicketCache | None = None
        self._order: tuple[int, ...] = ()
        self.method = _NOT_WAITED
        self.reset()
        _queues.add(self)

    def reset(self) -> None:
        """Reset all state, as in a forked child: the waiters belong to another process."""
        self.waiters: deque[Waiter] = new_waiter_list()
        self.ticket: Ticket | None = None
        self.arrival = b""
        self.hot_until_ns = 0
        self.yields_until_ns = 0
        self.key_check_ns = 0
        self.handoffs = 0
        self.turn_began_ns = 0
        self._round_trip_ns = 0
        self.last_batch_size = 0
        self.releases = 0
        self.tries = 0
        self.handed_off_ns = _DISTANT_PAST_NS
        self.known_first: Waiter | None = None
        self.stall_checker: Waiter | None = None
        self.loop_monitors = LoopMonitors()
        self.last_votes: Votes | None = None
        self.outage: Outage | None = None
        self._swept_ns = _DISTANT_PAST_NS
        self.missed_handoffs = [0] * len(self.engine.nodes)

    @property
    def order(self) -> tuple[int, ...]:
        """The order in which nodes are contacted; see `redbolt._redis.engine.contract.canonical_order`."""
        self._order = self._order or canonical_order(self.engine.nodes)
        return self._order

    def note_contention(self, now: int, are_others_ahead: bool = False) -> None:
        """Record that other processes are in the server-side queue. ``are_others_ahead`` is true if they are
        ahead of this process's first waiter.
        """
        self.hot_until_ns = now + HOT_NS
        if self not in _hot_queues:
            if len(_hot_queues) >= _MAX_HOT_QUEUES:
                _hot_queues.clear()
            _hot_queues.add(self)

        if are_others_ahead:
            self.method = _IN_QUEUE
            self.last_votes = None

    def yield_turn(self, hold_ns: int) -> None:
        """Let other processes go first after this process has held the lock repeatedly, for ``hold_ns`` each
        time. The process leaves the lock free for half of ``hold_ns``, then joins the server-side queue.
        Otherwise a waiter with a longer round-trip time would never win a race against this process.
        """
        self.yields_until_ns = now_ns() + min(hold_ns // 2, _MAX_YIELD_NS)
        self.note_contention(self.yields_until_ns)

    def shorten_yield(self, until_ns: int) -> None:
        """Shorten the period in which this process leaves the lock free for other processes."""
        self.yields_until_ns = until_ns
        self.wake_first()

    def clear_contention(self) -> None:
        """Note that the lock is not contended any more."""
        self.hot_until_ns = 0
        _hot_queues.discard(self)

    def is_hot(self, now: int) -> bool:
        """Return whether other processes waited for the lock recently, so an attempt would jump
        their queue.
        """
        if self.hot_until_ns and now >= self.hot_until_ns:
            self.clear_contention()
        return self.hot_until_ns != 0

    @property
    def lease(self) -> Lease | None:
        """The in-process lease that this queue is waiting for, if known."""
        reference = None if self.registry is None else self.registry.leases.get(self.registry_key[0])
        lease = None if reference is None else reference()
        return lease if lease is not None and lease._queue_key == self.registry_key else None

    def has_holder(self) -> bool:
        """Return whether this process holds the lock, or a transaction is awaiting the reply to its first
        attempt or commit. The holder or transaction wakes the first waiter afterwards, so waiters need not
        contact the servers until then.
        """
        lease = (
            self.lease if self.registry is not None and self.registry_key[0] in self.registry.leases else None
        )
        return lease is not None and ((lease._is_busy and not lease._inherited) or lease.held)

    def is_held_in_process(self) -> bool:
        """Return whether a valid lease is held in this process."""
        lease = self.lease
        return lease is not None and lease.held

    # ---- for waiters ----

    def is_first(self, waiter: Waiter) -> bool:
        """Return whether the waiter is at the head of the queue."""
        if len(self.waiters) == 1:
            return waiter in self.waiters
        try:
            return self.waiters[0] is waiter
        except IndexError:
            return False

    def note_if_first(self, waiter: Waiter, now: int) -> bool:
        """Return whether the waiter is first. If so, record it as `known_first` and clear its `stall_checker`
        role.
        """
        is_first = waiter in self.waiters if len(self.waiters) == 1 else self.is_first(waiter)
        if is_first and self.known_first is not waiter:
            waiter.first_since_ns = now
            self.known_first = waiter
            if self.stall_checker is waiter:
                self.stall_checker = None
        return is_first

    def save_arrival(self, arrival: bytes) -> None:
        """Save an arrival time, so that the next ticket inherits its position in the server-side queue."""
        self.arrival = arrival

    def take_arrival(self) -> bytes:
        """Return and clear the arrival time that `save_arrival` saved."""
        arrival = self.arrival
        self.arrival = b""
        return arrival

    def claim_key_check(self, now: int, next_ns: int) -> bool:
        """Return whether the first waiter may now check the type of the key. If so, no waiter may do so again
        before ``next_ns``.
        """
        if now < self.key_check_ns:
            return False
        self.key_check_ns = next_ns
        return True

    def note_outage(self, nodes: tuple[Node, ...], key: bytes, now: int) -> Outage:
        """Record that a request failed to reach a quorum. Return the new or ongoing outage."""
        outage = self.outage = self.outage or outage_of(nodes, key, now)
        return outage

    def end_outage(self, now: int) -> bool:
        """Record that a quorum replied. Return whether the caller should log the recovery."""
        outage = self.outage
        self.outage = None
        return outage is not None and outage.end(now)

    def spec_for_attempt(self, spec: LockSpec) -> LockSpec:
        """Return the spec for the first waiter's next attempt."""
        return spec

    def wake_on_outage_timeout(self, outage: Outage, now: int) -> None:
        """Wake every waiter, except the first, whose outage timeout has expired. The scan is rate-limited, so
        a burst of failures costs only one pass over the queue.
        """
        if now >= self._swept_ns + _SWEEP_INTERVAL_NS:
            for waiter in snapshot(self.waiters)[1:]:
                if outage.last_attempt_ns >= waiter.outage_deadline_ns(outage.since_ns):
                    waiter.wake()
            self._swept_ns = now_ns()

    def check_for_stall(self, waiter: Waiter, now: int) -> int:
        """Check that the queue is advancing, if this waiter is or can become the `stall_checker`. Return the
        time of the waiter's next check.
        """
        if self.stall_checker is None:
            self.stall_checker = waiter
        if self.stall_checker is not waiter:
            return NEVER

        stalled_ns = self.handed_off_ns + HAND_OFF_WAIT_NS
        if now < stalled_ns:
            return stalled_ns
        self.stall_checker = None
        if not (self.known_first is not None and self.is_first(self.known_first)):
            self.wake_first()
        return NEVER

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter, whether or not it acquired the lock. Safe to call again after an interrupt.

        If the waiter was handed a lease and did not accept it, the lease is released on the servers.
        """
        # Set first: either a concurrent hand-off sees this flag, or the code below sees the hand-off.
        waiter.has_left = True
        wakes_first = self.known_first is waiter or self.is_first(waiter)

        # If a holder has already handed off to this waiter or dismissed it, the waiter is no longer in the
        # queue.
        if waiter.claim() or not (waiter.accepted or waiter.dismissed):
            try:  # `_remove`, inlined for speed
                self.waiters.remove(waiter)
            except KeyError, ValueError:
                pass
        if waiter.handed_leases and not waiter.accepted:
            self.undo_hand_off(waiter)

        # Break the reference cycle between the waiter, its lock object and this queue.
        if self.known_first is waiter:
            self.known_first = None
        if self.stall_checker is waiter:
            self.stall_checker = None
            wakes_first = True
        if wakes_first and self.waiters and self.stall_checker is None:
            self.wake_first()

    def undo_hand_off(self, waiter: Waiter, sender: Sender | None = None) -> None:
        """Release a lease that was handed to a waiter that left or stalled. ``sender`` defaults to the
        waiter's engine.
        """
        # The list is cleared only after the loop, so that an interrupted call can be retried.
        for lease in list(waiter.handed_leases):
            lease._note_ended()
            waiter.spec.undo(sender or waiter.engine or self.engine, lease.value, lease._maybe_written)
            self.note_release()
        waiter.handed_leases.clear()

    # ---- for holders ----

    def note_grant(self) -> None:
        """Note that a waiter acquired the lock from the servers."""

    def may_hand_off(self, lease: Lease, max_handoffs: int) -> bool:
        """Return whether the holder of ``lease`` may hand the lock directly to a waiter in this process; see
        `redbolt._locks.redis.waiting.turn_limits`.
        """
        if self.handoffs >= max_handoffs:
            return False

        ticket = self.ticket
        if self.handoffs == 0:
            if ticket is None:
                # No other process is known to be waiting, so allow the first hand-off. Its duration provides
                # the round-trip estimate for later hand-offs.
                self.turn_began_ns = lease.acquired_ns
                return True
            self.turn_began_ns = ticket.granted_ns
            self._round_trip_ns = updated_round_trip_ns(self._round_trip_ns, ticket.round_trip_ns)

        limit_ns = turn_limit_ns(ticket is not None, self._round_trip_ns)
        if max_handoffs > MAX_HANDOFFS or now_ns() - self.turn_began_ns < limit_ns:
            return True
        return any(first.arrived_ns <= self.turn_began_ns for first in self.front(1))

    def note_release_started(self) -> None:
        """Record the start of a hand-off or release, so that the first waiter delays its attempt."""
        self.handed_off_ns = now_ns()

    def note_release(self) -> None:
        """Note that the lock was released to the servers."""
        if (ticket := self.ticket) is not None:
            ticket.leave(self)

        self.handoffs = 0
        self.handed_off_ns = _DISTANT_PAST_NS
        self.releases += 1
        if self.waiters:
            self.wake_first()

    def wake_first(self) -> None:
        """Wake the first waiter."""
        try:
            self.waiters[0].wake()
        except IndexError:
            pass

    def reserve(self, reserved: list[Waiter]) -> Waiter | None:
        """Dequeue the first waiter for a hand-off. Return None if the queue is empty or the waiter does not
        accept hand-offs.

        The waiter is stored in ``reserved`` before it is dequeued, because the caller must requeue it after
        an interrupt.
        """
        while True:
            try:
                waiter = self.waiters[0]
            except IndexError:
                return None
            if not waiter.accepts_handoff:
                return None

            self.handed_off_ns = now_ns()
            reserved[:] = [waiter]
            if self.dequeue(waiter):
                return waiter
            reserved.clear()  # the waiter is about to leave

    def front(self, limit: int | None) -> list[Waiter]:
        """Return the first ``limit`` waiters, or all waiters if ``limit`` is None."""
        while True:
            try:
                return list(islice(self.waiters, limit))
            except RuntimeError:
                pass  # another thread has changed the queue

    def dequeue(self, waiter: Waiter) -> bool:
        """Claim and dequeue a waiter. Return False if it is leaving, or another holder claimed it."""
        claimed = waiter.claim()
        self._remove(waiter)
        return claimed

    def return_to_front(self, *waiters: Waiter) -> None:
        """Put waiters that could not be served back at the front of the queue. Idempotent."""
        self.handed_off_ns = _DISTANT_PAST_NS
        front = set(self.front(len(waiters)))

        # If a signal handler forked, the waiters belong to the parent process.
        own_waiters = [waiter for waiter in waiters if waiter.generation == process.generation]
        for waiter in own_waiters:
            waiter.unclaim()
        self.waiters.extendleft([waiter for waiter in reversed(own_waiters) if waiter not in front])
        for waiter in own_waiters:
            if waiter.has_left:
                self._remove(waiter)
        self.wake_first()

    def deliver(self, waiter: Waiter, lease: Lease) -> None:
        """Hand a lease to a reserved waiter. Safe to call again after an interrupt."""
        self.handoffs += 1
        now = self.handed_off_ns = now_ns()
        self._round_trip_ns = updated_round_trip_ns(self._round_trip_ns, now - lease.acquired_ns)
        if not waiter.accepted and self.registry is not None:
            lease._note_queue_key(self.registry_key)
            self.registry.leases[self.registry_key[0]] = weakref.ref(lease)
        if self.stall_checker is waiter:
            self.stall_checker = None

        if not waiter.handed_leases and not waiter.accepted:
            self.loop_monitors.note_successor(waiter)
            waiter.handed_leases.append(lease)

        if waiter.has_left and not waiter.accepted:
            self.undo_hand_off(waiter)
            return
        waiter.wake()
        if self.stall_checker is None:
            self.wake_first()

    def _remove(self, waiter: Waiter) -> None:
        try:
            self.waiters.remove(waiter)
        except KeyError, ValueError:
            pass  # another thread removed the waiter


class SharedQueue(Queue):
    """The queue of a lock that several callers may hold at once. Such a lock is never handed off."""

    is_shared = True


_MAX_HOT_QUEUES: Final = 64
# These strong references keep a contended queue's state alive after a short-lived lock object is freed.
_hot_queues: set[Queue] = set()
_queues: weakref.WeakSet[Queue] = weakref.WeakSet()


def _on_clock_offset(offset_ns: int) -> None:
    for queue in list(_queues):
        for waiter in snapshot(queue.waiters):
            waiter.wake()


def _after_fork() -> None:
    for queue in list(_queues):
        waiters = snapshot(queue.waiters)
        queue.reset()
        for waiter in waiters:  # a waiting thread may have forked in a signal handler
            waiter.wake()


on_close(_hot_queues.clear)
on_idle(
    lambda is_surplus: _hot_queues.difference_update(
        [each for each in _hot_queues.copy() if is_surplus(each.engine)]
    )
)
process.on_fork(_hot_queues.clear)
on_offset(_on_clock_offset)
process.on_fork(_after_fork)
