"""What a lock object records about its leases, holders and waiters, for both threads and tasks."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator
from contextlib import ExitStack
from copy import copy
from typing import Any, NoReturn

from redbolt._base.clock import now_ns
from redbolt._base.tokens import new_token
from redbolt._clients.valkey_errors import Errors
from redbolt._engine import Engine, FastPath, Votes
from redbolt._engine.drivers import Arguments, LockSpec, Sender, Step, Through
from redbolt._holders.blocks import Blocks
from redbolt._holders.labels import label_of
from redbolt._holders.loss_notifier import losses_of
from redbolt._holders.states import Holders, HolderState, note_lease
from redbolt._operations.fence import counting, number_of
from redbolt._profile.layout import Layout, related_key, settings_for
from redbolt._profile.options import NEVER, LockOptions
from redbolt._redis.commands import DELETE_RECEIPT
from redbolt._redis.quorum import GRANTED
from redbolt._waiting.names import queue_for
from redbolt._waiting.queue import Queue, SharedQueue, Waiting
from redbolt._waiting.readers import ReaderQueue
from redbolt.errors import ReleaseUnconfirmed
from redbolt.lease import Hold, Lease, Terms

__all__ = ["Acquisition", "LockState"]

_MOST_EXPIRED_HOLDERS = 64


class Acquisition:
    """One call that acquires a lock, and what it has obtained so far.

    Attributes:
        state, owner: the holder state and the number of the caller.
        votes: those of its first attempt; None if there was none.
        leases: receives the lease before it is used, so that an interrupt can undo it.
    """

    __slots__ = ("leases", "lock_state", "owner", "state", "votes")

    def __init__(
        self, lock_state: LockState, state: HolderState, owner: int, votes: Votes | None = None
    ) -> None:
        self.lock_state = lock_state
        self.state = state
        self.owner = owner
        self.votes = votes
        self.leases: list[Lease] = []

    def take(self, got: Votes | Lease) -> None:
        """Record that the caller holds the lock, by a granted attempt or a handed-off lease."""
        lock_state, state = self.lock_state, self.state
        if state.lease is not None:
            lock_state.note_expired_holder(state.lease, self.owner)
        if not isinstance(got, Lease):
            lock_state.granted(self, got)
            return
        got.belong(lock_state.lock)
        self.leases.append(got)
        lock_state.note_request(got)
        lock_state.hold(state, self.owner, got)

    def undo(self, engine: Sender) -> None:
        """Give up what it has obtained, after an error or an interrupt at any point."""
        self.lock_state.undo(engine, self.state, self.votes, self.leases)


class LockState:
    """The state of one lock object. Only `holders` distinguishes threads and tasks.

    Attributes:
        lock: the lock object that it belongs to.
        errors: the classes that the lock raises.
        spec: the parameters of every attempt.
        queue: the waiters for this lock in this process.
        blocks: the open ``with`` blocks of the lock object.
        watches: whether the agent monitors each lease, to renew it or to report its loss.
        is_unmonitored: whether the agent does not monitor the leases, the waiters of the process share one
            queue, and there is neither a ``max_hold`` nor a fence.
        sends_extra_commands: whether further commands go along with an attempt.
        has_fast_path: whether a free lock is acquired without `acquire`. Not with a fence on which several
            nodes have to agree first.
    """

    def __init__(
        self, lock: object, key: bytes, options: LockOptions, engine: Engine, layout: Layout, holders: Holders
    ) -> None:
        terms = options.terms
        self.lock: weakref.ref[Any] = weakref.ref(lock)
        self.options = options
        self.errors = options.errors
        self.key = key
        self.engine = engine
        self.layout = layout
        self.holders = holders
        fence = related_key(layout.fence, key) if options.fence else b""
        self.spec = LockSpec(
            key,
            lease_ms=terms.lease_ms,
            quorum=options.quorum,
            drift_ns=terms.drift_ns,
            node_timeout_ns=options.node_timeout_ns,
            command=layout.acquire,
            extra=layout.extra,
            redis_type=layout.redis_type,
            new_token=layout.new_token if layout.makes_tokens else None,
            hand_off=layout.hand_off,
            channel=layout.channel,
            fence=fence,
            counting=counting(fence, layout.has_fence) if fence else None,
            announce=layout.announce,
            retry_ns=layout.retry_ms * 1_000_000,
            confirmation=options.replicas.command() if options.replicas else (),
            has_queue=layout.has_queue and options.local_queue and options.waiting in (None, "queue"),
            errors=options.errors,
        )
        self.queue = self._new_queue()
        if layout.patience_ms and options.waiting is None:
            self.queue.method = Waiting("channel", "not waited yet")
        self._use = self.queue.name.use()
        self.blocks = Blocks()
        self.watches = terms.renewed or options.on_lost is not None
        self.is_unmonitored = (
            not self.watches
            and options.local_queue
            and terms.hold_ns == NEVER
            and not options.fence
            and not layout.side
        )
        self.sends_extra_commands = options.fence or options.replicas is not None
        self.has_fast_path = not options.fence or options.quorum == 1
        # A reentrant lock stays held without its lock object, and no fast block may overlook that.
        self.name_entry = self._use if layout.is_reentrant else None
        self.first_hold = [Hold.of(terms)] if layout.is_reentrant else None
        self._home = weakref.ref(engine) if layout.is_reentrant else None

    def _new_queue(self, alone: bool = False) -> Queue:
        """The queue for the waiters of this lock object, that of its name; or one for a waiter ``alone``."""
        kind = SharedQueue if self.layout.is_shared else Queue
        if self.layout.is_shared and self.layout.other_side is not None:
            kind = ReaderQueue
        return queue_for(
            self.engine, self.key, self.layout.acquire, kind, self.options.local_queue and not alone
        )

    def fast_path(self) -> FastPath:
        """Return the fast path: the acquire and the release of an uncontended lock."""
        return self.engine.fast_path(self.spec, self.layout.delete, self.layout.delete_receipt)

    # ---- acquire ----

    def arguments(self, state: HolderState) -> Arguments:
        """The arguments of an attempt by this caller."""
        made = new_token(state.label or label_of(state)) if self.layout.labels_tokens else None
        return self.spec.arguments(made)

    def granted(self, acquisition: Acquisition, votes: Votes) -> None:
        """Record that the caller holds the lock after a granted attempt."""
        state, owner = acquisition.state, acquisition.owner
        lease = Lease(self.key, self.spec.lease_ms, votes, owner, self.lock)
        acquisition.leases.append(lease)
        self.note_request(lease)
        if self.is_unmonitored and self.queue.lease is None and not self.blocks.expired_holders:
            lease.holds, lease.name_entry, lease._engine = self.first_hold, self.name_entry, self._home
            state.lease = self.queue.lease = lease
        else:
            if self.options.fence:
                lease.fence, lease.fence_agreed = number_of(votes, self.options.quorum)
            self.hold(state, owner, lease)

    def hold(self, state: HolderState, owner: int, lease: Lease) -> None:
        """Make the lease the caller's, and apply the settings of the lock to it."""
        terms, queue = self.options.terms, self.queue
        if self.layout.is_reentrant:
            lease.holds = [Hold.of(terms)]
        if self.options.replicas and terms.renewed:  # the last renewal may not have reached the replicas yet
            lease.max_validity_ns = terms.lease_ms * 1_000_000 * 2 // 3 - terms.drift_ns
        if self.watches:
            self.watch(state, lease, terms)
        before = queue.lease
        if before is not None and before is not lease:
            self.note_expired_holder(before, owner)
        self.record(state, lease)

    def record(self, state: HolderState, lease: Lease) -> None:
        """Enter a lease where its holder and other lock objects find it."""
        lease.name_entry, lease._engine = self.name_entry, self._home
        state.lease = self.queue.lease = lease
        self.note_owner(lease)

    def note_owner(self, lease: Lease) -> None:
        """Let other lock objects find the owner of a lease, if the queue of its name does not tell them."""
        if self.layout.side or not self.options.local_queue:
            note_lease(self.engine, self.layout.acquire, lease)

    def note_request(self, lease: Lease) -> None:
        """Record what the caller is working on, if the lock is reentrant."""
        if self.layout.is_reentrant:
            self.holders.note_request(lease)

    def note_expired_holder(self, before: Lease, owner: int) -> None:
        """Record a previous holder that has not released the lock, and may not know that it lost the lock.
        ``owner`` is the next one.
        """
        expired_holders = self.blocks.expired_holders
        expired_holders.pop(owner, None)
        if self.options.thread_local:
            is_open = before.is_claimed()
        else:  # its holder can still release it, and must not release the next one instead
            is_open = not before.inherited and (not before.ended or bool(before.found_lost))
        if before.owner != owner and is_open and before.is_of(self.lock):
            if len(expired_holders) >= _MOST_EXPIRED_HOLDERS:
                expired_holders.pop(next(iter(expired_holders)), None)
            expired_holders[before.owner] = before

    def undo(self, engine: Sender, state: HolderState, votes: Votes | None, leases: list[Lease]) -> None:
        """Undo an acquire that was interrupted at any point, including between the grant and the return."""
        for lease in leases:
            lease.end()  # first, so that it is not renewed during the undo
        if votes is not None and votes.verdict == GRANTED:
            self.spec.undo(engine, votes.token, votes.maybe_written)
        for lease in leases:
            self.spec.undo(engine, lease.value, lease.maybe_written)
            if state.lease is lease:
                state.lease = state.renewal_guard = None
            self.queue.note_release(lease)

    # ---- renewal and loss notifications ----

    def watch(self, state: HolderState, lease: Lease, terms: Terms) -> None:
        """Let the agent monitor the caller's lease, and renew it if ``terms`` say so."""
        until_ns = NEVER if terms.hold_ns == NEVER else now_ns() + terms.hold_ns
        if lease.renewal is not None and (lease.renewed or not terms.renewed):
            lease.renewal.bound(until_ns)
            if until_ns != NEVER:
                lease.renewal.shorten(until_ns)  # an adopted lease may be longer
        else:
            self.start_renewal(lease, terms, until_ns)
        on_lost = self.options.on_lost
        if on_lost is not None:
            # The agent must not refer to the callback: the lock could then never be garbage-collected.
            lease.on_lost = self.holders.listener(on_lost)
            self.report_loss(lease)
        self.holders.guard_renewal(state, lease)

    def report_loss(self, lease: Lease) -> None:
        """Have the listeners of a lease called when it is lost."""
        losses_of(self.engine).listen(lease, _notify)

    def start_renewal(self, lease: Lease, terms: Terms, until_ns: int) -> None:
        """Let the agent renew a lease on these terms, or only monitor it."""
        settings = settings_for(type(self.layout), terms, self.options.quorum, self.options.node_timeout_ns)
        wake_event = losses_of(self.engine).wake_event  # the next holder may have an on_lost callback
        other_length = None
        if lease.length_ms != terms.lease_ms:  # the lease came from another lock, or was extended
            other_length = lease.started_ns, lease.length_ms, lease.valid_until_ns
        lease.renewal = self.engine.renew(lease.key, lease.value, settings, lease, until_ns, wake_event)
        lease.renewal_terms = terms
        if other_length:
            lease.renewal.note(*other_length)
        if lease.max_validity_ns is not None:
            lease.renewal.note_unanswered(lease.max_validity_ns)

    # ---- ownership ----

    def lease_of_caller(self, state: HolderState, owner: int | None = None) -> Lease | None:
        """Return the lease of the caller. A lease of another caller's ``with`` block in the same thread is
        excluded. With thread_local=False, a caller that has not released its lost lease gets that lease, not
        the lease of the next holder. ``owner`` is the number of the caller, if another task may run this.
        """
        lease, thread_local = state.lease, self.options.thread_local
        if self.blocks.expired_holders and not thread_local:
            return self.blocks.expired_holders.get(self.holders.number() if owner is None else owner, lease)
        if lease is not None and lease.blocks and thread_local and not self.holders.is_inside(lease):
            return None
        return lease

    def is_held_by(self, owner: int, lease: Lease) -> bool:
        """Whether a lease is valid and belongs to the caller, whose number is ``owner``."""
        return lease.owner == owner and lease.held and (not lease.blocks or self.holders.is_inside(lease))

    def lease_of_others(self) -> Lease | None:
        """Return a lease that another thread or task has acquired with this object and not released."""
        owner = self.holders.number()
        for lease in (self.queue.lease, *self.blocks.expired_holders.values()):
            if (
                lease is not None
                and lease.owner not in (owner, 0)
                and lease.is_claimed()
                and lease.is_of(self.lock)
            ):
                return lease
        return None

    def is_held_by_anybody(self) -> bool:
        """Whether this object has a lease that was not released."""
        mine = self.holders.current().lease
        return (mine is not None and mine.is_claimed()) or self.lease_of_others() is not None

    def required(self, lease: Lease | None, what: str) -> Lease:
        """Return the lease, which the operation ``what`` requires.

        Raises:
            LockNotOwned: the caller has no lease, or a parent process holds it.
        """
        if lease is None:
            raise self.errors.LockNotOwned(
                f"cannot {what} lock {self.key!r}: {self._why_not_held()}", self.key
            )
        if lease.in_transaction and lease.count == 1 and what in ("release", "hand over"):
            raise self.errors.LockError(
                f"cannot {what} lock {self.key!r}: its transaction does that at its end", self.key
            )
        if lease.inherited:
            raise self.errors.LockNotOwned(
                f"cannot {what} lock {self.key!r}: it is held by the parent of this process", self.key
            )
        return lease

    def _why_not_held(self) -> str:
        noun = self.holders.noun
        if self.lease_of_others() is None:
            return "it is not held by this caller"
        return (
            f"it is held by another {noun}; to release it here, create the lock with thread_local=False, or"
            " use lease.hand_over() and lock.adopt(lease)"
        )

    # ---- leases of other engines ----

    def is_foreign(self, lease: Lease) -> bool:
        """Whether the holder has acquired this reentrant lock through another engine for the same servers."""
        return lease._engine is not None and lease._engine() is not self.engine

    def through_engine_of(
        self, lease: Lease, operation: Callable[..., Generator[Step, Any, Any]], *arguments: object
    ) -> Through:
        """The step that runs ``operation(lock_state, sender, *arguments)`` with the options of this lock, and
        the engine and the waiters of a foreign lease. Only one engine keeps the commands for a token in
        order, and the bits of a lease follow its order of nodes.
        """
        twin = copy(self)
        if lease._engine is not None and (engine := lease._engine()) is not None:
            twin.engine, twin._home = engine, lease._engine
            twin.queue = twin._new_queue()
        else:  # it was idle, so none of its commands is under way
            lease.touch((1 << len(self.engine.nodes)) - 1)
            lease._engine = self._home
        sender = self.holders.sender(twin.engine)
        return Through(sender, operation(twin, sender, *arguments))

    # ---- release ----

    def begin_release(self, state: HolderState, lease: Lease) -> bool:
        """Begin a release that only has to delete the token. Return False if `release` is needed: there are
        waiters, the lease is foreign, or see `Lease.begin_release`.
        """
        queue = self.queue
        if queue.waiters or queue.ticket or self.is_foreign(lease) or not lease.begin_release():
            return False
        if lease.renewal is None and state.lease is queue.lease is lease and not self.blocks.expired_holders:
            state.lease = queue.lease = None  # the usual case of a fixed lease, without a call
        else:
            self.forget(state, lease)
        return True

    def cancel_release(self, state: HolderState, lease: Lease) -> None:
        """Return the lease to its holder, because no command was sent after `begin_release`."""
        lease.release_unknown = False
        state.lease = lease

    def forget(self, state: HolderState, lease: Lease) -> None:
        """Remove the lease from its holder before the release, because another thread may acquire it with
        this object as soon as it is free.
        """
        if self.queue.lease is lease:
            self.queue.lease = None
        if self.blocks.expired_holders:
            self.blocks.expired_holders.pop(lease.owner, None)
        state.drop(lease)

    def interrupt_release(self, state: HolderState, lease: Lease) -> None:
        """Restore the holder's lease after an interrupted release, so that the release can be retried."""
        lease.abandon()
        if not lease.ended:
            self.keep_for_retry(state, lease)

    def keep_for_retry(self, state: HolderState, lease: Lease) -> None:
        """Have the next release by the holder of this lease repeat the one that has failed."""
        if state.lease is None:
            state.lease = lease
        else:  # another thread has acquired the lock with this object
            self.note_expired_holder(lease, state.lease.owner)

    def finish_release(
        self, engine: Sender, lease: Lease, votes: Votes | bool, first: bool, lost: str = ""
    ) -> None:
        """Finish a release after the token is absent on a quorum. ``votes`` are those of the delete, or True
        if the token was deleted.

        Raises:
            LockLost: the token was missing before the release.
        """
        if lease.receipt_key:
            engine.post(DELETE_RECEIPT, lease.receipt_key, ())
        if lost:
            self.raise_lost(lease, lost)
        if isinstance(votes, bool):
            lease.end()
        else:
            _conclude(lease, votes, first, self.errors)
        self.forget_loss(lease)

    def forget_loss(self, lease: Lease) -> None:
        """Stop loss notifications for a released lease."""
        if self.options.on_lost is not None:
            losses_of(self.engine).forget(lease)

    def raise_lost(self, lease: Lease, reason: str, error: ReleaseUnconfirmed | None = None) -> NoReturn:
        self.forget_loss(lease)
        lease.end()
        raise self.errors.LockLost(
            f"lock {self.key!r} was lost before it was released: {reason}", self.key
        ) from error


def _notify(lease: Lease, reason: str) -> None:
    """Call the ``on_lost`` callbacks of a lease, all of them even if one fails."""
    with ExitStack() as calls:
        for on_lost in reversed(lease.listeners):
            calls.callback(on_lost, lease, reason)


def _conclude(lease: Lease, votes: Votes, first: bool, errors: Errors) -> None:
    """Evaluate a confirmed release: a quorum does not have the token.

    Args:
        lease: the lease that ends.
        votes: the votes of the delete.
        first: whether this is the first release of the lease. An earlier one may have deleted the token.
        errors: the classes of the lock.

    Raises:
        LockLost: there was nothing to delete, so the lease had ended before.
    """
    was_valid = votes.started_ns < lease.valid_until_ns
    lease.end()
    if votes.deleted or (was_valid and not first):
        return
    raise errors.LockLost(
        f"lock {lease.key!r} was lost before it was released: its token is gone from the servers", lease.key
    )
