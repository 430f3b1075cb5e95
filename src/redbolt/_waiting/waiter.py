"""A thread or task in the queue of a lock; see `redbolt._waiting.queue`."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from redbolt._base import process
from redbolt._base.clock import NEVER
from redbolt._base.tokens import fresh_token
from redbolt._engine import Votes
from redbolt._engine.drivers import LockSpec, Sender, WakeEvent
from redbolt.lease import Lease

if TYPE_CHECKING:
    from redbolt._transaction.batch import Run

__all__ = ["Piggyback", "Waiter"]

_RECONNECT_NS: Final = 500_000_000  # reconnecting to a node that was unreachable may take this much longer


class Piggyback:
    """What a waiting transaction reads in the request that gives it the lock.

    Attributes:
        commands, count: the packed commands, and how many they are.
        token, votes: those of the request that has written the token. Its last replies are the data.
        run: set if a holder has run the waiter's function, so that the waiter may not need the lock.
    """

    token = b""
    votes: Votes | None = None
    run: Run | None = None

    def __init__(self, commands: bytes, count: int) -> None:
        self.commands = commands
        self.count = count

    def receive(self, token: bytes, votes: Votes) -> None:
        """Keep the votes of the request that has written this token."""
        self.token = token
        self.votes = votes


class Waiter:
    """A thread or task that waits for the lock.

    Attributes:
        spec: the lock that it waits for.
        engine: the engine that acquires and releases it; None if its event loop is gone.
        engine_ref: the weak reference to it.
        generation: the process generation in which it waits.
        wake_event: where it waits.
        accepts_handoff: whether it accepts a lease that is handed off; False if the caller gave a token.
        piggyback: what it reads with the lock, if it is a transaction.
        new_token: returns a token for one attempt or hand-off.
        dismissed: whether it has to leave the queue, although its time is not over.
        handed: the lease that was handed to it, if any.
        accepted: whether it has accepted that lease.
        gone: whether it has left the queue; a lease handed to it after that is undone.
        listener: where it waits for the servers at the moment.
        reserved_ns: when it has noticed that it is `reserved`.
        first_since_ns: when it has noticed that it is the first waiter.
        endless_ns: when its acquire began, if only an outage of the servers ends it.

    It refers weakly to objects of an event loop, which may end while it waits.
    """

    def __init__(
        self,
        spec: LockSpec,
        engine: Sender,
        accepts_handoff: bool = True,
        piggyback: Piggyback | None = None,
        new_token: Callable[[], bytes] | None = None,
    ) -> None:
        self.spec = spec
        self.engine_ref = weakref.ref(engine)
        self.generation = process.generation
        self.wake_event: WakeEvent = engine.wake_event()
        self.accepts_handoff = accepts_handoff
        self.piggyback = piggyback
        self.new_token = new_token or spec.new_token or fresh_token
        self.dismissed = False
        self.handed: list[Lease] = []
        self.accepted = False
        self.gone = False
        self.endless_ns: int | None = None
        self.listener: weakref.ref[WakeEvent] | None = None
        self.reserved_ns = 0
        self.first_since_ns = 0
        self._open = [True]
        self._lease_open = [True]

    @property
    def engine(self) -> Sender | None:
        """See the class."""
        return self.engine_ref()

    def gives_up_ns(self, since_ns: int) -> int:
        """When it gives up on servers that have been unavailable since ``since_ns``: after one lease length
        during which it has waited, plus the time to reconnect to a server that returned within it.
        """
        if self.endless_ns is None:
            return NEVER
        lease_ns = self.spec.lease_ms * 1_000_000
        return max(since_ns, self.endless_ns) + lease_ns + min(_RECONNECT_NS, lease_ns // 4)

    def claim(self) -> bool:
        """Win the right to decide about this waiter: for a holder that hands off the lock, or for the waiter
        when it leaves.
        """
        try:
            return self._open.pop()
        except IndexError:
            return False

    def claim_lease(self) -> bool:
        """Win the lease that was handed to it: for the waiter, or for another one that finds it stalled."""
        try:
            return self._lease_open.pop()
        except IndexError:
            return False

    def stay(self) -> None:
        """The waiter is in a forked child: a lease that was being handed to it belongs to the parent."""
        self.generation = process.generation
        self.handed.clear()
        self.accepted = self.gone = self.dismissed = False
        self._open = [True]
        self._lease_open = [True]

    def reopen(self) -> None:
        """Return the right that `claim` took."""
        self.reserved_ns = 0
        if not self._open:
            self._open.append(True)

    @property
    def reserved(self) -> bool:
        """Whether a holder is about to hand it the lock."""
        return not self._open

    def note_holder(self, engine: Sender) -> None:
        """A holder with this engine has reserved it. If that is in another event loop, which may stop for
        good, the waiter has to know: it then limits its waiting.
        """
        if engine is not self.engine_ref():
            self.wake()

    def dismiss(self) -> None:
        """Have it leave the queue without the lock."""
        self.dismissed = True
        self.wake()

    def wake(self) -> None:
        """Wake it, so that it checks the state of the queue and the lock."""
        listener = None if self.listener is None else self.listener()
        (listener or self.wake_event).wake()
