"""Several locks that are acquired together, for threads and for tasks.

Plain locks on one server, in a cluster in one slot, are acquired and released by one command if all of them
are free. Otherwise they are acquired one after the other, in an order that is the same everywhere, so that
two callers never wait for each other.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple, TypeVar

from redbolt._base import events
from redbolt._base.arguments import Seconds
from redbolt._base.signatures import constructor_of
from redbolt._clients.valkey_errors import errors_for
from redbolt._engine import Engine, is_of_slot
from redbolt._engine.drivers import Attempt, LockSpec, Round, Sender, Step
from redbolt._holders.blocks import Blocks
from redbolt._holders.calls import Calls
from redbolt._holders.multi import Group, Operations, acquire_all, release_all
from redbolt._holders.multi_base import MultiLockBase
from redbolt._holders.reports import AcquireReport, ReleaseReport
from redbolt._holders.states import HolderState
from redbolt._lock.base import LockBase
from redbolt._operations.extend import reacquire
from redbolt._operations.queries import is_owner
from redbolt._operations.state import Acquisition, LockState
from redbolt._profile.layout import StringLayout
from redbolt._redis.commands import MOST_AT_ONCE, MULTI_ACQUIRE, MULTI_RELEASE
from redbolt._redis.packing import pack_command
from redbolt._redis.quorum import GRANTED
from redbolt._transaction.call import Call
from redbolt.errors import LockLost, quoted
from redbolt.lease import Lease, Terms

__all__ = ["Member", "MultiBase", "undo_of"]

L = TypeVar("L", bound=LockBase)

_FRESH_NS = 100_000_000  # a grant is fresh for this long, but for at most 1 % of its lease
_TOKEN_END = b"255"  # beyond the end of any token; a long value of another program is not read whole
_sharded: weakref.WeakSet[Engine] = weakref.WeakSet()  # their server is a proxy that spreads keys


class Member(NamedTuple):
    """One of the locks, and what the caller holds through it."""

    lock_state: LockState
    state: HolderState
    owner: int

    @property
    def lock(self) -> LockBase:
        """The lock object."""
        lock: LockBase | None = self.lock_state.lock()
        assert lock is not None  # the MultiLock refers to it
        return lock

    @property
    def blocks(self) -> Blocks:
        return self.lock_state.blocks

    @property
    def terms(self) -> Terms:
        return self.lock_state.options.terms

    def valid_lease(self) -> Lease | None:
        """The caller's lease, if it is held according to the local clock."""
        lease = self.state.lease
        return lease if lease is not None and self.lock_state.is_held_by(self.owner, lease) else None

    def is_kept(self) -> bool:
        """Whether the caller has not lost what it has just acquired. A mocked acquire leaves no lease."""
        if self.state.lease is None:
            return self.lock_state.options.thread_local  # otherwise another holder may have come and gone
        return self.valid_lease() is not None


