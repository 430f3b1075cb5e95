"""A read-write lock that is compatible with Redisson's RReadWriteLock."""

from __future__ import annotations

from redbolt._locks.redis.profile.redisson import ReadLayout, WriteLayout
from redbolt._locks.redis.types.read_write_base import ReadWriteBase
from redbolt._locks.redis.types.reentrant import ReentrantLock

__all__ = ["ReadLock", "ReadWriteLock", "WriteLock"]


class ReadLock(ReentrantLock):
    """The read lock of a `ReadWriteLock`, which several threads and processes may hold at once."""

    _layout_type = ReadLayout


class WriteLock(ReentrantLock):
    """The write lock of a `ReadWriteLock`, which only one thread can hold at a time."""

    _layout_type = WriteLayout


class ReadWriteLock(ReadWriteBase[ReadLock, WriteLock]):
    """A lock on one Redis or Valkey server that many readers or one writer may hold.

        with lock.read:
            ...
        with lock.write:
            ...

    `read` and `write` are locks with all methods of `ReentrantLock`. Each can be acquired again by the thread
    that holds it. The holder of `write` may also acquire `read`, and keeps its read lock after releasing
    `write`. A read lock cannot be upgraded. While a writer waits, new readers wait too. ``force_unlock``
    releases only the read or write lock on which it is called, for all holders of that lock.

    The lock uses the data layout of Redisson's RReadWriteLock, so Java services that use Redisson can share
    the lock.

    If a process dies while its readers wait, the next writer is delayed by up to a second. If a waiting
    writer gives up, the readers behind it enter within 2 seconds. The lock is never handed off within the
    process, so ``max_handoffs`` has no effect.

    Args:
        client, name: as for `Lock`.
        *extra: further positional arguments are rejected; pass options by keyword.
        **options: the other arguments are those of `ReentrantLock`. They apply to both the read lock and the
            write lock.

    Raises:
        ValueError, TypeError: an argument is invalid; no command is sent.
        ImportError: the requested engine is not installed.
    """

    __slots__ = ()
    _read_write_lock_types = ReadLock, WriteLock
