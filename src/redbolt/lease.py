"""Leases: one acquisition of a lock, its owner, and the time until which it is valid.

Rules:

1. A lease changes only in its own methods, and in the native steps (``_core/steps.pxi``), which do the same.
   `redbolt._holders.any_lease.StoredLease` has the methods that it shares with the other backends.
2. Its state is derived from its fields, and not stored: the holder, the agent and the clock each change it,
   without a mutex.
3. A signal handler may raise before or after any call. So fields that have to change together are assigned
   with no call in between, and whoever cleans up must allow for a method that was never entered.
4. Only HELD and OFFERED are valid. So a release leaves HELD before it sends anything.

States and transitions:

    from        event                                   method              to
    ----------  --------------------------------------  ------------------  ----------
    (new)       a caller begins to acquire it           _prepare            acquiring
    acquiring   a quorum has written its token          _note_grant         HELD
    acquiring   an error or an interrupt                end                 RELEASED
    HELD        it has expired before the caller saw it _forget_grant       acquiring
    HELD        it is renewed or extended               renew               HELD
    HELD        its owner enters or leaves it again     _add_hold,          HELD
                                                        _drop_hold
    HELD        its owner hands it over                 offer               OFFERED
    OFFERED     another caller adopts it                take_over, _adopt   HELD
    HELD        its release or commit begins            begin_release,      RELEASING
                                                        _note_releasing,
                                                        _begin_commit
    RELEASING   nothing was sent, or the data of the    _cancel_release,    HELD
                commit was refused                      _cancel_commit
    RELEASING   its token is gone from a quorum         end                 RELEASED
    RELEASING   a waiter of the process has the lock    end                 HANDED_OFF
    HELD,       it runs out, or the agent finds it lost (none)              LOST
    OFFERED
    HELD,       an extension, a re-entry or a commit    lose                LOST
    RELEASING   finds its token gone
    RELEASED    the reply to an unconfirmed release     _note_late_loss     LOST
                says that its token was gone
    any         the process forks; in the child         (none)              LOST

While a lease is acquiring, its ``value`` is empty and only redbolt sees it. A release that gets no answer
leaves it RELEASING, and may be repeated. `Lease.abandon` changes no state: it stops the renewal, so that the
lease runs out.
"""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Callable, Iterator
from copy import copy
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbolt._base import process
from redbolt._base.arguments import Seconds, as_seconds
from redbolt._base.clock import NEVER, now_ns, sleep_until, wake_sleepers
from redbolt._engine import Renewal, Settings, Votes, WakeEvent
from redbolt._engine.contract import GONE, HELD_TOO_LONG, RAN_OUT, UNANSWERED
from redbolt._engine.settings import Grant
from redbolt._holders import dropped
from redbolt._holders.any_lease import StoredLease
from redbolt._holders.fields import LEASE_FIELDS, LeaseFields
from redbolt.errors import LockError

if TYPE_CHECKING:
    from redbolt._holders.callers import Caller
    from redbolt._holders.reports import EndEvent
    from redbolt._operations.lock_object import RedisLock
    from redbolt._waiting.table import QueueKey, Table

__all__ = ["NEVER", "Anchor", "Hold", "Lease", "Loss", "Lost", "RenewalGuard", "State", "Terms"]


_REASONS = {
    GONE: "its token is gone from the servers",
    UNANSWERED: "no quorum of nodes answered a renewal in time",
    HELD_TOO_LONG: "it was held for as long as max_hold permits",
    RAN_OUT: "it ran out",
}
_CHECK_NS = 100_000_000  # how often a thread looks for a loss if the renewal cannot wake it
_INHERITED = "it belongs to the parent of this process"


class State(Enum):
    """The states of a lease."""

    HELD = "held"
    """Valid, and owned by a thread or task."""
    OFFERED = "offered"
    """Handed over, and not yet adopted."""
    RELEASING = "releasing"
    """The servers have not confirmed its release."""
    RELEASED = "released"
    """The servers have confirmed its release."""
    HANDED_OFF = "handed off"
    """Released by passing the lock to a waiter of this process."""
    LOST = "lost"
    """It expired, or its token is gone; ``lease.lost.reason`` says which."""


