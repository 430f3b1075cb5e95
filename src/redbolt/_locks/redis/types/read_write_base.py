"""The base class of the sync and asyncio read-write locks."""

from __future__ import annotations

from typing import Never, Unpack

from redbolt._base.arguments import Seconds
from redbolt._base.signatures import constructor_of, lists_options
from redbolt._locks.redis.base.base import LockBase
from redbolt._locks.redis.keywords import LeaseKeywords
from redbolt._redis.clients.node import NodeLike

__all__ = ["ReadWriteBase"]


class ReadWriteBase[R: LockBase, W: LockBase]:
    """Creates the read lock and the write lock with the same arguments."""

    __slots__ = ("__weakref__", "read", "write")

    _read_write_lock_types: tuple[type[R], type[W]]

    @lists_options(LockBase)
    @constructor_of("ReadWriteLock")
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
        read, write = self._read_write_lock_types
        self.read: R = read(*arguments, **options)
        self.write: W = write(*arguments, **options)

    def __repr__(self) -> str:
        return repr(self.read).replace("ReadLock", type(self).__name__, 1)
