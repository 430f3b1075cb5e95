"""Chooses the permit that a release frees, on any backend, if a semaphore has ``thread_local=False``."""

from __future__ import annotations

from contextlib import AbstractContextManager
from itertools import chain
from operator import attrgetter
from typing import Protocol, Self

from redbolt._base import process
from redbolt._base.background import real_rlock
from redbolt._locks.holders.callers import Caller, OwnableLock
from redbolt._locks.holders.lease_protocol import AnyLease

__all__ = ["PermitReservation", "next_permit", "permits_mutex"]


class _Permit(AnyLease, Protocol):
    """A lease or a claim of a semaphore that has ``thread_local=False``.

    Attributes:
        _is_of_block: whether a ``with`` statement has acquired it. Unlike ``blocks``, this is also set just
            before the block opens and just after it closes.
        _awaits_retry: whether its release has failed, and may be repeated.
    """

    _is_of_block: bool
    _awaits_retry: bool

    def _note_retrying_owner(self, owner: int) -> None:
        """Give the permit to the caller whose release has failed."""


_mutex = real_rlock()  # reentrant, because a finalizer or a signal handler may release a permit


_reserved: set[_Permit] = set()  # the permits that running releases have chosen


def _reset_after_fork() -> None:
    global _mutex
    _mutex = real_rlock()
    _reserved.clear()


process.on_fork(_reset_after_fork)


def permits_mutex() -> AbstractContextManager[object]:
    """Return the mutex for the permits of semaphores with ``thread_local=False``. Never block under it."""
    process.check_process()
    return _mutex


def next_permit[P: _Permit](lock: OwnableLock[P], caller: Caller) -> P | None:
    """Return the permit that the caller's next release frees when ``thread_local=False``: the caller's latest
    permit, or else the oldest permit that no ``with`` block owns. The permits of a parent process come last.
    """
    with permits_mutex():
        permits = sorted(lock._own_leases.copy().values(), key=attrgetter("acquired_ns"))
        has_new = any(_awaits_release(permit) and not permit._inherited for permit in permits)
        own = (permit for permit in reversed(permits) if permit.owner == caller.owner)
        for permit in chain(own, filter(_may_anybody_release, permits)):
            if _awaits_release(permit) and not (has_new and permit._inherited):
                return permit
        return None


def _awaits_release(permit: _Permit) -> bool:
    """Return whether a stored permit still needs a release. A lost permit does, which reports the loss."""
    return permit not in _reserved and (not permit._ended or bool(permit._found_lost))


def _may_anybody_release(permit: _Permit) -> bool:
    """Only the caller whose release has failed can retry it. Another caller means a permit of its own."""
    return not (permit.blocks or permit._is_of_block or permit._awaits_retry)


class PermitReservation[P: _Permit]:
    """A context manager around one release of a semaphore that has ``thread_local=False``. Until it exits,
    concurrent releases choose other permits. If the release fails, only the same caller can retry it.
    """

    __slots__ = ("_lock", "_owner", "_permit")

    def __init__(self, lock: OwnableLock[P]) -> None:
        self._lock = lock
        self._owner = 0
        self._permit: P | None = None

    def __enter__(self) -> Self:
        return self  # do not reserve here: `__exit__` does not run if an interrupt stops `__enter__`

    def reserve(self, caller: Caller) -> P | None:
        """Choose and reserve the caller's `next_permit` in one atomic step. Return None if there is none."""
        with permits_mutex():
            self._owner = caller.owner
            self._permit = permit = next_permit(self._lock, caller)
            if permit is not None:
                _reserved.add(permit)
            return permit

    def __exit__(self, *error: object) -> None:
        permit = self._permit
        with permits_mutex():
            if permit is not None and permit._awaits_retry and not permit.blocks:
                permit._note_retrying_owner(self._owner)
            _reserved.discard(permit)
            if permit is not None and permit._ended:
                # A concurrent acquire or a failed release may have stored the permit under a second key.
                leases = self._lock._own_leases
                for key, other in leases.copy().items():
                    if other is permit:
                        leases.pop(key, None)
