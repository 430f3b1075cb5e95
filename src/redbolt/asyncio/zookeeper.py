"""The locks of `redbolt.zookeeper` for tasks. Calls that ask the servers are awaited.

kazoo has threads and no event loop, so each call that waits has a thread of its own meanwhile.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import Any, ClassVar, Final, Self, TypeVar, Unpack

from redbolt._base.arguments import Seconds
from redbolt._base.signatures import lists_options
from redbolt._connected_calls import leader_method
from redbolt._holders.blocks import anchor_of_block
from redbolt._holders.callers import Caller
from redbolt._holders.calls import Calls, await_calls
from redbolt._holders.guard import BlockGuard
from redbolt._holders.labels import Holder
from redbolt._holders.tasks import NO_TASK, caller_of, running_task
from redbolt._profile.keywords import ZooKeeperConnectKeywords
from redbolt._zookeeper.address import ServersLike
from redbolt._zookeeper.base import PermitsBase, ReadWriteBase
from redbolt._zookeeper.holding import SessionLock, hold_count
from redbolt._zookeeper.multi import MultiBase
from redbolt._zookeeper.recipe import Waiter
from redbolt.asyncio.election import leader
from redbolt.errors import LockError, LockLost
from redbolt.zookeeper import Lost as ThreadLost
from redbolt.zookeeper import Servers as ThreadServers

__all__ = ["Lock", "Lost", "MultiLock", "ReadWriteLock", "ReentrantLock", "Semaphore", "Servers", "connect"]

T = TypeVar("T")

_CHECK: Final = 0.05  # seconds between two checks of whether a lock was released


# The task that runs a call, and the one that made it. They differ under `asyncio.wait_for` or `gather`.
_acting: ContextVar[tuple[Any, Any]] = ContextVar("redbolt_acting", default=(None, None))


def _calling_task() -> asyncio.Task[Any] | None:
    task, (runner, caller) = running_task(), _acting.get()
    return caller if runner is task else task


def _coroutine_function(function: T) -> T:
    """Mark a function that returns a coroutine, so that ``mock.patch`` replaces it with an ``AsyncMock``."""
    if hasattr(inspect, "markcoroutinefunction"):
        inspect.markcoroutinefunction(function)
    else:  # Python 3.11
        vars(function)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return function


def _for_caller(calls: Calls) -> Coroutine[Any, Any, Any]:
    """Run an algorithm for the task that calls this, whichever task awaits it."""
    caller = _calling_task()

    async def run() -> Any:
        task = running_task()
        before = _acting.set((task, caller or task))
        try:
            return await await_calls(calls)
        finally:
            with suppress(ValueError):  # a destroyed task is closed in another context
                _acting.reset(before)

    return run()


async def _in_thread(call: Callable[[], T], waiter: Waiter | None = None) -> T:
    """Run a call in a thread. If the task is cancelled, so is the waiter, and the call is waited for."""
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
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(conclude, *answer)

    threading.Thread(target=work, name="redbolt zookeeper call", daemon=True).start()
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        if waiter is not None:
            waiter.cancel()
        await asyncio.wait([future])
        raise


class Lost(ThreadLost):
    """Whether a lock was lost, and why."""

    async def wait(self, timeout: Seconds | None = None) -> bool:  # type: ignore[override]
        """Wait until the lock is lost (True), or until it is released or the timeout expires (False)."""
        for pause in self._pauses(timeout):
            await asyncio.sleep(min(pause, _CHECK))
        return self.is_set()


class _Guard(BlockGuard["Lock"]):
    """The context manager of `Lock.guard`."""

    def __init__(self, lock: Lock) -> None:
        super().__init__()
        self._lock = lock
        self._anchor = object()

    def _holds(self) -> bool:
        return self._lock._mine() is not None

    async def _acquire(self) -> None:
        await await_calls(self._lock._entering(self._anchor))

    def _held(self) -> tuple[Lock, Lost]:
        return self._lock, self._lock.lost

    async def _exit(self, error: BaseException | None) -> None:
        await await_calls(self._lock._exiting(self._anchor, error))

    async def _release_lost(self) -> None:
        if (contender := self._lock._contender()) is not None:
            contender.abandon()
        with suppress(LockError):
            await self._exit(None)

    def _error(self, reason: str) -> LockLost:
        return self._lock._lost_error(reason)


class _WithBlocks:
    __slots__ = ()

    _entering: Callable[..., Calls]

    @_coroutine_function
    def __aenter__(self) -> Coroutine[Any, Any, Self]:
        return _for_caller(self._entering(anchor_of_block()))

    @_coroutine_function
    def __aexit__(
        self: Any,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> Coroutine[Any, Any, None]:
        return _for_caller(self._exiting(anchor_of_block(), error))


class Lock(SessionLock, _WithBlocks):
    """A mutual exclusion lock on ZooKeeper, for tasks; see `redbolt.zookeeper.Lock`."""

    def _calling(self) -> Caller:
        task = _calling_task()
        if task is None and self._thread_local:
            raise RuntimeError(NO_TASK)
        return caller_of(task)

    def _call(self, call: Callable[[], Any], waiter: Waiter | None = None) -> Any:
        return _in_thread(call, waiter)

    def _run(self, calls: Calls) -> Any:
        return await_calls(calls)

    @property
    def lost(self) -> Lost:
        """Whether the current lock was lost; see `Lost`."""
        return Lost(self._contender())

    @_coroutine_function
    def acquire(
        self, blocking: bool | None = None, blocking_timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, bool]:
        """Acquire the lock; see `redbolt.zookeeper.Lock.acquire`. A cancelled call does not leave it held."""
        return _for_caller(self._acquiring(blocking, blocking_timeout))

    @_coroutine_function
    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock; see `redbolt.zookeeper.Lock.release`."""
        return _for_caller(self._releasing())

    async def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire the lock would fail."""
        return not await _in_thread(self._free)

    @_coroutine_function
    def owned(self) -> Coroutine[Any, Any, bool]:
        """Ask the servers whether the caller still holds the lock."""
        return _for_caller(self._checking())

    def _checking(self) -> Calls:
        return (yield partial(_in_thread, partial(self._has_node, self._contender())))

    async def holder(self) -> Holder | None:
        """Ask the servers who holds the lock; None if it is free."""
        return await _in_thread(self._find_holder)

    def guard(self) -> AbstractAsyncContextManager[Lock]:
        """Return a context manager that cancels its block when the lock is lost.

        See `redbolt.asyncio.Lock.guard`. The block gets this object, since there is no lease.
        """
        return _Guard(self)


class ReentrantLock(Lock):
    """A `Lock` that the task that holds it may acquire again, through any object with the same name."""

    _is_reentrant = True
    hold_count = hold_count


class Semaphore(PermitsBase, Lock):
    """A lock with one concurrent holder for each permit; see `redbolt.zookeeper.Semaphore`."""

    async def available(self) -> int:
        """Ask the servers how many permits are free."""
        return await _in_thread(self._free)


class ReadWriteLock(ReadWriteBase[Lock]):
    """A lock that many readers or one writer may hold; see `redbolt.zookeeper.ReadWriteLock`."""

    _side = Lock


class MultiLock(MultiBase[Lock], _WithBlocks):
    """Several locks at once, or none of them; see `redbolt.zookeeper.MultiLock`."""

    __slots__ = ()

    _of = Lock

    @_coroutine_function
    def acquire(
        self, blocking: bool | None = None, blocking_timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, bool]:
        """Acquire all locks; see `Lock.acquire`. Returns False if that was not possible in time."""
        return _for_caller(self._acquiring(blocking, blocking_timeout))

    @_coroutine_function
    def release(self) -> Coroutine[Any, Any, None]:
        """Release all locks. Raises the first error when all have been tried."""
        return _for_caller(self._releasing())

    async def locked(self) -> bool:
        """Ask the servers whether an attempt to acquire all locks would fail."""
        return any([await lock.locked() for lock in self.locks])


class Servers(ThreadServers[Lock, ReentrantLock, ReadWriteLock, Semaphore, MultiLock]):
    """Creates locks on the same servers; see `redbolt.asyncio.connect`."""

    _types: ClassVar[dict[str, Any]] = {
        "Lock": Lock,
        "ReadWriteLock": ReadWriteLock,
        "Semaphore": Semaphore,
        "MultiLock": MultiLock,
        "ReentrantLock": ReentrantLock,
    }
    leader = leader_method(leader)  # type: ignore[assignment]


@lists_options(Lock)
def connect(url: ServersLike, **options: Unpack[ZooKeeperConnectKeywords]) -> Servers:
    """Return an object that creates all types of locks on these servers."""
    Lock(url, "name", **options)  # reject invalid arguments early
    return Servers(url, options)