class Terms(NamedTuple):
    """The lease settings of a lock: length, clock drift, whether the lease is renewed, and the maximum time
    that the lock may be held.
    """

    lease_ms: int
    drift_ns: int
    renewed: bool
    hold_ns: int


class Hold(NamedTuple):
    """One acquisition of a reentrant lock: its terms, the latest time at which it ends, the time until which
    its holder has extended it, and what is called besides `Lease.on_lost` when the lease is lost. A local
    hold is counted only in this process (``confirm_reentry=False``).
    """

    terms: Terms
    until_ns: int
    extended_ns: int = 0
    on_lost: Callable[[Lease, str], object] | None = None
    is_local: bool = False

    @classmethod
    def of(cls, terms: Terms) -> Hold:
        """Return a hold that begins at the current time."""
        return cls(terms, NEVER if terms.hold_ns == NEVER else now_ns() + terms.hold_ns)


class TokenGrant(Grant, Protocol):
    """What a lease takes from the request that has written its token; see `redbolt._engine.Votes`."""

    @property
    def token(self) -> bytes: ...


def _alias(name: str) -> Any:
    """A property that stands for another attribute."""
    return property(lambda lease: getattr(lease, name), lambda lease, value: setattr(lease, name, value))


class Lease(LeaseFields, StoredLease):
    """One acquisition of one lock, as ``lock.lease`` returns it. Its validity is computed from the local
    clock, without a request.

    Attributes:
        key: the key on the servers.
        count: how many times its owner holds the lock; above 1 only if the lock is reentrant.
        fence: the fencing number, if the lock was created with ``fence=True``; else None.
    """

    __slots__ = ("__weakref__",)  # a new field goes into `redbolt._holders.fields`

    def __init__(
        self,
        key: bytes = b"",
        length_ms: int = 0,
        votes: TokenGrant | None = None,
        owner: int = 0,
        lock: weakref.ref[RedisLock] | None = None,
    ) -> None:
        self._set_defaults()
        self.key = key
        self.owner = owner
        self._lock = lock
        if votes is not None:
            self._note_grant(votes, length_ms)

    def __repr__(self) -> str:
        return f"<Lease of {self.key!r}, {self.left():.3f} s left>"

    def __getstate__(self) -> tuple[dict[str, Any] | None, dict[str, Any]]:
        """For `copy` and `pickle`, which find only the fields that Python has declared."""
        state: Any = object.__getstate__(self)
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        return attributes, slots | {name: getattr(self, name) for name in LEASE_FIELDS}

    # ---- its acquire ----

    def _prepare(self, lock: RedisLock, caller: Caller, previous: Lease | None, is_of_block: bool) -> None:
        """Record who begins to acquire it. ``previous`` is the lease that the caller has now."""
        self._caller = caller
        self._is_of_block = is_of_block
        self._engine = lock._lock_engine
        self._table = lock._lock_profile.table
        if lock._lock_profile.options.local_queue:
            self._queue_key = self.key, self._engine
        if previous is not None:
            self._previous = previous
            self._previous_holds = previous.holds

    def _note_label(self, label: bytes) -> None:
        """Record the label for its tokens."""
        self._label = label

    def _begin_attempt(self, votes: Votes) -> None:
        """An attempt is about to be sent. With its votes, an interrupted acquire can undo a grant."""
        self._votes = votes

    def _pop_votes(self) -> Votes | None:
        """Return the votes of its first attempt, and forget them. None if none was sent."""
        votes = self._votes
        self._votes = None
        return votes

    def _forget_previous(self) -> None:
        """Its acquire has succeeded. Without this, leases that are never released would form a chain."""
        self._previous = None
        self._previous_holds = None

    def _undo_reentry(self) -> None:
        """Its acquire has failed: take back the hold that it may have added to the caller's lease."""
        previous = self._previous
        holds = self._previous_holds
        if previous is not None and holds and previous.count > len(holds):
            previous._restore_holds(len(holds), holds)

    def _forget_grant(self) -> None:
        """Its grant has expired before the caller has seen it. Make the lease ready for another one."""
        self._votes = None
        self.renewal = None
        self.renewal_terms = None
        self.max_validity_ns = None
        self.holds = None
        self.on_lost = None
        self.fence = None
        self.fence_agreed = True
        self._abandoned = False
        self._loss_code = 0
        self.value = b""

    def _note_grant(self, grant: TokenGrant, length_ms: int) -> None:
        """Record that the servers have written its token with this TTL."""
        self.generation = process.generation
        self._length_ms = length_ms
        self.first_written = grant.maybe_written
        self._started_ns = self.acquired_ns = grant.started_ns
        self._valid_until_ns = grant.valid_until_ns
        self.value = grant.token

    def _note_fence(self, fence: int | None, is_agreed: bool) -> None:
        """Record its fencing number, and whether a quorum has that number."""
        self.fence = fence
        self.fence_agreed = is_agreed

    def _note_queue(self, queue_key: QueueKey) -> None:
        """It was handed off to a waiter of this queue, so its release serves that queue."""
        self._queue_key = queue_key

    # ---- the holds of a reentrant lock ----

    def _note_first_hold(self, hold: Hold) -> None:
        """Record the hold that has come with its grant."""
        self.holds = [hold]

    def _add_hold(self, hold: Hold) -> None:
        """Its owner enters it again. If that fails, `_restore_holds` has to follow."""
        self.holds = [*(self.holds or ()), hold]
        self.count += 1

    def _restore_holds(self, count: int, holds: list[Hold] | None) -> None:
        """Return to an earlier count and its holds. A list of holds is never changed in place."""
        self.count = count
        self.holds = holds

    def _drop_hold(self, terms: Terms) -> Hold | None:
        """Remove and return one of several holds: the latest with these terms, or else the latest of all."""
        self.count -= 1  # first: an interrupted release counts as done
        holds = self.holds or []
        with_terms = [at for at, hold in enumerate(holds) if hold.terms is terms]
        ended = with_terms[-1] if with_terms else len(holds) - 1
        self.holds = holds[:ended] + holds[ended + 1 :]
        return holds[ended] if holds else None

    def _server_count(self) -> int:
        """The hold count to store on the server. It excludes local holds, but is at least 1."""
        count = self.count
        for hold in self.holds or ():
            if hold.is_local and count > 1:
                count -= 1
        return count

    def _note_extension(self) -> None:
        """Its owner has extended it. The extension belongs to the latest hold, if it has holds."""
        if self.holds:
            extended_ns = self.started_ns + self.length_ms * 1_000_000
            self.holds = [*self.holds[:-1], self.holds[-1]._replace(extended_ns=extended_ns)]

    # ---- in a transaction ----

    def _join_transaction(self) -> None:
        """From now on, only its transaction may release it."""
        self.in_transaction = True

    def _leave_transaction(self) -> None:
        """Its transaction ends without a commit. One plain release then ends all its holds."""
        self.in_transaction = False
        self.count = 1

    def _begin_reading(self) -> None:
        """Its first attempt also reads data. Others of the process wait for the reply, to join its batch."""
        self.generation = process.generation
        self._is_busy = True

    def _begin_commit(self, is_held: bool) -> None:
        """The commit that releases it is being sent. A lease that is lost stays so."""
        self._is_busy = True
        self.release_unknown = is_held

    def _cancel_commit(self) -> None:
        """The commit was refused, and the lock is still held."""
        self.release_unknown = False
        self._is_busy = False

    def _note_reply(self) -> None:
        """Its first attempt or its commit is answered or given up, so others need not wait for that."""
        self._is_busy = False

    # ---- its token and state ----

    @property
    def token(self) -> bytes:
        """The unique value that identifies this acquisition on the servers."""
        self.token_exposed = True
        return self.value

    @property
    def state(self) -> State:
        """Whether the lease is held, on its way to another owner or to its release, or how it has ended."""
        if self.lost_reason:
            return State.LOST
        if self.ended:
            return State.HANDED_OFF if self._is_handed_off else State.RELEASED
        if self.release_unknown:
            return State.RELEASING
        return State.OFFERED if self._offers else State.HELD

    # ---- how long it is valid ----

    @property
    def valid_until_ns(self) -> int:
        """The end of validity in nanoseconds of the library's clock; 0 after the lease has ended."""
        renewal = self.renewal  # read once: another thread may hand the lease off
        until_ns = self._valid_until_ns
        return until_ns if renewal is None or until_ns == 0 else renewal.valid_until_ns

    @property
    def held(self) -> bool:
        """Whether the lease is valid: not released, lost or expired, and not inherited through a fork."""
        renewal = self.renewal
        until_ns = self._valid_until_ns
        if renewal is not None and until_ns:
            until_ns = renewal.valid_until_ns
        return now_ns() < until_ns and not self.release_unknown and not self.inherited

    def is_claimed(self) -> bool:
        """Whether the lease was neither released, handed off nor found lost. It may have expired."""
        return not self.ended and not self.release_unknown and not self.inherited

    def ends_before(self, until_ns: int) -> bool:
        """Whether the lease is no longer claimed, or its validity ends before ``until_ns``."""
        return not self.is_claimed() or self.valid_until_ns < until_ns

    def left(self) -> float:
        """Return the seconds until the lease expires unless it is renewed; 0.0 if it is not held."""
        until_ns = self.valid_until_ns
        return max(0.0, (until_ns - now_ns()) / 1e9) if self.held else 0.0

    @property
    def renewed(self) -> bool:
        """Whether the agent renews the lease, and does not only monitor it."""
        return self.renewal_terms is not None and self.renewal_terms.renewed

    @property
    def started_ns(self) -> int:
        """The time just before the command that set the current TTL of the key was sent."""
        renewal = self.renewal
        return self._started_ns if renewal is None else renewal.started_ns

    @property
    def length_ms(self) -> int:
        """The TTL that this command set, in milliseconds."""
        renewal = self.renewal
        return self._length_ms if renewal is None else renewal.length_ms

    @property
    def maybe_written(self) -> int:
        """A bit for each node that may hold the token."""
        renewal = self.renewal
        return self.first_written if renewal is None else self.first_written | renewal.maybe_written

    def touch(self, nodes: int) -> None:
        """Add nodes that may hold the token."""
        self.first_written |= nodes

    @property
    def inherited(self) -> bool:
        """Whether the lease was acquired by a parent process, before a fork."""
        process.check_process()
        return self.generation != process.generation

    def shorten(self, valid_until_ns: int) -> None:
        """End the validity at ``valid_until_ns`` if that is earlier."""
        renewal = self.renewal
        if renewal is not None:
            renewal.shorten(valid_until_ns)
        elif valid_until_ns < self._valid_until_ns:
            self._valid_until_ns = valid_until_ns
            self._notify()

    def renew(self, started_ns: int, length_ms: int, valid_until_ns: int) -> None:
        """Record that a quorum has set the TTL of the key again."""
        renewal = self.renewal
        if renewal is not None:
            renewal.note(started_ns, length_ms, valid_until_ns)
            return
        if self.max_validity_ns is not None:
            valid_until_ns = min(valid_until_ns, started_ns + self.max_validity_ns)
        self._started_ns = started_ns
        self._length_ms = length_ms
        self._valid_until_ns = valid_until_ns

    def note_unanswered(self, started_ns: int, valid_until_ns: int) -> None:
        """Record that a renewal was not answered. A server may still execute it at any time, even after a
        later and longer renewal, and the key then has the TTL of the unanswered one.
        """
        renewal = self.renewal
        max_validity_ns = valid_until_ns - started_ns
        if self.max_validity_ns is None or max_validity_ns < self.max_validity_ns:
            self.max_validity_ns = max_validity_ns
        if renewal is not None:
            renewal.note_unanswered(max_validity_ns)

    # ---- its renewal ----

    def _start_renewal(
        self, terms: Terms, settings: Settings, grant: Grant, until_ns: int, wake_event: WakeEvent
    ) -> Renewal:
        """Let the agent renew it, or only monitor it; see `redbolt._engine.Engine.renew`."""
        self.renewal = self._engine.renew(self.key, self.value, settings, grant, until_ns, wake_event)
        self.renewal_terms = terms
        return self.renewal

    def _keep_guards(self, of_lock: object, of_caller: object) -> None:
        """Keep the weak references whose callbacks stop its renewal when its lock or its caller is gone."""
        self._guards = of_lock, of_caller

    def _drop_guards(self) -> None:
        """Its holder has given it up, so the end of its lock or its caller no longer matters."""
        self._guards = None
        dropped.forget(self)

    def abandon(self) -> None:
        """Stop the renewal, because the lease has no holder. The lease then expires."""
        renewal = self.renewal
        # Do not use `inherited`: a finalizer may call this in a forked child that is not yet initialized.
        if renewal is None or self._abandoned:
            return
        if self.generation == process.generation and not process.fork_is_pending():
            renewal.stop()
            self._abandoned = True

    def stop_renewal(self) -> None:
        """Stop the agent's work for the lease. The validity of the last renewal remains."""
        renewal = self.renewal
        if renewal is None:
            return

        self._started_ns = renewal.started_ns
        self._length_ms = renewal.length_ms
        self._valid_until_ns = renewal.valid_until_ns
        self.first_written |= renewal.maybe_written
        renewal.stop()
        if renewal.lost:
            self._loss_code = self._loss_code or renewal.lost
            self._valid_until_ns = 0
        self.renewal = None
        self.renewal_terms = None
        dropped.forget(self)

    # ---- how it ends ----

    def _note_listener(self, on_lost: Callable[[Lease, str], object]) -> None:
        """Record the callback of its lock for a loss."""
        self.on_lost = on_lost

    @property
    def listeners(self) -> list[Callable[[Lease, str], object]]:
        """What is called when the lease is lost."""
        found = [self.on_lost, *[hold.on_lost for hold in self.holds or ()]]
        return [on_lost for on_lost in found if on_lost is not None]

    @property
    def ended(self) -> bool:
        """Whether the lease has ended: it was released, handed off, or found lost."""
        return self._valid_until_ns == 0

    def begin_release(self) -> bool:
        """Stop the renewal for a release that only has to delete the token. Return False, and change nothing,
        if the lease is held more than once, was lost or inherited, has an unfinished release, belongs to a
        transaction, or is just being renewed.
        """
        if self.count > 1 or self.release_unknown or self.in_transaction or self._loss_code:
            return False
        renewal = self.renewal
        if self.generation != process.generation:
            return False
        if renewal is not None and (renewal.awaits_quorum or renewal.lost):
            return False

        self.release_unknown = True  # until the result is known
        if renewal is not None and not self._abandoned:
            renewal.stop()
            self._abandoned = True
        return True

    def _note_releasing(self) -> None:
        """A release begins that may do more than delete its token. Its renewal goes on meanwhile."""
        self.release_unknown = True  # until the result is known

    def _cancel_release(self) -> None:
        """Nothing was sent after `begin_release`. Its renewal stays stopped: another release follows."""
        self.release_unknown = False

    def _note_receipt_key(self, key: bytes) -> None:
        """Record where the server stores the reply to its release."""
        self.receipt_key = key

    def end(self, handed_off: bool = False) -> None:
        """Record that the lease was released or handed off, and stop its renewal."""
        if handed_off:
            self._is_handed_off = True
        self._valid_until_ns = 0
        if self._guards is not None:
            dropped.forget(self)
        if self.renewal is not None and not self._abandoned:
            self.abandon()
        if self._awaited:
            wake_sleepers()

    def expect(self) -> None:
        """Record that a thread waits for the end of the lease, until `redbolt._base.clock.wake_sleepers`."""
        self._awaited = True

    def _notify(self) -> None:
        if self._awaited:
            wake_sleepers()

    def lose(self, reason: int = GONE) -> None:
        """Record that the lease was found lost."""
        renewal = self.renewal
        if renewal is not None:
            renewal.lose(reason)
        if not self._loss_code:
            self._loss_code = reason
        self.end()

    def _note_late_loss(self) -> None:
        """The reply to an unconfirmed release says that its token was gone."""
        self._loss_code = GONE

    @property
    def found_lost(self) -> str:
        """The reason if the lease was found lost, other than by its expiry on the local clock; else empty."""
        renewal = self.renewal
        reason = 0 if renewal is None else renewal.lost
        if reason == GONE and self.in_transaction and self.release_unknown:
            reason = 0  # the commit may have deleted the token; its reply tells
        reason = reason or self._loss_code
        return _REASONS[reason] if reason else ""

    @property
    def lost_reason(self) -> str:
        """The reason why the lease was lost; empty if it was not lost."""
        if self.inherited:
            return _INHERITED
        renewal = self.renewal
        until_ns = self._valid_until_ns
        is_claimed = until_ns and not self.release_unknown
        has_run_out = is_claimed and now_ns() >= (until_ns if renewal is None else renewal.valid_until_ns)
        return self.found_lost or (_REASONS[RAN_OUT] if has_run_out else "")  # last: the agent may know more

    @property
    def lost(self) -> Any:
        """An object that reports whether the lease was lost, and that can be waited for."""
        lock = self.lock
        return Lost(self) if lock is None else lock._loss_of(self)

    # ---- for observers ----

    def _note_acquired(self, acquired_ns: int, end_event: EndEvent | None) -> None:
        """Observers are told of its acquire, which may have ended well after the grant was requested."""
        self.acquired_ns = acquired_ns
        self._end_event = end_event

    def _note_end_event(self, end_event: EndEvent | None) -> None:
        """Record what observers know of its end."""
        self._end_event = end_event

    # ---- change of owner ----

    @property
    def lock(self) -> RedisLock | None:
        """The lock object that the lease belongs to; None if it no longer exists."""
        return None if self._lock is None else self._lock()

    def is_of(self, lock: weakref.ref[RedisLock]) -> bool:
        """Whether the lease belongs to the given lock object."""
        return self._lock is lock

    def belong(self, lock: weakref.ref[RedisLock]) -> None:
        """Assign the lease to the given lock object."""
        self._lock = lock

    def offer(self, place: object) -> None:
        """Remove the owner, so that another thread or task can take the lease over at the same place."""
        self.owner = 0
        self._offers = [place]

    @property
    def offered(self) -> object:
        """The place at which the lease can be taken over; None if it cannot be taken over."""
        return self._offers[0] if self._offers and not self.inherited else None

    def take_over(self, owner: int) -> bool:
        """Make ``owner`` the owner. Return False if another thread or task took the lease over first."""
        try:
            (self._offers or []).pop()
        except IndexError:
            return False
        self.owner = owner
        self.blocks = 0  # the ``with`` block in which it was acquired no longer owns it
        return True

    def _adopt(self, lock: RedisLock, caller: Caller) -> None:
        """After `take_over`: belong to this lock and caller, and forget the listeners of the last holder."""
        self._lock = weakref.ref(lock)
        self._caller = caller
        self._is_of_block = False
        self._queue_key = (self.key, lock._lock_engine) if lock._lock_profile.options.local_queue else None
        self.on_lost = None
        if self.holds:
            self.holds = [hold._replace(on_lost=None) for hold in self.holds]

    def successor(self, owner: int) -> Lease:
        """Return a lease for the same acquisition with another owner. The caller must `pass_on` this one."""
        successor = copy(self)
        successor.owner = owner
        successor.count = 1
        successor.blocks = 0
        successor.holds = None
        successor.on_lost = None
        successor._lock = None
        return successor

    def pass_on(self) -> None:
        """End this lease, and leave its renewal to its `successor`."""
        renewal = self.renewal
        self.renewal = None
        self.end()
        if self._awaited and renewal is not None:
            renewal.wake_waiters()

    def hand_over(self) -> Lease:
        """Hand the lease over, so that another thread or task can adopt it with `Lock.adopt`.

        Until then the lease has no owner. It stays valid, and is renewed, while a reference to this object
        exists.

        Returns:
            The lease itself.

        Raises:
            LockNotOwned: the calling thread or task does not hold the lock.
            LockLost: the lease was lost.
            LockError: the lock object no longer exists, or a transaction holds the lock.
        """
        lock = self.lock
        if lock is None:
            raise LockError(
                f"lock {self.key!r} cannot be handed over: its lock object no longer exists", self.key
            )
        lock._hand_over(self)
        return self

    # ---- names of earlier releases ----

    @property
    def touched(self) -> int:
        """Alias of `maybe_written`."""
        return self.maybe_written

    def is_troubled(self) -> bool:
        """Whether the lease was found lost, or belongs to another process."""
        renewal = self.renewal
        return self._loss_code != 0 or (renewal is not None and renewal.lost != 0) or self.inherited

    @property
    def name_entry(self) -> Table:
        """What the process holds or awaits on the servers of the lease."""
        return self._table

    @name_entry.setter
    def name_entry(self, table: Table) -> None:
        self._table = table

    doubt = note_unanswered
    disengage = stop_renewal
    engaged = _alias("renewal_terms")
    latch = _alias("receipt_key")
    surely_ns = _alias("max_validity_ns")
    was_read = _alias("token_exposed")
    special = property(lambda lease: True, lambda lease, value: None)  # each release makes all checks


