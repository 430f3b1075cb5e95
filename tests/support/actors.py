"""Threads or tasks that a test tells, one call at a time, what to do with a lock."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Any

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNode

from .clients import SLACK, eventually, raw
from .owners import Done, Owner, TaskOwner, ThreadOwner

__all__ = ["WAYS", "Actor", "Actors"]

WAYS = ("threads", "tasks")


class Actor:
    """One thread or task."""

    def __init__(self, owner: Owner) -> None:
        self._owner = owner

    def start(self, call: Callable[[], Any]) -> Future[Any]:
        """Begin a call; returns a future with its result."""
        outcome: Future[Any] = Future()

        def end(done: Future[Done]) -> None:
            error = done.exception()
            if error is None:
                outcome.set_result(done.result().result)
            else:
                outcome.set_exception(error)

        self._owner.start(call).add_done_callback(end)
        return outcome

    def do(self, call: Callable[[], Any]) -> Any:
        """The result of a call."""
        return self.start(call).result(20 * SLACK)


class Actors:
    """Makes actors, and locks for them, on one server.

    Args:
        api: one of `WAYS`.
        engine_kind: the kind of engine.
        server: where the locks are.
    """

    def __init__(self, api: str, engine_kind: str, server: LocalNode) -> None:
        self.api, self.engine_kind, self.server = api, engine_kind, server
        self._owners = ExitStack()

    def lock(self, lock_type: str, timeout: float | None = 10, name: str = "name", **options: Any) -> Any:
        """A lock of one of the classes that `redbolt` and `redbolt.asyncio` have."""
        module: Any = redbolt if self.api == "threads" else redbolt.asyncio
        return getattr(module, lock_type)(
            self.server.url, name, timeout=timeout, engine=self.engine_kind, node_timeout=2, **options
        )

    def latch(self, lock_type: str = "CountDownLatch") -> Any:
        """A latch, or a plain semaphore: these have no lease."""
        module: Any = redbolt if self.api == "threads" else redbolt.asyncio
        return getattr(module, lock_type)(self.server.url, "name", engine=self.engine_kind, node_timeout=2)

    def ask(self, *argv: str | bytes | int) -> Any:
        """The server's reply to a command."""
        return raw(self.server, *argv)

    def new(self) -> Actor:
        """A new thread or task."""
        return Actor(self._owners.enter_context(ThreadOwner() if self.api == "threads" else TaskOwner()))

    def free(self) -> None:
        """Wait until the server has no key any more."""
        eventually(lambda: not self.ask("KEYS", "*"), what="no key is left")

    def close(self) -> None:
        """End all threads and tasks."""
        self._owners.close()
