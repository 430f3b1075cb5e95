"""A read-write lock for tasks."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Never, Unpack

from redbolt._base.arguments import Seconds
from redbolt._base.signatures import lists_options
from redbolt._lock.asyncio import AsyncLock
from redbolt._operations.reenter import force_unlock, hold_count
from redbolt._profile.keywords import LeaseKeywords
from redbolt._profile.redisson import ReadLayout, WriteLayout
from redbolt.node import NodeLike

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

    _layout = ReadLayout


class WriteLock(_Side):
    """The side of a `ReadWriteLock` that one task holds alone."""

    _layout = WriteLayout


class ReadWriteLock:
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

    __slots__ = ("__weakref__", "read", "write")

    @lists_options(ReadLock)
    def __init__(
        self,
        client: NodeLike,
        name: str | bytes,
        timeout: Seconds | None = None,
        sleep: Seconds = 0.1,
        blocking: bool = True,
        blocking_timeout: Seconds | None = None,
        thread_local: bool = True,
        raise_on_release_error: bool = True,
        *extra: Never,
        **options: Unpack[LeaseKeywords],
    ) -> None:
        if extra:
            raise TypeError("ReadWriteLock() takes at most 8 positional arguments: pass the rest by keyword")
        arguments = (
            client,
            name,
            timeout,
            sleep,
            blocking,
            blocking_timeout,
            thread_local,
            raise_on_release_error,
        )
        self.read = ReadLock(*arguments, **options)
        self.write = WriteLock(*arguments, **options)

    def __repr__(self) -> str:
        return repr(self.read).replace("ReadLock", type(self).__name__, 1)
