"""A thread or task in the queue of a lock; see `redbolt._locks.redis.waiting.queue`."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.tokens import fresh_token
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.engine import Votes
from redbolt._redis.engine.drivers import LockSpec, Sender, WakeEvent

if TYPE_CHECKING:
    from redbolt._locks.redis.transaction.batch import Run

__all__ = ["PipelinedCommands", "Waiter"]

_RECONNECT_MARGIN_NS: Final = 500_000_000  # extra time for reconnecting to a node that was unreachable


class PipelinedCommands:
    """The pipelined commands that a caller adds to a request, such as the reads of a waiting transaction.

    Attributes:
        commands, count: the packed commands and their number.
        token, votes: the token that the request wrote, and its votes. The pipelined replies come last.
        first_token: the token of the first attempt, if the commands name it. Later attempts have new ones.
        run: set if the lock holder has run the waiter's ``update`` function on its behalf. The waiter may
            then no longer need the lock.
    """

    token = b""
    first_token: bytes | None = None
    votes: Votes | None = None
    run: Run | None = None

    def __init__(self, commands: bytes, count: int) -> None:
        self.commands = commands
        self.count = count

    def receive(self, token: bytes, votes: Votes) -> None:
        """Store the token that the request wrote, and the servers' replies."""
        self.token = token
        self.votes = votes

    def undo(self, engine: Sender) -> None:
        """Undo what the commands have written under `first_token`, since that attempt was undone."""


class Waiter:
    """A thread or task that waits for the lock.

    Attributes:
        spec: the lock that the waiter waits for.
        engine_ref: a weak reference to the engine that acquires and releases the lock.
        generation: the value of ``process.generation`` when the wait began, used to detect a fork.
        wake_event: the event that wakes the waiter.
        accepts_handoff: whether it accepts a lease that is handed off; False if the caller gave a token.
        pipelined: the reads of its transaction, if it has one.
        new_token: returns a token for one attempt or hand-off.
        dismissed: whether the waiter must leave the queue before its timeout.
        handed_leases: the lease that was handed to it, if any.
        accepted: whether it has accepted that lease.
        has_left: whether the waiter has left the queue. A lease that is handed to it afterwards is released.
        listener: the listener on which it currently waits for the servers.
        arrived_ns: when it began to wait; by default, when it was created.
        reserved_ns: when the waiter noticed that it is `reserved`.
        first_since_ns: when it noticed that it is the first waiter.
        unbounded_since_ns: the start time of an acquire that has no deadline or retry limit; otherwise None.

    A waiter holds only weak references to event loop objects, because the loop may close during the wait.
    """

    def __init__(
        self,
        spec: LockSpec,
        engine: Sender,
        accepts_handoff: bool = True,
        pipelined: PipelinedCommands | None = None,
        new_token: Callable[[], bytes] | None = None,
        arrived_ns: int = 0,
    ) -> None:
        self.spec = spec
        self.engine_ref = weakref.ref(engine)
        self.generation = process.generation
        self.wake_event: WakeEvent = engine.wake_event()
        self.accepts_handoff = accepts_handoff
        self.pipelined = pipelined
        self.new_token = new_token or spec.new_token or fresh_token
        self.dismissed = False
        self.handed_leases: list[Lease] = []
        self.accepted = False
        self.has_left = False
        self.unbounded_since_ns: int | None = None
        self.listener: weakref.ref[WakeEvent] | None = None
        self.arrived_ns = arrived_ns or now_ns()
        self.reserved_ns = 0
        self.first_since_ns = 0
        self._unclaimed = [True]
        self._lease_unclaimed = [True]

    @property
    def engine(self) -> Sender | None:
        """The waiter's engine, or None if its event loop is gone."""
        return self.engine_ref()

    def outage_deadline_ns(self, since_ns: int) -> int:
        """Return when the waiter gives up on servers that have been unavailable since ``since_ns``: after
        waiting one lease length, plus the time to reconnect to a server that recovered during that period.
        """
        if self.unbounded_since_ns is None:
            return NEVER
        lease_ns = self.spec.lease_ms * 1_000_000
        return max(since_ns, self.unbounded_since_ns) + lease_ns + min(_RECONNECT_MARGIN_NS, lease_ns // 4)

    def claim(self) -> bool:
        """Atomically claim this waiter, and return whether that succeeded. A holder claims it for a hand-off;
        the waiter claims itself when it leaves.
        """
        try:
            return self._unclaimed.pop()
        except IndexError:
            return False

    def claim_lease(self) -> bool:
        """Atomically claim the lease that was handed to this waiter. Called by the waiter to accept the
        lease, or by a loop monitor to release it.
        """
        try:
            return self._lease_unclaimed.pop()
        except IndexError:
            return False

    def reset_after_fork(self) -> None:
        """Reset the waiter in a forked child. A lease that was being handed to it belongs to the parent."""
        self.generation = process.generation
        self.handed_leases.clear()
        self.accepted = self.has_left = self.dismissed = False
        self._unclaimed = [True]
        self._lease_unclaimed = [True]

    def unclaim(self) -> None:
        """Reverse `claim`, so that the waiter can be claimed again."""
        self.reserved_ns = 0
        if not self._unclaimed:
            self._unclaimed.append(True)

    @property
    def reserved(self) -> bool:
        """Whether a holder is about to hand the lock to this waiter."""
        return not self._unclaimed

    def wake_if_other_engine(self, engine: Sender) -> None:
        """Wake the waiter if the holder that is about to hand it the lock uses a different engine. That
        holder's event loop could stop permanently, so the waiter needs to set a timeout for the hand-off.
        """
        if engine is not self.engine_ref():
            self.wake()

    def dismiss(self) -> None:
        """Make the waiter leave the queue without the lock."""
        self.dismissed = True
        self.wake()

    def wake(self) -> None:
        """Wake the waiter, so that it checks the state of the queue and the lock."""
        listener = None if self.listener is None else self.listener()
        (listener or self.wake_event).wake()
