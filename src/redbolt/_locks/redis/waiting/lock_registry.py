"""The registry of locks that this process holds or waits for, by server and key. An entry is removed when its
lease ends or its last waiter leaves.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Iterable
from typing import Final

from redbolt._base import process
from redbolt._locks.holders.deadlocks import lease_sources
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.waiting.queue import Queue
from redbolt._redis.clients.server_identity import Servers, addresses_of, aliases, aliases_of
from redbolt._redis.engine import Engine
from redbolt._redis.protocol.commands import Command

__all__ = [
    "MAX_STREAKS",
    "MIN_STREAK_ACQUISITIONS",
    "MIN_STREAK_NS",
    "LockRegistry",
    "QueueKey",
    "all_leases",
    "registry_for",
]

type QueueKey = tuple[bytes, Engine]
"""The key of a queue in a registry: the lock's key and its engine."""

# A process lets other processes go first once it has held a lock at least `MIN_STREAK_ACQUISITIONS` times in
# a row, for at least `MIN_STREAK_NS` in total. Such a series of acquisitions is called a streak.
MIN_STREAK_ACQUISITIONS: Final = 16
MIN_STREAK_NS: Final = 16_000_000
MAX_STREAKS: Final = 256
_MIN_SWEEP_THRESHOLD: Final = 64
# The mutex is reentrant, because a signal handler may create a lock while its thread is creating another.
_lock = threading.RLock()


class LockRegistry:
    """This process's leases and wait queues for one lock type on one set of servers. Clients with different
    credentials or settings share the same registry.

    Attributes:
        leases: the latest lease of each exclusive lock, by key.
        queues: the waiter queues, by key and engine, because a hand-off works only within one engine.
        name: identifies the registry by its servers and the index of the lock type's acquire command.
        streaks: for each key, the number of acquisitions and the total hold time in nanoseconds since the
            process last let other processes go first, and the time of the last release. The native steps
            store an object that unpacks like a tuple of these.
        sweep_threshold: the number of leases above which `sweep` should be called to remove dead entries.
    """

    def __init__(self, servers: Servers, command: Command) -> None:
        self.name = servers, command.index
        self.leases: dict[bytes, weakref.ref[Lease]] = {}
        self._queues: weakref.WeakValueDictionary[QueueKey, Queue] = weakref.WeakValueDictionary()
        # Expose the underlying dictionary, because a WeakValueDictionary lookup runs slow Python code.
        self.queues: dict[object, weakref.ref[Queue]] = self._queues.data  # type: ignore[attr-defined]
        self.sweep_threshold = _MIN_SWEEP_THRESHOLD
        self.streaks: dict[bytes, Iterable[int]] = {}

    def queue_for(self, key: bytes, engine: Engine, queue_type: type[Queue]) -> Queue:
        """Return the queue for a key and engine, creating it if necessary."""
        with _lock:
            queue = self._queues.get((key, engine))
            if queue is None:
                queue = self._queues[key, engine] = queue_type(engine, key, self)
        return queue

    def leases_of(self, key: bytes) -> list[Lease]:
        """Return the leases for a key, including those registered under other seed nodes of the
        same cluster.
        """
        servers, command = self.name
        registries = [self]
        for other in aliases_of(servers) if aliases else ():
            registries.append(_registries.get((addresses_of(other), command), self))

        leases = []
        for registry in registries:
            reference = registry.leases.get(key)
            if reference is not None and (lease := reference()) is not None:
                leases.append(lease)
        return leases

    def note_streak(self, key: bytes, streak: tuple[int, int, int]) -> None:
        """Store the counters for this process's consecutive acquisitions of a key. If `streaks` is full, keep
        only the counters of locks that are currently held, because all the other locks may have been acquired
        inside their ``with`` blocks.
        """
        if len(self.streaks) >= MAX_STREAKS:
            held = {name: self.streaks.get(name, (0, 0, 0)) for name in list(self.leases)[: MAX_STREAKS // 2]}
            self.streaks.clear()
            self.streaks.update(held)
        self.streaks[key] = streak

    def sweep(self) -> None:
        """Remove the entries of leases that were garbage-collected without a release."""
        for key, reference in self.leases.copy().items():
            if reference() is None and self.leases.get(key) is reference:
                self.leases.pop(key, None)
        self.sweep_threshold = max(_MIN_SWEEP_THRESHOLD, 2 * len(self.leases))


_registries: weakref.WeakValueDictionary[tuple[Servers, int], LockRegistry] = weakref.WeakValueDictionary()


def registry_for(servers: Servers, command: Command) -> LockRegistry:
    """Return the registry for the locks that ``command`` acquires on these servers. Clients with custom
    connection code share the registry too, although they do not share reentrant leases. This is safe because
    finding a lease in the registry never grants the lock.
    """
    with _lock:
        registry = _registries.setdefault(
            (addresses_of(servers), command.index), LockRegistry(servers, command)
        )
    return registry


def all_leases() -> list[Lease]:
    """Return the latest lease of each exclusive lock, on all servers."""
    registries = [registry for reference in _registries.valuerefs() if (registry := reference()) is not None]
    leases = [reference() for registry in registries for reference in registry.leases.copy().values()]
    return [lease for lease in leases if lease is not None]


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()


process.on_fork(_after_fork)
lease_sources.append(all_leases)
