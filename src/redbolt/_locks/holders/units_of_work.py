"""Warns when several tasks or requests that share a thread hold one of its reentrant locks together."""

from __future__ import annotations

import threading
import weakref
from asyncio import current_task
from collections.abc import Iterator
from contextvars import ContextVar
from inspect import CO_COROUTINE
from types import FrameType
from typing import Any, Final, NamedTuple

from redbolt._base import process
from redbolt._base.interpreter import get_frame, pool_job_of, running_loop
from redbolt._base.log import warn_once
from redbolt._base.weak import SideTable
from redbolt._locks.holders.blocks import is_inside
from redbolt._locks.holders.lease_protocol import AnyLease

__all__ = [
    "all_transaction_leases", "current_request", "note_request", "note_transaction_lease",
    "transaction_lease", "warn_if_shared",
]  # fmt: skip

_SHARED_THREAD_WARNING: Final = (
    "a task or request has entered a reentrant lock that another one holds: a blocking lock belongs to its"
    " thread, and both run in the same thread, so there is no mutual exclusion between them. In coroutines,"
    " use the class of the same name in redbolt.asyncio; in a thread pool or with to_thread, acquire and"
    " release the lock within one call"
)
# Identifies the current context, as (the thread's owner number, a unique context number).
_context_id: ContextVar[tuple[int, int]] = ContextVar("redbolt_request", default=(0, 0))


class UnitOfWork(NamedTuple):
    """The task, job or context that a thread is working on.

    Attributes:
        task: the running task, if any.
        job: the call that a ``ThreadPoolExecutor`` runs, if any.
        context: a number that identifies a `contextvars` context and its later copies.
    """

    task: weakref.ref[Any] | None
    job: weakref.ref[Any] | None
    context: int


_request_by_lease: Final[SideTable[UnitOfWork]] = SideTable()
"""The task or request that acquired each reentrant lease, unless a ``with`` statement acquired it."""
_transaction_leases: Final = weakref.WeakValueDictionary[tuple[UnitOfWork, object, bytes], AnyLease]()
"""The leases that database transactions hold, by request, servers and key."""


def note_request(lease: AnyLease, owner: int) -> None:
    """Record which task or request acquired a lease. ``owner`` is the calling thread's number."""
    _request_by_lease[lease] = current_request(owner)


def note_transaction_lease(lease: AnyLease, servers: object) -> None:
    """Record that the running task or request hands its lease over to its database transaction."""
    _transaction_leases[current_request(lease.owner), servers, lease.key] = lease


def transaction_lease(servers: object, key: bytes, owner: int) -> AnyLease | None:
    """Return the valid lease of a lock, if the running task or request handed it over to a transaction."""
    lease = _transaction_leases.get((current_request(owner), servers, key)) if _transaction_leases else None
    return lease if lease is not None and lease.held else None


def all_transaction_leases() -> Iterator[tuple[UnitOfWork, AnyLease]]:
    """Yield each lease that was handed over to a transaction, with the request that acquired it."""
    references: list[Any] = _transaction_leases.valuerefs()  # copy atomically, since threads may add leases
    for reference in references:
        if (lease := reference()) is not None:
            yield reference.key[0], lease


def current_request(owner: int) -> UnitOfWork:
    """Return the `UnitOfWork` of the calling thread, whose number is ``owner``."""
    loop = running_loop()
    task = None if loop is None else current_task(loop)
    # Replace an id that was inherited from another thread, because all jobs of a thread pool may share it.
    if _context_id.get()[0] != owner:
        _context_id.set((owner, process.number()))
    return UnitOfWork(None if task is None else weakref.ref(task), _current_pool_job(), _context_id.get()[1])


def _current_pool_job() -> weakref.ref[Any] | None:
    """Return a weak reference to the ``ThreadPoolExecutor`` job that this thread is running, or None."""
    if threading.current_thread() is threading.main_thread():
        return None

    frame: FrameType | None = get_frame()
    while frame is not None:
        if (job := pool_job_of(frame)) is not None:
            return weakref.ref(job)
        frame = frame.f_back
    return None


def _is_suspended(lease: AnyLease) -> bool:
    """Return whether the lease's ``with`` block is in a suspended coroutine. The context alone cannot show
    who is inside the block, because tasks created there inherit it.
    """
    lock = lease._lock_object
    for block in () if lock is None else lock._open_blocks.copy():
        frame = block.anchor
        if block.lease is lease and isinstance(frame, FrameType):
            return bool(frame.f_code.co_flags & CO_COROUTINE) and frame.f_back is None
    return False


def warn_if_shared(lease: AnyLease, owner: int) -> None:
    """Warn once per process if a thread re-enters a lock whose lease (or ZooKeeper claim) it acquired for
    another task or request.
    """
    first = _request_by_lease.get(lease)
    # No request is recorded for a lease from a ``with`` statement, because checking its block is cheaper.
    if first is None:
        is_other = lease.blocks > 0 and (not is_inside(lease) or _is_suspended(lease))
    else:
        pairs = zip(first, current_request(owner), strict=True)
        is_other = any(old and new and old != new for old, new in pairs)
    if is_other:
        warn_once(_SHARED_THREAD_WARNING)
