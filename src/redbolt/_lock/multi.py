"""Several locks that are acquired together, for threads and for tasks.

Plain locks on one server, in a cluster in one slot, are acquired and released by one command if all of them
are free. Otherwise they are acquired one after the other, in an order that is the same everywhere, so that
two callers never wait for each other.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple, TypeAlias, TypeVar

from redbolt._base.arguments import Seconds
from redbolt._base.clock import now_ns
from redbolt._engine import is_of_slot
from redbolt._engine.drivers import Ask, LockSpec, Sender, Step, Try
from redbolt._holders.states import HolderState
from redbolt._holders.together import Together
from redbolt._lock.backend import LockBackend
from redbolt._lock.base import LockBase
from redbolt._profile.layout import StringLayout
from redbolt._redis.commands import MOST_AT_ONCE, MULTI_ACQUIRE, MULTI_RELEASE
from redbolt._redis.quorum import GRANTED
from redbolt.errors import LockError, LockLost, quoted
from redbolt.lease import Lease

__all__ = [
    "Calls",
    "Member",
    "MultiBase",
    "acquire_all",
    "await_calls",
    "make_calls",
    "release_all",
    "release_at_once",
    "take_at_once",
    "undo_of",
]

L = TypeVar("L", bound=LockBase)
Group: TypeAlias = tuple[int, ...]
Calls: TypeAlias = Generator[Callable[[], Any], Any, Any]
"""An algorithm that yields calls: threads make them, and tasks await what they return."""


class Member(NamedTuple):
    """One of the locks, and what the caller holds through it."""

    backend: LockBackend
    state: HolderState
    owner: int


class MultiBase(Together[L]):
    """Several locks on Redis or Valkey as one; see `Together`.

    Attributes:
        groups: the indexes of the locks, those of one server together.
    """

    __slots__ = ("groups",)

    def __init__(
        self,
        *locks: L | Iterable[L],
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
    ) -> None:
        super().__init__(*locks, blocking=blocking, blocking_timeout=blocking_timeout)
        by_engine = groupby(range(len(self.locks)), key=lambda index: id(self.locks[index]._engine))
        self.groups = [tuple(indexes) for _, indexes in by_engine]

    @staticmethod
    def _place(lock: LockBase) -> tuple[str, int, bytes, int]:
        lock._check_named()
        servers = sorted(str((node.identity, node.db)) for node in lock.nodes)
        slot = lock._engine.slot if is_of_slot(lock._engine) else 0
        return "".join(servers), slot, lock._backend.key, lock._backend.layout.acquire.index

    def _timeout_text(self) -> str:
        names = ", ".join(quoted(lock._backend.key) for lock in self.locks)
        return f"the locks {names} were not acquired together in the time given"


def acquire_all(
    groups: Sequence[Group],
    at_once: Callable[[Group], Any] | None,
    acquire: Callable[[int, bool, float | None], Any],
    release: Callable[[int], Any],
    limits: tuple[bool, float | None],
) -> Calls:
    """Acquire all locks, or none.

    Args:
        groups: the indexes of the locks, those of one server together.
        at_once: acquires those of one server if all of them are free; None if that is impossible.
        acquire: acquires the lock with an index, with its own ``blocking`` and ``blocking_timeout``.
        release: releases it.
        limits: whether to wait, and how many seconds at most for all of them.

    Returns:
        Whether the caller holds them.
    """
    taken: list[int] = []
    try:
        acquired = yield from _acquire_each(groups, at_once, acquire, taken, limits)
    except GeneratorExit:  # its task is being destroyed: nothing can be awaited
        raise
    except BaseException:
        yield from _undo(taken, release)
        raise
    if not acquired:
        yield from _undo(taken, release)
    return acquired


def _acquire_each(
    groups: Sequence[Group],
    at_once: Callable[[Group], Any] | None,
    acquire: Callable[[int, bool, float | None], Any],
    taken: list[int],
    limits: tuple[bool, float | None],
) -> Calls:
    """Acquire one lock after the other, until one stays taken. Their indexes are added to ``taken``."""
    blocking, timeout = limits
    deadline_ns = None if timeout is None else now_ns() + int(timeout * 1e9)
    for group in groups:
        if len(group) > 1 and at_once is not None and (yield partial(at_once, group)):
            taken += group
            continue
        for index in group:
            left = None if deadline_ns is None else max(0.0, (deadline_ns - now_ns()) / 1e9)
            if not (yield partial(acquire, index, blocking, left)):
                return False
            taken.append(index)
    return True


def _undo(taken: list[int], release: Callable[[int], Any]) -> Calls:
    """Release locks again. What cannot be released ends with its lease."""
    try:
        yield from release_all([(index,) for index in taken], None, release)
    except LockError:
        pass


def release_all(
    groups: Sequence[Group], at_once: Callable[[Group], Any] | None, release: Callable[[int], Any]
) -> Calls:
    """Release all locks, also if one of them was lost, or if the caller is interrupted. At the end, the
    interrupt is raised, or else the first error.
    """
    problems: list[BaseException] = []
    for group in reversed(groups):
        if len(group) > 1 and at_once is not None and (yield from _noting(problems, partial(at_once, group))):
            continue
        for index in reversed(group):
            yield from _noting(problems, partial(release, index))
    if problems:
        raise next((error for error in problems if not isinstance(error, LockError)), problems[0])


def _noting(problems: list[BaseException], call: Callable[[], Any]) -> Calls:
    """Make a call. If it fails, add the error to ``problems`` and return True."""
    try:
        return (yield call)
    except GeneratorExit:  # the task is being destroyed: nothing can be awaited
        raise
    except BaseException as error:
        problems.append(error)
        return True


def undo_of(engine: Sender, member: Member) -> Callable[[], None]:
    """A function that undoes what the caller acquires from now on."""
    backend, state, owner = member
    before = state.lease
    count, holds = (0, None) if before is None else (before.count, before.holds)

    def undo() -> None:
        lease = state.lease
        if before is not None and lease is before:
            before.count, before.holds = count, holds
        elif lease is not None and lease.owner == owner:
            backend.undo(engine, state, None, [lease])

    return undo


def make_calls(calls: Calls) -> Any:
    """Make the calls of an algorithm in this thread, and return its result."""
    try:
        call = next(calls)
        while True:
            try:
                result = call()
            except BaseException as error:
                call = calls.throw(error)
            else:
                call = calls.send(result)
    except StopIteration as end:
        return end.value


async def await_calls(calls: Calls) -> Any:
    """Await the calls of an algorithm, and return its result."""
    try:
        call = next(calls)
        while True:
            try:
                result = await call()
            except BaseException as error:
                call = calls.throw(error)
            else:
                call = calls.send(result)
    except StopIteration as end:
        return end.value


def _others(members: Sequence[Member]) -> tuple[bytes, ...]:
    """The keys behind the first one, as arguments of the commands for several keys."""
    keys = [member.backend.key for member in members]
    return tuple(keys[1:] + keys[:1] * (MOST_AT_ONCE - len(keys)))


def take_at_once(engine: Sender, members: Sequence[Member]) -> Generator[Step, Any, bool]:
    """Acquire plain locks with one engine by one command, if all of them are free and nobody waits for them.

    False: that is impossible, or one is not free; nothing was written then.
    """
    first = members[0].backend
    for backend, state, _ in members:
        if (
            backend.engine is not first.engine
            or type(backend.layout) is not StringLayout
            or backend.spec[1:5] != first.spec[1:5]
            or backend.options.fence
            or backend.spec.confirmation != first.spec.confirmation
            or backend.queue.waiters
            or state.lease is not None
        ):
            return False
    if len(engine.nodes) > 1 or not 1 < len(members) <= MOST_AT_ONCE:
        return False
    spec: LockSpec = first.spec._replace(command=MULTI_ACQUIRE, extra=_others(members))
    votes = spec.votes(engine)
    made: list[list[Lease]] = [[] for _ in members]
    try:
        if not (yield Try(votes, spec.arguments(None))):
            return False
        for (backend, state, owner), lease in zip(members, made, strict=True):
            backend.granted(state, owner, lease, votes)
        return True
    except BaseException:
        for (backend, state, _), lease in zip(members, made, strict=True):
            backend.undo(engine, state, None, lease)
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
    try:
        for member, lease in zip(members, leases, strict=True):
            assert lease is not None
            if not member.backend.begin_release(member.state, lease):
                break
            begun.append((member, lease))
        if len(begun) < len(members):
            for member, lease in begun:
                member.backend.keep(member.state, lease)
            return False
        votes, spec = engine.votes(), members[0].backend.spec
        arguments = (first.value, *_others(members))
        yield Ask(votes, MULTI_RELEASE, spec.key, arguments, 1, spec.node_timeout_ns, first.maybe_written)
    except BaseException:
        for member, lease in begun:
            member.backend.interrupt_release(member.state, lease)
        raise
    for member, lease in begun:
        if votes.verdict == GRANTED:
            lease.end()
            member.backend.forget_loss(lease)
            member.backend.queue.note_release(lease)
        else:
            member.backend.interrupt_release(member.state, lease)
    if votes.verdict == GRANTED and not votes.deleted:
        names = ", ".join(quoted(member.backend.key) for member in members)
        raise LockLost(f"one of the locks {names} was lost before they were released", spec.key)
    return votes.verdict == GRANTED
