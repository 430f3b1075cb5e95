"""The life cycle of a lease in this process, from its acquire to its release. No function here blocks."""

from __future__ import annotations

import weakref
from contextlib import ExitStack
from functools import partial
from types import MethodType
from typing import Any

from redbolt._base import process
from redbolt._base.clock import NEVER, now_ns
from redbolt._base.tokens import new_token
from redbolt._locks.holders import blocks, leak_warnings, periodic_checks
from redbolt._locks.holders.blocks import Block, anchor_of_block, forget_block
from redbolt._locks.holders.callers import (
    ANY_OWNER,
    Caller,
    calling_thread,
    drop_expired,
    is_stored,
    lease_for_block,
    lease_of,
    remove_lease,
    store_lease,
)
from redbolt._locks.holders.dropped_generators import collect_while_held, is_called_by_generator
from redbolt._locks.holders.generators import GeneratorStep, is_held_by_generator
from redbolt._locks.holders.labels import call_site_label
from redbolt._locks.holders.permits import permits_mutex
from redbolt._locks.redis.lease.holds import Hold, Terms
from redbolt._locks.redis.lease.lease import GrantRecord, Lease, RenewalGuard
from redbolt._locks.redis.lease.loss_notifier import OnLost, loss_notifier_for
from redbolt._locks.redis.operations.fence import fencing_number_of, pack_fence_increment
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._locks.redis.operations.reports import report_interrupt
from redbolt._locks.redis.operations.steps_protocol import AttemptArguments
from redbolt._locks.redis.waiting.lock_registry import MIN_STREAK_ACQUISITIONS, MIN_STREAK_NS
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._locks.redis.waiting.turn_limits import LONG_TURN_NS, MAX_HANDOFFS
from redbolt._locks.redis.waiting.waiter import PipelinedCommands
from redbolt._redis.engine import Renewal, Settings, Votes
from redbolt._redis.engine.drivers import FENCE_COMMAND_COUNT, LockSpec, RequestFields, Sender
from redbolt._redis.engine.registry import on_close
from redbolt._redis.engine.settings import Grant
from redbolt._redis.protocol.commands import DELETE_RECEIPT
from redbolt._redis.protocol.keys import related_key
from redbolt._redis.protocol.quorum import GRANTED
from redbolt._redis.protocol.replicas import STALLED_GRANT_NS

__all__ = [
    "add_to_streak",
    "after_attempt",
    "after_release",
    "begin_block",
    "begin_release",
    "end_lease",
    "end_release",
    "end_sole_block",
    "forget",
    "guard_remaining_lease",
    "guard_renewal",
    "has_transaction_in_flight",
    "hold",
    "hold_in_generator",
    "interrupt_release",
    "keep_for_retry",
    "label_of",
    "lease_acquired_since",
    "new_block",
    "new_lease",
    "note_release",
    "prepare_first_attempt",
    "queue_of",
    "record",
    "register_on_lost",
    "renew",
    "undo",
    "votes_of_release",
    "watch_for_loss",
    "watch_generator",
]

_MAX_EXPIRED_HOLDERS = 64


# ---- acquiring ----


# Cython implementation: `new_lease` in _core/steps.pxi.
def new_lease(lock: RedisLock, caller: Caller | None = None, belongs_to_block: bool = False) -> Lease:
    """Create the lease for a new acquire, by default for the calling thread. After any later error or
    interrupt, the caller must call `undo`.
    """
    caller = caller or calling_thread()
    lease = Lease(lock._server_key, 0, None, caller.owner, weakref.ref(lock))
    lease._prepare(lock, caller, lease_of(lock, caller), belongs_to_block)
    if caller.is_thread and is_called_by_generator(4 if belongs_to_block else 3):
        watch_generator(lock, lease)
    return lease


def watch_generator(lock: RedisLock, lease: Lease) -> None:
    """Collect garbage while a thread holds the lease that a generator is about to acquire or re-enter."""
    length_ns = _renewed_length_ns(lock)
    if length_ns is None:
        return
    collect_while_held(lease, length_ns)
    if lease._previous is not None and lock._lock_layout.is_reentrant:
        collect_while_held(lease._previous, length_ns)


def _renewed_length_ns(lock: RedisLock) -> int | None:
    """Return the length of a lock's leases, or None if they are fixed, and so end without a release."""
    terms = lock._lease_terms
    return terms.lease_ms * 1_000_000 if terms.renewed else None


