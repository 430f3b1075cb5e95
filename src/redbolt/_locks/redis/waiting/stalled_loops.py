"""Keeps a queue moving when a task at its front cannot run, because its event loop is blocked or stopped.

Only the first waiter contacts the servers, so all other waiters depend on its event loop. If several loops,
or a loop and threads, share a queue, one waiter from each acts as a monitor: it checks that the first
waiter's loop still runs callbacks. The tasks of a stalled loop are dismissed, and rejoin the queue when they
next run. A lease that was handed to such a task but not yet accepted is released.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, cast

from redbolt._base.clock import NEVER
from redbolt._base.interpreter import running_loop
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine.drivers import Sender

if TYPE_CHECKING:
    from redbolt._locks.redis.waiting.queue import Queue
    from redbolt._redis.engine.loop_engine import LoopEngine

__all__ = ["LoopMonitors"]

_CHECK_INTERVAL_NS: Final = 250_000_000
_STALL_TIMEOUT_NS: Final = 750_000_000  # a loop that runs no callback for this long has stalled


@dataclass
class _Probe:
    """A callback that tests whether a sender's event loop is running."""

    sender: weakref.ref[Sender]
    sent_ns: int
    has_run: bool = False

    def run(self) -> None:
        self.has_run = True


@dataclass
class _Monitor:
    waiter: Waiter
    probe: _Probe | None = None


class LoopMonitors:
    """Tracks which waiters of a queue check for stalled event loops. There is one such monitor per sender,
    which is either an event loop's engine or the engine that all threads share.
    """

    def __init__(self) -> None:
        self.senders: set[weakref.ref[Sender]] = set()
        self.by_sender: dict[weakref.ref[Sender], _Monitor] = {}
        self._successor: weakref.ref[Waiter] | None = None

    def note_sender(self, sender: Sender) -> None:
        """Record the engine of a waiter that is about to join the queue."""
        if (sender_ref := weakref.ref(sender)) not in self.senders:
            self.senders.difference_update([each for each in self.senders.copy() if each() is None])
            self.senders.add(sender_ref)

    def note_successor(self, waiter: Waiter) -> None:
        """Record the waiter to which a lease is being handed."""
        self._successor = weakref.ref(waiter)

    def check(self, queue: Queue, waiter: Waiter, sender: Sender, now: int) -> int:
        """Check that the first waiter's event loop is still running, if ``waiter`` is the monitor for its
        engine. Return the time of the next check.
        """
        if len(self.senders) < 2:
            return NEVER
        monitor = self.by_sender.setdefault(weakref.ref(sender), _Monitor(waiter))
        if monitor.waiter is not waiter:
            return NEVER

        front = self._front_waiter(queue)
        other = None if front is None else front.engine
        probe = monitor.probe
        if other is None or other is sender or other is queue.engine:
            monitor.probe = None
        elif probe is None or probe.sender() is not other or probe.has_run:
            if probe is None or now >= probe.sent_ns + _CHECK_INTERVAL_NS // 2:
                monitor.probe = _Probe(weakref.ref(other), now)
                loop = cast("LoopEngine", other).loop
                # Do not probe the current thread's own event loop, because this very call is blocking it.
                if loop.ref() is not running_loop():
                    loop.call_in_loop(monitor.probe.run)
        elif now >= probe.sent_ns + _STALL_TIMEOUT_NS:
            self._dismiss_stalled(queue, other, sender)
            return now
        return now + _CHECK_INTERVAL_NS

    def leave(self, queue: Queue, waiter: Waiter, sender: Sender) -> None:
        """Forget a waiter that has left the queue. If it was a monitor, the last waiter with the same sender
        takes over.
        """
        monitor = self.by_sender.get(weakref.ref(sender))
        if monitor is None or monitor.waiter is not waiter:
            return
        self.by_sender.pop(weakref.ref(sender), None)
        for other in reversed(queue.front(None)):
            if other.engine is sender:
                other.wake()
                return

    def _front_waiter(self, queue: Queue) -> Waiter | None:
        """Return the waiter that has yet to accept a hand-off, or else the first waiter."""
        successor = None if self._successor is None else self._successor()
        if (
            successor is not None
            and successor.handed_leases
            and not successor.accepted
            and not successor.dismissed
        ):
            return successor
        return next(iter(queue.front(1)), None)

    def _dismiss_stalled(self, queue: Queue, stalled: Sender, sender: Sender) -> None:
        """Dismiss the waiters of a stalled loop."""
        for waiter in queue.front(None):
            if waiter.engine is stalled and queue.dequeue(waiter):
                waiter.dismiss()

        successor = None if self._successor is None else self._successor()
        self._successor = None
        if (
            successor is not None
            and successor.engine is stalled
            and successor.handed_leases
            and successor.claim_lease()
        ):
            successor.dismiss()
            queue.undo_hand_off(successor, sender)
        queue.wake_first()
