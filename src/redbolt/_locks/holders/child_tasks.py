"""Recognises the tasks that a holder has started while it holds a lock. They may extend its lease, as a
heartbeat does.

A new task inherits the context of the task that starts it. Each acquire stores a sequence number in the
context, so a task can tell which leases its ancestors held when it was created.
"""

from __future__ import annotations

from contextvars import ContextVar
from itertools import count
from typing import Final

from redbolt._base.weak import SideTable
from redbolt._locks.holders.callers import Caller, OwnableLock, lease_of
from redbolt._locks.holders.lease_protocol import AnyLease

__all__ = ["acquire_numbers", "assign_acquire_number", "holding_ancestor"]

_MAX_ANCESTORS: Final = 16  # bounds the chain when tasks keep starting new tasks

_sequence: Final = count(1)
_latest_acquires: ContextVar[tuple[tuple[Caller, int], ...]] = ContextVar(
    "redbolt_latest_acquires", default=()
)
"""The running task and its ancestors, the nearest first, each with the number of its latest acquire."""
acquire_numbers: Final[SideTable[int]] = SideTable()
"""Maps each task-owned lease to the sequence number of its acquire."""


def assign_acquire_number(caller: Caller) -> int:
    """Assign a sequence number to the running task's acquire, store it in the context, and return it."""
    number = next(_sequence)
    ancestors = _latest_acquires.get()
    if ancestors:
        ancestors = ancestors[1:] if ancestors[0][0] is caller else ancestors[:_MAX_ANCESTORS]
    _latest_acquires.set(((caller, number), *ancestors))
    return number


def holding_ancestor[LeaseT: AnyLease](lock: OwnableLock[LeaseT], caller: Caller) -> Caller | None:
    """Return the ancestor task that already had its current lease when it started the running task. Return
    None if the caller has a lease itself, or if there is no such task.
    """
    if lease_of(lock, caller) is not None:
        return None
    for ancestor, number in _latest_acquires.get():
        lease = lease_of(lock, ancestor)
        acquired_at = None if lease is None else acquire_numbers.get(lease)
        if acquired_at is not None and acquired_at <= number:
            return ancestor
    return None
