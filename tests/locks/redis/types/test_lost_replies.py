"""A reply is lost at each step of each method. A retried call takes effect only once."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any, Literal

import pytest

from redbolt import LockError, LockLost
from redbolt.local import LocalNodes
from tests.support.actors import Actors
from tests.support.clients import LONG_NODE_TIMEOUT, SHORT_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground

NAME = "name"
LossMode = Literal["silence", "reset"]


class ProxiedServers:
    """A lock on one server or five, each behind a proxy."""

    def __init__(self, nodes: LocalNodes, count: int, engine_kind: str, api: str) -> None:
        self._stack = ExitStack()
        self.nodes = list(nodes)[:count]
        self.proxies = [self._stack.enter_context(FaultProxy(node)) for node in self.nodes]
        self._actors = self._stack.enter_context(closing(Actors(api, engine_kind)))

    def lock(self, **options: Any) -> Any:
        options = {"node_timeout": SHORT_NODE_TIMEOUT, "thread_local": False, "sleep": 0.02, **options}
        return self._actors.lock_on([proxy.url for proxy in self.proxies], NAME, 20, **options)

    def replies(self) -> int:
        """The number of replies from the node that has sent the most."""
        return max(proxy.replies for proxy in self.proxies)

    def drop_reply(self, after: int, then: LossMode) -> None:
        """On all nodes, drop the reply that follows ``after`` other replies."""
        for proxy in self.proxies:
            proxy.drop_reply(then=then, after=after)

    def restore_network(self) -> None:
        for proxy in self.proxies:
            proxy.clear_faults()

    def tokens(self) -> set[bytes]:
        return {raw(node, "GET", NAME) for node in self.nodes} - {None}

    def close(self) -> None:
        self._stack.close()


@pytest.fixture(params=[1, 5], ids=["Lock", "RedLock"])
def servers(
    request: pytest.FixtureRequest, engine_kind: str, api: str, nodes: LocalNodes
) -> Iterator[ProxiedServers]:
    servers = ProxiedServers(nodes, request.param, engine_kind, api)
    try:
        with servers.lock(node_timeout=LONG_NODE_TIMEOUT):
            pass
        yield servers
    finally:
        servers.close()


def reply_losses(servers: ProxiedServers, operation: Callable[[], object]) -> Iterator[tuple[int, LossMode]]:
    """Run the operation once to count its replies, then yield each (reply index, loss mode) to test."""
    before = servers.replies()
    operation()
    eventually(lambda: servers.replies() > before)
    for after in range(servers.replies() - before):
        yield after, "reset"
    yield 0, "silence"


def retry_on_error(operation: Callable[[], Any]) -> Any:
    """Retry the call after an error, as a caller would."""
    end = time.monotonic() + 10 * SLACK
    while True:
        try:
            return operation()
        except LockLost:
            raise
        except LockError:
            assert time.monotonic() < end
            time.sleep(0.01)


@pytest.mark.slow
def test_acquire_retried_after_a_lost_reply_leaves_only_the_new_token(servers: ProxiedServers) -> None:
    lock, other = servers.lock(), servers.lock(blocking=False)

    def acquire_and_release() -> None:
        lock.acquire()
        lock.release()

    for after, then in reply_losses(servers, acquire_and_release):
        servers.drop_reply(after, then)
        assert retry_on_error(lambda: lock.acquire(blocking_timeout=1))
        servers.restore_network()
        eventually(lambda: servers.tokens() == {lock.lease.token})
        assert retry_on_error(other.acquire) is False
        retry_on_error(lock.release)
        eventually(lambda: servers.tokens() == set())


@pytest.mark.slow
def test_extend_retried_after_a_lost_reply_adds_the_time_once(servers: ProxiedServers) -> None:
    """Neither the lease nor the TTL on any server includes the extension twice."""
    lock = servers.lock()
    lock.acquire()
    for after, then in reply_losses(servers, lambda: lock.extend(0.001)):
        lock.extend(20, replace_ttl=True)
        servers.drop_reply(after, then)
        assert retry_on_error(lambda: lock.extend(10))
        servers.restore_network()
        assert 25 < lock.left() < 30
        assert all(raw(node, "PTTL", NAME) <= 30_000 for node in servers.nodes)
    retry_on_error(lock.release)


def test_release_retried_after_a_lost_reply_keeps_the_next_holders_lock(servers: ProxiedServers) -> None:
    """Another client acquires the lock between the first release and its retry."""
    lock, other = servers.lock(), servers.lock()
    lock.acquire()
    for after, then in reply_losses(servers, lock.release):
        assert retry_on_error(lock.acquire)
        servers.drop_reply(after, then)
        first = True
        try:
            lock.release()
        except LockError:
            first = False
        servers.restore_network()
        eventually(lambda: servers.tokens() == set())  # the release ran even if its reply was lost
        assert retry_on_error(lambda: other.acquire(blocking_timeout=1))
        if not first:
            retry_on_error(lock.release)
        assert other.held
        eventually(lambda: servers.tokens() == {other.lease.token})
        retry_on_error(other.release)


def test_hand_off_with_a_lost_reply_leaves_exactly_one_holder(servers: ProxiedServers) -> None:
    """The next waiter holds the lock, and no other client does."""

    def run_hand_off(lost_reply: tuple[int, LossMode] | None = None) -> None:
        lock, next_waiter = servers.lock(), servers.lock()
        assert retry_on_error(lambda: lock.acquire(blocking_timeout=5 * SLACK))
        waiting = InBackground(lambda: next_waiter.acquire(blocking_timeout=10 * SLACK))
        eventually(lambda: lock._wait_queue.waiters)
        if lost_reply is not None:
            servers.drop_reply(*lost_reply)
        retry_on_error(lock.release)
        servers.restore_network()
        assert waiting.result(15)
        assert next_waiter.held
        eventually(lambda: servers.tokens() == {next_waiter.lease.token})
        retry_on_error(next_waiter.release)
        eventually(lambda: servers.tokens() == set())

    run_hand_off()
    for after in range(3):
        run_hand_off((after, "reset"))
    run_hand_off((0, "silence"))
