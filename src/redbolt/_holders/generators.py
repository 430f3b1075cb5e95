"""Lets an asynchronous generator keep its locks, whichever task runs its steps.

A lease is stored under the `Caller` of the task that acquires it. If that happens inside a generator, the
generator also gets a `_Hold` on the lease. In its later steps, it then acts as that caller, but only for this
lock. The lease is renewed until both the task and the generator have ended.

A generator is identified by its frame, like a ``with`` block; see `redbolt._holders.blocks`. The holds are
stored in that frame, so they end with the generator.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import FrameType
from typing import Any, Final

from redbolt._base.interpreter import is_run_by_contextlib, running_generators
from redbolt._base.weak import SideTable
from redbolt._holders.any_lease import AnyLease
from redbolt._holders.callers import Caller, Owned, is_stored, lease_of

__all__ = ["Step", "holds_by_lease", "is_held_by_generator", "is_running_for"]

_VARIABLE: Final = "__redbolt_holds__"
_FEW: Final = 16


class _Hold:
    """A generator's share in a lease. It keeps the caller alive, which stores reentrant leases."""

    __slots__ = ("__weakref__", "_lease", "_lock", "caller")

    def __init__(self, lock: Owned[Any], caller: Caller, lease: AnyLease) -> None:
        self.caller = caller
        self._lock = weakref.ref(lock)
        self._lease = weakref.ref(lease)

    def is_open(self) -> bool:
        """Return whether the lease was acquired, and has been neither released nor handed over."""
        lease = self._lease()
        return lease is not None and lease.owner == self.caller.owner and is_stored(self._lock(), lease)

    def is_gone(self) -> bool:
        return self._lease() is None


class _Holds(dict[bytes, list[_Hold]]):
    """The holds of one generator, by the lock's key."""

    _sweep_threshold = _FEW

    def add(self, key: bytes, hold: _Hold) -> None:
        """Add a hold, and forget those whose leases are gone."""
        self[key] = [*(other for other in self.get(key, ()) if not other.is_gone()), hold]
        if len(self) > self._sweep_threshold:
            for unused in [key for key, holds in self.items() if all(map(_Hold.is_gone, holds))]:
                del self[unused]
            self._sweep_threshold = max(_FEW, 2 * len(self))


holds_by_lease: Final[SideTable[weakref.ref[_Hold]]] = SideTable()
"""The hold on each lease that a generator has acquired."""


class Step:
    """A call from a running generator. It must be created during the call, since another task may await it.

    Args:
        task_caller: the caller of the running task.
        frames: the frames of the running generators, innermost first.

    Attributes:
        holders: the frames of the generators that hold the locks which this call acquires.
    """

    __slots__ = ("_frames", "_only_caller", "_task_caller", "holders")

    def __init__(self, task_caller: Caller, frames: tuple[FrameType, ...]) -> None:
        self._task_caller = task_caller
        self._frames = frames
        self._only_caller: Caller | None = None
        # A generator that implements a context manager also acquires for the generator that enters it.
        count = next((n for n, frame in enumerate(frames, 1) if not is_run_by_contextlib(frame)), len(frames))
        self.holders = frames[:count]

    def use_one_caller(self, locks: Iterable[Any]) -> None:
        """Use the same caller for all these locks, as a multi-lock must."""
        self._only_caller = self.caller_for(*locks)

    def caller_for(self, *locks: Any) -> Caller:
        """Return the caller as which the generator has acquired one of these locks, or else the task's."""
        if self._only_caller is not None:
            return self._only_caller

        of_generators = list(_holds_in(self._frames))
        for lock in locks:
            holds = [hold for holds in of_generators for hold in holds.get(lock._server_key, ())]
            if callers := [hold.caller for hold in holds if hold.is_open()]:
                # Several callers may hold a shared lock, each through its own object.
                owners = (each for each in (*callers, self._task_caller) if lease_of(lock, each) is not None)
                return next(owners, callers[0])
        return self._task_caller

    def hold(
        self, lock: Any, caller: Caller, lease: AnyLease, on_end: Callable[[Any], object] | None = None
    ) -> None:
        """Make the generator a holder of a lease, as soon as that is stored for ``caller``. When the
        generator ends, ``on_end`` is called with a weak reference to the lease.
        """
        hold = _Hold(lock, caller, lease)
        callback = on_end and partial(_end_hold, on_end, weakref.ref(lease))
        holds_by_lease[lease] = weakref.ref(hold, callback)
        for frame in self.holders:
            variables = frame.f_locals
            if _VARIABLE not in variables:
                variables[_VARIABLE] = _Holds()
            variables[_VARIABLE].add(lock._server_key, hold)


def _end_hold(on_end: Callable[[Any], object], lease: object, _: object) -> None:
    on_end(lease)


def _holds_in(frames: Iterable[FrameType]) -> Iterator[_Holds]:
    return filter(None, (frame.f_locals.get(_VARIABLE) for frame in frames)) if holds_by_lease else iter(())


def is_held_by_generator(lease: AnyLease) -> bool:
    """Return whether a generator that has not ended holds this lease."""
    reference = holds_by_lease.get(lease)
    hold = None if reference is None else reference()
    return hold is not None and hold.is_open()


def is_running_for(caller: Caller) -> bool:
    """Return whether a running generator holds a lease of this caller."""
    holds = (hold for each in _holds_in(running_generators()) for of_key in each.values() for hold in of_key)
    return any(hold.caller is caller and hold.is_open() for hold in holds)