# Cython implementation: `new_block` in _core/steps.pxi.
def new_block(lock: RedisLock, caller: Caller | None = None) -> tuple[Block[Lease], Lease]:
    """Create the block and the lease for the ``with`` statement whose ``__enter__`` calls this function."""
    lease = new_lease(lock, caller, True)
    # Build the token label here, where the stack walk is shortest.
    lease._note_label(label_of(lock, lease._caller, 4))
    return Block(anchor_of_block(3), lease._caller), lease


# Cython implementation: `queue_of` in _core/steps.pxi.
def queue_of(lease: Lease) -> Queue | None:
    """Return the queue of waiters for a lease's lock, or None if nobody has waited."""
    reference = lease._table.queues.get(lease._queue_key)
    return None if reference is None else reference()


# Cython implementation: `prepare_first_attempt` in _core/steps.pxi.
def prepare_first_attempt(
    lock: RedisLock, lease: Lease, sender: Sender, pipelined: PipelinedCommands | None = None
) -> AttemptArguments | None:
    """Return the arguments of the first attempt, with the reads of a transaction. Return None if the caller
    may hold the lock already, or if other waiters of this process go first.
    """
    key = lease.key
    profile = lock._lock_profile
    layout = lock._lock_layout
    if not lease._label:
        # Build the token label here, where the stack walk is short.
        lease._note_label(label_of(lock, lease._caller))
    if lease._previous is not None or not key or not layout.is_ready:
        return None

    queue = queue_of(lease) if profile.registry.queues else None
    if queue is not None and (queue.waiters or queue.hot_until_ns):
        return None
    if pipelined is not None and key not in profile.registry.leases:
        lease._begin_reading()
        profile.registry.leases[key] = weakref.ref(lease)
    elif pipelined is not None and has_transaction_in_flight(lease):
        return None

    has_pipelined_commands = pipelined is not None or profile.has_extra_features
    votes = votes_for_attempt(lock, sender, pipelined) if has_pipelined_commands else sender.votes()
    lease._begin_attempt(votes)
    token = None
    if lease._label:
        token = new_token(lease._label)
    elif layout.makes_tokens:
        token = layout.new_token()
    return votes, key, token, profile.settings, layout.extra


def label_of(lock: RedisLock, caller: Caller, depth: int = 2) -> bytes:
    """Return the label for a caller's tokens, or empty for unlabeled tokens. For ``depth``, see
    `call_site_label`.
    """
    if not lock._lock_layout.labels_tokens:
        return b""
    return lock._token_label or call_site_label(caller.name, depth)


def votes_for_attempt(lock: RedisLock, sender: Sender, pipelined: PipelinedCommands | None) -> Votes:
    """Create the votes for an attempt that carries pipelined commands, such as reads or a fence counter."""
    profile = lock._lock_profile
    layout = lock._lock_layout
    commands = b"" if pipelined is None else pipelined.commands
    count = 0 if pipelined is None else pipelined.count
    if layout.reads:
        return lock._lock_spec.votes(sender, commands, count)

    if profile.options.fence:  # same result as using the lock's own spec, which is expensive to build
        commands = (
            pack_fence_increment(related_key(layout.fence, lock._server_key), layout.is_always_fenced)
            + commands
        )
        count += FENCE_COMMAND_COUNT
    return profile.spec.votes(sender, commands, count)


def has_transaction_in_flight(lease: Lease) -> bool:
    """Whether another transaction on this lock is waiting for a reply. It wakes the waiters afterwards."""
    reference = lease._table.leases.get(lease.key)
    other = None if reference is None else reference()
    if other is None or lease._queue_key is None:
        return False
    return other._is_busy and other._queue_key == lease._queue_key and not other._inherited


# Cython implementation: `after_attempt` in _core/steps.pxi.
def after_attempt(lock: RedisLock, lease: Lease, pipelined: PipelinedCommands | None = None) -> bool:
    """Process the result of `prepare_first_attempt`. Return False if `_locks.redis.operations.acquire` has to
    continue.
    """
    votes = lease._votes
    assert votes is not None
    if votes.verdict != GRANTED:
        if lease._is_busy:
            _wake_deferred_waiters(lease)
        return False
    if now_ns() >= votes.valid_until_ns:  # already expired; see `redbolt._locks.redis.operations.late_grants`
        return False

    hold(lock, lease, votes)
    if pipelined is not None:
        lease._note_reply()
        pipelined.receive(votes.token, votes)
    return lease.fence_agreed and votes.ended_ns - votes.started_ns < STALLED_GRANT_NS


