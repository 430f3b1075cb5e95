"""A lease records one acquisition of a lock, with its owner and expiry time.

Rules:

1. A lease is modified only by its own methods and their Cython equivalents in ``_core/steps.pxi``.
   Methods shared with the other backends are in `redbolt._locks.holders.lease_protocol.StoredLease`.
2. The state is derived from the fields rather than stored, because the holder, the background thread and the
   passage of time all change it without a mutex.
3. A signal handler may raise before or after any call. Fields that must change together are therefore set
   with no call in between, and cleanup code must not assume that a method was entered.
4. A lease is valid only while HELD or OFFERED, so a release leaves the HELD state before sending anything.

States and transitions:

    from        event                                   method              to
    ----------  --------------------------------------  ------------------  ----------
    (new)       a caller begins to acquire it           _prepare            acquiring
    acquiring   a quorum has written its token          _note_grant         HELD
    acquiring   an error or an interrupt                _note_ended         RELEASED
    HELD        it expired before the caller saw it     _forget_grant       acquiring
    HELD        it is renewed or extended               _renew              HELD
    HELD        its owner enters or leaves it again     _add_hold,          HELD
                                                        _drop_hold
    HELD        its owner hands it over                 _offer              OFFERED
    OFFERED     another caller adopts it                _take_over, _adopt  HELD
    HELD        its release or commit begins            _begin_release,     RELEASING
                                                        _note_releasing,
                                                        _begin_commit
    RELEASING   nothing was sent, or the data of the    _cancel_release,    HELD
                commit was refused                      _cancel_commit
    RELEASING   its token is gone from a quorum         _note_ended         RELEASED
    RELEASING   a waiter of the process has the lock    _note_ended         HANDED_OFF
    HELD,       it expires, or renewal finds it lost    (none)              LOST
    OFFERED
    HELD,       an extension, a re-entry, a commit or   _lose               LOST
    RELEASING   ``owned()`` finds its token gone
    RELEASED    the reply to an unconfirmed release     _note_late_loss     LOST
                says that its token was gone
    LOST        its holder releases it through a        _note_written_off   written off
                shared lock object, or a nested
                release has found the loss
    any         the process forks; in the child         (none)              LOST

In the acquiring state, ``value`` is empty and the lease is not visible to user code. A lease that is written
off shows as LOST, but is not kept for a late release. If a release gets no reply, the lease stays RELEASING
and the release can be retried. `Lease._abandon` does not change the state: it only stops renewal, so that the
lease expires.
"""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Callable
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns, wake_sleepers
from redbolt._locks.holders import leak_warnings
from redbolt._locks.holders.lease_protocol import StoredLease
from redbolt._locks.redis.lease.fields import LEASE_FIELDS, LeaseFields
from redbolt._locks.redis.lease.holds import Hold, Terms, index_of_released_hold, terms_after_adoption
from redbolt._locks.redis.lease.loss import Lost
from redbolt._redis.engine import Renewal, Settings, Votes, WakeEvent
from redbolt._redis.engine.contract import GONE, HELD_TOO_LONG, RAN_OUT, UNANSWERED
from redbolt._redis.engine.settings import Grant
from redbolt.errors import LockError

if TYPE_CHECKING:
    from redbolt._locks.holders.callers import Caller
    from redbolt._locks.redis.operations.lock_protocols import RedisLock
    from redbolt._locks.redis.waiting.lock_registry import QueueKey

__all__ = ["EndEvent", "GrantRecord", "Lease", "RenewalGuard", "State", "TokenGrant"]


_LOSS_REASONS = {
    GONE: "its token is gone from the servers",
    UNANSWERED: "no quorum of nodes answered a renewal in time",
    HELD_TOO_LONG: "it was held for as long as max_hold permits",
    RAN_OUT: "it ran out",
}
_INHERITED_REASON = "it belongs to the parent of this process"


class State(Enum):
    """The states of a lease."""

    HELD = "held"
    """Valid, and owned by a thread or task."""
    OFFERED = "offered"
    """Handed over, and not yet adopted."""
    RELEASING = "releasing"
    """The release has started, but the servers have not confirmed it."""
    RELEASED = "released"
    """The servers confirmed the release."""
    HANDED_OFF = "handed off"
    """Released by passing the lock to a waiter of this process."""
    LOST = "lost"
    """The lease expired, or its token is gone from the servers; see ``lease.lost.reason``."""


