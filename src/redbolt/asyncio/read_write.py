"""A read-write lock for tasks."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

from redbolt._lock.asyncio import AsyncLock
from redbolt._lock.read_write import ReadWriteBase
from redbolt._operations.reenter import force_unlock, hold_count
from redbolt._profile.redisson import ReadLayout, WriteLayout

__all__ = ["ReadLock", "ReadWriteLock", "WriteLock"]


class _Side(AsyncLock):
    """The base of both sides of a read-write lock."""

    hold_count = hold_count

    def force_unlock(self) -> Coroutine[Any, Any, bool]:
        """Release this side of the lock regardless of its holders, and wake the waiters; to be awaited.

        Returns:
            Whether this side was held. A key of another type is not changed.

        Raises:
            NodesUnavailable, SetupError: the node did not answer.
        """
        return self._do(force_unlock)


class ReadLock(_Side):
    """The side of a `ReadWriteLock` that several tasks and processes may hold at once."""

    _layout_type = ReadLayout


class WriteLock(_Side):
    """The side of a `ReadWriteLock` that one task holds alone."""

    _layout_type = WriteLayout


class ReadWriteLock(ReadWriteBase[ReadLock, WriteLock]):
    """A lock on one server that many tasks may hold to read, or one to write; see `redbolt.ReadWriteLock`.

        async with lock.read:
            ...

    Args:
        client, name: as for `Lock`.
        timeout, sleep, blocking, blocking_timeout, thread_local, raise_on_release_error: as for
            `ReentrantLock`.
        *extra: not accepted.
        **options: the keyword-only options of `ReentrantLock`. All options apply to both sides.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the forced engine is not installed.
    """

    __slots__ = ()
    _sides = ReadLock, WriteLock
