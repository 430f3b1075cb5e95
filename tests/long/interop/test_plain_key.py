"""All libraries use the same plain key: redbolt's locks and those of other libraries exclude each other.

Every scenario runs in both directions, and with each engine of redbolt. Other libraries are used only through
their public API.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Protocol

import pytest
import redis
from redis.exceptions import LockNotOwnedError
from redlock import Redlock

from redbolt import Lock, LockLost, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.long.interop.nodejs import NodeRedlock, RedlockLock
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw

RETRY_DELAY = 0.01  # seconds between two attempts of a waiter
NAMES = ["name", "Schlüssel ключ 鍵 🔒", "two words {tag}:\r\n\x00"]


class LockAdapter(Protocol):
    """A common interface to a lock library. Holds at most one lock."""

    def acquire(self, name: str, ttl_ms: int, wait: float = 0) -> bytes | None:
        """Acquire the lock. Returns its token, or None if it was still held after ``wait`` seconds; 0 tries
        once.
        """

    def release(self) -> bool | None:
        """Release the last lock. Returns whether it was still held (None: the library does not report it)."""

    def extend(self, ttl_ms: int) -> bool | None:
        """Set a new lease length. Returns whether the lock was still held (None: not supported)."""

    def close(self) -> None:
        """Close the library's connections."""


class RedboltAdapter:
    """redbolt: `Lock` on one server, `RedLock` on several."""

    def __init__(self, servers: list[LocalNode], engine_kind: str) -> None:
        self._urls = [server.url for server in servers]
        self._engine_kind = engine_kind

    def acquire(self, name: str, ttl_ms: int, wait: float = 0) -> bytes | None:
        clients: Any = self._urls if len(self._urls) > 1 else self._urls[0]
        lock = (RedLock if len(self._urls) > 1 else Lock)(
            clients,
            name,
            ttl_ms / 1000,
            RETRY_DELAY,
            thread_local=False,
            node_timeout=LONG_NODE_TIMEOUT,
            engine=self._engine_kind,
        )
        if not lock.acquire(blocking=wait > 0, blocking_timeout=wait or None):
            return None
        self._lock = lock
        assert lock.lease is not None
        return lock.lease.token

    def release(self) -> bool:
        try:
            self._lock.release()
        except LockLost:
            return False
        return True

    def extend(self, ttl_ms: int) -> bool:
        try:
            return self._lock.extend(ttl_ms / 1000, replace_ttl=True)
        except LockLost:
            return False

    def close(self) -> None:
        pass


class RedisPyAdapter:
    """A `LockAdapter` for redis-py's Lock."""

    def __init__(self, server: LocalNode) -> None:
        self._client = redis.Redis.from_url(server.url, socket_timeout=5 * SLACK)

    def acquire(self, name: str, ttl_ms: int, wait: float = 0) -> bytes | None:
        lock = self._client.lock(name, ttl_ms / 1000, RETRY_DELAY, thread_local=False)
        if not lock.acquire(blocking=wait > 0, blocking_timeout=wait or None):
            return None
        self._lock = lock
        return lock.local.token

    def release(self) -> bool:
        return self._succeeds(self._lock.release)

    def extend(self, ttl_ms: int) -> bool:
        return self._succeeds(lambda: self._lock.extend(ttl_ms / 1000, replace_ttl=True))

    @staticmethod
    def _succeeds(call: Callable[[], object]) -> bool:
        try:
            call()
        except LockNotOwnedError:
            return False
        return True

    def close(self) -> None:
        self._client.close()


class RedlockPyAdapter:
    """A `LockAdapter` for redlock-py's Redlock."""

    def __init__(self, servers: list[LocalNode]) -> None:
        timeout = 5 * SLACK
        self._clients = [redis.Redis.from_url(server.url, socket_timeout=timeout) for server in servers]

    def acquire(self, name: str, ttl_ms: int, wait: float = 0) -> bytes | None:
        manager = Redlock(
            self._clients, retry_count=1 + math.ceil(wait / RETRY_DELAY), retry_delay=RETRY_DELAY
        )
        lock = manager.lock(name, ttl_ms)
        if not lock:
            return None
        self._manager, self._lock = manager, lock
        return bytes(lock.key)

    def release(self) -> None:
        self._manager.unlock(self._lock)

    def extend(self, ttl_ms: int) -> None:
        pass

    def close(self) -> None:
        for client in self._clients:
            client.close()


class NodeRedlockAdapter:
    """A `LockAdapter` for npm redlock."""

    _lock: RedlockLock

    def __init__(self, redlock: NodeRedlock) -> None:
        self._redlock = redlock

    def acquire(self, name: str, ttl_ms: int, wait: float = 0) -> bytes | None:
        # After a failed attempt, npm redlock keeps the nodes that it won, which can block its next attempts.
        # So the retry delay is long.
        settings = {"retryCount": math.ceil(wait / 0.1), "retryDelay": 100, "retryJitter": 20}
        lock = self._redlock.acquire(name, ttl_ms=ttl_ms, timeout=5 + wait, **settings)
        if lock is None:
            return None
        self._lock = lock
        return lock.token

    def release(self) -> bool:
        return self._lock.release()

    def extend(self, ttl_ms: int) -> bool:
        return self._lock.extend(ttl_ms)

    def close(self) -> None:
        pass  # the node_redlock fixture closes the connections


