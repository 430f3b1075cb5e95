"""What a thread or task holds through a lock."""

from __future__ import annotations

import weakref
from typing import Any, Protocol, TypeAlias, TypeVar

from redbolt._base import process
from redbolt._engine import Engine
from redbolt._holders.loss_notifier import OnLost
from redbolt._redis.commands import Command
from redbolt._waiting.names import queues_of
from redbolt.lease import Lease, RenewalGuard

__all__ = [
    "HolderState",
    "Holders",
    "StatesByName",
    "lease_of_side",
    "leases_of",
    "name_of",
    "note_lone",
    "note_side",
]


class HolderState:
    """What one caller holds: its current lease and the number of open blocks that began here.

    Attributes:
        owner: the number of the thread; 0 for tasks, and where all threads share the state.
        label: what its tokens tell of the caller; empty until it has acquired something.
        renewal_guard: ends the renewal of the lease when this state is gone.
    """

    __slots__ = ("__weakref__", "blocks", "label", "lease", "owner", "renewal_guard")

    def __init__(self, owner: int | None = None) -> None:
        self.owner = process.owner() if owner is None else owner
        self.blocks = 0
        self.label = b""
        self.lease: Lease | None = None
        self.renewal_guard: RenewalGuard | None = None

    def guard_renewal(self, lease: Lease) -> None:
        """Have the renewal of a lease end with this state."""
        if self.renewal_guard is None:
            self.renewal_guard = RenewalGuard(lease)
        else:
            self.renewal_guard.lease = lease

    def drop(self, lease: Lease) -> None:
        """Note that the caller does not hold this lease any more."""
        guard = self.renewal_guard
        if guard is not None and guard.lease is lease:
            guard.lease = None
        if self.lease is lease:
            self.lease = None


class Holders(Protocol):
    """The possible holders of a lock, threads or tasks, and what each of them holds."""

    noun: str
    """"thread" or "task", for messages."""

    def current(self) -> HolderState:
        """The state of the caller, for reading only."""

    def number(self) -> int:
        """The number of the caller; 0 if it cannot hold a lock."""

    def state_of(self, caller: Any) -> tuple[int, HolderState]:
        """The number and the state of the caller of a fast block. Any thread may ask."""

    def is_inside(self, lease: Lease) -> bool:
        """Whether the caller runs inside the block that began with this lease of its thread or task."""

    def listener(self, on_lost: OnLost) -> OnLost:
        """A callback for the thread that detects a loss. It calls ``on_lost``."""

    def guard_renewal(self, state: HolderState, lease: Lease) -> None:
        """Have the renewal of a lease end with its holder."""


# ---- states by lock name ----

S = TypeVar("S", bound=HolderState)
Name: TypeAlias = tuple[int, bytes]
_FEW = 8
_engine_numbers: weakref.WeakKeyDictionary[Engine, int] = weakref.WeakKeyDictionary()


def name_of(engine: Engine, key: bytes) -> Name:
    """A lock's key in `StatesByName`. It does not keep the engine alive."""
    return _engine_numbers.setdefault(engine, process.number()), key


class StatesByName(dict[Name, S]):
    """The holder states of one thread or task. States without a lease are kept for the next acquire of
    the same name, until there are many.
    """

    __slots__ = ("_room",)

    def __init__(self) -> None:
        self._room = _FEW

    def add(self, name: Name, state: S) -> S:
        """Store the state of a name that has none."""
        self.prune()
        return self.setdefault(name, state)

    def prune(self) -> None:
        """Remove the unused states if there are many. Only for the thread or task that they belong to."""
        if len(self) < self._room:
            return
        for name in [name for name, state in self.copy().items() if state.lease is None and not state.blocks]:
            state = weakref.ref(self.pop(name))()
            if state is not None:  # an acquire in progress will store its lease in it
                self[name] = state
        self._room = max(_FEW, 2 * len(self))


# ---- leases by lock name ----

LockId: TypeAlias = tuple[frozenset[tuple[tuple[str, int], int]], bytes, int]
_lone: weakref.WeakValueDictionary[LockId, Lease] = weakref.WeakValueDictionary()


def _servers(engine: Engine) -> frozenset[tuple[tuple[str, int], int]]:
    return frozenset([(node.identity, node.db) for node in engine.nodes])


def note_lone(engine: Engine, command: Command, lease: Lease) -> None:
    """Record the lease of a lock that does not use the queue of its name."""
    _lone[_servers(engine), lease.key, command.index] = lease


_sides: weakref.WeakValueDictionary[tuple[Engine, bytes, int, int], Lease] = weakref.WeakValueDictionary()


def note_side(engine: Engine, command: Command, lease: Lease) -> None:
    """Record the lease of one side of a read-write lock, so that its owner is known on the other side."""
    _sides[engine, lease.key, command.index, lease.owner] = lease


def lease_of_side(engine: Engine, key: bytes, command: Command, owner: int) -> Lease | None:
    """The valid lease that a caller has on the side of a read-write lock that ``command`` acquires."""
    lease = _sides.get((engine, key, command.index, owner))
    return lease if lease is not None and lease.held and lease.owner == owner else None


def leases_of(engine: Engine, key: bytes, command: Command) -> list[Lease]:
    """The leases by which this process holds a lock name on these servers, however the servers' addresses are
    written.
    """
    found = []
    if _lone and (lease := _lone.get((_servers(engine), key, command.index))) is not None:
        found.append(lease)
    for queue in queues_of(key, command):
        lease = queue.lease
        if lease is not None and (queue.engine is engine or _servers(queue.engine) == _servers(engine)):
            found.append(lease)
    return found
