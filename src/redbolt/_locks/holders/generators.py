"""Lets an asynchronous generator keep its locks, whichever task runs its steps.

1. The task that runs an acquire holds the lock. A generator that makes the call holds it too, until it
   releases it or ends. A task that runs only a later step holds nothing outside the generator.
2. The generator's acquire in another task re-enters only if the first task has ended, or inside the
   generator's own ``async with``.
3. The lease is renewed until both the first task and the generator have ended. A suspended generator has not
   ended, however long it waits: a slow consumer looks just like none.
4. A compiled generator has no frame, so its lock belongs to the first task only.

A lease is stored under the `Caller` of the acquiring task. The generator gets a `_GeneratorHold` on it, and
acts as that caller in later steps, but only for this lock. A hold keeps the generator's frame, which
identifies it. No event signals a generator's steps or its end, so a stream's holds are polled. The hold of a
context manager that a coroutine enters is checked only when the manager is freed. The polls also collect
garbage; see `redbolt._locks.holders.dropped_generators`.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final, Protocol

from redbolt._base import process
from redbolt._base.interpreter import get_frame, has_finished, is_run_by_contextlib, running_generators
from redbolt._locks.holders import periodic_checks
from redbolt._locks.holders.callers import Caller, Lifetime, OwnableLock, is_stored, lease_of
from redbolt._locks.holders.dropped_generators import collect_if_due
from redbolt._locks.holders.lease_protocol import AnyLease

__all__ = [
    "GeneratorLock",
    "GeneratorStep",
    "drop_holds_if_released",
    "holds_by_lease",
    "is_held_by_generator",
    "is_held_by_running_generator",
    "is_used_by_generator",
]

_MIN_SWEEP_THRESHOLD: Final = 64

_holds_by_frame: Final[dict[tuple[FrameType, bytes], list[_GeneratorHold]]] = {}
"""The holds of each generator on each key, oldest first."""
holds_by_lease: Final[dict[int, list[_GeneratorHold]]] = {}
"""The holds on each lease, by its id."""
_sweep_threshold = _MIN_SWEEP_THRESHOLD


class GeneratorLock[LeaseT: AnyLease](OwnableLock[LeaseT], Protocol):
    """A lock that a generator can hold, on any backend, parameterized by its lease type."""

    @property
    def _server_key(self) -> bytes: ...


class _GeneratorHold:
    """One acquire by a generator. It keeps the caller alive, which stores reentrant leases.

    Args:
        frames: the generator's frame, and those of the generators that entered it as a context manager.
        is_block: whether an ``async with`` statement has made the acquire.
        length_ns: the length of the lease; None if it is not renewed.
        on_end: called with a weak reference to the lease if the hold ends after its task.
    """

    __slots__ = (
        "_frames",
        "_key",
        "_lease_id",
        "_length_ns",
        "_lock",
        "_manager",
        "_on_end",
        "caller",
        "is_block",
        "lease",
    )

    def __init__[LeaseT: AnyLease](
        self,
        lock: GeneratorLock[LeaseT],
        caller: Caller,
        lease: LeaseT,
        frames: tuple[FrameType, ...],
        is_block: bool,
        length_ns: int | None,
        on_end: Callable[[weakref.ref[LeaseT]], object] | None,
    ) -> None:
        self.caller = caller
        self.lease: weakref.ref[AnyLease] = weakref.ref(lease)
        self.is_block = is_block
        # The holds of all backends share the same tables, so a hold does not keep its lease type.
        self._lock: weakref.ref[GeneratorLock[Any]] = weakref.ref(lock)
        self._frames = frames
        self._length_ns = length_ns
        self._on_end: Callable[[Any], object] | None = on_end
        self._manager: object = None

        self._lease_id = id(lease)
        self._key = key = lock._server_key

        # Call `setdefault` twice, because another thread may remove a list while it is empty.
        (holds := holds_by_lease.setdefault(self._lease_id, [])).append(self)
        holds_by_lease.setdefault(self._lease_id, holds)
        for frame in frames:
            (holds := _holds_by_frame.setdefault((frame, key), [])).append(self)
            _holds_by_frame.setdefault((frame, key), holds)

    def poll(self) -> None:
        """Check periodically from now on whether the hold has ended."""
        periodic_checks.add(self._check)

    def _check(self) -> bool:
        if self.drop_if_ended():
            return True
        lease = self.lease()
        if lease is not None and self._length_ns is not None:
            collect_if_due(lease, self._length_ns)
        return False

    def end_with(self, manager: object) -> None:
        """Check the hold when the context manager that runs its generator is freed."""
        self._manager = weakref.ref(manager, self._on_manager_freed)

    def _on_manager_freed(self, dead_ref: object) -> None:
        if not self.drop_if_ended():  # the manager was never exited, and the loop will close its generator
            self.poll()

    def is_open(self) -> bool:
        """Return whether the generator still exists, and the lease is neither released nor handed over."""
        lease = self.lease()
        if lease is None or lease.owner != self.caller.owner or not is_stored(self._lock(), lease):
            return False
        return self.has_generator()

    def has_generator(self) -> bool:
        """Return whether the generator has not ended."""
        return not all(map(has_finished, self._frames))

    def drop(self) -> None:
        """End the hold, and free the generator's frame. Idempotent."""
        frames, self._frames, self._manager = self._frames, (), None
        if not frames:
            return

        self._leave(holds_by_lease, self._lease_id)
        for frame in frames:
            self._leave(_holds_by_frame, (frame, self._key))
        if self._on_end is not None and self.caller.lifetime() is None:
            self._on_end(self.lease)

    def _leave(self, table: dict[Any, list[_GeneratorHold]], key: object) -> None:
        holds = table.get(key, [])
        if self in holds:
            holds.remove(self)
        if not holds:
            table.pop(key, None)
            if holds:  # another thread has added a hold meanwhile
                table.setdefault(key, holds)

    def drop_if_ended(self) -> bool:
        """End the hold unless it is open, and return whether it has ended."""
        has_ended = not self.is_open()
        if has_ended:
            self.drop()
        return has_ended