@dataclass(frozen=True)
class KeyState:
    """A key on one server: its value and expiry time (ms since 1970; negative: none)."""

    value: bytes | None
    expires_at: int


class LibraryPair:
    """Two lock libraries, and the servers that they share."""

    def __init__(self, servers: list[LocalNode], first: LockAdapter, second: LockAdapter) -> None:
        self.servers, self.first, self.second = servers, first, second

    def keys(self, name: str) -> list[KeyState]:
        """Read the key on each server without changing it."""
        return [
            KeyState(raw(server, "GET", name), raw(server, "PEXPIRETIME", name)) for server in self.servers
        ]

    def wait_for_token(self, name: str, token: bytes | None) -> list[KeyState]:
        """Wait until every server has that token, then return the keys. A call returns after a quorum has
        replied, so other servers may be late.
        """

        def check_keys() -> list[KeyState]:
            keys = self.keys(name)
            assert [key.value for key in keys] == [token] * len(keys)
            return keys

        return eventually(check_keys, what="all servers have the token")

    def has_quorum(self, name: str, token: bytes) -> bool:
        """Whether a quorum has that token. The other servers may still have the previous one."""
        return sum(key.value == token for key in self.keys(name)) > len(self.servers) // 2

    def is_gone(self, name: str) -> bool:
        """Wait until the key is on no server."""
        self.wait_for_token(name, None)
        return True

    def expire_soon(self, name: str) -> None:
        """Make the lease expire in a moment, on all servers at once and earlier than the holder expects."""
        expires_at = int(time.time() * 1000 + 30 * SLACK)
        for server in self.servers:
            assert raw(server, "PEXPIREAT", name, expires_at) == 1


def attempt_count(server: LocalNode) -> int:
    """The number of commands that may acquire a lock and that the server has run since CONFIG RESETSTAT."""
    stats = raw(server, "INFO", "commandstats")
    return sum(stats.get(f"cmdstat_{name}", {"calls": 0})["calls"] for name in ("set", "eval", "evalsha"))


class Scenarios:
    """The tests for each pair of libraries. A subclass sets the other library and the number of servers."""

    @pytest.fixture
    def servers(self, nodes: LocalNodes) -> list[LocalNode]:
        raise NotImplementedError

    @pytest.fixture
    def other(self) -> Iterator[LockAdapter]:
        raise NotImplementedError

    @pytest.fixture(params=["ours first", "theirs first"])
    def pair(
        self, request: pytest.FixtureRequest, engine_kind: str, servers: list[LocalNode], other: LockAdapter
    ) -> Iterator[LibraryPair]:
        ours = RedboltAdapter(servers, engine_kind)
        adapters: tuple[LockAdapter, LockAdapter] = (
            (ours, other) if request.param == "ours first" else (other, ours)
        )
        yield LibraryPair(servers, *adapters)
        other.close()

    def test_holder_excludes_the_other_library(self, pair: LibraryPair) -> None:
        token = pair.first.acquire("name", 10_000)
        assert token
        before = pair.wait_for_token("name", token)
        for _ in range(3):  # Repeat, so that a delayed delete by an earlier refused attempt would be noticed.
            assert pair.second.acquire("name", 60_000) is None
            assert pair.keys("name") == before
        assert pair.first.release() is not False
        token = pair.second.acquire("name", 10_000)
        assert token
        assert pair.has_quorum("name", token)
        assert pair.first.acquire("name", 10_000) is None
        assert pair.has_quorum("name", token)
        assert pair.second.release() is not False
        assert pair.is_gone("name")

    def test_a_late_release_or_extension_leaves_the_next_holder_alone(self, pair: LibraryPair) -> None:
        stale_token = pair.first.acquire("name", 60_000)
        assert stale_token
        pair.wait_for_token("name", stale_token)
        pair.expire_soon("name")
        assert pair.is_gone("name")
        token = pair.second.acquire("name", 10_000)
        assert token
        assert token != stale_token
        before = pair.wait_for_token("name", token)
        assert not pair.first.extend(60_000)
        assert pair.keys("name") == before
        assert not pair.first.release()
        assert pair.keys("name") == before
        # This round trip ensures that the servers have executed the stale holder's earlier commands.
        assert pair.first.acquire("name", 60_000) is None
        assert pair.keys("name") == before
        assert pair.second.release() is not False
        assert pair.is_gone("name")

    @pytest.mark.parametrize("how", ["released", "extended and released", "ran out"])
    def test_waiter_acquires_after_the_other_library_releases_or_expires(
        self, pair: LibraryPair, how: str
    ) -> None:
        token = pair.first.acquire("name", 60_000)
        assert token
        pair.wait_for_token("name", token)
        last = pair.servers[-1]
        raw(last, "CONFIG", "RESETSTAT")
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(pair.second.acquire, "name", 10_000, 5 * SLACK)
            polls = not isinstance(pair.second, RedboltAdapter)  # redbolt waits for notifications instead
            eventually(lambda: attempt_count(last) >= 1 + polls, what="the waiter's attempt was refused")
            if how == "ran out":
                pair.expire_soon("name")
            if how == "extended and released" and pair.first.extend(20_000) is not None:
                soon = time.time() * 1000 + 20_000
                keys = pair.wait_for_token("name", token)
                assert sum(key.expires_at <= soon for key in keys) > len(keys) // 2
            if how != "ran out":
                assert not waiting.done()
                assert pair.first.release() is not False
            theirs = waiting.result(10 * SLACK)
        assert theirs
        assert theirs != token
        if how == "ran out":
            pair.first.release()
        assert pair.has_quorum("name", theirs)
        assert pair.second.release() is not False
        assert pair.is_gone("name")

    @pytest.mark.parametrize("name", NAMES)
    def test_lock_is_stored_as_a_string_key_that_holds_the_token(self, pair: LibraryPair, name: str) -> None:
        for holder, other in ((pair.first, pair.second), (pair.second, pair.first)):
            token = holder.acquire(name, 10_000)
            assert token
            pair.wait_for_token(name, token)
            for server in pair.servers:
                assert raw(server, "KEYS", "*") == [name.encode()]
                assert raw(server, "TYPE", name) == b"string"
            assert other.acquire(name, 10_000) is None
            assert holder.release() is not False
            assert pair.is_gone(name)

    def test_key_expires_after_exactly_the_requested_ttl(self, pair: LibraryPair) -> None:
        for ttl_ms in (12_345, 2_999, 1_000_001):
            earliest = int(time.time() * 1000) + ttl_ms
            token = pair.first.acquire("name", ttl_ms)
            assert token
            keys = pair.wait_for_token("name", token)
            latest = math.ceil(time.time() * 1000) + ttl_ms
            for key in keys:
                assert earliest <= key.expires_at <= latest
            assert latest - earliest < 1000 * SLACK
            assert pair.first.release() is not False
            assert pair.is_gone("name")


