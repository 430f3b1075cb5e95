"""Acquires and releases a multi-lock's plain locks with a single command, for threads and asyncio.

The entry points are `acquire_atomically` and `release_atomically`. Sync code calls their helpers and sends
the command directly, which avoids the generator overhead (see "MultiLock of three" in the instruction-count
benchmark).

A sharding proxy, such as twemproxy, may route the keys to different servers, so they are read back in the
same round trip. If a key belongs to another server, the process stops using the single command with that
proxy.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import lru_cache
from operator import attrgetter

from redbolt._base import events
from redbolt._base.clock import now_ns
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.release_outcome import Outcome, ReleaseEvidence, classify_release
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.lease.loss_messages import explain_loss
from redbolt._locks.redis.operations.extend import restart_after_stall
from redbolt._locks.redis.operations.leases import interrupt_release, keep_for_retry, undo
from redbolt._locks.redis.operations.ownership import lease_of_caller
from redbolt._locks.redis.operations.release import is_delete_only_delayed, release
from redbolt._locks.redis.operations.reports import ReleaseReport, report_acquire
from redbolt._locks.redis.operations.steps_protocol import AttemptArguments
from redbolt._locks.redis.profile.profile import Profile
from redbolt._redis.engine import Engine, Settings, Votes
from redbolt._redis.engine.drivers import Attempt, Operation, Request, RequestFields, Sender
from redbolt._redis.protocol.commands import MAX_MULTI_KEYS, MULTI_ACQUIRE, MULTI_RELEASE
from redbolt._redis.protocol.quorum import GRANTED
from redbolt._redis.protocol.replicas import STALLED_GRANT_NS
from redbolt._redis.protocol.timeouts import EncodedTimeout
from redbolt.errors import LockError, LockLost, quoted

__all__ = [
    "LockLeasePairs",
    "acquire_atomically",
    "begin_releases",
    "delete_unusable_grant",
    "end_releases",
    "finish_release",
    "hold_all",
    "jointly_held_leases",
    "prepare_joint_attempt",
    "release_atomically",
    "restart_all",
    "undo_attempt",
]

type LockLeasePairs = Sequence[tuple[LockBase, Lease]]
"""A sequence of (lock, lease) pairs."""

_lease_settings_of = attrgetter("lease_ms", "quorum", "drift_ns", "node_timeout_ns")
# The encoded command ``GETRANGE key 0 255``. The range covers any token, and avoids reading all of a large
# unrelated value.
_GETRANGE_TEMPLATE = b"*4\r\n$8\r\nGETRANGE\r\n$%d\r\n%b\r\n$1\r\n0\r\n$3\r\n255\r\n"
_sharded_engines: set[weakref.ref[Engine]] = set()  # engines that are connected to a sharding proxy


# ---- acquiring ----


def acquire_atomically(locks: Sequence[LockBase], engine: Sender, caller: Caller) -> Operation[bool]:
    """Acquire plain locks that share an engine with a single command, if all are uncontended.

    Return False, with no lock held, if the locks cannot be combined, one of them is unavailable, or the grant
    expired before the caller resumed.
    """
    pairs = [(lock, lock._lock_steps.new_lease(lock, caller)) for lock in locks]
    attempt = prepare_joint_attempt(pairs, engine)
    if attempt is None:
        return False

    votes = attempt[0]
    try:
        if not (yield Attempt(votes, attempt[1:])):
            return False
        if hold_all(pairs, votes):
            if votes.ended_ns - votes.started_ns >= STALLED_GRANT_NS:
                yield from restart_all(pairs, engine)
            return True
        yield from delete_unusable_grant(attempt, engine)
        return False
    except BaseException:
        undo_attempt(pairs, attempt, engine)
        raise


def prepare_joint_attempt(pairs: LockLeasePairs, sender: Sender) -> AttemptArguments | None:
    """Return the arguments of a single attempt that acquires all leases. Has no side effects.

    Return None unless all locks are plain, have equal settings, have no waiters, and are not already held by
    the caller.

    A sharding proxy looks like one server, but routes a script by its first key. Each of the other keys is
    therefore read back with a pipelined command, and the grant counts only if all keys contain the token.
    """
    first = pairs[0][0]
    profile = first._lock_profile
    server = first._lock_engine
    if not 1 < len(pairs) <= MAX_MULTI_KEYS or not profile.is_plain or profile.options.fence:
        return None
    if len(server.nodes) > 1 or (_sharded_engines and weakref.ref(server) in _sharded_engines):
        return None

    keys = []
    for lock, lease in pairs:
        if lease._previous is not None or lease._engine is not server:
            return None
        if lock._lock_profile is not profile and not _is_compatible(lock._lock_profile, profile):
            return None
        if lease._table.queues and lease._queue_key in lease._table.queues and _has_waiters(lock, lease):
            return None
        keys.append(lease.key)

    key = keys.pop(0)
    read_back = keys if server.slot is None else ()
    reads = b""
    for other in read_back:
        reads += _GETRANGE_TEMPLATE % (len(other), other)

    spec = profile.spec
    votes = spec.votes(sender, reads, len(read_back))
    token = first._lock_steps.new_token(first._token_label) if first._token_label else None
    settings = _settings_for(spec.lease_ms, spec.drift_ns, spec.node_timeout_ns)
    return votes, key, token, settings, tuple(keys) + (key,) * (MAX_MULTI_KEYS - 1 - len(keys))


def _is_compatible(profile: Profile, plain: Profile) -> bool:
    """Return whether locks with these two profiles can be acquired with a single command."""
    if not profile.is_plain or profile.options.fence:
        return False
    return _lease_settings_of(profile.spec) == _lease_settings_of(plain.spec)


def _has_waiters(lock: LockBase, lease: Lease) -> bool:
    """Return whether the lock has waiters, in this process or in the server-side queue."""
    queue = lock._lock_steps.queue_of(lease)
    return queue is not None and bool(queue.waiters or queue.is_hot(now_ns()))


@lru_cache(maxsize=256)
def _settings_for(lease_ms: int, drift_ns: int, node_timeout_ns: EncodedTimeout) -> Settings:
    return Settings(lease_ms, 1, drift_ns, node_timeout_ns, MULTI_ACQUIRE)


def hold_all(pairs: LockLeasePairs, votes: Votes) -> bool:
    """Register the leases of a granted attempt as held by the caller.

    Return False if the grant expired or the server is a sharding proxy. The caller must then run
    `delete_unusable_grant`.
    """
    server = pairs[0][1]._engine
    if server.slot is None:
        others = len(pairs) - 1
        if votes.replies()[0][:others].count(votes.token) < others:
            _sharded_engines.add(weakref.ref(server, _sharded_engines.discard))
            return False
    if now_ns() >= votes.valid_until_ns:
        return False

    for lock, lease in pairs:
        lock._lock_steps.hold(lock, lease, votes)
    if events.observers:
        for lock, lease in pairs:
            report_acquire(lock, lease, True, votes.started_ns)
    return True


def restart_all(pairs: LockLeasePairs, sender: Sender) -> Operation[None]:
    """Give fixed leases their full length back, if their grant has waited for a missing replica."""
    for lock, lease in pairs:
        yield from restart_after_stall(lock, sender, lease)


def delete_unusable_grant(attempt: AttemptArguments, sender: Sender) -> Operation[None]:
    """Delete the keys of a successful attempt that `hold_all` found to be unusable."""
    votes, key, _, settings, others = attempt
    arguments = (votes.token, *others)
    yield Request(
        sender.votes(), MULTI_RELEASE, key, arguments, 1, settings.node_timeout_ns, votes.maybe_written
    )


def undo_attempt(pairs: LockLeasePairs, attempt: AttemptArguments, sender: Sender) -> None:
    """Release anything that an attempt acquired. Safe after an error or an interrupt at any point."""
    votes, key, _, _, others = attempt
    for lock, lease in pairs:
        undo(lock, lease, sender)
    if votes.verdict == GRANTED:
        sender.undo(key, votes.token, votes.maybe_written, MULTI_RELEASE, others)


# ---- releasing ----


def release_atomically(locks: Sequence[LockBase], engine: Sender, caller: Caller) -> Operation[bool]:
    """Release jointly acquired locks with a single command. Return False if each needs its own release.

    Raises:
        LockLost, ReleaseUnconfirmed: see `finish_release`.
    """
    pairs = jointly_held_leases(locks, caller)
    if not pairs:
        return False

    votes = engine.votes()
    report = ReleaseReport(pairs) if events.observers else None
    try:
        arguments = begin_releases(pairs, engine, votes)
        if arguments is None:
            pairs = ()  # no release is in progress here, and another thread may be releasing a lease
            return False
        yield Request(*arguments)
    except BaseException:
        if report is not None:
            report.interrupted()
        raise
    finally:
        end_releases(pairs, votes)
    return (yield from finish_release(pairs, engine, votes, report))


def jointly_held_leases(locks: Sequence[LockBase], caller: Caller) -> LockLeasePairs:
    """Return the caller's (lock, lease) pairs if they can be released together, or else an empty tuple.

    All leases must be valid, share one token, and not belong to an open ``with`` block.
    """
    if not 1 < len(locks) <= MAX_MULTI_KEYS:
        return ()

    pairs = []
    first = None
    for lock in locks:
        steps = lock._lock_steps
        lease = steps.lease_of(lock, caller) if lock._is_per_caller else lease_of_caller(lock, caller)
        if lease is None or lease.blocks or not lock._lock_profile.is_plain or not steps.is_held(lease):
            return ()
        if first is None:
            first = lease
        elif lease.value != first.value or lease._engine is not first._engine:
            return ()
        pairs.append((lock, lease))
    return pairs


def begin_releases(pairs: LockLeasePairs, sender: Sender, votes: Votes) -> RequestFields | None:
    """Begin releasing all leases, and return the arguments of the request that deletes their keys.

    If any lease needs more than a simple delete, cancel the releases already begun and return None. The
    caller must call `end_releases` afterwards.
    """
    profile = pairs[0][0]._lock_profile
    if not profile.options.confirm_release:
        return None

    keys: list[bytes] = []
    for lock, lease in pairs:
        is_confirmed = lock._lock_profile is profile or lock._lock_profile.options.confirm_release
        if not is_confirmed or lock._lock_steps.begin_release(lock, lease, sender) is None:
            for begun_lock, begun_lease in pairs[: len(keys)]:
                keep_for_retry(begun_lock, begun_lease)
                begun_lease._cancel_release()
            return None
        keys.append(lease.key)

    lease = pairs[0][1]
    key = lease.key
    arguments = (lease.value, *keys[1:]) + (key,) * (MAX_MULTI_KEYS - len(keys))
    return votes, MULTI_RELEASE, key, arguments, 1, profile.spec.node_timeout_ns, -1


def end_releases(pairs: LockLeasePairs, votes: Votes) -> None:
    """End the leases if the server confirmed the delete request. Otherwise keep them for a retry."""
    if votes.verdict != GRANTED:
        for lock, lease in pairs:
            interrupt_release(lock, lease)
        return

    for lock, lease in pairs:
        steps = lock._lock_steps
        steps.note_release(lease)
        steps.end_lease(lease)


def finish_release(
    pairs: LockLeasePairs, engine: Sender, votes: Votes, report: ReleaseReport | None
) -> Operation[bool]:
    """Evaluate and report the delete request's result. Return False if each lock needs its own release.

    Raises:
        LockLost: one of the locks was lost. All locks are released.
        ReleaseUnconfirmed: the command got no reply, and a lock may have been lost or may still be held.
    """
    if votes.verdict != GRANTED:
        if is_delete_only_delayed(engine, votes):
            return False
        yield from _release_separately(pairs, engine)
        return True

    is_lost = classify_release(ReleaseEvidence(votes.deleted > 0)) is Outcome.LOST
    error = _lost_error(pairs) if is_lost else None
    if report is not None:
        report.ended(error)
    if error is not None:
        raise error
    return True


def _lost_error(pairs: LockLeasePairs) -> LockLost:
    names = ", ".join(quoted(lease.key) for _, lease in pairs)
    lock, first = pairs[0]
    message = explain_loss(first, f"one of the locks {names} was lost before they were released")
    return lock._lock_errors.LockLost(message, first.key)


def _release_separately(pairs: LockLeasePairs, engine: Sender) -> Operation[None]:
    """Release each lock separately after the combined release failed, and raise the first error."""
    errors: list[LockError] = []
    for lock, lease in reversed(pairs):
        report = ReleaseReport([(lock, lease)]) if events.observers else None
        error = None
        try:
            yield from release(lock, engine, lease, is_retry=True)
        except LockError as release_error:
            error = release_error
            errors.append(release_error)
        if report is not None:
            report.ended(error)

    if errors:
        raise errors[0]
