"""The locks of `redbolt.zookeeper` for tasks. Calls that ask the servers are awaited.

kazoo has threads and no event loop, so each call that waits has a thread of its own meanwhile.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, ClassVar, Final, Self, TypeVar

from redbolt._base.arguments import Seconds
from redbolt._holders.calls import await_calls
from redbolt._holders.guard import BlockGuard
from redbolt._holders.labels import Holder
from redbolt._holders.released_at_end import AsyncReleasedAtEnd
from redbolt._holders.tasks import number_of
from redbolt._zookeeper import recipe
from redbolt._zookeeper.base import PermitsBase, ReadWriteBase, ZooKeeperBase
from redbolt._zookeeper.multi import MultiBase
from redbolt.errors import LockLost, quoted
from redbolt.zookeeper import Lost as ThreadLost
from redbolt.zookeeper import Servers as ThreadServers

__all__ = ["Lock", "Lost", "MultiLock", "ReadWriteLock", "Semaphore", "Servers", "connect"]

T = TypeVar("T")

_CHECK: Final = 0.05  # seconds between two looks at whether a lock was released


async def _in_thread(call: Callable[[], T], stop: threading.Event | None = None) -> T:
    """Run a call in a thread. If the task is cancelled, ``stop`` is set, and the call is waited for."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def conclude(result: T | None, error: BaseException | None) -> None:
        if future.done():
            return
        if error is None:
            future.set_result(result)  # type: ignore[arg-type]
        else:
            future.set_exception(error)

    def work() -> None:
        try:
            answer = call(), None
        except BaseException as error:
            answer = None, error  # type: ignore[assignment]
        loop.call_soon_threadsafe(conclude, *answer)

    threading.Thread(target=work, name="redbolt zookeeper call", daemon=True).start()
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        if stop is not None:
            stop.set()
        await asyncio.wait([future])
        raise


class Lost(ThreadLost):
    """Whether a lock was lost, and why."""

    async def wait(self, timeout: Seconds | None = None) -> bool:  # type: ignore[override]
        """Wait until the lock is lost (True), or released or the time over (False)."""
        for contender, pause in self._pauses(timeout):
            if contender.released.is_set():
                break
            await asyncio.sleep(min(pause, _CHECK))
        return self.is_set()


class _Guard(BlockGuard["Lock"]):
    """The context manager of `Lock.guard`."""

    def __init__(self, lock: Lock) -> None:
        super().__init__()
        self._lock = lock

    def _holds(self) -> bool:
        return self._lock._mine() is not None

    async def _acquire(self) -> None:
        await self._lock.__aenter__()

    def _held(self) -> tuple[Lock, Lost]:
        return self._lock, self._lock.lost

    async def _exit(self, error: BaseException | None) -> None:
        await self._lock.__aexit__(None if error is None else type(error), error, None)

    async def _release_lost(self) -> None:
        self._lock._give().abandon()

    def _error(self, reason: str) -> LockLost:
        return LockLost(f"lock {quoted(self._lock.name)} was lost while its block ran: {reason}")


class Lock(AsyncReleasedAtEnd, ZooKeeperBase):
    """A mutual exclusion lock on ZooKeeper, for tasks; see `redbolt.zookeeper.Lock`."""

    _noun = "task"

    def _owner(self) -> int:
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("this lock belongs to tasks, and no task is running")
        return number_of(task)

    @property
    def lost(self) -> Lost:
        """Whether the current lock was lost; see `Lost`."""
        return Lost(self._mine())

    async def acquire(self, blocking: bool | None = None, blocking_timeout: Seconds | None = None) -> bool:
        """Acquire the lock; see `redbolt.zookeeper.Lock.acquire`. A cancelled call does not leave it held."""
        deadline_ns = self._deadline_ns(blocking, blocking_timeout)
        if self._refuses_holder(deadline_ns):
            return False
        task = asyncio.current_task()
        data, stop = self._data("" if task is None else task.get_name()), threading.Event()
        got: list[recipe.Contender | None] = []

        def call() -> None:
            got.append(recipe.acquire(self._session, self._folder, self._rule, data, deadline_ns, stop))

        try:
            await _in_thread(call, stop)
        except asyncio.CancelledError:
            if got and got[0] is not None:
                got[0].abandon()
            raise
        if got[0] is None:
            return False
        self._keep(got[0])
        return True

    async def release(self) -> None:
        """Release the lock; see `redbolt.zookeeper.Lock.release`."""
        await _in_thread(partial(recipe.release, self._give()))

    async def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire the lock would fail."""
        return not await _in_thread(self._free)

    async def owned(self) -> bool:
        """Ask the servers whether the caller still holds the lock."""
        mine = self._mine()
        return mine is not None and await _in_thread(partial(self._has_node, mine))

    async def holder(self) -> Holder | None:
        """Ask the servers who holds the lock; None if it is free."""
        return await _in_thread(self._find_holder)

    def guard(self) -> AbstractAsyncContextManager[Lock]:
        """Return a context manager that cancels its block when the lock is lost.

        See `redbolt.asyncio.Lock.guard`. The block gets this object, since there is no lease.
        """
        return _Guard(self)

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise self._timeout(await self.holder())
        return self


class Semaphore(PermitsBase, Lock):
    """A lock that as many tasks may hold at once as there are permits; see `redbolt.zookeeper.Semaphore`."""

    async def available(self) -> int:
        """Ask the servers how many permits are free."""
        return await _in_thread(self._free)


class ReadWriteLock(ReadWriteBase[Lock]):
    """A lock that many readers or one writer may hold; see `redbolt.zookeeper.ReadWriteLock`."""

    _side = Lock


class MultiLock(AsyncReleasedAtEnd, MultiBase[Lock]):
    """Several locks at once, or none of them; see `redbolt.zookeeper.MultiLock`."""

    __slots__ = ()

    _of = Lock

    async def acquire(self, blocking: bool | None = None, blocking_timeout: Seconds | None = None) -> bool:
        """Acquire all locks; see `Lock.acquire`. Returns False if that was not possible in time."""
        return bool(await await_calls(self._acquiring(blocking, blocking_timeout)))

    async def release(self) -> None:
        """Release all locks. Raises the first error when all have been tried."""
        await await_calls(self._releasing())

    async def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire all locks would fail."""
        return any([await lock.locked() for lock in self.locks])

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise self._timeout()
        return self


class Servers(ThreadServers):
    """Makes locks on the same servers; see `redbolt.asyncio.connect`."""

    _types: ClassVar[dict[str, Any]] = {
        "Lock": Lock, "ReadWriteLock": ReadWriteLock, "Semaphore": Semaphore, "MultiLock": MultiLock,
    }  # fmt: skip


def connect(url: str, **options: Any) -> Servers:
    """Return an object that makes all types of locks on these servers."""
    Lock(url, "name", **options)  # wrong arguments are an error now
    return Servers(url, options)