def _wake_deferred_waiters(lease: Lease) -> None:
    """Wake the waiters that delayed their attempts while this lease's first attempt was in flight."""
    lease._note_reply()
    _unregister(lease)
    if (queue := queue_of(lease)) is not None:
        queue.wake_first()


# Cython implementation: `hold` in _core/steps.pxi.
def hold(lock: RedisLock, lease: Lease, grant: Votes | GrantRecord) -> None:
    """Record a lease as held by its caller, and start its renewal. ``grant`` is the votes of the granted
    attempt, or what another holder has handed off.
    """
    terms = lock._lease_terms
    lease._note_grant(grant, terms.lease_ms)
    lease._forget_previous()

    until_ns = NEVER if terms.hold_ns == NEVER else now_ns() + terms.hold_ns
    if terms.renewed or lock._on_lost is not None:
        renew(lease, terms, lock._lock_profile.settings, grant, until_ns)

    record(lock, lease)
    if lock._lock_profile.has_extra_features or lock._on_lost is not None:
        apply_extra_features(lock, lease, grant, until_ns)


def apply_extra_features(lock: RedisLock, lease: Lease, grant: Votes | GrantRecord, until_ns: int) -> None:
    """Apply re-entry, the fence and ``on_lost`` to a lease that `hold` has just recorded."""
    layout = lock._lock_layout
    options = lock._lock_profile.options
    if layout.is_reentrant:
        lease._note_first_hold(Hold(lock._lease_terms, until_ns))
    if options.fence:
        assert not isinstance(grant, GrantRecord)  # a lock with fencing is never handed off
        lease._note_fence(*fencing_number_of(grant, options.quorum))
    if layout.note_grant is not None:
        assert not isinstance(grant, GrantRecord)
        layout.note_grant(lease, grant)
    if lock._on_lost is not None:
        register_on_lost(lease, lock._on_lost)


def renew(lease: Lease, terms: Terms, settings: Settings, grant: Grant, until_ns: int) -> Renewal:
    """Register a lease with the watchdog, for renewal or only for monitoring."""
    wake_event = loss_notifier_for(lease._engine).wake_event  # the next holder may have an on_lost callback
    return lease._start_renewal(terms, settings, grant, until_ns, wake_event)


# Cython implementation: `record` in _core/steps.pxi.
def record(lock: RedisLock, lease: Lease, is_latest: bool = True) -> None:
    """Store a lease for its caller. If it ``is_latest``, also add it to the lock registry."""
    caller = lease._caller
    layout = lock._lock_layout
    if lock._is_per_caller:
        store_lease(lock, caller, lease)
    elif layout.is_shared:
        _store_permit(lock, lease)
    else:
        _keep_expired_lease(lock, lock._own_leases.get(ANY_OWNER), lease.owner)
        store_lease(lock, caller, lease)

    if is_latest and not layout.is_shared:
        registry = lease._table
        registry.leases[lease.key] = weakref.ref(lease)
        if len(registry.leases) > registry.sweep_threshold:
            registry.sweep()

    if not lease._is_of_block:
        guard_renewal(lock, lease)
        if layout.is_reentrant:
            caller.note_request(lease)
            drop_expired(caller)


def _keep_expired_lease(lock: RedisLock, previous: Lease | None, owner: int) -> None:
    """With ``thread_local=False``, keep the previous lease for its holder, so that a late release by that
    holder does not release the new lease. ``owner`` is the new holder.
    """
    leases = lock._own_leases
    leases.pop(owner, None)
    if previous is None or previous.owner == owner or previous._inherited:
        return
    if previous._was_released:
        return

    if len(leases) > _MAX_EXPIRED_HOLDERS:
        oldest = next(other for other in leases.copy() if other != ANY_OWNER)
        leases.pop(oldest, None)
    previous._store(previous._caller, leases, previous.owner)


def _store_permit(lock: RedisLock, lease: Lease) -> None:
    """Make a permit the current lease of a semaphore that has ``thread_local=False``. Move the previous
    permit to a key of its own, since one object may hold many.
    """
    leases = lock._own_leases
    with permits_mutex():
        if len(leases) > _MAX_EXPIRED_HOLDERS and not (oldest := next(iter(leases.copy().values()))).held:
            remove_lease(lock, oldest)
        previous = leases.get(ANY_OWNER)
        if previous is not None and previous is not lease and not previous._inherited:
            previous._store(previous._caller, leases, -process.number())
        store_lease(lock, lease._caller, lease)