class TestRedisPy(Scenarios):
    """redis-py's Lock, on one server."""

    @pytest.fixture
    def servers(self, nodes: LocalNodes) -> list[LocalNode]:
        return [nodes[0]]

    @pytest.fixture
    def other(self, servers: list[LocalNode]) -> LockAdapter:
        return RedisPyAdapter(servers[0])


class TestRedlockPy(Scenarios):
    """redlock-py, on one server and on several."""

    @pytest.fixture(params=[1, 3, 5])
    def servers(self, request: pytest.FixtureRequest, nodes: LocalNodes) -> list[LocalNode]:
        return list(nodes)[: request.param]

    @pytest.fixture
    def other(self, servers: list[LocalNode]) -> LockAdapter:
        return RedlockPyAdapter(servers)


class TestNodeRedlock(Scenarios):
    """npm redlock, on one server and on several."""

    @pytest.fixture(params=[1, 3, 5])
    def servers(self, request: pytest.FixtureRequest, nodes: LocalNodes) -> list[LocalNode]:
        return list(nodes)[: request.param]

    @pytest.fixture
    def other(self, servers: list[LocalNode], node_redlock: Callable[..., NodeRedlock]) -> LockAdapter:
        return NodeRedlockAdapter(node_redlock(*servers))


@pytest.mark.parametrize("count", [1, 3])
def test_concurrent_libraries_never_hold_the_lock_together(
    nodes: LocalNodes, node_redlock: Callable[..., NodeRedlock], count: int
) -> None:
    servers = list(nodes)[:count]
    adapters: list[LockAdapter] = [
        RedboltAdapter(servers, "native"),
        RedboltAdapter(servers, "pure"),
        RedlockPyAdapter(servers),
    ]
    adapters += [NodeRedlockAdapter(node_redlock(*servers)), NodeRedlockAdapter(node_redlock(*servers))]
    adapters += [RedisPyAdapter(servers[0])] if count == 1 else []
    holders: list[LockAdapter] = []  # changed only by the holder
    snapshots: list[list[LockAdapter]] = []

    def acquire_repeatedly(adapter: LockAdapter) -> None:
        for _ in range(10):
            # One attempt at a time: an npm redlock that waits keeps the minority of nodes that it won.
            eventually(lambda: adapter.acquire("name", 30_000), 20, f"{adapter} gets the lock")
            holders.append(adapter)
            raw(nodes[4], "PING")  # blocking I/O gives a second holder the chance to overlap
            snapshots.append(list(holders))
            holders.remove(adapter)
            assert adapter.release() is not False

    try:
        with ThreadPoolExecutor(len(adapters)) as pool:
            for future in [pool.submit(acquire_repeatedly, adapter) for adapter in adapters]:
                future.result()
    finally:
        for adapter in adapters:
            adapter.close()
    assert len(snapshots) == 10 * len(adapters)
    assert [snapshot for snapshot in snapshots if len(snapshot) > 1] == []
