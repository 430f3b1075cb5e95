"""Actors: threads or tasks that run the lock calls of a test, one call at a time.

A test either creates actors explicitly (`Actors.new`), or creates its locks from `Actors.classes`. In the
second case each test thread gets an implicit actor, so the test reads like synchronous code.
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
from .owners import CallResult, Owner, TaskOwner, ThreadOwner

__all__ = [
    "APIS",
    "NODE_TIMEOUT",
    "Actor",
    "Actors",
    "actors_on_each_server",
    "actors_on_valkey",
    "each_api",
    "each_api_and_loop",
]

APIS = ("threads", "tasks")
NODE_TIMEOUT = 2.0 * SLACK
"""The default node timeout of `Actors.lock_on`, in seconds."""

each_api = pytest.mark.parametrize("actors", APIS, indirect=True)
"""Decorator: run a test with threads and with tasks. Without it, the fixture ``actors`` has threads."""
each_api_and_loop = pytest.mark.parametrize("actors", [*APIS, "uvloop"], indirect=True)
"""Decorator: run a test with threads, with tasks on asyncio, and with tasks on uvloop."""


class Actor:
    """One thread or task."""

    def __init__(self, owner: Owner) -> None:
        self._owner = owner

    def start(self, call: Callable[[], Any]) -> Future[Any]:
        """Begin a call; returns a future with its result."""
        outcome: Future[Any] = Future()

        def set_outcome(done: Future[CallResult]) -> None:
            error = done.exception()
            if error is None:
                outcome.set_result(done.result().result)
            else:
                outcome.set_exception(error)

        self._owner.start(call).add_done_callback(set_outcome)
        return outcome

    def do(self, call: Callable[[], Any]) -> Any:
        """Run a call in this actor, and return its result."""
        return self.start(call).result(60 * SLACK)


class Actors:
    """Makes actors, and locks for them, on one server.

    Args:
        api: one of `APIS`.
        engine_kind: the kind of engine.
        server: where the locks of `lock` and `latch` are.
        loop_kind: the event loop of the tasks of `do`.
    """

    def __init__(
        self, api: str, engine_kind: str, server: LocalNode | None = None, loop_kind: str = "asyncio"
    ) -> None:
        self.api, self.engine_kind, self.server = api, engine_kind, server
        self._owners = ExitStack()
        self._loop_kind, self._loop, self._start_lock = loop_kind, None, threading.Lock()
        self._thread_local = threading.local()

    @property
    def classes(self) -> Any:
        """The lock classes of the selected API. Instances of the asyncio classes run each call
        through `do`.
        """
        return redbolt if self.api == "threads" else _AsyncioClasses(self)

    def do(self, call: Callable[[], Any]) -> Any:
        """Run a call in this thread's actor: the thread itself, or a task that ends with the thread."""
        if self.api == "threads":
            return call()
        if not hasattr(self._thread_local, "actor"):
            with self._start_lock:
                self._loop = self._loop or self._start_loop()
                owner = self._owners.enter_context(TaskOwner(self._loop))
                actor = self._thread_local.actor = Actor(owner)
                self._owners.callback(weakref.finalize(actor, owner.end).detach)
        return self._thread_local.actor.do(call)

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
        options = {"engine": self.engine_kind, "node_timeout": NODE_TIMEOUT, **options}
        servers = urls if lock_type.endswith("RedLock") else urls[0]
        return getattr(self.classes, lock_type)(servers, name, timeout, **options)

    def _start_loop(self) -> LoopThread:
        loop = new_loop(self._loop_kind)
        loop.set_debug(True)
        loop.slow_callback_duration = 3600.0  # no slow-callback warnings on a slow machine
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
        """Create a `CountDownLatch` or a `PlainSemaphore`. Unlike locks, they take no timeout argument."""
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


@pytest.fixture(params=APIS)
def actors_on_valkey(request: pytest.FixtureRequest, engine_kind: str, valkey: LocalNode) -> Iterator[Actors]:
    """Actors for each API and each engine, on an empty server. A module may import it as ``actors``."""
    with closing(Actors(request.param, engine_kind, valkey)) as actors:
        yield actors


@pytest.fixture(params=APIS)
def actors_on_each_server(
    request: pytest.FixtureRequest, engine_kind: str, node: LocalNode
) -> Iterator[Actors]:
    """Like `actors_on_valkey`, but on each kind of server."""
    with closing(Actors(request.param, engine_kind, node)) as actors:
        yield actors


class _AsyncioClasses:
    """The classes of `redbolt.asyncio`, whose objects are used through actors."""

    def __init__(self, actors: Actors) -> None:
        self._actors = actors

    def __getattr__(self, name: str) -> Callable[..., _ActorProxy]:
        make = getattr(redbolt.asyncio, name)
        return lambda *arguments, **options: _ActorProxy(self._actors, make(*arguments, **options))


class _ActorProxy:
    """Wraps an asyncio object. The calling thread's actor reads its attributes and awaits its methods."""

    def __init__(self, actors: Actors, target: Any) -> None:
        self._actors, self._target = actors, target
        self._blocks: dict[int, list[Any]] = {}  # the open blocks, by thread ID

    def __getattr__(self, name: str) -> Any:
        attribute = self._actors.do(partial(getattr, self._target, name))
        if callable(attribute):
            return lambda *arguments, **options: self._actors.do(partial(attribute, *arguments, **options))
        return (
            _ActorProxy(self._actors, attribute) if isinstance(attribute, redbolt.asyncio.Lost) else attribute
        )

    def __repr__(self) -> str:
        return repr(self._target)

    def __enter__(self) -> Any:
        block = _async_with(self._target)
        entered = self._actors.do(block.__aenter__)
        self._blocks.setdefault(threading.get_ident(), []).append(block)
        return self if entered is self._target else entered

    def __exit__(self, *error: Any) -> Any:
        block = self._blocks[threading.get_ident()].pop()
        return self._actors.do(partial(block.__aexit__, *error))


@asynccontextmanager
async def _async_with(lock: Any) -> Any:
    """A real ``async with`` statement, with a frame of its own, as users write it."""
    async with lock as entered:
        yield entered