def guard_renewal(lock: RedisLock, lease: Lease) -> None:
    """Arrange for the renewal of a lease to end when its lock object or its caller is garbage-collected."""
    callback = partial(abandon_orphan, weakref.ref(lease))
    lock_ref = None
    caller_ref = None
    if lock._reentry_name is None:
        lock_ref = weakref.ref(lock, callback)
    if lock._is_per_caller:
        lifetime = lease._caller.lifetime()
        if lifetime is None:
            callback()
        else:
            caller_ref = weakref.ref(lifetime, callback)
    lease._keep_lifetime_guards(lock_ref, caller_ref)
    if lease.renewed and lease._is_claimed() and not lease._abandoned:
        label = b"" if lock._token_label else lease._label
        leak_warnings.expect_release(lease, lease.key, label, MethodType(is_lost, lease.renewal))


def is_lost(renewal: Any) -> bool:
    """Whether renewal ended because the lease was lost. The loss is reported to the holder separately."""
    return bool(renewal.lost)


def guard_remaining_lease(lock: RedisLock, caller: Caller) -> None:
    """Call `guard_renewal` for a lease that its caller still holds after the end of a block."""
    lease = lock._lock_steps.lease_of(lock, caller)
    if lease is not None and not lease.blocks:
        guard_renewal(lock, lease)


def abandon_orphan(
    lease_ref: weakref.ref[Lease], dead_ref: object = None, guard: type[RenewalGuard] = RenewalGuard
) -> None:
    """Stop renewing a lease whose lock object or caller is gone. The lease stays stored in its lock object,
    because it may still be released on behalf of a finished task.

    ``guard`` is a default argument because the interpreter may clear this module's globals at exit.
    """
    lease = lease_ref()
    # A block may continue in a generator, too.
    if lease is None or lease.blocks or guard.over or is_held_by_generator(lease):
        return
    if lease._caller.lifetime() is None and not lease._abandoned and not lease._ended:
        leak_warnings.warn(lease, f"the {lease._caller.noun} that holds it has ended")
    lease._abandon()

    lock = lease._lock_object
    # Nobody is left to retry the release.
    if lock is not None and lease._is_of_block and lease.release_unknown:
        remove_lease(lock, lease)
    if lock is not None and len(lock._own_leases) > _MAX_EXPIRED_HOLDERS:
        _drop_expired_orphans(lock)


def hold_in_generator(step: GeneratorStep, lock: RedisLock, caller: Caller) -> None:
    """Let the running generator hold the lease that ``caller`` has just acquired or adopted."""
    step.hold(
        lock, caller, _renewed_length_ns(lock), _abandon_after_generator if lock._is_per_caller else None
    )


def _abandon_after_generator(lease_ref: weakref.ref[Lease]) -> None:
    """Stop renewing a lease that neither its generator nor its task has released."""
    lease = lease_ref()
    if lease is not None and lease._guards is not None:
        abandon_orphan(lease_ref)


def _drop_expired_orphans(lock: RedisLock) -> None:
    for lease in lock._own_leases.copy().values():
        if lease._caller.lifetime() is None and not lease.blocks and now_ns() >= lease._expiry_ns:
            remove_lease(lock, lease)


def register_on_lost(lease: Lease, on_lost: OnLost) -> None:
    """Register the lock's ``on_lost`` callback for a lease."""
    # The watchdog must not reference the callback, or the lock could never be garbage-collected.
    lease._note_on_lost(lease._caller.wrap_on_lost(on_lost))
    watch_for_loss(lease)


def watch_for_loss(lease: Lease) -> None:
    """Arrange for a lease's listeners to be called if the lease is lost."""
    loss_notifier_for(lease._engine).listen(lease, run_loss_callbacks)


def run_loss_callbacks(lease: Lease, reason: str) -> None:
    """Call every ``on_lost`` callback of a lease, even if a callback raises."""
    with ExitStack() as calls:
        for on_lost in reversed(lease._listeners):
            calls.callback(on_lost, lease, reason)