class Loss:
    """Reports whether a lease was lost: before its release it expired, its token was missing on the servers,
    or it could not be renewed. The object is true only after a loss.
    """

    __slots__ = ("_lease",)

    def __init__(self, lease: Lease | None) -> None:
        self._lease = lease

    def __repr__(self) -> str:
        return f"<Lost: {self.reason or 'no'}>"

    def __bool__(self) -> bool:
        return self.is_set()

    @property
    def reason(self) -> str:
        """The reason of the loss; empty if the lease is not lost."""
        return "" if self._lease is None else self._lease.lost_reason

    def is_set(self) -> bool:
        """Return whether the lease is lost. No request is sent to a server."""
        return bool(self.reason)

    def _expiry_ns(self) -> int | None:
        """When the lock is lost unless it is renewed; None if it was released."""
        lease = self._lease
        return lease.valid_until_ns if lease is not None and lease.is_claimed() else None

    def _wake_times(self, timeout: Seconds | None) -> Iterator[int]:
        """Yield the latest time for the next check, until the loss, the release or the timeout."""
        until_ns = NEVER if timeout is None else now_ns() + int(as_seconds(timeout, "timeout") * 1e9)
        while not self.is_set() and (expiry_ns := self._expiry_ns()) is not None and now_ns() < until_ns:
            yield min(until_ns, expiry_ns)


