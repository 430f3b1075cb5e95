"""A read-write lock for asyncio."""

from __future__ import annotations

from redbolt._locks.redis.profile.redisson import ReadLayout, WriteLayout
from redbolt._locks.redis.types.read_write_base import ReadWriteBase
from redbolt._locks.redis.types.reentrant_async import ReentrantLock

__all__ = ["ReadLock", "ReadWriteLock", "WriteLock"]


class ReadLock(ReentrantLock):
    """The read lock of a `ReadWriteLock`, which several tasks and processes may hold at once."""

    _layout_type = ReadLayout


class WriteLock(ReentrantLock):
    """The write lock of a `ReadWriteLock`, which only one task can hold at a time."""

    _layout_type = WriteLayout


class ReadWriteLock(ReadWriteBase[ReadLock, WriteLock]):
    """A lock on one server that many tasks may hold to read, or one to write; see `redbolt.ReadWriteLock`.

        async with lock.read:
            ...

    Args:
        client, name: as for `Lock`.
        *extra: further positional arguments are rejected; pass options by keyword.
        **options: the other arguments are those of `ReentrantLock`. They apply to both the read lock and the
            write lock.

    Raises:
        ValueError, TypeError: an argument is invalid; nothing is sent.
        ImportError: the requested engine is not installed.
    """

    __slots__ = ()
    _read_write_lock_types = ReadLock, WriteLock