def lease_acquired_since(lock: RedisLock, lease: Lease) -> Lease:
    """Return the lease that the same caller has acquired by another call since ``lease`` was created, or else
    ``lease`` itself.
    """
    current: Lease | None = lease_of(lock, lease._caller)
    if current is None or current is lease._previous or current.owner != lease.owner:
        return lease
    return current


def undo(lock: RedisLock, lease: Lease, sender: Sender, spec: LockSpec | None = None) -> None:
    """Release whatever an acquire has obtained, after an error or an interrupt at any point."""
    try:
        report_interrupt(lock, lease)
    finally:  # a signal handler may raise in an observer
        _undo(lock, lease, sender, spec or lock._lock_spec)


def _undo(lock: RedisLock, lease: Lease, sender: Sender, spec: LockSpec) -> None:
    votes = lease._votes
    lease._undo_reentry()
    lease._note_ended()  # end the lease first, so that it is not renewed during the undo
    if lease._is_busy:
        _wake_deferred_waiters(lease)

    if lease.value:
        spec.undo(sender, lease.value, lease._maybe_written)
        forget(lock, lease)
        note_release(lease)
    elif votes is not None and votes.verdict == GRANTED:
        spec.undo(sender, votes.token, votes.maybe_written)


# ---- blocks ----


# Cython implementation: `begin_block` in _core/steps.pxi.
def begin_block(lock: RedisLock, block: Block[Lease], lease: Lease | None) -> None:
    """Open a block that owns ``lease``, or the caller's current lease if another call has acquired the
    lock.
    """
    if lease is not None and not lease.value:
        lease = lease_for_block(lock, block.caller)
    blocks.begin_block(lock, block, lease)


# Cython implementation: `end_sole_block` in _core/steps.pxi.
def end_sole_block(lock: RedisLock, caller: Caller | None = None) -> Block[Lease] | None:
    """End and return the only open block of a lock, if it is the caller's and its lease is still valid.

    Return None, and change nothing, if the block has to be found by its anchor, or has more to release or to
    report. The caller is by default the calling thread.
    """
    open_blocks = lock._open_blocks[:2]  # a copy, since other threads begin and end blocks meanwhile
    caller = caller or calling_thread()
    if len(open_blocks) != 1 or open_blocks[0].caller is not caller:
        return None

    block = open_blocks[0]
    lease: Lease | None = lease_of(lock, caller)
    if lease is None or lease is not block.lease or lease.owner != caller.owner:
        return None
    if lease.release_unknown or now_ns() >= lease._expiry_ns:
        return None
    forget_block(lock, block)
    return block


# ---- releasing ----


# Cython implementation: `begin_release` in _core/steps.pxi.
def begin_release(lock: RedisLock, lease: Lease, sender: Sender) -> RequestFields | None:
    """Detach a lease from its holder, and return the arguments of the request that deletes its token.

    Return None, and change nothing, if the release needs the general path: there are waiters, the lease
    belongs to another engine, or `Lease._begin_release` declines.
    """
    queue = queue_of(lease) if lease._table.queues else None
    if queue is not None and queue.waiters:
        return None
    if lease._engine is not lock._lock_engine or not lease._begin_release():
        return None
    forget(lock, lease)

    command, arguments = lock._lock_layout.release(lease)
    settings = lock._lock_profile.settings
    votes = votes_of_release(queue, sender)
    written = lease._maybe_written
    return votes, command, lease.key, arguments, settings.quorum, settings.node_timeout_ns, written


# Cython implementation: `votes_of_release` in _core/steps.pxi.
def votes_of_release(queue: Queue | None, sender: Sender) -> Votes:
    """Create the `Votes` that collect the replies to a release. If this process has an entry in the
    server-side queue, the release also removes it.
    """
    ticket = None if queue is None else queue.ticket
    if ticket is None:
        return sender.votes()
    votes = ticket.votes = sender.votes(ticket.commands, 1)
    return votes


# Cython implementation: `after_release` in _core/steps.pxi.
def after_release(lock: RedisLock, lease: Lease, sender: Sender, votes: Votes) -> bool:
    """Process the result of the delete. Return False if `_locks.redis.operations.release` has to continue."""
    if votes.verdict != GRANTED or not votes.deleted:
        return False
    note_release(lease)
    end_release(lock, lease, sender)
    return True


