"""Acquires and releases several locks, all or none, on any backend."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple

from redbolt._base.clock import NEVER, now_ns
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.deadlocks import multi_lock_began_ns
from redbolt.errors import LockError

__all__ = ["Group", "MemberOperations", "WaitLimits", "acquire_all", "refused_member", "release_all"]


type Group = tuple[int, ...]
type WaitLimits = tuple[bool | None, float | None]
"""Whether to wait, and the total timeout in seconds. None means that each lock uses its own setting."""

# The lock that this thread's or task's last `acquire_all` failed to get. It cannot be part of the return
# value, because an overridden ``acquire`` returns only a bool.
_refused_lock: ContextVar[weakref.ref[Any] | None] = ContextVar("redbolt.refused", default=None)


class MemberOperations(NamedTuple):
    """The operations that `acquire_all` needs. Each identifies a lock by its index. Tasks await every
    operation except ``held``.

    Attributes:
        acquire: acquires the lock, with the given ``blocking`` and ``blocking_timeout``.
        release: releases the lock.
        held: whether the caller holds the lock, according to the local clock.
        refresh: restarts a lease whose age is given in nanoseconds, and returns whether it is still held;
            None if the locks have no leases.
        acquire_group: acquires a group if all of its locks are free; None if the backend cannot do this.
    """

    acquire: Callable[[int, bool | None, float | None], Any]
    release: Callable[[int], Any]
    held: Callable[[int], bool]
    refresh: Callable[[int, int], Any] | None = None
    acquire_group: Callable[[Group], Any] | None = None


def acquire_all(
    members: Sequence[Any], groups: Sequence[Group], operations: MemberOperations, limits: WaitLimits
) -> CallGenerator:
    """Acquire all locks, or none. Start over if one is lost to another holder while waiting for the next.

    Args:
        members: the locks.
        groups: the locks' indexes, grouped by server.
        operations: the functions that acquire, release and check them.
        limits: whether to wait, and the total timeout.

    Returns:
        Whether the caller holds them.
    """
    blocking, timeout = limits
    deadline_ns = None if timeout is None else now_ns() + int(timeout * 1e9)
    while True:
        grant_times: dict[int, int] = {}  # maps each lock's index to its grant time
        try:
            acquired = yield from _acquire_each(groups, operations, grant_times, blocking, deadline_ns)
            if acquired and (yield from _refresh_each(operations, grant_times)):
                return True
        except GeneratorExit:  # the task is being destroyed, so no release can be awaited
            raise
        except BaseException:
            yield from _undo(grant_times, operations.release)
            raise
        yield from _undo(grant_times, operations.release)

        waits = any(lock.blocking for lock in members) if blocking is None else blocking
        if not acquired or not waits or (deadline_ns is not None and now_ns() >= deadline_ns):
            missing = (weakref.ref(lock) for index, lock in enumerate(members) if index not in grant_times)
            _refused_lock.set(next(missing, None))
            return False


def refused_member[L](members: Sequence[L]) -> L | None:
    """Return the member that the caller's last `acquire_all` failed to get, or None if unknown."""
    reference = _refused_lock.get()
    _refused_lock.set(None)
    refused = None if reference is None else reference()
    return next((lock for lock in members if lock is refused), None)


def _acquire_each(
    groups: Sequence[Group],
    operations: MemberOperations,
    grant_times: dict[int, int],
    blocking: bool | None,
    deadline_ns: int | None,
) -> CallGenerator:
    """Acquire the locks in order and add them to ``grant_times``. Stop at the first that cannot be
    acquired.
    """
    began_ns = now_ns()
    for group in groups:
        if (
            len(group) > 1
            and operations.acquire_group is not None
            and (yield partial(operations.acquire_group, group))
        ):
            grant_times.update(dict.fromkeys(group, now_ns()))
            continue
        for index in group:
            seconds_left = None if deadline_ns is None else max(0.0, (deadline_ns - now_ns()) / 1e9)
            try:
                multi_lock_began_ns.set(began_ns)
                if not (yield partial(operations.acquire, index, blocking, seconds_left)):
                    return False
            finally:
                multi_lock_began_ns.set(NEVER)
            grant_times[index] = now_ns()
    return True


def _refresh_each(operations: MemberOperations, grant_times: dict[int, int]) -> CallGenerator:
    """Reset the TTLs of the locks that were acquired before the last one. Return whether all are still held.

    A lost lock is acquired again only if it is free, because waiting out of order could deadlock.
    """
    last_ns = max(grant_times.values())
    for index, granted_ns in list(grant_times.items()):
        held = operations.held(index)
        if held and granted_ns < last_ns and operations.refresh is not None:
            held = yield partial(operations.refresh, index, last_ns - granted_ns)
        if not held:
            del grant_times[index]
            yield from _undo([index], operations.release)
            if not (yield partial(operations.acquire, index, False, None)):
                return False
            grant_times[index] = now_ns()
    return all(map(operations.held, grant_times))


def _undo(indexes: Iterable[int], release: Callable[[int], Any]) -> CallGenerator:
    """Release the locks that were acquired so far. A lock that cannot be released expires with its lease."""
    try:
        yield from release_all([(index,) for index in indexes], None, release)
    except LockError:
        pass


def release_all(
    groups: Sequence[Group], release_group: Callable[[Group], Any] | None, release: Callable[[int], Any]
) -> CallGenerator:
    """Release all locks, even if one was lost or the caller is interrupted. Afterwards, raise the interrupt
    if there was one, and otherwise the first error.
    """
    errors: list[BaseException] = []
    for group in reversed(groups):
        if (
            len(group) > 1
            and release_group is not None
            and (yield from _try_call(errors, partial(release_group, group)))
        ):
            continue
        for index in reversed(group):
            yield from _try_call(errors, partial(release, index))
    if errors:
        raise next((error for error in errors if not isinstance(error, LockError)), errors[0])


def _try_call(errors: list[BaseException], call: Callable[[], Any]) -> CallGenerator:
    """Run ``call`` and return its result. If it raises, add the error to ``errors`` and return True."""
    try:
        return (yield call)
    except GeneratorExit:  # the task is being destroyed: nothing can be awaited
        raise
    except BaseException as error:
        errors.append(error)
        return True