class GeneratorStep:
    """A call from a running generator. It must be created during the call, since another task may await it.

    Args:
        task_caller: the caller of the running task.
        frames: the frames of the running generators, innermost first.
        is_acquire: whether the call acquires a lock.

    Attributes:
        holder_frames: the frames of the generators that hold the locks which this call acquires.
    """

    __slots__ = (
        "__weakref__",
        "_frames",
        "_is_acquire",
        "_is_block",
        "_lifetimes",
        "_manager_frame",
        "_task_caller",
        "holder_frames",
    )

    def __init__(self, task_caller: Caller, frames: tuple[FrameType, ...], is_acquire: bool) -> None:
        self._task_caller = task_caller
        self._frames = frames
        self._is_acquire = is_acquire
        # An acquire may outlast its task, whose end would then stop the renewal before there is a hold.
        self._lifetimes: list[Lifetime | None] = [task_caller.lifetime()] if is_acquire else []
        # A generator that implements a context manager also acquires for the generator that enters it.
        for count, frame in enumerate(frames, 1):
            if not is_run_by_contextlib(frame):
                self.holder_frames = frames[:count]
                self._manager_frame = None
                self._is_block = is_acquire and _is_entering_block(frame)
                break
        else:  # a coroutine uses context managers, and there is no stream
            self.holder_frames = frames
            self._manager_frame = frames[-1].f_back
            self._is_block = True

    def note_end_of_task(self) -> None:
        """Let the task's end show if no generator is left to hold a lock. A traceback may keep the step."""
        if all(map(has_finished, self.holder_frames)):
            self._lifetimes.clear()

    def caller_for[LeaseT: AnyLease](self, *locks: GeneratorLock[LeaseT]) -> Caller:
        """Return the caller as which the generator has acquired one of these locks, or else the task's."""
        for lock in locks:
            for frame in self._frames:
                for hold in _holds_by_frame.get((frame, lock._server_key), [])[:]:
                    if hold.caller is not self._task_caller:
                        return self._resumed_caller(locks)
        return self._task_caller

    def _resumed_caller[LeaseT: AnyLease](self, locks: tuple[GeneratorLock[LeaseT], ...]) -> Caller:
        """`caller_for`, if the generator has acquired one of the locks in another task."""
        caller = next(filter(None, map(self._holding_caller, locks)), self._task_caller)
        if self._is_acquire and caller is not self._task_caller:
            # Otherwise the end of that task would stop the renewal of a new lease before it has its hold.
            self._lifetimes.append(caller.lifetime() or Lifetime.resume(caller))
        return caller

    def _holding_caller[LeaseT: AnyLease](self, lock: GeneratorLock[LeaseT]) -> Caller | None:
        callers = [hold.caller for hold in self._holds_on(lock) if self._may_continue(hold, lock)]

        # Several callers may hold a shared lock, each through its own object.
        for caller in (*callers, self._task_caller) if callers else ():
            if lease_of(lock, caller) is not None:
                return caller
        return callers[0] if callers and not hasattr(lock, "permits") else None

    def _may_continue[LeaseT: AnyLease](self, hold: _GeneratorHold, lock: GeneratorLock[LeaseT]) -> bool:
        """Return whether this call may act as the hold's caller. An acquire may not while that task can still
        be using the lock, which the generator may have yielded to it.
        """
        if not self._is_acquire or hold.caller is self._task_caller:
            return True
        task = hold.caller.source()
        has_ended = task is None or task.done()
        if lock._reentry_name is not None or _is_read_write(lock):
            return has_ended or hold.is_block
        # This acquire cannot re-enter. It waits for itself only if nobody else can release the lock.
        return has_ended and lock._is_per_caller

    def _holds_on[LeaseT: AnyLease](self, lock: GeneratorLock[LeaseT]) -> Iterator[_GeneratorHold]:
        """Yield the open holds of the running generators on the lock's key, latest first."""
        for frame in self._frames:
            yield from filter(
                _GeneratorHold.is_open, _holds_by_frame.get((frame, lock._server_key), [])[::-1]
            )

    def hold[LeaseT: AnyLease](
        self,
        lock: GeneratorLock[LeaseT],
        caller: Caller,
        length_ns: int | None,
        on_end: Callable[[weakref.ref[LeaseT]], object] | None = None,
    ) -> None:
        """Record that the generator has acquired the lock as ``caller``. For the other arguments, see
        `_GeneratorHold`.
        """
        lease = lease_of(lock, caller)
        if lease is None:  # `acquire` is a mock
            return

        hold = _GeneratorHold(lock, caller, lease, self.holder_frames, self._is_block, length_ns, on_end)
        if self._manager_frame is None:
            hold.poll()
        else:
            hold.end_with(self._manager_frame.f_locals.get("self", self._manager_frame.f_code))
        if len(holds_by_lease) > _sweep_threshold:
            _sweep()

    @contextmanager
    def releasing[LeaseT: AnyLease](self, lock: GeneratorLock[LeaseT]) -> Iterator[None]:
        """End the generator's latest hold on the lock, if the block releases the lock once."""
        caller = self.caller_for(lock)
        lease = lease_of(lock, caller)
        hold = next((hold for hold in self._holds_on(lock) if hold.lease() is lease), None)
        count = 0 if lease is None else lease.count
        try:
            yield
        finally:
            if hold is not None and lease is not None and (lease.count < count or not hold.is_open()):
                hold.drop()