class MultiBase(MultiLockBase[L]):
    """Several locks on Redis or Valkey as one; see `MultiLockBase`.

    Attributes:
        groups: the indexes of the locks, those of one server together.
    """

    __slots__ = ("groups",)

    _run: Callable[..., Any]  # `run` or `run_async`
    _acquire_or_raise: Callable[..., Any]

    @constructor_of("MultiLock")
    def __init__(
        self,
        *locks: L | Iterable[L],
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
    ) -> None:
        super().__init__(*locks, blocking=blocking, blocking_timeout=blocking_timeout)
        by_engine = groupby(range(len(self.locks)), key=lambda index: self.locks[index]._engine)
        self.groups = [tuple(indexes) for _, indexes in by_engine]

    @staticmethod
    def _lock_id(lock: LockBase) -> tuple[str, int, bytes, int]:
        lock._check_named()
        servers = sorted(str((node.identity, node.db)) for node in lock._engine.nodes)
        slot = lock._engine.slot if is_of_slot(lock._engine) else 0
        return "".join(servers), slot, lock._lock_state.key, lock._lock_state.layout.acquire.index

    def _acquiring(
        self,
        engines: Sequence[Sender],
        members: Sequence[Member],
        limits: tuple[bool, float | None],
        *,
        acquire: Callable[[int, bool, float | None], Any],
        release: Callable[[int], Any],
    ) -> Calls:
        """Acquire all locks, given the caller's engine and member for each; see `Operations`."""

        def refreshed(index: int, age_ns: int) -> Any:
            engine = engines[index]
            return self._run(refresh(engine, members[index], age_ns), engine)

        at_once = partial(self._run_for_group, take_at_once, engines, members)
        operations = Operations(acquire, release, lambda index: members[index].is_kept(), refreshed, at_once)
        return acquire_all(self.groups, operations, limits)

    def _releasing(
        self, engines: Sequence[Sender], members: Sequence[Member], release: Callable[[int], Any]
    ) -> Calls:
        at_once = partial(self._run_for_group, release_at_once, engines, members)
        return release_all(self.groups, at_once, release)

    def _run_for_group(
        self, steps: Callable[..., Any], engines: Sequence[Sender], members: Sequence[Member], group: Group
    ) -> Any:
        engine = engines[group[0]]
        return self._run(steps(engine, members[group[0] : group[-1] + 1]), engine)

    def _call(
        self, keys: Sequence[object], decode: bool | None, limits: tuple[bool, float | None]
    ) -> Call[Any]:
        """The checked arguments of a transaction.

        Raises:
            TypeError, ValueError: one script cannot commit for all of the locks.
        """
        first = self.locks[0]
        for lock in self.locks:
            lock._check_transactions()
        for lock in self.locks:
            if lock._engine is not first._engine and self._lock_id(lock)[:2] != self._lock_id(first)[:2]:
                raise ValueError(
                    "a transaction is one script, so its locks must be on one server, and in a cluster in one"
                    f" slot (give their names the same part in braces): {first!r} and {lock!r} are not"
                )
            if lock._lock_state.spec.confirmation != first._lock_state.spec.confirmation:
                raise ValueError("the locks of a transaction must have the same settings for replicas")
        return Call(self.locks, keys, None, decode, partial(self._acquire_or_raise, *limits))

    def _timeout(self) -> BaseException:
        errors = errors_for(node for lock in self.locks for node in lock._profile.nodes)
        return self._not_acquired([lock._key for lock in self.locks], errors)


def undo_of(engine: Sender, member: Member) -> Callable[[], None]:
    """A function that undoes what the caller acquires from now on."""
    lock_state, state, owner = member
    before = state.lease
    count, holds = (0, None) if before is None else (before.count, before.holds)

    def undo() -> None:
        lease = state.lease
        if before is not None and lease is before:
            before.count, before.holds = count, holds
        elif lease is not None and lease.owner == owner:
            lock_state.undo(engine, state, None, [lease])

    return undo


def refresh(engine: Sender, member: Member, age_ns: int) -> Generator[Step, Any, bool]:
    """Have the servers confirm a lock that was granted ``age_ns`` ago, and restart its lease, unless the
    grant is fresh. Return whether the caller still holds it.
    """
    lock_state, state, _ = member
    lease, lease_ms = member.valid_lease(), lock_state.spec.lease_ms
    if lease is None or age_ns < min(_FRESH_NS, lease_ms * 10_000):
        return member.is_kept()
    if lease.renewed or lease.left() * 1000 > lease_ms:  # an outer hold may have a longer lease
        return (yield from is_owner(lock_state, engine, state))
    try:
        return (yield from reacquire(lock_state, engine, state))
    except LockLost:
        return False


def _others(members: Sequence[Member]) -> tuple[bytes, ...]:
    """The keys behind the first one, as arguments of the commands for several keys."""
    keys = [member.lock_state.key for member in members]
    return tuple(keys[1:] + keys[:1] * (MOST_AT_ONCE - len(keys)))


