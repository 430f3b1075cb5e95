"""What a thread or task holds through a lock."""

from __future__ import annotations

import weakref
from typing import Any, Protocol, TypeAlias, TypeVar

from redbolt._base import process
from redbolt._clients.sameness import Servers, addresses_of, other_spellings, servers_of
from redbolt._engine import Engine
from redbolt._engine.drivers import Sender
from redbolt._holders.loss_notifier import OnLost
from redbolt._redis.commands import Command
from redbolt._waiting.names import queues_of
from redbolt.lease import Lease, RenewalGuard

__all__ = ["HolderState", "Holders", "Name", "StatesByName", "leases_of", "name_of", "note_lease"]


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

    def note_request(self, lease: Lease) -> None:
        """Record for which task or request a thread has acquired a reentrant lock."""

    def note_reentry(self, lease: Lease) -> None:
        """Warn if a thread enters a lock again for another task or request."""

    def sender(self, engine: Engine) -> Sender:
        """What sends the caller's commands through an engine."""

    def listener(self, on_lost: OnLost) -> OnLost:
        """A callback for the thread that detects a loss. It calls ``on_lost``."""

    def guard_renewal(self, state: HolderState, lease: Lease) -> None:
        """Have the renewal of a lease end with its holder."""


# ---- states by lock name ----

S = TypeVar("S", bound=HolderState)
Name: TypeAlias = tuple[Servers, bytes]
"""What makes two lock objects the same lock. It keeps no engine alive."""
_FEW = 8
_servers: weakref.WeakKeyDictionary[Engine, Servers] = weakref.WeakKeyDictionary()


def name_of(engine: Engine, key: bytes) -> Name:
    """The name of a key on the servers of an engine."""
    return _servers.get(engine) or _servers.setdefault(engine, servers_of(engine.nodes)), key


def _rank(state: HolderState | None) -> int:
    """2 with a valid lease, 1 with a lost one, else 0."""
    return 0 if state is None or state.lease is None else 1 + state.lease.held


class StatesByName(dict[Name, S]):
    """The holder states of one thread or task. States without a lease are kept for the next acquire of
    the same name, until there are many.
    """

    __slots__ = ("_room",)

    def __init__(self) -> None:
        self._room = _FEW

    def find(self, name: Name) -> S | None:
        """The state of a name, or the one that has its lease under other seeds of the same cluster."""
        state, (servers, key) = self.get(name), name
        for other in other_spellings(servers):
            found = self.get((other, key))
            if found is not None and _rank(found) > _rank(state):
                state = found
        return state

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

_noted: weakref.WeakValueDictionary[tuple[Servers, bytes, int, int], Lease] = weakref.WeakValueDictionary()


def _addresses_of(engine: Engine) -> Servers:
    return addresses_of(name_of(engine, b"")[0])


def note_lease(engine: Engine, command: Command, lease: Lease) -> None:
    """Record a lease that the queue of its name may not know: that of a reader, or of a lock without it."""
    _noted[_addresses_of(engine), lease.key, command.index, lease.owner] = lease


def leases_of(engine: Engine, key: bytes, command: Command, owner: int) -> list[Lease]:
    """The leases that a caller has acquired by this command, through any engine for the same addresses.
    Unlike a name, that includes clients whose own code opens the connections: these leases let nobody in.
    """
    servers, _ = name_of(engine, key)
    same = set(map(addresses_of, (servers, *other_spellings(servers))))
    found = [_noted.get((each, key, command.index, owner)) for each in same]
    found += [queue.lease for queue in queues_of(key, command) if _addresses_of(queue.engine) in same]
    return [lease for lease in found if lease is not None and lease.owner == owner]