class EndEvent(Enum):
    """Whether a lease's end was reported to observers. Stored in the lease, because finalizers need it
    too.
    """

    DUE = auto()
    """The acquire was reported, but the end has not been reported yet."""
    SENT = auto()
    """The end was already reported, because the holder saw the loss, or gave up after an interrupt."""


class TokenGrant(Grant, Protocol):
    """The fields that a lease reads from a granted acquire request; see `redbolt._redis.engine.Votes`."""

    @property
    def token(self) -> bytes: ...


class GrantRecord(NamedTuple):
    """A `TokenGrant` that has no votes of its own, such as a lock that its last holder has handed off."""

    token: bytes
    started_ns: int
    valid_until_ns: int
    maybe_written: int


class Lease(LeaseFields, StoredLease):
    """One acquisition of a lock, as returned by ``lock.lease``.

    Validity is computed from the local clock, without contacting a server. To release or extend a lease, call
    the methods of its lock.

    The supported members are the three attributes below, and these:

    - `token`: the unique value that identifies this acquisition on the servers.
    - `state`: the current `State`.
    - `held`: whether the lease is valid.
    - `left()`: the seconds until the lease expires.
    - `renewed`: whether the lease is renewed automatically.
    - `lost`: reports a loss, and can be waited for.
    - `hand_over()`: lets another thread or task adopt the lease.

    All other attributes are internal, even if their names have no underscore.

    Attributes:
        key: the key on the servers.
        count: how many times its owner holds the lock; above 1 only if the lock is reentrant.
        fence: the fencing token, if the lock was created with ``fence=True``; else None.
    """

    __slots__ = ("__weakref__",)  # add new fields to `redbolt._locks.redis.lease.fields`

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
        """Include the fields declared in Cython, which `copy` and `pickle` would otherwise miss."""
        state: Any = object.__getstate__(self)
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        return attributes, slots | {name: getattr(self, name) for name in LEASE_FIELDS}

    # ---- the supported API ----

    @property
    def token(self) -> bytes:
        """The unique value that identifies this acquisition on the servers."""
        self.token_exposed = True
        return self.value

    @property
    def state(self) -> State:
        """The current `State` of the lease."""
        if self._lost_reason:
            return State.LOST
        if self._ended:
            return State.HANDED_OFF if self._is_handed_off else State.RELEASED
        if self.release_unknown:
            return State.RELEASING
        return State.OFFERED if self._offers else State.HELD

    @property
    def held(self) -> bool:
        """Whether the lease is valid: not released, lost or expired, and not inherited through a fork."""
        renewal = self.renewal
        until_ns = self._valid_until_ns
        if renewal is not None and until_ns:
            until_ns = renewal.valid_until_ns
        return now_ns() < until_ns and not self.release_unknown and not self._inherited

    def left(self) -> float:
        """Return the seconds until the lease expires unless it is renewed; 0.0 if it is not held."""
        until_ns = self._expiry_ns
        return max(0.0, (until_ns - now_ns()) / 1e9) if self.held else 0.0

    @property
    def renewed(self) -> bool:
        """Whether the background thread renews the lease, rather than only monitoring it."""
        return self.renewal_terms is not None and self.renewal_terms.renewed

    @property
    def lost(self) -> Any:
        """An object that reports whether the lease was lost, and that can be waited for."""
        lock = self._lock_object
        return Lost(self) if lock is None else lock._loss_of(self)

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
        lock = self._lock_object
        if lock is None:
            raise LockError(
                f"lock {self.key!r} cannot be handed over: its lock object no longer exists", self.key
            )
        lock._hand_over(self)
        return self

    # All members below are internal.

    # ---- internal: acquiring ----

    def _prepare(
        self, lock: RedisLock, caller: Caller, previous: Lease | None, belongs_to_block: bool
    ) -> None:
        """Record the caller at the start of an acquire. ``previous`` is the caller's existing lease."""
        self._caller = caller
        self._is_of_block = belongs_to_block
        self._engine = lock._lock_engine
        self._table = lock._lock_profile.registry
        if lock._lock_profile.options.local_queue:
            self._queue_key = self.key, self._engine
        if previous is not None:
            self._previous = previous
            self._previous_holds = previous.holds

    def _note_label(self, label: bytes) -> None:
        """Record the holder label to include in this lease's tokens."""
        self._label = label

    def _begin_attempt(self, votes: Votes) -> None:
        """Store an attempt's votes before sending it, so that an interrupted acquire can undo the grant."""
        self._votes = votes

    def _pop_votes(self) -> Votes | None:
        """Return and clear the votes of the first attempt. Return None if no attempt was sent."""
        votes = self._votes
        self._votes = None
        return votes

    def _forget_previous(self) -> None:
        """Unlink the previous lease after an acquire, so that unreleased leases do not form a chain."""
        self._previous = None
        self._previous_holds = None

    def _undo_reentry(self) -> None:
        """Remove any hold that a failed acquire added to the caller's existing lease."""
        previous = self._previous
        holds = self._previous_holds
        if previous is not None and holds and previous.count > len(holds):
            previous._restore_holds(len(holds), holds)

    def _forget_grant(self) -> None:
        """Reset the lease for another attempt, because the grant expired before the caller received it."""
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
        """Record that the servers stored the token with a TTL of ``length_ms``."""
        self.generation = process.generation
        self._length_ms = length_ms
        self.first_written = grant.maybe_written
        self._started_ns = self.acquired_ns = grant.started_ns
        self._valid_until_ns = grant.valid_until_ns
        self.value = grant.token

    def _as_grant(self) -> GrantRecord:
        """Return what the servers have last granted, to begin a renewal or the lease of a waiter with."""
        return GrantRecord(self.value, self._ttl_set_ns, self._expiry_ns, self._maybe_written)

    def _note_fence(self, fence: int | None, is_agreed: bool) -> None:
        """Record the fencing token, and whether a quorum of nodes stores it."""
        self.fence = fence
        self.fence_agreed = is_agreed

    def _note_queue_key(self, queue_key: QueueKey) -> None:
        """Record the queue in which the lock was handed off, so that the release serves its next waiter."""
        self._queue_key = queue_key

    # ---- internal: reentrant holds ----

    def _note_first_hold(self, hold: Hold) -> None:
        """Record the outermost hold when the lock is granted."""
        self.holds = [hold]

    def _add_hold(self, hold: Hold) -> None:
        """Add a hold for a nested acquire. If the acquire fails, the caller must call `_restore_holds`."""
        self.holds = [*(self.holds or ()), hold]
        self.count += 1

    def _restore_holds(self, count: int, holds: list[Hold] | None) -> None:
        """Restore an earlier hold count and hold list. Hold lists are never modified in place."""
        self.count = count
        self.holds = holds

    def _drop_hold(self, terms: Terms) -> Hold | None:
        """Remove and return the hold that a release through the lock with these terms ends."""
        self.count -= 1  # decrement first, so that an interrupted release still counts
        holds = self.holds or []
        if holds and holds[-1].terms is terms:
            self.holds = holds[:-1]
            return holds[-1]
        ended = index_of_released_hold(holds, terms)
        self.holds = holds[:ended] + holds[ended + 1 :]
        return holds[ended] if holds else None

    def _server_hold_count(self) -> int:
        """The hold count to store on the server. It excludes local holds, but is at least 1."""
        count = self.count
        for hold in self.holds or ():
            if hold.is_local and count > 1:
                count -= 1
        return count

    def _note_extension(self, extended_ns: int) -> None:
        """Record the extended expiry time on the most recent hold, if there is one."""
        if self.holds:
            self.holds = [*self.holds[:-1], self.holds[-1]._replace(extended_ns=extended_ns)]

    # ---- internal: in a transaction ----

    def _join_transaction(self) -> None:
        """Attach the lease to a transaction. Only that transaction may then release it."""
        self.in_transaction = True

    def _leave_transaction(self) -> None:
        """Detach the lease from an uncommitted transaction. A single release then ends all holds."""
        self.in_transaction = False
        self.count = 1

    def _begin_reading(self) -> None:
        """Mark the lease as busy while the first attempt also reads the transaction's data.

        Other callers in this process wait for the reply, so that they can join the batch.
        """
        self.generation = process.generation
        self._is_busy = True

    def _begin_commit(self, is_held: bool) -> None:
        """Record that the commit, which also releases the lock, is being sent. A lost lease stays lost."""
        self._is_busy = True
        self.release_unknown = is_held

    def _cancel_commit(self) -> None:
        """Record that the server rejected the commit, and the lock is still held."""
        self.release_unknown = False
        self._is_busy = False

    def _note_reply(self) -> None:
        """Clear the busy flag once the first attempt or the commit gets a reply or is abandoned."""
        self._is_busy = False

    # ---- internal: validity ----

    @property
    def _expiry_ns(self) -> int:
        """The expiry time on redbolt's clock, in nanoseconds; 0 after the lease has ended."""
        renewal = self.renewal  # read once: another thread may hand the lease off
        until_ns = self._valid_until_ns
        return until_ns if renewal is None or until_ns == 0 else renewal.valid_until_ns

    def _is_claimed(self) -> bool:
        """Whether the lease was neither released, handed off nor found lost. It may have expired."""
        return not self._ended and not self.release_unknown and not self._inherited

    def _ends_before(self, until_ns: int) -> bool:
        """Whether the lease is no longer claimed, or its validity ends before ``until_ns``."""
        return not self._is_claimed() or self._expiry_ns < until_ns

    @property
    def _ttl_set_ns(self) -> int:
        """The time just before sending the command that last set the key's TTL."""
        renewal = self.renewal
        return self._started_ns if renewal is None else renewal.started_ns

    @property
    def _ttl_ms(self) -> int:
        """The TTL that was last set on the key, in milliseconds."""
        renewal = self.renewal
        return self._length_ms if renewal is None else renewal.length_ms

    @property
    def _maybe_written(self) -> int:
        """A bitmask of the nodes that may store the token."""
        renewal = self.renewal
        return self.first_written if renewal is None else self.first_written | renewal.maybe_written

    def _touch(self, nodes: int) -> None:
        """Add the bitmask ``nodes`` to `_maybe_written`."""
        self.first_written |= nodes

    @property
    def _inherited(self) -> bool:
        """Whether the lease was acquired by a parent process, before a fork."""
        process.check_process()
        return self.generation != process.generation

    def _shorten(self, valid_until_ns: int) -> None:
        """Set the expiry time to ``valid_until_ns`` if that shortens the lease."""
        renewal = self.renewal
        if renewal is not None:
            renewal.shorten(valid_until_ns)
        elif valid_until_ns < self._valid_until_ns:
            self._valid_until_ns = valid_until_ns
            self._notify()

    def _renew(self, started_ns: int, length_ms: int, valid_until_ns: int) -> None:
        """Record that a quorum of nodes reset the key's TTL."""
        renewal = self.renewal
        if renewal is not None:
            renewal.note(started_ns, length_ms, valid_until_ns)
            return
        if self.max_validity_ns is not None:
            valid_until_ns = min(valid_until_ns, started_ns + self.max_validity_ns)
        self._started_ns = started_ns
        self._length_ms = length_ms
        if self._valid_until_ns:  # another thread may have ended the lease since the reply
            self._valid_until_ns = valid_until_ns

    # ---- internal: late writes; see `redbolt._locks.redis.operations.ttl_write` ----

    def _note_write(self, ends_ns: int, may_shorten: bool) -> bool:
        """Record that a write asks for this end. Return whether it shortens the lease: it may do so, and an
        earlier write has asked for a later end.
        """
        latest_ns = self._latest_end_ns or self._started_ns + self._length_ms * 1_000_000
        self._latest_end_ns = ends_ns if ends_ns > latest_ns else latest_ns
        if not may_shorten:
            return False
        later_ns = ends_ns + 1_000_000  # less is only the rounding of a TTL
        if latest_ns >= later_ns:
            return True
        renewal = self.renewal
        return renewal is not None and renewal.started_ns + renewal.length_ms * 1_000_000 >= later_ns

    def _note_shortened(self, ends_ns: int) -> None:
        """Record that a quorum has replaced all later ends with this one."""
        self._latest_end_ns = ends_ns

    def _note_cap_reported(self) -> None:
        """Record that the holder has been warned of the cap."""
        self._has_unreported_cap = False

    def _note_unanswered(self, started_ns: int, valid_until_ns: int) -> None:
        """Cap the validity of later renewals after a write that shortens the lease got no reply.

        A server may still execute the unanswered write at any time, and overwrite a newer, longer TTL.
        """
        max_validity_ns = valid_until_ns - started_ns
        if self.max_validity_ns is None or max_validity_ns < self.max_validity_ns:
            self._has_unreported_cap = True
            self.max_validity_ns = max_validity_ns
        renewal = self.renewal
        if renewal is not None:
            renewal.note_unanswered(max_validity_ns)

    def _max_wait_ns(self) -> int:
        """Return how long a write may wait for replies that it can do without: half the time left."""
        left_ns = min(self._expiry_ns, NEVER) - now_ns()
        return max(1_000_000, left_ns // 2)

    # ---- internal: renewal ----

    def _start_renewal(
        self, terms: Terms, settings: Settings, grant: Grant, until_ns: int, wake_event: WakeEvent
    ) -> Renewal:
        """Start renewing or monitoring the lease in the background; see `Engine.renew`."""
        self.renewal = self._engine.renew(self.key, self.value, settings, grant, until_ns, wake_event)
        self.renewal_terms = terms
        return self.renewal

    def _keep_lifetime_guards(self, lock_ref: object, caller_ref: object) -> None:
        """Store the weak references that stop renewal when the lock or the caller is garbage collected."""
        self._guards = lock_ref, caller_ref

    def _drop_lifetime_guards(self) -> None:
        """Stop watching the lifetime of the lock and the caller, because the holder gave up the lease."""
        self._guards = None
        leak_warnings.forget(self)

    def _abandon(self) -> None:
        """Stop the renewal, because the lease has no holder. The lease then expires."""
        renewal = self.renewal
        # Do not use `_inherited`: a finalizer may call this in a forked child that is not yet initialized.
        if renewal is None or self._abandoned:
            return
        if self.generation == process.generation and not process.fork_is_pending():
            renewal.stop()
            self._abandoned = True

    def _stop_renewal(self) -> None:
        """Stop background renewal and monitoring. The lease keeps the expiry time of its last renewal."""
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
        leak_warnings.forget(self)

    # ---- internal: release and loss ----

    def _note_on_lost(self, on_lost: Callable[[Lease, str], object]) -> None:
        """Store the lock's ``on_lost`` callback."""
        self.on_lost = on_lost

    @property
    def _listeners(self) -> list[Callable[[Lease, str], object]]:
        """The callbacks to run when the lease is lost."""
        callbacks = [self.on_lost, *[hold.on_lost for hold in self.holds or ()]]
        return [on_lost for on_lost in callbacks if on_lost is not None]

    @property
    def _ended(self) -> bool:
        """Whether the lease has ended: it was released, handed off, or found lost."""
        return self._valid_until_ns == 0

    def _begin_release(self) -> bool:
        """Begin a simple release, which only deletes the token, and stop renewal.

        Return False without changing anything if the lease is held more than once, was lost or inherited,
        belongs to a transaction, or has a release or renewal in progress.
        """
        if self.count > 1 or self.release_unknown or self.in_transaction or self._loss_code:
            return False
        renewal = self.renewal
        if self.generation != process.generation:
            return False
        if renewal is not None and (renewal.awaits_quorum or renewal.lost):
            return False
        if self.release_unknown:  # check again: another thread may have run during the calls above
            return False

        self.release_unknown = True  # the outcome is unknown until the servers reply
        if renewal is not None and not self._abandoned:
            renewal.stop()
            self._abandoned = True
        return True

    def _note_releasing(self) -> bool:
        """Mark the start of a release that may do more than delete the token. Renewal continues.

        Return False if a release is in progress already, or has succeeded.
        """
        is_first = self._awaits_retry or not self.release_unknown
        self._awaits_retry = False
        self.release_unknown = True  # the outcome is unknown until the servers reply
        return is_first

    def _note_written_off(self) -> None:
        """Record that the holder's release has reported the loss, so the lease need not be kept for it."""
        self._is_written_off = True

    @property
    def _has_release_begun(self) -> bool:
        """Whether a release was called for the lease, whatever its outcome."""
        return self.release_unknown or self._is_written_off

    @property
    def _was_released(self) -> bool:
        """Whether the lease has ended and awaits no release. A lost lease awaits one, to report the loss."""
        return self._ended and (self._has_release_begun or not self._found_lost)

    def _note_release_failed(self) -> None:
        """Record that a release has ended without a result, so that the next one is a retry."""
        self._awaits_retry = True

    def _cancel_release(self) -> None:
        """Revert `_begin_release` if nothing was sent. Renewal stays stopped: another release follows."""
        self.release_unknown = self._awaits_retry = False

    def _note_receipt_key(self, key: bytes) -> None:
        """Record the key under which the server stores the result of the release."""
        self.receipt_key = key

    def _note_ended(self, handed_off: bool = False) -> None:
        """Record that the lease was released, handed off or lost, and stop its renewal. Nothing is sent."""
        if handed_off:
            self._is_handed_off = True
        self._valid_until_ns = 0
        if self._guards is not None:
            leak_warnings.forget(self)
        if self.renewal is not None and not self._abandoned:
            self._abandon()
        if self._awaited:
            wake_sleepers()

    def _expect(self) -> None:
        """Record that a thread is waiting, so that `_note_ended` wakes it."""
        self._awaited = True

    def _notify(self) -> None:
        if self._awaited:
            wake_sleepers()

    def _lose(self, reason: int = GONE) -> None:
        """Record that the lease was found lost."""
        renewal = self.renewal
        if renewal is not None:
            renewal.lose(reason)
        if not self._loss_code:
            self._loss_code = reason
        self._note_ended()

    def _note_late_loss(self) -> None:
        """Mark the lease as lost, because the reply to an unconfirmed release reported a missing token."""
        self._loss_code = GONE

    @property
    def _found_lost(self) -> str:
        """The reason for a detected loss, or an empty string. Does not check the local clock for expiry."""
        renewal = self.renewal
        reason = 0 if renewal is None else renewal.lost
        if reason == GONE and self.in_transaction and self.release_unknown:
            reason = 0  # the commit may have deleted the token, so the commit's reply decides
        reason = reason or self._loss_code
        return _LOSS_REASONS[reason] if reason else ""

    @property
    def _lost_reason(self) -> str:
        """The reason why the lease was lost; empty if it was not lost."""
        if self._inherited:
            return _INHERITED_REASON
        renewal = self.renewal
        until_ns = self._valid_until_ns
        is_claimed = until_ns and not self.release_unknown
        has_run_out = is_claimed and now_ns() >= (until_ns if renewal is None else renewal.valid_until_ns)
        # Prefer the detected cause.
        return self._found_lost or (_LOSS_REASONS[RAN_OUT] if has_run_out else "")

    # ---- internal: for observers ----

    def _note_acquired(self, acquired_ns: int, end_event: EndEvent | None) -> None:
        """Record the acquire time reported to observers, which may be well after the request was sent."""
        self.acquired_ns = acquired_ns
        self._end_event = end_event

    def _note_end_event(self, end_event: EndEvent | None) -> None:
        """Record whether observers were already notified of the end of the lease."""
        self._end_event = end_event

    # ---- internal: change of owner ----

    @property
    def _lock_object(self) -> RedisLock | None:
        """The lock object that the lease belongs to; None if it no longer exists."""
        return None if self._lock is None else self._lock()

    def _offer(self, place: object) -> None:
        """Clear the owner, so that another thread or task can adopt the lease.

        ``place`` identifies the engine and the lock type, which the adopting lock must match.
        """
        self.owner = 0
        self._offers = [place]

    @property
    def _offered(self) -> object:
        """The engine and lock type that were passed to `_offer`; None if the lease cannot be adopted."""
        return self._offers[0] if self._offers and not self._inherited else None

    def _take_over(self, owner: int) -> bool:
        """Make ``owner`` the owner. Return False if another thread or task took the lease over first."""
        try:
            (self._offers or []).pop()
        except IndexError:
            return False
        self.owner = owner
        self.blocks = 0  # the original ``with`` block no longer owns the lease
        return True

    def _adopt(self, lock: RedisLock, caller: Caller) -> None:
        """Bind the lease to a new lock and caller after `_take_over`, and clear the old loss callbacks."""
        self._lock = weakref.ref(lock)
        self._caller = caller
        self._is_of_block = False
        self._queue_key = (self.key, lock._lock_engine) if lock._lock_profile.options.local_queue else None
        self.on_lost = None
        if self.holds:
            self.holds = [hold._replace(on_lost=None) for hold in self.holds]

    def _adopt_holds(self, terms: Terms, until_ns: int) -> None:
        """Assign the reentrant holds to the adopting lock, which has these terms."""
        if self.holds:
            self.holds = [
                hold._replace(terms=terms_after_adoption(hold.terms, terms), until_ns=until_ns)
                for hold in self.holds
            ]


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
            lease._abandon()


atexit.register(setattr, RenewalGuard, "over", True)
