"""Warns when a caller that holds one lock has waited 30 seconds for another lock, with no timeout set.

Two callers that take two locks in opposite order wait forever, because both leases are renewed. No process
can see the whole cycle, so the warning only says that this may be the cause.
"""

from __future__ import annotations

import logging
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Final

from redbolt._base import process
from redbolt._base.clock import NEVER
from redbolt._base.long_waits import DEADLOCK_WARNING_NS
from redbolt._locks.holders.callers import Caller
from redbolt._locks.holders.lease_protocol import AnyLease
from redbolt._locks.holders.units_of_work import all_transaction_leases, current_request
from redbolt.errors import quoted

__all__ = ["DeadlockCheck", "lease_sources", "multi_lock_began_ns"]

lease_sources: Final[list[Callable[[], Iterable[AnyLease]]]] = []
"""One function per backend that lists this process's leases, without semaphore permits."""
multi_lock_began_ns: Final = ContextVar("redbolt_multi_lock_began_ns", default=NEVER)
"""When the current ``MultiLock`` acquire began. It sorts its locks, so they cannot deadlock one another."""

_log = logging.getLogger("redbolt")


class _LeaseSnapshot:
    """A snapshot of this process's leases, grouped by holder. A waiting caller acquires no other locks, so
    the snapshot is valid for every wait that began before it was taken.
    """

    def __init__(self) -> None:
        self.number = process.number()
        self.reported_keys: set[bytes] = set()  # keys already logged, so that each lock causes one warning
        self._leases: defaultdict[object, list[weakref.ref[AnyLease]]] = defaultdict(list)
        for source in lease_sources:
            for lease in source():
                self._leases[lease.owner].append(weakref.ref(lease))
        for request, lease in all_transaction_leases():
            self._leases[request].append(weakref.ref(lease))

    def leases_of(self, caller: Caller) -> Iterator[AnyLease]:
        """Yield the leases of the running caller and of its database transaction."""
        for lease in *self._leases_held_by(caller.owner), *caller.reentrant.copy().values():
            if caller.owns(lease):
                yield lease
        yield from self._leases_held_by(current_request(caller.owner))

    def _leases_held_by(self, holder: object) -> list[AnyLease]:
        return [lease for reference in self._leases.get(holder, ()) if (lease := reference()) is not None]


class DeadlockCheck:
    """Checks for a possible deadlock during a wait for the lock ``key`` that has no timeout."""

    __slots__ = ("_caller", "_due_ns", "_key", "_sequence_number")

    _snapshot: _LeaseSnapshot | None = None

    def __init__(self, key: bytes, caller: Caller, started_ns: int) -> None:
        self._key = key
        self._caller = caller
        self._due_ns = started_ns + DEADLOCK_WARNING_NS
        self._sequence_number = process.number()

    def poll(self, now: int) -> int:
        """Run the check if it is due. Return the time at which the waiter should call again."""
        if now >= self._due_ns:
            self._due_ns = NEVER
            self._warn_if_holding()
        return self._due_ns

    def _warn_if_holding(self) -> None:
        snapshot = DeadlockCheck._snapshot
        if snapshot is None or snapshot.number < self._sequence_number:
            snapshot = DeadlockCheck._snapshot = _LeaseSnapshot()

        for lease in snapshot.leases_of(self._caller):
            is_other = lease.key != self._key and lease.acquired_ns < multi_lock_began_ns.get()
            if is_other and lease.held and self._key not in snapshot.reported_keys:
                snapshot.reported_keys.add(self._key)
                # A MultiLock is no general remedy: it cannot include the lock of `once` or `idempotent`.
                _log.warning(
                    "still waiting for lock %s after 30 s, while holding lock %s. This caller may be"
                    " deadlocked with one that takes them in the opposite order: take them in the same"
                    " order everywhere, or set blocking_timeout on the lock that it waits for",
                    quoted(self._key),
                    quoted(lease.key),
                )
