"""The waiters for one lock name in one process: first come, first served. Only the first one talks to the
servers.

This module holds no mutex that an interrupt could leave locked. Lists and deques are changed by single calls.
Where only one of two threads may act, it is the one whose ``pop`` succeeds.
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
from redbolt._base.weak import copy_members
from redbolt._engine import Engine, Votes, on_close, on_idle
from redbolt._engine.contract import common_order
from redbolt._engine.drivers import LockSpec, Sender
from redbolt._waiting.outage import Outage, outage_of
from redbolt._waiting.stalled_loops import LoopMonitors
from redbolt._waiting.waiter import Waiter
from redbolt._waiting.waiter_list import new_waiter_list
from redbolt.lease import Lease
from redbolt.node import Node

if TYPE_CHECKING:
    from redbolt._operations.hot_turn import TicketCache
    from redbolt._waiting.server_queue import Ticket
    from redbolt._waiting.table import Table

__all__ = ["HAND_OFF_WAIT_NS", "Method", "Queue", "SharedQueue", "Waiting"]

HOT_NS: Final = 1_000_000_000
"""After other processes have waited for a lock, an acquire joins their queue for this long."""
HAND_OFF_WAIT_NS: Final = 20_000_000
"""How long the first waiter relies on a holder in this process to hand off the lock."""
_SWEEP_NS: Final = 50_000_000
_LONGEST_YIELD_NS: Final = 110_000_000  # redis-py polls every 100 ms
_LONG_AGO: Final = -(1 << 62)


class Method(StrEnum):
    """The ways of waiting, best first."""

    QUEUE = "queue"  # for a message from the queue on the server
    TRACKING = "tracking"  # for the server to report a change of the key
    CHANNEL = "channel"  # for a message that a release publishes
    POLLING = "polling"  # for the end of a pause


class Waiting(str):
    """The method of waiting: "queue", "tracking", "channel" or "polling"; ``reason`` says why."""

    __slots__ = ("reason",)
    reason: str

    def __new__(cls, method: str, reason: str) -> Waiting:
        self = super().__new__(cls, method)
        self.reason = reason
        return self


_NOT_WAITED: Final = Waiting(Method.TRACKING, "not waited yet")
_IN_QUEUE: Final = Waiting(Method.QUEUE, "other processes are ahead in the queue on the server")


class Queue:
    """The waiters of this process for one lock.

    Attributes:
        engine: the engine for the lock's nodes.
        table: lists this queue and the lease of its key; None for a queue that nobody else finds.
        table_key: the lock's key and the engine, under which the table lists this queue.
        ticket_cache: the fixed parts of the tickets on the fast path; see `redbolt._operations.hot_turn`.
        waiters: the waiters, in order of arrival. The first one asks the servers.
        ticket: the place in the queue on the server, while the lock is held here; see `server_queue`.
        arrival: the arrival time of a ticket that was given up; the next ticket inherits its place.
        hot_until_ns: until when the lock counts as hot, or 0; see `is_hot`.
        yields_until_ns: until when this process leaves the lock to others; see `yield_turn`.
        handoffs: how often the lock was handed off since it was last acquired from the servers.
        last_batch: how many waiting updates the last holder has committed with its own.
        releases: how often the lock was released to the servers.
        handed_off_ns: when a hand-off or a release last began, until the lock has been released.
        known_first: the waiter that knows that it is the first.
        stall_checker: a waiter that wakes the first one if nothing has moved for long, since the first one
            may not know that it is first. Without a stall checker the first one is woken at once; usually
            that is not needed.
        loop_monitors: the waiters that check whether the event loop of the first one still runs.
        last_votes: the votes of the first waiter's last request.
        outage: the outage of the servers, if no quorum answered the first waiter's last attempt.
        missed_handoffs: by node, how many hand-offs in a row it answered too late.
        key_check_ns: when the first waiter may check the type of the key again.
        method: how the first waiter waits, or would wait.
        tries: how many attempts the waiters have made.
    """

    registers = False  # whether attempts tell the server who waits; see `for_attempt`
    is_shared = False  # whether several may hold the lock at once

    def __init__(self, engine: Engine, key: bytes = b"", table: Table | None = None) -> None:
        self.engine = engine
        self.table = table
        self.table_key = (key, engine)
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
        self.last_batch = 0
        self.releases = 0
        self.tries = 0
        self.handed_off_ns = _LONG_AGO
        self.known_first: Waiter | None = None
        self.stall_checker: Waiter | None = None
        self.loop_monitors = LoopMonitors()
        self.last_votes: Votes | None = None
        self.outage: Outage | None = None
        self._swept_ns = _LONG_AGO
        self.missed_handoffs = [0] * len(self.engine.nodes)

    @property
    def order(self) -> tuple[int, ...]:
        """The order in which nodes are asked; see `redbolt._engine.contract.common_order`."""
        self._order = self._order or common_order(self.engine.nodes)
        return self._order

    def note_contention(self, now: int, are_ahead: bool = False) -> None:
        """Note that other processes wait in the queue on the server, and whether the first waiter is behind
        them.
        """
        self.hot_until_ns = now + HOT_NS
        if self not in _hot:
            if len(_hot) >= _MAX_HOT:
                _hot.clear()
            _hot.add(self)

        if are_ahead:
            self.method = _IN_QUEUE
            self.last_votes = None

    def yield_turn(self, turn_ns: int) -> None:
        """Yield to other processes after a streak of turns of this length: leave the lock free for half a
        turn, and then join the server's queue. A waiter that is farther away would never win a race against
        this process.
        """
        self.yields_until_ns = now_ns() + min(turn_ns // 2, _LONGEST_YIELD_NS)
        self.note_contention(self.yields_until_ns)

    def shorten_yield(self, until_ns: int) -> None:
        """End the yield earlier than planned."""
        self.yields_until_ns = until_ns
        self.wake_first()

    def clear_contention(self) -> None:
        """Note that the lock is not contended any more."""
        self.hot_until_ns = 0
        _hot.discard(self)

    def is_hot(self, now: int) -> bool:
        """Whether other processes have just waited for the lock, so an attempt would jump their queue."""
        if self.hot_until_ns and now >= self.hot_until_ns:
            self.clear_contention()
        return self.hot_until_ns != 0

    @property
    def lease(self) -> Lease | None:
        """The lease in this process whose release serves this queue, as far as is known."""
        listed = None if self.table is None else self.table.leases.get(self.table_key[0])
        lease = None if listed is None else listed()
        return lease if lease is not None and lease._queue_key == self.table_key else None

    def has_holder(self) -> bool:
        """Whether the lock is held here, or a transaction waits for the reply to its first attempt or its
        commit. It wakes the first waiter afterwards, so others need not ask the servers meanwhile.
        """
        lease = self.lease if self.table is not None and self.table_key[0] in self.table.leases else None
        return lease is not None and ((lease._is_busy and not lease.inherited) or lease.held)

    def is_held_here(self) -> bool:
        """Whether a valid lease is held in this process."""
        lease = self.lease
        return lease is not None and lease.held

    # ---- for waiters ----

    def is_first(self, waiter: Waiter) -> bool:
        """Whether the waiter is the first one."""
        if len(self.waiters) == 1:
            return waiter in self.waiters
        try:
            return self.waiters[0] is waiter
        except IndexError:
            return False

    def note_if_first(self, waiter: Waiter, now: int) -> bool:
        """Whether the waiter is the first one. If so, record it as `known_first`; it then stops being the
        `stall_checker`.
        """
        is_first = waiter in self.waiters if len(self.waiters) == 1 else self.is_first(waiter)
        if is_first and self.known_first is not waiter:
            waiter.first_since_ns = now
            self.known_first = waiter
            if self.stall_checker is waiter:
                self.stall_checker = None
        return is_first

    def keep_arrival(self, arrival: bytes) -> None:
        """Leave a place in the queue on the server to the next ticket."""
        self.arrival = arrival

    def take_arrival(self) -> bytes:
        """Return the arrival that `keep_arrival` has stored, and forget it."""
        arrival = self.arrival
        self.arrival = b""
        return arrival

    def claim_key_check(self, now: int, next_ns: int) -> bool:
        """Whether the first waiter may now check the type of the key. If so, no waiter may do so again before
        ``next_ns``.
        """
        if now < self.key_check_ns:
            return False
        self.key_check_ns = next_ns
        return True

    def note_outage(self, nodes: tuple[Node, ...], key: bytes, now: int) -> Outage:
        """Note that no quorum has answered. Returns the outage that begins or goes on."""
        outage = self.outage = self.outage or outage_of(nodes, key, now)
        return outage

    def end_outage(self, now: int) -> bool:
        """Note that a quorum has answered. Returns whether the caller has to log that."""
        outage = self.outage
        self.outage = None
        return outage is not None and outage.end(now)

    def for_attempt(self, spec: LockSpec) -> LockSpec:
        """Return the spec for the first waiter's next attempt."""
        return spec

    def wake_overdue(self, outage: Outage, now: int) -> None:
        """Wake the waiters behind the first one for whom an outage has lasted too long. Faults that are
        reported together cost only one pass over the queue.
        """
        if now >= self._swept_ns + _SWEEP_NS:
            for waiter in snapshot(self.waiters)[1:]:
                if outage.tried_ns >= waiter.gives_up_ns(outage.since_ns):
                    waiter.wake()
            self._swept_ns = now_ns()

    def check_for_stall(self, waiter: Waiter, now: int) -> int:
        """Let one waiter behind the first check that the queue advances. Return the time of its next
        check.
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
        """Remove a waiter, with the lock or without it. May be called again, if it was interrupted.

        A lease that was handed to it and not accepted is released to the servers.
        """
        waiter.gone = True  # first: a holder that is about to hand off sees this, or is seen here
        wakes_first = self.known_first is waiter or self.is_first(waiter)

        # One that a holder has served is not in the queue.
        if waiter.claim() or not (waiter.accepted or waiter.dismissed):
            try:  # `_remove`, without the cost of a call
                self.waiters.remove(waiter)
            except (KeyError, ValueError):
                pass
        if waiter.handed and not waiter.accepted:
            self.undo_handed(waiter)

        if self.known_first is waiter:  # it may refer to its lock object, and so to this queue
            self.known_first = None
        if self.stall_checker is waiter:
            self.stall_checker = None
            wakes_first = True
        if wakes_first and self.waiters and self.stall_checker is None:
            self.wake_first()

    def undo_handed(self, waiter: Waiter, sender: Sender | None = None) -> None:
        """Release the lease that was handed to a waiter that has left or stalled, by default through the
        waiter's engine.
        """
        for lease in list(waiter.handed):  # cleared last, so that an interrupted call can be repeated
            lease.end()
            waiter.spec.undo(sender or waiter.engine or self.engine, lease.value, lease.maybe_written)
            self.note_release()
        waiter.handed.clear()

    # ---- for holders ----

    def note_grant(self) -> None:
        """Note that a waiter acquired the lock from the servers."""

    def note_passing_on(self) -> None:
        """Note that a holder begins to hand the lock off, or to release it. The first waiter holds back."""
        self.handed_off_ns = now_ns()

    def note_release(self) -> None:
        """Note that the lock was released to the servers."""
        if (ticket := self.ticket) is not None:
            ticket.leave(self)

        self.handoffs = 0
        self.handed_off_ns = _LONG_AGO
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
        """Remove the first waiter from the queue, to hand it the lock. None if it does not accept that, or if
        there is no waiter.

        The waiter is stored in ``reserved`` before it is removed: after an interrupt the caller has to return
        it.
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
            if self.take_out(waiter):
                return waiter
            reserved.clear()  # the waiter is about to leave

    def front(self, most: int | None) -> list[Waiter]:
        """The first waiters; with None, all of them."""
        while True:
            try:
                return list(islice(self.waiters, most))
            except RuntimeError:
                pass  # another thread has changed the queue

    def take_out(self, waiter: Waiter) -> bool:
        """Remove a waiter to serve it. False if it is about to leave, or another holder serves it."""
        claimed = waiter.claim()
        self._remove(waiter)
        return claimed

    def return_to_front(self, *waiters: Waiter) -> None:
        """Put waiters that could not be served back at the front of the queue. Idempotent."""
        self.handed_off_ns = _LONG_AGO
        front = set(self.front(len(waiters)))

        # After a signal handler has forked, they are in the parent.
        ours = [waiter for waiter in waiters if waiter.generation == process.generation]
        for waiter in ours:
            waiter.reopen()
        self.waiters.extendleft([waiter for waiter in reversed(ours) if waiter not in front])
        for waiter in ours:
            if waiter.gone:
                self._remove(waiter)
        self.wake_first()

    def deliver(self, waiter: Waiter, lease: Lease) -> None:
        """Hand a reserved waiter its lease. May be called again, if it was interrupted."""
        self.handoffs += 1
        self.handed_off_ns = now_ns()
        if not waiter.accepted and self.table is not None:
            lease._note_queue(self.table_key)
            self.table.leases[self.table_key[0]] = weakref.ref(lease)
        if self.stall_checker is waiter:
            self.stall_checker = None

        if not waiter.handed and not waiter.accepted:
            self.loop_monitors.note_successor(waiter)
            waiter.handed.append(lease)

        if waiter.gone and not waiter.accepted:
            self.undo_handed(waiter)
            return
        waiter.wake()
        if self.stall_checker is None:
            self.wake_first()

    def _remove(self, waiter: Waiter) -> None:
        try:
            self.waiters.remove(waiter)
        except (KeyError, ValueError):
            pass  # another thread has removed it


class SharedQueue(Queue):
    """The queue of a lock that several callers may hold at once. Such a lock is never handed off."""

    is_shared = True


_MAX_HOT: Final = 64
_hot: set[Queue] = set()  # so that what they know outlives the lock object of a request
_queues: weakref.WeakSet[Queue] = weakref.WeakSet()


def _on_offset(offset_ns: int) -> None:
    for queue in copy_members(_queues):
        for waiter in snapshot(queue.waiters):
            waiter.wake()


def _after_fork() -> None:
    for queue in list(_queues):
        waiters = snapshot(queue.waiters)
        queue.reset()
        for waiter in waiters:  # one may belong to the thread that forked, in a signal handler
            waiter.wake()


on_close(_hot.clear)
on_idle(lambda is_surplus: _hot.difference_update([each for each in _hot.copy() if is_surplus(each.engine)]))
process.on_fork(_hot.clear)
on_offset(_on_offset)
process.on_fork(_after_fork)