def take_at_once(engine: Sender, members: Sequence[Member]) -> Generator[Step, Any, bool]:
    """Acquire plain locks with one engine by one command, if all of them are free and nobody waits for them.

    False: that is impossible, or one is not free; nothing is held then.

    A sharding proxy looks like one server, but runs a script where its first key belongs. So the other keys
    are read back in the same round trip, each by a command of its own, and the grant counts only if all have
    the token.
    """
    first = members[0].lock_state
    for lock_state, state, _ in members:
        if (
            lock_state.engine is not first.engine
            or type(lock_state.layout) is not StringLayout
            or lock_state.spec[1:5] != first.spec[1:5]
            or lock_state.options.fence
            or lock_state.spec.confirmation != first.spec.confirmation
            or lock_state.queue.waiters
            or state.lease is not None
        ):
            return False
    if len(engine.nodes) > 1 or not 1 < len(members) <= MOST_AT_ONCE or first.engine in _sharded:
        return False
    spec: LockSpec = first.spec._replace(command=MULTI_ACQUIRE, extra=_others(members))
    unsure = () if is_of_slot(first.engine) else members[1:]
    reads = [pack_command((b"GETRANGE", member.lock_state.key, b"0", _TOKEN_END)) for member in unsure]
    votes = spec.votes(engine, b"".join(reads), len(reads))
    acquisitions = [Acquisition(*member) for member in members]
    reports = [AcquireReport(member.lock, member.state) for member in members] if events.observers else ()
    try:
        if not (yield Attempt(votes, spec.arguments(None))):
            return False
        if reads and votes.replies()[0][: len(reads)] != [votes.token] * len(reads):
            _sharded.add(first.engine)
            undone, arguments = engine.votes(), (votes.token, *spec.extra)
            yield Round(
                undone,
                MULTI_RELEASE,
                spec.key,
                arguments,
                quorum=1,
                node_timeout_ns=spec.node_timeout_ns,
                maybe_written=votes.maybe_written,
            )
            return False
        for acquisition in acquisitions:
            acquisition.lock_state.granted(acquisition, votes)
        for report in reports:
            report.returned(True)
        return True
    except BaseException:
        for acquisition in acquisitions:
            acquisition.undo(engine)
        if votes.verdict == GRANTED:
            spec.undo(engine, votes.token, votes.maybe_written)
        raise


def release_at_once(engine: Sender, members: Sequence[Member]) -> Generator[Step, Any, bool]:
    """Release locks that `take_at_once` has acquired by one command. False: each has to be released alone.

    Raises:
        LockLost: one of them was lost. All are released.
    """
    leases = [state.lease for _, state, _ in members]
    first = leases[0]
    if first is None or len(members) < 2 or len(members) > MOST_AT_ONCE:
        return False
    for lease in leases:
        if lease is None or lease.value != first.value or lease.count > 1 or lease.blocks or not lease.held:
            return False
    begun: list[tuple[Member, Lease]] = []
    report = ReleaseReport((one.lock, one.state.lease) for one in members) if events.observers else None
    try:
        for member, lease in zip(members, leases, strict=True):
            assert lease is not None
            if not member.lock_state.begin_release(member.state, lease):
                break
            begun.append((member, lease))
        if len(begun) < len(members):
            for member, lease in begun:
                member.lock_state.cancel_release(member.state, lease)
            return False
        votes, spec = engine.votes(), members[0].lock_state.spec
        arguments = (first.value, *_others(members))
        yield Round(
            votes,
            MULTI_RELEASE,
            spec.key,
            arguments,
            quorum=1,
            node_timeout_ns=spec.node_timeout_ns,
            maybe_written=first.maybe_written,
        )
    except BaseException:
        for member, lease in begun:
            member.lock_state.interrupt_release(member.state, lease)
        raise
    for member, lease in begun:
        if votes.verdict == GRANTED:
            lease.end()
            member.lock_state.forget_loss(lease)
            member.lock_state.queue.note_release(lease)
        else:
            member.lock_state.interrupt_release(member.state, lease)
    if votes.verdict != GRANTED:
        return False
    error = None
    if not votes.deleted:
        names = ", ".join(quoted(member.lock_state.key) for member in members)
        error = spec.errors.LockLost(f"one of the locks {names} was lost before they were released", spec.key)
    if report is not None:
        report.ended(error)
    if error is not None:
        raise error
    return True
