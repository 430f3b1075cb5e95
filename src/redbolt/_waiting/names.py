"""The keys that have a queue in this process. An entry lasts as long as one of its queues."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from typing import Any, Final

from redbolt._base import process
from redbolt._engine import Engine
from redbolt._redis.commands import Command
from redbolt._waiting.queue import Queue

__all__ = ["names", "queue_for", "queues_of"]


class _Name(list[tuple[Command, weakref.ref[Queue]]]):
    """The shared queues of one key, each with the command that acquires its lock. There is mostly one.

    Attributes:
        users: refers to what `use` has returned, for as long as anything keeps that.
        last_read: what the last transaction on the key has read; see `redbolt._transaction.call`.
    """

    users: Callable[[], object] = staticmethod(lambda: None)
    last_read: Any = None

    def use(self) -> object:
        """Return what a lock state keeps, and a hold that outlives it."""
        with _lock:
            use = self.users() or _Use((self,))
            self.users = weakref.ref(use)
            return use


class _Use(list[_Name]):
    """Keeps the entry of a key."""


_names: weakref.WeakValueDictionary[bytes, _Name] = weakref.WeakValueDictionary()
_lock = threading.RLock()  # a signal handler may create a lock while its thread creates one

names: Final[dict[bytes, weakref.ref[_Name]]] = _names.data  # type: ignore[attr-defined]
"""The same as a plain dictionary, for look-ups that run no Python code."""


def queue_for(engine: Engine, key: bytes, command: Command, kind: type[Queue], shared: bool) -> Queue:
    """The process's one queue for a key on this engine that is acquired by this command; if not ``shared``, a
    new one.
    """
    with _lock:
        for queue in queues_of(key, command) if shared else ():
            if queue.engine is engine:
                return queue
        queue = kind(engine)
        name = queue.name = _names.setdefault(key, _Name())
        if shared:
            name[:] = [entry for entry in name if entry[1]() is not None] + [(command, weakref.ref(queue))]
        return queue


def queues_of(key: bytes, command: Command) -> list[Queue]:
    """The shared queues of a key that is acquired by this command, on any engine."""
    found = []
    name = names.get(key)
    for other, reference in tuple((name and name()) or ()):
        if other is command and (queue := reference()) is not None:
            found.append(queue)
    return found


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()


process.on_fork(_after_fork)
