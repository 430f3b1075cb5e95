"""Several locks that are acquired together, for threads and for tasks.

Plain locks on one server, in a cluster in one slot, are acquired and released by one command if all of them
are free. Otherwise they are acquired one after the other, in an order that is the same everywhere, so that
two callers never wait for each other.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, TypeAlias, TypeVar

from redbolt._base import events
from redbolt._base.arguments import Seconds
from redbolt._base.clock import now_ns
from redbolt._base.signatures import constructor_of
from redbolt._base.tokens import new_token
from redbolt._clients.valkey_errors import errors_for
from redbolt._engine import Engine, Settings, Votes
from redbolt._engine.drivers import Attempt, LockSpec, Operation, Round, Sender
from redbolt._holders.callers import Caller, lease_of
from redbolt._holders.calls import Calls
from redbolt._holders.multi import Group, Operations, acquire_all, release_all
from redbolt._holders.multi_base import MultiLockBase
from redbolt._holders.reports import ReleaseReport, report_acquire
from redbolt._holders.unanswered_release import Finding, Outcome, judge_release
from redbolt._lock.base import LockBase
from redbolt._operations.extend import reacquire
from redbolt._operations.leases import (
    interrupt_release,
    keep_for_retry,
    undo,
)
from redbolt._operations.ownership import is_held_by, lease_of_caller
from redbolt._operations.queries import is_owner
from redbolt._operations.release import is_only_queued, release
from redbolt._redis.commands import MOST_AT_ONCE, MULTI_ACQUIRE, MULTI_RELEASE
from redbolt._redis.packing import pack_command
from redbolt._redis.quorum import GRANTED
from redbolt.errors import LockError, LockLost, quoted
from redbolt.lease import Lease

__all__ = ["MultiBase", "release_at_once", "take_at_once"]

L = TypeVar("L", bound=LockBase)
Pairs: TypeAlias = Sequence[tuple[LockBase, Lease]]
"""Locks, each with its lease."""

_FRESH_NS = 100_000_000  # a grant is fresh for this long, but for at most 1 % of its lease
_LEASE_SETTINGS = attrgetter("lease_ms", "quorum", "drift_ns", "node_timeout_ns", "confirmation")
_TOKEN_END = b"255"  # beyond the end of any token; a long value of another program is not read whole
_sharded: set[weakref.ref[Engine]] = set()  # their server is a proxy that spreads keys


class MultiBase(MultiLockBase[L]):
    """Several locks on Redis or Valkey as one; see `MultiLockBase`.

    Attributes:
        groups: the indexes of the locks, those of one server together.
    """

    __slots__ = ("groups",)

    _drive_operation: Callable[..., Any]  # `run` or `run_async`
    _acquire_or_raise: Callable[..., Any]

    @constructor_of("MultiLock")
    def __init__(
        self, *locks: L | Iterable[L], blocking: bool = True, blocking_timeout: Seconds | None = None
    ) -> None:
        super().__init__(*locks, blocking=blocking, blocking_timeout=blocking_timeout)
        engines = list(map(attrgetter("_lock_engine"), self.locks))
        self.groups = [tuple(indexes) for _, indexes in groupby(range(len(engines)), engines.__getitem__)]

    @staticmethod
    def _lock_id(lock: LockBase) -> tuple[str, int, bytes, int]:
        if not lock._server_key:
            lock._check_named()
        return (
            lock._lock_profile.rank,
            lock._lock_engine.slot or 0,
            lock._server_key,
            lock._lock_layout.acquire.index,
        )

    def _at_once(self, begin: Callable[..., Operation[bool]], caller: Caller, group: Group) -> Any:
        """Run `take_at_once` or `release_at_once` for the locks of one server."""
        locks = self.locks[group[0] : group[-1] + 1]
        engine = caller.sender(locks[0]._lock_engine)
        return self._drive_operation(begin(locks, engine, caller), engine)

    def _acquire_calls(
        self,
        caller: Caller,
        limits: tuple[bool, float | None],
        *,
        acquire: Callable[[int, bool, float | None], Any],
        release: Callable[[int], Any],
    ) -> Calls:
        """Acquire locks that one command has not got; see `Operations`."""
        locks = self.locks
        groups = self.groups

        def refreshed(index: int, age_ns: int) -> Any:
            engine = caller.sender(locks[index]._lock_engine)
            return self._drive_operation(_refresh(locks[index], engine, caller, age_ns), engine)

        at_once = partial(self._at_once, take_at_once, caller) if len(groups) > 1 else None
        operations = Operations(acquire, release, lambda at: _is_kept(locks[at], caller), refreshed, at_once)
        return acquire_all(groups, operations, limits)

    def _release_calls(self, caller: Caller, release: Callable[[int], Any]) -> Calls:
        """Release locks that one command has not released."""
        groups = self.groups
        at_once = partial(self._at_once, release_at_once, caller) if len(groups) > 1 else None
        return release_all(groups, at_once, release)

    def _for_transaction(
        self, blocking: bool | None, timeout: Seconds | None
    ) -> tuple[Any, Callable[[], Any]]:
        """The locks of a transaction, and what acquires them or raises.

        Raises:
            TypeError, ValueError: one script cannot commit for all of the locks.
        """
        first = self.locks[0]
        for lock in self.locks:
            lock._check_transactions()

        for lock in self.locks:
            if (
                lock._lock_engine is not first._lock_engine
                and self._lock_id(lock)[:2] != self._lock_id(first)[:2]
            ):
                raise ValueError(
                    "a transaction is one script, so its locks must be on one server, and in a cluster in one"
                    f" slot (give their names the same part in braces): {first!r} and {lock!r} are not"
                )
            if lock._lock_profile.spec.confirmation != first._lock_profile.spec.confirmation:
                raise ValueError("the locks of a transaction must have the same settings for replicas")

        return self.locks, partial(self._acquire_or_raise, *self._wait_limits(blocking, timeout))

    def _timeout_error(self) -> BaseException:
        errors = errors_for(node for lock in self.locks for node in lock._lock_profile.nodes)
        return self._not_acquired([lock._server_key for lock in self.locks], errors)


def _is_kept(lock: LockBase, caller: Caller) -> bool:
    """Whether the caller has not lost what it has just acquired. A mocked acquire leaves no lease."""
    lease = lease_of(lock, caller)
    # Without `thread_local`, another holder may have come and gone.
    return lock.thread_local if lease is None else is_held_by(caller, lease)


def _refresh(lock: LockBase, engine: Sender, caller: Caller, age_ns: int) -> Operation[bool]:
    """Have the servers confirm a lock that was granted ``age_ns`` ago, and restart its lease, unless the
    grant is fresh. Return whether the caller still holds it.
    """
    lease = lease_of(lock, caller)
    lease_ms = lock._lease_terms.lease_ms
    if lease is None or not is_held_by(caller, lease) or age_ns < min(_FRESH_NS, lease_ms * 10_000):
        return _is_kept(lock, caller)

    if lease.renewed or lease.left() * 1000 > lease_ms:  # an outer hold may have a longer lease
        return (yield from is_owner(lock, engine, caller))
    try:
        return (yield from reacquire(lock, engine, caller))
    except LockLost:
        return False


def _other_keys(leases: Sequence[Lease]) -> tuple[bytes, ...]:
    """The keys behind the first one, as arguments of the commands for several keys."""
    keys = tuple(map(attrgetter("key"), leases))
    return keys[1:] + keys[:1] * (MOST_AT_ONCE - len(keys))


def take_at_once(
    locks: Sequence[LockBase], engine: Sender, caller: Caller, leases: Sequence[Lease] = ()
) -> Operation[bool]:
    """Acquire plain locks with one engine by one command, if all of them are free and nobody waits for them.
    ``leases`` are new ones for the caller, if it has made them.

    False: that is impossible, one is not free, or the grant has expired before the caller could go on;
    nothing is held then.

    A sharding proxy looks like one server, but runs a script where its first key belongs. So the other keys
    are read back in the same round trip, each by a command of its own, and the grant counts only if all have
    the token.
    """
    server = locks[0]._lock_engine
    if len(server.nodes) > 1 or not 1 < len(locks) <= MOST_AT_ONCE or weakref.ref(server) in _sharded:
        return False
    leases = leases or [lock._lock_steps.new_lease(lock, caller) for lock in locks]
    pairs = list(zip(locks, leases, strict=True))
    if not _can_take_together(pairs):
        return False

    spec = locks[0]._lock_profile.spec
    key = leases[0].key
    others = _other_keys(leases)
    settings = Settings(spec.lease_ms, 1, spec.drift_ns, spec.node_timeout_ns, MULTI_ACQUIRE)
    read_back = others[: len(leases) - 1] if server.slot is None else ()
    reads = [(b"GETRANGE", other, b"0", _TOKEN_END) for other in read_back]
    votes = spec.votes(engine, pack_command(*reads), len(reads))

    try:
        label = locks[0]._token_label
        token = new_token(label) if label else None
        if not (yield Attempt(votes, (key, token, settings, others))):
            return False

        is_sharded = bool(reads) and votes.replies()[0][: len(reads)] != [votes.token] * len(reads)
        if is_sharded:
            _sharded.add(weakref.ref(server, _sharded.discard))
        if is_sharded or now_ns() >= votes.valid_until_ns:
            arguments = (votes.token, *others)
            written = votes.maybe_written
            yield Round(engine.votes(), MULTI_RELEASE, key, arguments, 1, spec.node_timeout_ns, written)
            return False

        for lock, lease in pairs:
            lock._lock_steps.hold(lock, lease, votes)
        if events.observers:
            _report_acquires(pairs, votes)
        return True
    except BaseException:
        for lock, lease in pairs:
            undo(lock, lease, engine)
        if votes.verdict == GRANTED:
            engine.undo(key, votes.token, votes.maybe_written, MULTI_RELEASE, others)
        raise


def _can_take_together(pairs: Pairs) -> bool:
    """Whether all are plain locks with equal settings, which the caller does not hold and nobody awaits."""
    first = pairs[0][0]
    settings = _LEASE_SETTINGS(first._lock_profile.spec)
    for lock, lease in pairs:
        profile = lock._lock_profile
        queue = lock._lock_steps.queue_of(lease)
        if not profile.is_plain or profile.options.fence:
            return False
        if lock._lock_engine is not first._lock_engine or _LEASE_SETTINGS(profile.spec) != settings:
            return False
        if queue is not None and (queue.waiters or queue.is_hot(now_ns())):
            return False
        if lease._previous is not None:
            return False
    return True


def _report_acquires(pairs: Pairs, votes: Votes) -> None:
    for lock, lease in pairs:
        report_acquire(lock, lease, True, votes.started_ns)


def release_at_once(locks: Sequence[LockBase], engine: Sender, caller: Caller) -> Operation[bool]:
    """Release locks that `take_at_once` has acquired by one command. False: each has to be released alone.

    Raises:
        LockLost: one of them was lost. All are released.
        ReleaseUnconfirmed: the command got no answer, and one of them may have been lost or still be there.
    """
    leases = _leases_taken_together(locks, caller)
    if not 1 < len(leases) <= MOST_AT_ONCE:
        return False

    pairs = list(zip(locks, leases, strict=True))
    votes = engine.votes()
    spec = locks[0]._lock_profile.spec
    report = ReleaseReport(pairs) if events.observers else None

    try:
        if not _begin_releases(pairs, engine):
            return False
        arguments = (leases[0].value, *_other_keys(leases))
        yield Round(votes, MULTI_RELEASE, leases[0].key, arguments, 1, spec.node_timeout_ns)
    finally:
        for lock, lease in pairs:
            if votes.verdict == GRANTED:
                lock._lock_steps.note_release(lease)
                lock._lock_steps.end_lease(lease)
            else:
                interrupt_release(lock, lease)

    if votes.verdict != GRANTED:
        if is_only_queued(engine, votes):
            return False
        yield from _release_again(pairs, engine)
        return True

    is_lost = judge_release(Finding(votes.deleted > 0)) is Outcome.LOST
    error = _lost_error(spec, leases) if is_lost else None
    if report is not None:
        report.ended(error)
    if error is not None:
        raise error
    return True


def _leases_taken_together(locks: Sequence[LockBase], caller: Caller) -> list[Lease]:
    """The caller's leases, if all are valid, have one token, and belong to no open block. Else none."""
    leases: list[Lease] = []
    for lock in locks:
        lease = lease_of_caller(lock, caller)
        if lease is None or lease.blocks:
            return []
        if not lock._lock_profile.is_plain or not lock._lock_steps.is_held(lease):
            return []
        leases.append(lease)
        if lease.value != leases[0].value or lease._engine is not leases[0]._engine:
            return []
    return leases


def _begin_releases(pairs: Pairs, engine: Sender) -> bool:
    """Begin the release of all leases. If one needs more than the deletion of its key, take that back for the
    others, and return False.
    """
    for index, (lock, lease) in enumerate(pairs):
        if lock._lock_steps.begin_release(lock, lease, engine) is None:
            for begun_lock, begun_lease in pairs[:index]:
                keep_for_retry(begun_lock, begun_lease)
                begun_lease.release_unknown = False  # nothing was sent
            return False
    return True


def _lost_error(spec: LockSpec, leases: Sequence[Lease]) -> LockLost:
    names = ", ".join(quoted(lease.key) for lease in leases)
    return spec.errors.LockLost(f"one of the locks {names} was lost before they were released", leases[0].key)


def _release_again(pairs: Pairs, engine: Sender) -> Operation[None]:
    """Release each lock alone after the command for all has failed, and raise the first error."""
    problems: list[LockError] = []
    for lock, lease in reversed(pairs):
        report = ReleaseReport([(lock, lease)]) if events.observers else None
        error = None
        try:
            yield from release(lock, engine, lease, is_repeat=True)
        except LockError as problem:
            error = problem
            problems.append(problem)
        if report is not None:
            report.ended(error)

    if problems:
        raise problems[0]