class Lost(Loss):
    """Reports whether a lease was lost, and lets a thread wait for the loss."""

    __slots__ = ()

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Block until the lease is lost or released, or the timeout expires.

        Args:
            timeout: seconds; None (the default) to wait without a limit.

        Returns:
            True if the lease is lost, False if it was released or the timeout expired.
        """
        lease = self._lease
        for end_ns in self._wake_times(timeout):
            assert lease is not None
            lease.expect()
            has_changed = partial(lease.ends_before, end_ns)
            renewal = lease.renewal
            if renewal is None:
                sleep_until(end_ns, unless=has_changed)
            elif not renewal.wait(end_ns, has_changed):
                sleep_until(min(end_ns, now_ns() + _CHECK_NS), unless=has_changed)
        return self.is_set()


class RenewalGuard:
    """Stops the renewal of a lease when the guard is deleted, for example because the holder's thread ended.

    Attributes:
        over: whether the interpreter is exiting; leases then expire on their own.
    """

    __slots__ = ("lease",)
    over = False

    def __init__(self, lease: Lease | None) -> None:
        self.lease = lease

    def __del__(self) -> None:
        lease = getattr(self, "lease", None)  # an interrupt may have stopped `__init__`
        if lease is not None and not self.over:
            lease.abandon()


Anchor = RenewalGuard
"""Alias of `RenewalGuard`."""

atexit.register(setattr, RenewalGuard, "over", True)
