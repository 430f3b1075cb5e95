"""The waiting readers of a read-write lock, which enter as a group between two writers.

A refused attempt registers the group on the server, and a writer's release admits all registered groups.
Writers are then refused until the last reader of each group has entered, or no reader has entered for half a
second. This affects only the order, never mutual exclusion.
"""

from __future__ import annotations

from redbolt._base.tokens import fresh_token
from redbolt._locks.redis.waiting.queue import Queue, SharedQueue
from redbolt._locks.redis.waiting.waiter import Waiter
from redbolt._redis.engine.drivers import LockSpec

__all__ = ["ReaderQueue", "WriterQueue"]

# How long a waiting writer's attempt blocks new readers. Must exceed the writer's retry interval.
_WRITER_PRIORITY_MS = b"1200"


class WriterQueue(Queue):
    """The queue of writers. Each attempt of a waiting writer makes later readers wait."""

    attempt_registers_waiter = True

    def spec_for_attempt(self, spec: LockSpec) -> LockSpec:
        return spec._replace(extra=(_WRITER_PRIORITY_MS,))


class ReaderQueue(SharedQueue):
    """The queue of readers. A group consists of the readers that are waiting when its first reader enters."""

    attempt_registers_waiter = True

    def reset(self) -> None:
        super().reset()
        # The name of the current reader group. Empty if no group can be registered on the server.
        self._group = b""
        self._readers_left = 0  # the number of readers in the admitted group that are still waiting
        # The value that `_readers_left` takes if the current attempt is granted.
        self._readers_left_if_granted = 0

    def spec_for_attempt(self, spec: LockSpec) -> LockSpec:
        group = self._group = self._group or fresh_token()
        waiting = len(self.waiters)
        self._readers_left_if_granted = min(self._readers_left or waiting, waiting) - 1
        return spec._replace(extra=((b"+" if self._readers_left_if_granted else b"-") + group,))

    def note_grant(self) -> None:
        self._readers_left = self._readers_left_if_granted
        if not self._readers_left:
            self._group = b""

    def leave(self, waiter: Waiter) -> None:
        super().leave(waiter)
        if (group := self._group) and not self.waiters:
            self._group = b""
            self._readers_left = 0
            waiter.spec.undo(waiter.engine or self.engine, group, -1)
