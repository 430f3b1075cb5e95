"""Helpers that let one test run transactions through both the thread API and the asyncio API."""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from contextlib import contextmanager
from types import TracebackType
from typing import Any

import redbolt
import redbolt.asyncio
from redbolt._locks.redis.transaction.script import Script
from redbolt._redis.protocol.packing import pack_arguments
from redbolt.local import LocalNode

from .async_in_thread import LoopThread
from .clients import SLACK, HasAddress, eventually, raw
from .event_loops import run
from .requests import InBackground

__all__ = [
    "APIS",
    "LOCK_TYPES",
    "NAME",
    "NODE_TIMEOUT",
    "GuardedData",
    "SoldOut",
    "TransactionQueue",
    "as_acl_user",
    "batch_outcomes",
    "in_thread_or_task",
    "run_commit_script",
    "sell",
    "wait_until_lock_free",
]

APIS = ("threads", "tasks")
LOCK_TYPES = ("Lock", "ReentrantLock")
NAME = "the lock"
NODE_TIMEOUT = 2.0 * SLACK
"""The node timeout in seconds, long enough for a slow machine."""


class Block:
    """``async with`` for a transaction of a thread or of a task."""

    def __init__(self, transaction: Any) -> None:
        self._transaction = transaction

    async def __aenter__(self) -> Any:
        enter = getattr(self._transaction, "__enter__", None)
        return await self._transaction.__aenter__() if enter is None else enter()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        leave = getattr(self._transaction, "__exit__", None)
        if leave is None:
            await self._transaction.__aexit__(kind, error, trace)
        else:
            leave(kind, error, trace)


class GuardedData:
    """A server with data, and the locks that guard it.

    Args:
        api: one of `APIS`.
        engine_kind: the kind of engine.
        server: the server.
        lock_type: the class of the locks; one of `LOCK_TYPES`.
        url: the URL that the library uses; default: that of the server.

    Attributes:
        limit: the node timeout in seconds.
    """

    def __init__(
        self, api: str, engine_kind: str, server: LocalNode, lock_type: str = "Lock", url: str | None = None
    ) -> None:
        self.api, self.engine_kind, self.server, self.lock_type = api, engine_kind, server, lock_type
        self.url = url or server.url
        self.limit = NODE_TIMEOUT

    def lock(self, name: str = NAME, timeout: float | None = 30, **options: Any) -> Any:
        """Make a lock; each call makes another object."""
        module: Any = redbolt if self.api == "threads" else redbolt.asyncio
        options = {"engine": self.engine_kind, "node_timeout": self.limit, **options}
        url = options.pop("url", self.url)
        return getattr(module, self.lock_type)(url, name, timeout, **options)

    def block(self, *keys: Any, lock: Any = None, **options: Any) -> Block:
        """A transaction, for ``async with``."""
        return Block((lock or self.lock()).transaction(*keys, **options))

    def ask(self, *argv: str | bytes | int) -> Any:
        """Run a command on the server from another client."""
        return raw(self.server, *argv)

    def is_free(self, name: str = NAME) -> bool:
        """Whether nobody holds the lock, according to the server."""
        return not self.ask("EXISTS", name)


def wait_until_lock_free(server: HasAddress, name: str = NAME) -> None:
    """Wait until nobody holds the lock."""
    eventually(lambda: not raw(server, "EXISTS", name), 2, "the lock is free")


def in_thread_or_task(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Decorator for an async test with a ``data`` argument. For the thread API it runs the test without an
    event loop, and for the asyncio API in a task.
    """

    @functools.wraps(test)
    def call(**arguments: Any) -> None:
        if arguments["data"].api == "threads":
            steps = test(**arguments)
            try:
                steps.send(None)
            except StopIteration:
                return
            raise AssertionError("a test for threads must not await anything else")

        async def main() -> None:
            try:
                await test(**arguments)
            finally:
                await redbolt.asyncio.close()

        run(main)

    return call


class TransactionQueue:
    """Transactions that wait behind a first one, in threads or in tasks of one event loop.

    Each block is a function that takes the transaction. Its attribute ``keys`` lists the keys to read.
    """

    def __init__(self, data: GuardedData) -> None:
        self.data = data
        self._loop_thread = LoopThread() if data.api == "tasks" else None
        self._threads = GuardedData("threads", data.engine_kind, data.server, data.lock_type, data.url)
        self._threads.limit = data.limit
        self._first = self._threads.lock()

    def first(self, *keys: str) -> Any:
        """A transaction in this thread."""
        return self._first.transaction(*keys)

    @property
    def waiting(self) -> int:
        """The number of waiters in the local queue."""
        return len(self._first._wait_queue.waiters)

    def add(self, block: Any, **options: Any) -> InBackground[None]:
        """Start a transaction. If the lock is held, wait until the transaction is queued."""

        def in_thread() -> None:
            with self._threads.lock().transaction(*block.keys, **options) as tx:
                block(tx)

        async def in_task() -> None:
            async with self.data.lock().transaction(*block.keys, **options) as tx:
                block(tx)

        return self._start(in_thread, in_task, not self.data.is_free())

    def update(self, function, *keys, waits=True, **options):
        """Start an update, and wait until it is queued. Its lock gets the options in ``function.lock``."""

        def call():
            return self.data.lock(**{"timeout": None} | getattr(function, "lock", {})).update(
                function, *keys, **options
            )

        return self._start(call, call, waits)

    def _start(self, in_thread, in_task, waits):
        before, loop_thread = self.waiting, self._loop_thread
        thread = InBackground(in_thread if loop_thread is None else lambda: loop_thread.do(in_task()))
        if waits:
            eventually(lambda: self.waiting > before, what="the caller has joined the local queue")
        return thread

    def close(self) -> None:
        """End the event loop."""
        if self._loop_thread is not None:
            self._loop_thread.close()


class SoldOut(Exception):
    pass


def sell(tx):
    left = int(tx["stock"] or 0)
    if left < 1:
        raise SoldOut
    tx["stock"] = left - 1
    return left - 1


def batch_outcomes(queue, *functions, keys=("stock",)):
    """Queue the functions as one batch of updates. Return each caller's result or exception class."""
    with queue.first():
        pending = [queue.update(function, *getattr(function, "keys", keys)) for function in functions]
        queue.data.ask("CONFIG", "RESETSTAT")
    found = []
    for update in pending:
        try:
            found.append(update.result(30))
        except Exception as error:
            found.append(type(error))
    wait_until_lock_free(queue.data.server)
    return found


@contextmanager
def as_acl_user(data, *rules):
    """Let the locks of ``data`` log in as a user with these ACL rules, whose name is "weak"."""
    data.ask("ACL", "SETUSER", "weak", "reset", "on", ">secret", *rules)
    data.url = data.url.replace("redis://", "redis://weak:secret@")
    try:
        yield
    finally:
        data.ask("ACL", "DELUSER", "weak")


def run_commit_script(server, changes, number=1, seen=None, edit=lambda text: text):
    """Run the commit script for the holder "token", and return its reply. ``edit`` may modify the Lua."""
    changes.preconditions = {(item, value, False): None for item, value in (seen or {}).items()}
    script = Script(changes, number, (b"receipt",), (b"token", b"", b"", b""), pack_arguments)
    _, keys, packed = script.arguments
    arguments = packed[4:].split(b"\r\n")[1::2]
    return raw(server, "EVAL", edit(script.command.variants[1][1]), keys, NAME, *arguments)
