"""Represents threads as lease owners, and stores and looks up each owner's leases.

The lease of a reentrant lock is stored in its caller, so that any object of that name finds it. Every other
lease is stored in its lock object. Nothing else keeps a lease alive, except its open blocks.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from typing import Any, Final, Protocol

from redbolt._base import process
from redbolt._base.interpreter import running_loop
from redbolt._locks.holders.blocks import Block, is_inside
from redbolt._locks.holders.lease_protocol import AnyLease
from redbolt._locks.holders.loss import AnyOnLost
from redbolt._locks.holders.units_of_work import note_request, warn_if_shared
from redbolt._redis.clients.server_identity import aliases_of

__all__ = [
    "ANY_OWNER",
    "Caller",
    "Lifetime",
    "OwnableLock",
    "ReentryName",
    "calling_thread",
    "drop_expired",
    "is_stored",
    "lease_for_block",
    "lease_of",
    "remove_lease",
    "store_lease",
]

type ReentryName = tuple[Any, bytes, bytes]
"""Identifies a reentrant lock: its servers, its key and, for a read-write lock, the read or write mode."""
ANY_OWNER: Final = 0
"""The owner number of a lease that any thread or task may release."""

_MAX_EXPIRED_LEASES: Final = 32


class _BlockSteps(Protocol):
    """A backend's shortcut for ending a ``with`` block."""

    def end_sole_block(self, lock: Any, caller: Caller, /) -> Block[Any] | None:
        """End and return the only open block of a lock, if it is the caller's and its lease is valid."""


class OwnableLock[LeaseT: AnyLease](Protocol):
    """The interface of a lock on any backend, parameterized by its lease type.

    Attributes:
        _own_leases: the leases, keyed by owner number. Without ``thread_local``, the current lease is under
            `ANY_OWNER`; any other entry is an ended lease whose owner may not have noticed yet.
        _open_blocks: the open ``with`` blocks, in the order in which they began.
        _reentry_name: None unless the lock is reentrant.
        _is_per_caller: the lock's ``thread_local``.
    """

    _own_leases: dict[int, LeaseT]
    _open_blocks: list[Block[LeaseT]]
    _reentry_name: ReentryName | None
    _is_per_caller: bool

    @property
    def _lock_steps(self) -> _BlockSteps | None:
        """The backend's shortcuts; None if it has none."""

    def _current_caller(self) -> Caller:
        """Return the calling thread or task."""


class Caller:
    """A thread or greenlet that uses locks.

    Attributes:
        owner: the caller's number, which no other thread or task ever gets.
        reentrant: the caller's reentrant leases, by `ReentryName`. The lease type depends on the name's
            backend.
        lifetime: a weak reference to its `Lifetime`.
        source: a weak reference to the thread or task.
        on_new_waiter: if set, it is called with each new waiter, so that another thread can dismiss the
            waiter. If it returns False, the acquire gives up.
    """

    __slots__ = ("lifetime", "on_new_waiter", "owner", "reentrant", "source", "sweep_threshold")

    noun = "thread"
    is_thread = True

    def __init__(self, source: Callable[[], Any], lifetime: Callable[[], Lifetime | None]) -> None:
        self.owner = process.number()
        self.reentrant: dict[ReentryName, Any] = {}
        self.sweep_threshold = 2 * _MAX_EXPIRED_LEASES  # `drop_expired` runs at this many reentrant leases
        self.source = source
        self.lifetime = lifetime
        self.on_new_waiter: Callable[[Any], bool] | None = None

    @property
    def name(self) -> str:
        """The thread or task name that appears in token labels."""
        return str(getattr(self.source(), "name", ""))

    def is_current_caller(self, key: bytes) -> bool:
        """Return whether this caller makes the running call, and so cannot release ``key`` while it waits."""
        return True

    def is_inside(self, lease: AnyLease) -> bool:
        """Return whether the lease belongs to the running code, and not to another request's ``with`` block
        in the same thread.
        """
        # Tasks of a running event loop share the thread, and waiting would block them all.
        return lease.count > lease.blocks or is_inside(lease) or running_loop() is not None

    def owns(self, lease: AnyLease) -> bool:
        """Return whether a lease, valid or not, belongs to this caller and to its running code."""
        return lease.owner == self.owner and self.is_inside(lease)

    def note_request(self, lease: AnyLease) -> None:
        """Record for which task or request this thread has acquired a reentrant lock."""
        note_request(lease, self.owner)

    def note_reentry(self, lease: AnyLease) -> None:
        """Warn if this thread re-enters a lock for another task or request."""
        warn_if_shared(lease, self.owner)

    def wrap_on_lost(self, on_lost: AnyOnLost) -> AnyOnLost:
        """Wrap ``on_lost`` so that the thread that detects a loss can call it."""
        return on_lost


