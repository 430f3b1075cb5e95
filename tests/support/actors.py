"""Threads or tasks that a test tells, one call at a time, what to do with a lock.

A test either names its actors (`Actors.new`), or makes its locks from `Actors.classes`: then each of its
threads has an actor, and the test reads like one for threads.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNode

from .async_in_thread import LoopThread
from .clients import SLACK, eventually, raw
from .event_loops import assert_idle, new_loop
from .owners import Done, Owner, TaskOwner, ThreadOwner

__all__ = [
    "LIMIT",
    "WAYS",
    "Actor",
    "Actors",
    "actors_anywhere",
    "actors_on_valkey",
    "each_way",
    "each_way_and_loop",
]

WAYS = ("threads", "tasks")
LIMIT = 2.0 * SLACK
"""The time limit per node, in seconds, that `Actors.lock_on` sets by default."""

each_way = pytest.mark.parametrize("actors", WAYS, indirect=True)
"""Decorator: run a test with threads and with tasks. Without it, the fixture ``actors`` has threads."""
each_way_and_loop = pytest.mark.parametrize("actors", [*WAYS, "uvloop"], indirect=True)
"""The same, and also with tasks on uvloop."""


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
        return self.start(call).result(60 * SLACK)


class Actors:
    """Makes actors, and locks for them, on one server.

    Args:
        api: one of `WAYS`.
        engine_kind: the kind of engine.
        server: where the locks of `lock` and `latch` are.
        loop_kind: the event loop of the tasks of `do`.
    """

    def __init__(
        self, api: str, engine_kind: str, server: LocalNode | None = None, loop_kind: str = "asyncio"
    ) -> None:
        self.api, self.engine_kind, self.server = api, engine_kind, server
        self._owners = ExitStack()
        self._loop_kind, self._loop, self._starting = loop_kind, None, threading.Lock()
        self._of_thread = threading.local()

    @property
    def classes(self) -> Any:
        """The API classes. The objects of those for tasks make each call through `do`."""
        return redbolt if self.api == "threads" else _Classes(self)

    def do(self, call: Callable[[], Any]) -> Any:
        """Make a call by the actor of this thread: the thread itself, or a task that ends with it."""
        if self.api == "threads":
            return call()
        if not hasattr(self._of_thread, "actor"):
            with self._starting:
                self._loop = self._loop or self._start_loop()
                owner = self._owners.enter_context(TaskOwner(self._loop))
                actor = self._of_thread.actor = Actor(owner)
                self._owners.callback(weakref.finalize(actor, owner.end).detach)
        return self._of_thread.actor.do(call)

    def lock_on(
        self,
        urls: str | Sequence[str],
        name: str = "name",
        timeout: float | None = 30,
        lock_type: str | None = None,
        **options: Any,
    ) -> Any:
        """A lock from `classes`: by default a `Lock` for one URL, and a `RedLock` for several."""
        urls = [urls] if isinstance(urls, str) else urls
        lock_type = lock_type or ("Lock" if len(urls) == 1 else "RedLock")
        options = {"engine": self.engine_kind, "node_timeout": LIMIT, **options}
        where = urls if lock_type.endswith("RedLock") else urls[0]
        return getattr(self.classes, lock_type)(where, name, timeout, **options)

    def _start_loop(self) -> LoopThread:
        loop = new_loop(self._loop_kind)
        loop.set_debug(True)
        loop.slow_callback_duration = 3600.0  # the machine may be slow
        thread = LoopThread(loop)
        self._owners.callback(thread.close)
        self._owners.callback(lambda: thread.do(assert_idle()))
        self._owners.callback(lambda: thread.do(redbolt.asyncio.close()))
        return thread

    def lock(self, lock_type: str, timeout: float | None = 10, name: str = "name", **options: Any) -> Any:
        """A lock of one of the classes that `redbolt` and `redbolt.asyncio` have."""
        module: Any = redbolt if self.api == "threads" else redbolt.asyncio
        options.setdefault("node_timeout", 2)
        return getattr(module, lock_type)(
            self.server.url, name, timeout=timeout, engine=self.engine_kind, **options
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


@pytest.fixture(params=WAYS)
def actors_on_valkey(request: pytest.FixtureRequest, engine_kind: str, valkey: LocalNode) -> Iterator[Actors]:
    """Threads and tasks in turn, on an empty server, for each engine. A module may name it ``actors``."""
    with closing(Actors(request.param, engine_kind, valkey)) as made:
        yield made


@pytest.fixture(params=WAYS)
def actors_anywhere(request: pytest.FixtureRequest, engine_kind: str, node: LocalNode) -> Iterator[Actors]:
    """The same for each kind of server."""
    with closing(Actors(request.param, engine_kind, node)) as made:
        yield made


class _Classes:
    """The classes of `redbolt.asyncio`, whose objects are used through actors."""

    def __init__(self, actors: Actors) -> None:
        self._actors = actors

    def __getattr__(self, name: str) -> Callable[..., _Acted]:
        make = getattr(redbolt.asyncio, name)
        return lambda *arguments, **options: _Acted(self._actors, make(*arguments, **options))


class _Acted:
    """An object for tasks. The actor of the calling thread reads its attributes and awaits its methods."""

    def __init__(self, actors: Actors, target: Any) -> None:
        self._actors, self._target = actors, target
        self._blocks: dict[int, list[Any]] = {}  # those that are open, for each thread

    def __getattr__(self, name: str) -> Any:
        found = self._actors.do(partial(getattr, self._target, name))
        if callable(found):
            return lambda *arguments, **options: self._actors.do(partial(found, *arguments, **options))
        return _Acted(self._actors, found) if isinstance(found, redbolt.asyncio.Lost) else found

    def __repr__(self) -> str:
        return repr(self._target)

    def __enter__(self) -> Any:
        block = _statement(self._target)
        entered = self._actors.do(block.__aenter__)
        self._blocks.setdefault(threading.get_ident(), []).append(block)
        return self if entered is self._target else entered

    def __exit__(self, *error: Any) -> Any:
        block = self._blocks[threading.get_ident()].pop()
        return self._actors.do(partial(block.__aexit__, *error))


@asynccontextmanager
async def _statement(lock: Any) -> Any:
    """A real ``async with`` statement, with a frame of its own, as users write it."""
    async with lock as entered:
        yield entered
