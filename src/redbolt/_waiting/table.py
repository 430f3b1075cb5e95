"""The table of the locks that this process holds or awaits, by server and key. An entry ends with its lease
or its last waiter.
"""

from __future__ import annotations

import threading
import weakref
from typing import Final, TypeAlias

from redbolt._base import process
from redbolt._clients.sameness import Servers, addresses_of, aliases, aliases_of
from redbolt._engine import Engine
from redbolt._redis.commands import Command
from redbolt._waiting.queue import Queue
from redbolt.lease import Lease

__all__ = ["MAX_STREAKS", "STREAK_NS", "STREAK_TURNS", "QueueKey", "Table", "table_for"]

QueueKey: TypeAlias = tuple[bytes, Engine]
"""The key of a queue in a table: the lock's key and its engine."""

STREAK_TURNS: Final = 16  # a process yields when it has held a lock so often,
STREAK_NS: Final = 16_000_000  # and for so long
MAX_STREAKS: Final = 256
_FEW: Final = 64
_lock = threading.RLock()  # a signal handler may create a lock while its thread creates one


class Table:
    """The keys of one type of lock on some servers, whatever the logins and settings of their clients.

    Attributes:
        leases: by key, the latest lease of a lock that only one can hold.
        queues: by key and engine, the waiters; only one engine can hand a lock off to them.
        name: its servers, and the index of the command that acquires its locks.
        streaks: by key, for how many turns and nanoseconds the process has held it since it last yielded, and
            when the last of them ended.
        sweep_threshold: with more leases than this, `sweep` is due.
    """

    def __init__(self, servers: Servers, command: Command) -> None:
        self.name = servers, command.index
        self.leases: dict[bytes, weakref.ref[Lease]] = {}
        self._queues: weakref.WeakValueDictionary[QueueKey, Queue] = weakref.WeakValueDictionary()
        # The plain dictionary behind it, for look-ups that run no Python code.
        self.queues: dict[object, weakref.ref[Queue]] = self._queues.data  # type: ignore[attr-defined]
        self.sweep_threshold = _FEW
        self.streaks: dict[bytes, tuple[int, int, int]] = {}

    def queue_for(self, key: bytes, engine: Engine, kind: type[Queue]) -> Queue:
        """The one queue for a key on an engine; created if there is none."""
        with _lock:
            queue = self._queues.get((key, engine))
            if queue is None:
                queue = self._queues[key, engine] = kind(engine, key, self)
        return queue

    def leases_of(self, key: bytes) -> list[Lease]:
        """The leases that are listed for a key, also under other seeds of the same cluster."""
        servers, command = self.name
        tables = [self]
        for other in aliases_of(servers) if aliases else ():
            tables.append(_tables.get((addresses_of(other), command), self))

        found = []
        for table in tables:
            listed = table.leases.get(key)
            if listed is not None and (lease := listed()) is not None:
                found.append(lease)
        return found

    def note_streak(self, key: bytes, streak: tuple[int, int, int]) -> None:
        """Store a streak. If there are too many, keep only the streaks of held locks, whose blocks may
        enclose all others.
        """
        if len(self.streaks) >= MAX_STREAKS:
            held = {name: self.streaks.get(name, (0, 0, 0)) for name in list(self.leases)[: MAX_STREAKS // 2]}
            self.streaks.clear()
            self.streaks.update(held)
        self.streaks[key] = streak

    def sweep(self) -> None:
        """Remove the leases that are gone without a release."""
        for key, listed in self.leases.copy().items():
            if listed() is None and self.leases.get(key) is listed:
                self.leases.pop(key, None)
        self.sweep_threshold = max(_FEW, 2 * len(self.leases))


_tables: weakref.WeakValueDictionary[tuple[Servers, int], Table] = weakref.WeakValueDictionary()


def table_for(servers: Servers, command: Command) -> Table:
    """The table of the locks that are acquired by this command. Unlike the name of a reentrant lock, it also
    covers clients whose own code opens the connections: a lease that is found here lets nobody in.
    """
    with _lock:
        table = _tables.setdefault((addresses_of(servers), command.index), Table(servers, command))
    return table


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()


process.on_fork(_after_fork)