class Lifetime:
    """An object that exists only while a thread or task runs, so that weak references to it show the caller's
    end. Blocks and tracebacks keep the `Caller` alive, but not this object.
    """

    __slots__ = ("__weakref__", "caller")

    def __init__(self, caller_type: type[Caller], source: object) -> None:
        self.caller = caller_type(weakref.ref(source), weakref.ref(self))

    @classmethod
    def resume(cls, caller: Caller) -> Lifetime:
        """Return a new `Lifetime` for the caller of an ended task, for which a generator continues."""
        lifetime = cls.__new__(cls)
        lifetime.caller = caller
        caller.lifetime = weakref.ref(lifetime)
        return lifetime


thread_lifetimes: Final = process.ThreadLocal(lambda: Lifetime(Caller, threading.current_thread()))


# Cython implementation: `calling_thread` in _core/steps.pxi.
def calling_thread() -> Caller:
    """Return the `Caller` of the running thread. Also check for a fork and for gevent or
    eventlet patching.
    """
    process.check_process()
    return thread_lifetimes.get().caller


# ---- where leases are stored ----


# Cython implementation: `lease_of` in _core/steps.pxi.
def lease_of[LeaseT: AnyLease](lock: OwnableLock[LeaseT], caller: Caller) -> LeaseT | None:
    """Return the caller's current lease on a lock, even if it has expired, or None if there is none."""
    name = lock._reentry_name
    if name is None:
        return lock._own_leases.get(caller.owner if lock._is_per_caller else ANY_OWNER)
    if not caller.reentrant:
        return None

    # The caller may have acquired the lock through an alias of the same servers. Prefer a valid lease.
    lease: LeaseT | None = caller.reentrant.get(name)
    for servers in aliases_of(name[0]):
        other = caller.reentrant.get((servers, *name[1:]))
        if other is not None and (lease is None or other.held > lease.held):
            lease = other
    return lease


def lease_for_block[LeaseT: AnyLease](lock: OwnableLock[LeaseT], caller: Caller) -> LeaseT | None:
    """Return the lease that the caller has just acquired for a ``with`` block. With ``thread_local=False``,
    another caller may have acquired a later permit of a semaphore since then.
    """
    lease = lease_of(lock, caller)
    if lock._is_per_caller or (lease is not None and lease.owner == caller.owner):
        return lease
    permits = lock._own_leases.copy().values()
    own = [permit for permit in permits if permit.owner == caller.owner and permit.held and not permit.blocks]
    return max(own, key=lambda permit: permit.acquired_ns, default=lease)


def store_lease[LeaseT: AnyLease](lock: OwnableLock[LeaseT], caller: Caller, lease: LeaseT) -> None:
    """Store a lease as the caller's current lease."""
    name = lock._reentry_name
    if name is None:
        lease._store(caller, lock._own_leases, caller.owner if lock._is_per_caller else ANY_OWNER)
    else:
        lease._store(caller, caller.reentrant, name)


def drop_expired(caller: Caller) -> None:
    """Forget the oldest reentrant leases of a caller if they were left to expire. The latest ones stay, so
    that a late release still reports the loss.
    """
    if len(caller.reentrant) < caller.sweep_threshold:
        return
    expired = [name for name, lease in caller.reentrant.copy().items() if not lease.blocks and not lease.held]
    for name in expired[:-_MAX_EXPIRED_LEASES]:
        caller.reentrant.pop(name, None)
    caller.sweep_threshold = max(2 * len(caller.reentrant), 2 * _MAX_EXPIRED_LEASES)


def is_stored(lock: OwnableLock[Any] | None, lease: AnyLease) -> bool:
    """Return whether a lease is where `store_lease` has put it. ``lock`` is None if it has been freed."""
    key = lease._holder_key
    if isinstance(key, tuple):
        return lease._caller.reentrant.get(key) is lease
    return lock is not None and lock._own_leases.get(key) is lease


def remove_lease[LeaseT: AnyLease](lock: OwnableLock[LeaseT], lease: LeaseT) -> None:
    """Remove a lease from where `store_lease` has put it, unless another lease has taken its place."""
    key = lease._holder_key
    if isinstance(key, tuple):
        if lease._caller.reentrant.get(key) is lease:
            lease._caller.reentrant.pop(key, None)
    elif lock._own_leases.get(key) is lease:
        lock._own_leases.pop(key, None)