def _is_entering_block(generator: FrameType) -> bool:
    """Return whether a running generator makes the current call through a context manager's entry."""
    frame: FrameType | None = get_frame(1)
    while frame is not None and frame is not generator:
        if frame.f_code.co_name == "__aenter__":
            return True
        frame = frame.f_back
    return False


def _is_read_write[LeaseT: AnyLease](lock: GeneratorLock[LeaseT]) -> bool:
    """Return whether this is a side of a ZooKeeper read-write lock, whose holder may take the read side."""
    return getattr(lock, "_entry_kind", "") in ("read", "write")


def is_held_by_generator(lease: AnyLease) -> bool:
    """Return whether a generator that has not ended holds this lease."""
    return any(hold.lease() is lease and hold.is_open() for hold in holds_by_lease.get(id(lease), [])[:])


def is_used_by_generator(lease: AnyLease) -> bool:
    """Like `is_held_by_generator`, but also True while the generator releases the lease."""
    return any(
        hold.lease() is lease and hold.has_generator() for hold in holds_by_lease.get(id(lease), [])[:]
    )


def is_held_by_running_generator(caller: Caller, key: bytes) -> bool:
    """Return whether a running generator holds this caller's lease on the key."""
    holds = (hold for frame in running_generators() for hold in _holds_by_frame.get((frame, key), [])[:])
    return any(hold.caller is caller and hold.is_open() for hold in holds)


def drop_holds_if_released(lease: AnyLease) -> None:
    """Free the frames of the generators that held a lease, once it is released or handed over."""
    for hold in holds_by_lease.get(id(lease), [])[:]:
        hold.drop_if_ended()


def _sweep() -> None:
    """End the holds that no release has ended, including those on leases that were left to expire."""
    global _sweep_threshold
    for holds in holds_by_lease.copy().values():
        for hold in holds[:]:
            lease = hold.lease()
            if lease is None or not hold.is_open() or not (lease.blocks or lease.held):
                hold.drop()
    _sweep_threshold = max(_MIN_SWEEP_THRESHOLD, 2 * len(holds_by_lease))


for _table in (_holds_by_frame, holds_by_lease):
    process.on_fork(_table.clear)