# Cython implementation: `note_release` in _core/steps.pxi.
def note_release(lease: Lease) -> None:
    """Update the streak, and tell any waiters that the lock was released to the servers."""
    queue = queue_of(lease) if lease._table.queues else None
    if queue is None or queue.ticket is None:  # otherwise the server-side queue ensures fairness
        if queue is not None and queue.handoffs:
            add_to_streak(lease._lock_object, 1 + queue.handoffs, queue.turn_began_ns)
        else:
            add_to_streak(lease._lock_object, 1, lease.acquired_ns)
    if queue is not None and (queue.waiters or queue.ticket or queue.handoffs):
        queue.note_release()


def add_to_streak(lock: RedisLock | None, holds: int, began_ns: int) -> None:
    """Add consecutive holds, the first of which began at ``began_ns``, to this process's streak on a lock.

    After a long streak, the process yields to other processes. It also yields briefly each time it has held
    the lock for another `LONG_TURN_NS`. Overlapping holds, as on a semaphore, reset the streak.
    """
    if lock is None:
        return
    profile = lock._lock_profile
    now = now_ns()
    earlier_holds, earlier_ns, ended_ns = profile.registry.streaks.pop(lock._server_key, (0, 0, 0))
    if began_ns < ended_ns:
        earlier_holds = earlier_ns = 0
    holds += earlier_holds
    held_ns = earlier_ns + now - began_ns

    if holds >= MIN_STREAK_ACQUISITIONS and held_ns >= MIN_STREAK_NS:
        if lock._lock_layout.has_queue:  # other lock types are shared, or have their own ordering
            lock._wait_queue.yield_turn(held_ns // holds)
        return

    profile.registry.note_streak(lock._server_key, (holds, held_ns, now))
    is_due = holds > 1 and held_ns // LONG_TURN_NS > earlier_ns // LONG_TURN_NS
    if is_due and lock._lock_layout.has_queue and profile.options.max_handoffs <= MAX_HANDOFFS:
        lock._wait_queue.yield_turn(LONG_TURN_NS // 50)  # yield for 1% of the time the lock was held


def end_release(lock: RedisLock, lease: Lease, sender: Sender) -> None:
    """End a lease after a quorum of servers has confirmed that its token is gone."""
    if lease.receipt_key:
        sender.post(DELETE_RECEIPT, lease.receipt_key, ())
    if lock._lock_layout.after_release is not None:
        command, arguments = lock._lock_layout.after_release
        sender.post(command, lease.key, arguments)
    end_lease(lease)


# Cython implementation: `end_lease` in _core/steps.pxi.
def end_lease(lease: Lease, handed_off: bool = False) -> None:
    """End a lease, and stop renewing and monitoring it."""
    lease._note_ended(handed_off)
    if lease.on_lost is not None:
        loss_notifier_for(lease._engine).forget(lease)


# Cython implementation: `forget` in _core/steps.pxi.
def forget(lock: RedisLock, lease: Lease) -> None:
    """Undo `record`. Called before the release, because another thread may acquire the lock through the same
    object as soon as the lock is free.
    """
    if lock._is_per_caller or not lock._lock_layout.is_shared:
        remove_lease(lock, lease)
    else:
        with permits_mutex():  # otherwise this could remove a permit that another thread is storing
            remove_lease(lock, lease)
    if lease._guards is not None:
        lease._drop_lifetime_guards()
    if not lease._is_busy:
        _unregister(lease)


def _unregister(lease: Lease) -> None:
    leases = lease._table.leases
    reference = leases.get(lease.key)
    if reference is not None and reference() is lease:
        leases.pop(lease.key, None)


def interrupt_release(lock: RedisLock, lease: Lease) -> None:
    """Give the lease back to its holder after an unfinished release, so that the release can be retried."""
    if lease.release_unknown and not lease._ended and not lease.in_transaction and not lease._inherited:
        lease._abandon()
        keep_for_retry(lock, lease)
        note_release(lease)


def keep_for_retry(lock: RedisLock, lease: Lease) -> None:
    """Keep the lease, so that its holder's next release retries the failed release."""
    lease._note_release_failed()
    current = lease_of(lock, lease._caller)
    if not lock._is_per_caller and lock._lock_layout.is_shared:
        if not is_stored(lock, lease):
            _store_permit(lock, lease)
        guard_renewal(lock, lease)
    elif current is None:
        store_lease(lock, lease._caller, lease)
        guard_renewal(lock, lease)
    elif not lock._is_per_caller:  # another thread has acquired the lock with this object
        _keep_expired_lease(lock, lease, current.owner)


on_close(periodic_checks.end_if_idle)
