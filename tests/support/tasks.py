"""Tasks that hold a lock, or wait for it, in a known order."""

from __future__ import annotations

import asyncio
import functools
import re
from asyncio import Task
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, TypeAlias, TypeVar

import redbolt.asyncio
from redbolt import Lock as ThreadLock
from redbolt import ReentrantLock as ThreadReentrantLock
from redbolt.asyncio import Lock, RedLock, ReentrantLock
from redbolt.lease import Lease

from . import waiting
from .all_nodes import ask_all_async
from .clients import SLACK, HasAddress, raw
from .event_loops import run, soon
from .renewing import lease_of
from .waiting import NAME, Deployment

__all__ = [
    "AnyLock", "AnyThreadLock", "Cut", "Hand", "Tasks", "all_answered", "connections", "delete", "in_tasks",
    "otherwise", "refused",
]  # fmt: skip

T = TypeVar("T")
AnyLock: TypeAlias = Lock | RedLock | ReentrantLock
AnyThreadLock: TypeAlias = ThreadLock | ThreadReentrantLock
LIMIT = 2.0 * SLACK
"""Time limit per node in seconds, for tests in which a slow machine must not matter."""


def in_tasks(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorator that runs a test in a task, in a loop of the kind in its argument ``loop_kind``, if any.

    It fails if a connection or task is left in the loop, or if the loop's exception handler was called.
    """

    @functools.wraps(test)
    def call(**arguments: Any) -> None:
        async def main() -> None:
            try:
                await test(**arguments)
            finally:
                await redbolt.asyncio.close()

        run(main, arguments.get("loop_kind", "asyncio"))

    return call


class Tasks(Deployment):
    """A `Deployment` that makes locks for tasks, and locks for threads with `thread_lock`."""

    def lock(self, name: str = NAME, timeout: float | None = 10, **options: Any) -> AnyLock:  # type: ignore[override]
        """A lock for tasks. It polls so rarely that a waiter gets the lock only after a notification."""
        options = {"sleep": 60.0, "engine": self.engine_kind, "node_timeout": LIMIT, **options}
        if self.lock_type == "RedLock":
            return RedLock(self.urls, name, timeout, **options)
        lock_type = Lock if self.lock_type == "Lock" else ReentrantLock
        return lock_type(self.urls[0], name, timeout, **options)

    def thread_lock(self, name: str = NAME, timeout: float | None = 10, **options: Any) -> AnyThreadLock:
        """The same lock for threads, or of the ``classes`` that were given."""
        return super().lock(name, timeout, node_timeout=LIMIT, **options)  # type: ignore[arg-type]

    async def hears(self, looks: int = 0) -> None:
        """Wait until a waiter uses notifications: a server has received more than ``looks`` TTL queries."""
        await soon(lambda: self.looks() > looks, what="it listens")


class Cut(Tasks, waiting.Cut):
    """`Tasks` whose servers can become unreachable."""


async def refused(lock: AnyLock) -> bool:
    """Whether another task fails to acquire the lock."""
    return not await otherwise(lambda: lock.acquire(blocking=False))


async def all_answered(lock: AnyLock) -> None:
    """Wait for nodes that are slower than the quorum: after a jump of the clock they would be left out."""
    token = lease_of(lock).value
    await soon(lambda: not lock._lock_engine.pending(token), what="all nodes have answered")


async def delete(deployment: Tasks) -> None:
    """Delete the key on all servers."""
    await ask_all_async(deployment.servers, "DEL", NAME)


async def otherwise(call: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a call in another task and return its result."""

    async def work() -> T:
        return await call()

    return await asyncio.create_task(work())


class Hand:
    """A task that acquires a lock and holds it until `let_go` is called.

    Attributes:
        lease: its lease; None until the lock was acquired.
        task: the task; its result is whether the lock was acquired.
    """

    def __init__(self, lock: AnyLock, **arguments: Any) -> None:
        self.lock = lock
        self.lease: Lease | None = None
        self._arguments = arguments
        self._inside, self._go = asyncio.Event(), asyncio.Event()
        self.task: Task[bool] = asyncio.create_task(self._work())

    async def _work(self) -> bool:
        if not await self.lock.acquire(**self._arguments):
            return False
        self.lease = self.lock.lease
        self._inside.set()
        await self._go.wait()
        await self.lock.release()
        return True

    async def inside(self) -> Lease:
        """Wait until the task holds the lock, and return the lease."""
        await soon(lambda: self._inside.is_set() or self.task.done(), what="it holds the lock")
        if self.task.done():
            self.task.result()
        assert self.lease is not None
        return self.lease

    async def in_line(self, place: int = 1) -> None:
        """Wait until the lock's queue has ``place`` waiters."""
        queue = self.lock._wait_queue
        await soon(lambda: len(queue.waiters) >= place, what=f"{place} stand in line")

    def let_go(self) -> Task[bool]:
        """Let the task release the lock, as soon as it holds it."""
        self._go.set()
        return self.task


def connections(server: HasAddress, besides: Iterable[int] = ()) -> set[int]:
    """The ids of a server's clients, without those in ``besides`` and the client that sends this query."""
    asking = raw(server, "CLIENT", "ID")
    clients = re.findall(rb"^id=(\d+) ", raw(server, "CLIENT", "LIST"), re.MULTILINE)
    return {int(one) for one in clients if int(one) < asking} - set(besides)
