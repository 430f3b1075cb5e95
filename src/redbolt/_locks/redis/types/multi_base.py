"""The base class of the sync and asyncio `MultiLock`.

Plain locks on the same server (or cluster slot) are acquired and released with a single command if all of
them are free. Otherwise they are acquired one at a time, in a globally consistent order that prevents
deadlocks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter, itemgetter
from typing import Any

from redbolt._base.arguments import Seconds
from redbolt._base.log import warn_once
from redbolt._locks.holders.call_drivers import CallGenerator
from redbolt._locks.holders.callers import Caller, lease_of
from redbolt._locks.holders.multi import (
    Group,
    MemberOperations,
    WaitLimits,
    acquire_all,
    refused_member,
    release_all,
)
from redbolt._locks.holders.multi_base import MultiLockBase
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.operations.acquire import raise_timeout
from redbolt._locks.redis.operations.extend import reacquire
from redbolt._locks.redis.operations.ownership import is_held_by
from redbolt._locks.redis.operations.queries import is_owner
from redbolt._locks.redis.operations.senders import sender_for
from redbolt._locks.redis.types.multi_atomic import acquire_atomically, release_atomically
from redbolt._redis.clients.valkey_errors import errors_for
from redbolt._redis.engine.drivers import Operation, Sender
from redbolt.errors import LockError, LockLost, quoted

__all__ = ["MultiBase"]


# A lock that was acquired less than this long ago is not rechecked with the servers. The limit is capped at
# 1% of the lease.
_MIN_RECHECK_AGE_NS = 100_000_000
_log = logging.getLogger("redbolt")
_MIXED_RELEASE_ERROR_WARNING = (
    "raise_on_release_error=False has no effect in a MultiLock unless all of its locks have it: give it to"
    " each of them, or catch the error"
)
_MIXED_NODE_TIMEOUT_WARNING = (
    "the locks of a MultiLock differ in node_timeout, but its transaction reads and commits with the timeout"
    " of the first lock in MultiLock.locks: give them the same node_timeout"
)


class MultiBase[L: LockBase](MultiLockBase[L]):
    """Combines several Redis or Valkey locks into one lock; see `MultiLockBase`.

    Attributes:
        groups: the lock indexes, grouped by server.
    """

    __slots__ = ("groups",)

    # Subclasses set this to `run` for threads, or to `run_async` for asyncio.
    _drive_operation: Callable[..., Any]
    _acquire_or_raise: Callable[..., Any]

    def _arrange_locks(self, locks: Sequence[L | Iterable[L]]) -> None:
        # Fast path: locks that share a profile and an engine form one group, sorted by key. This avoids
        # calling `_lock_id` (see "MultiLock of three" in the instruction-count benchmark).
        by_key: dict[bytes, L] = {}
        first = None
        for lock in locks:
            if not isinstance(lock, self._member_type):
                break
            if first is None:
                first = lock
            elif lock._lock_profile is not first._lock_profile or lock._lock_engine is not first._lock_engine:
                break
            by_key[lock._server_key] = lock

        if len(by_key) == len(locks) > 1 and b"" not in by_key:
            self.locks = itemgetter(*sorted(by_key))(by_key)
            self.groups = [tuple(range(len(locks)))]
            return

        super()._arrange_locks(locks)
        engines = list(map(attrgetter("_lock_engine"), self.locks))
        self.groups = [tuple(indexes) for _, indexes in groupby(range(len(engines)), engines.__getitem__)]

    @staticmethod
    def _lock_id(lock: LockBase) -> tuple[str, int, bytes, int]:
        if not lock._server_key:
            lock._check_named()
        return (
            lock._lock_profile.server_sort_key,
            lock._lock_engine.slot or 0,
            lock._server_key,
            lock._lock_layout.acquire.index,
        )

    def _run_for_group(
        self, make_operation: Callable[..., Operation[bool]], caller: Caller, group: Group
    ) -> Any:
        """Run `acquire_atomically` or `release_atomically` for the locks of one server."""
        locks = self.locks[group[0] : group[-1] + 1]
        engine = sender_for(caller, locks[0]._lock_engine)
        return self._drive_operation(make_operation(locks, engine, caller), engine)

    def _acquire_calls(
        self,
        caller: Caller,
        limits: WaitLimits,
        *,
        acquire: Callable[[int, bool | None, float | None], Any],
        release: Callable[[int], Any],
    ) -> CallGenerator:
        """Acquire the locks when a single command could not acquire them all; see `MemberOperations`."""
        locks = self.locks
        groups = self.groups

        def refresh(index: int, age_ns: int) -> Any:
            engine = sender_for(caller, locks[index]._lock_engine)
            return self._drive_operation(_refresh(locks[index], engine, caller, age_ns), engine)

        acquire_group = partial(self._run_for_group, acquire_atomically, caller) if len(groups) > 1 else None
        operations = MemberOperations(
            acquire, release, lambda index: _is_still_held(locks[index], caller), refresh, acquire_group
        )
        return acquire_all(locks, groups, operations, limits)

    def _release_calls(self, caller: Caller, release: Callable[[int], Any]) -> CallGenerator:
        """Release the locks when a single command could not release them all."""
        groups = self.groups
        release_group = partial(self._run_for_group, release_atomically, caller) if len(groups) > 1 else None
        return release_all(groups, release_group, release)

    def _transaction_members(
        self, blocking: bool | None, timeout: Seconds | None
    ) -> tuple[Any, Callable[[], Any]]:
        """Return the locks for a transaction, and a function that acquires them or raises an error.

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
                    f" slot (give their names the same hash tag in braces): {first!r} and {lock!r} are not"
                )
            profile = lock._lock_profile
            if profile is first._lock_profile:
                continue
            if profile.options.replicas != first._lock_profile.options.replicas:
                raise ValueError("the locks of a transaction must have the same settings for replicas")
            if profile.raw_options["node_timeout"] not in (
                None,
                first._lock_profile.raw_options["node_timeout"],
            ):
                warn_once(_MIXED_NODE_TIMEOUT_WARNING)

        return self.locks, partial(self._acquire_or_raise, *self._wait_limits(blocking, timeout))

    def _timeout_calls(self, caller: Caller) -> CallGenerator:
        """Raise LockTimeout for a ``with`` statement, naming the holder of the unavailable lock."""
        refusal = None
        if (refused := refused_member(self.locks)) is not None:
            engine = sender_for(caller, refused._lock_engine)
            try:
                refused._raise_timeout_if_mocked(getattr(refused, "acquire", None))
                yield partial(self._drive_operation, raise_timeout(refused, engine), engine)
            except LockError as reason:
                refusal = refused._server_key, reason.with_traceback(None)

        errors = errors_for(node for lock in self.locks for node in lock._lock_profile.nodes)
        raise self._not_acquired_error([lock._server_key for lock in self.locks], refusal, errors.LockTimeout)

    def _report_release_error(self, release_error: LockError, error: BaseException | None) -> None:
        # One command may release all locks, and its reply does not say which of them was lost.
        raises = [lock.raise_on_release_error for lock in self.locks]
        if error is None and not any(raises):
            names = ", ".join(quoted(lock._server_key) for lock in self.locks)
            _log.warning("the locks %s were not released cleanly: %s", names, release_error)
            return

        if error is None and not all(raises):
            warn_once(_MIXED_RELEASE_ERROR_WARNING)
        super()._report_release_error(release_error, error)


def _is_still_held(lock: LockBase, caller: Caller) -> bool:
    """Return whether the caller still holds a lock that it just acquired. A mocked acquire creates
    no lease.
    """
    lease = lease_of(lock, caller)
    # Without `thread_local`, another caller may have acquired and released the lock in the meantime.
    return lock.thread_local if lease is None else is_held_by(caller, lease)


def _refresh(lock: LockBase, engine: Sender, caller: Caller, age_ns: int) -> Operation[bool]:
    """Return whether the caller still holds a lock that was granted ``age_ns`` ago.

    Unless the grant is recent, verify it on the servers and restart a fixed lease.
    """
    lease = lease_of(lock, caller)
    lease_ms = lock._lease_terms.lease_ms
    if lease is None or not is_held_by(caller, lease) or age_ns < min(_MIN_RECHECK_AGE_NS, lease_ms * 10_000):
        return _is_still_held(lock, caller)

    # Only check ownership if the lease is renewed automatically, or if an outer reentrant acquire set a
    # longer lease.
    if lease.renewed or lease.left() * 1000 > lease_ms:
        return (yield from is_owner(lock, engine, caller))
    try:
        return (yield from reacquire(lock, engine, caller))
    except LockLost:
        return False
