"""A reply is lost at each step of each method. A caller that repeats the call gets its effect once."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any, Literal

import pytest

from redbolt import LockError, LockLost
from redbolt.local import LocalNodes
from tests.support.actors import Actors
from tests.support.clients import BRIEF, PATIENT, SLACK, eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground

NAME = "name"
How = Literal["silence", "reset"]


class Wire:
    """A lock on one server or five, each behind a proxy."""

    def __init__(self, nodes: LocalNodes, count: int, engine_kind: str, api: str) -> None:
        self._stack = ExitStack()
        self.nodes = list(nodes)[:count]
        self.proxies = [self._stack.enter_context(FaultProxy(node)) for node in self.nodes]
        self._actors = self._stack.enter_context(closing(Actors(api, engine_kind)))

    def lock(self, **options: Any) -> Any:
        options = {"node_timeout": BRIEF, "thread_local": False, "sleep": 0.02, **options}
        return self._actors.lock_on([proxy.url for proxy in self.proxies], NAME, 20, **options)

    def replies(self) -> int:
        """The number of replies from the node that has sent the most."""
        return max(proxy.replies for proxy in self.proxies)

    def lose(self, after: int, then: How) -> None:
        """On all nodes, drop the reply that follows ``after`` other replies."""
        for proxy in self.proxies:
            proxy.drop_reply(then=then, after=after)

    def heal(self) -> None:
        for proxy in self.proxies:
            proxy.heal()

    def tokens(self) -> set[bytes]:
        return {raw(node, "GET", NAME) for node in self.nodes} - {None}

    def close(self) -> None:
        self._stack.close()


@pytest.fixture(params=[1, 5], ids=["Lock", "RedLock"])
def wire(request: pytest.FixtureRequest, engine_kind: str, api: str, nodes: LocalNodes) -> Iterator[Wire]:
    made = Wire(nodes, request.param, engine_kind, api)
    try:
        with made.lock(node_timeout=PATIENT):
            pass
        yield made
    finally:
        made.close()


def steps(wire: Wire, verb: Callable[[], object]) -> Iterator[tuple[int, How]]:
    """The index of each reply that the call normally waits for, and how that reply is lost."""
    before = wire.replies()
    verb()
    eventually(lambda: wire.replies() > before)
    for after in range(wire.replies() - before):
        yield after, "reset"
    yield 0, "silence"


def until_it_works(verb: Callable[[], Any]) -> Any:
    """Repeat the call after an error, as a caller would."""
    end = time.monotonic() + 10 * SLACK
    while True:
        try:
            return verb()
        except LockLost:
            raise
        except LockError:
            assert time.monotonic() < end
            time.sleep(0.01)


@pytest.mark.slow
def test_acquire(wire: Wire) -> None:
    lock, other = wire.lock(), wire.lock(blocking=False)

    def once() -> None:
        lock.acquire()
        lock.release()

    for after, then in steps(wire, once):
        wire.lose(after, then)
        assert until_it_works(lambda: lock.acquire(blocking_timeout=1))
        wire.heal()
        eventually(lambda: wire.tokens() == {lock.lease.token})
        assert until_it_works(other.acquire) is False
        until_it_works(lock.release)
        eventually(lambda: wire.tokens() == set())


@pytest.mark.slow
def test_extend(wire: Wire) -> None:
    """A repeated extend adds the time only once, and no server has a longer TTL."""
    lock = wire.lock()
    lock.acquire()
    for after, then in steps(wire, lambda: lock.extend(0.001)):
        lock.extend(20, replace_ttl=True)
        wire.lose(after, then)
        assert until_it_works(lambda: lock.extend(10))
        wire.heal()
        assert 25 < lock.left() < 30
        assert all(raw(node, "PTTL", NAME) <= 30_000 for node in wire.nodes)
    until_it_works(lock.release)


def test_release(wire: Wire) -> None:
    """A repeated release does not release the lock of the next holder."""
    lock, other = wire.lock(), wire.lock()
    lock.acquire()
    for after, then in steps(wire, lock.release):
        assert until_it_works(lock.acquire)
        wire.lose(after, then)
        first = True
        try:
            lock.release()
        except LockError:
            first = False
        wire.heal()
        eventually(lambda: wire.tokens() == set())  # the release was executed in any case
        assert until_it_works(lambda: other.acquire(blocking_timeout=1))
        if not first:
            until_it_works(lock.release)
        assert other.held
        eventually(lambda: wire.tokens() == {other.lease.token})
        until_it_works(other.release)


def test_hand_off(wire: Wire) -> None:
    """The next waiter holds the lock, and no other client does."""

    def hand_on(lose: tuple[int, How] | None = None) -> None:
        lock, next_one = wire.lock(), wire.lock()
        assert until_it_works(lambda: lock.acquire(blocking_timeout=5 * SLACK))
        waiting = InBackground(lambda: next_one.acquire(blocking_timeout=10 * SLACK))
        eventually(lambda: lock._wait_queue.waiters)
        if lose is not None:
            wire.lose(*lose)
        until_it_works(lock.release)
        wire.heal()
        assert waiting.result(15)
        assert next_one.held
        eventually(lambda: wire.tokens() == {next_one.lease.token})
        until_it_works(next_one.release)
        eventually(lambda: wire.tokens() == set())

    hand_on()
    for after in range(3):
        hand_on((after, "reset"))
    hand_on((0, "silence"))
