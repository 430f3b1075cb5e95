"""The token proves ownership, whichever library created it. `Locker` and `RedLock` release and extend the
locks of other libraries by key and token; other libraries do the same with the locks of redbolt.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import pytest
import redis
import redlock
from redis.exceptions import LockNotOwnedError

from redbolt import Lock, Locker, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.long.interop.nodejs import NodeRedlock
from tests.support.clients import SLACK, eventually, raw

NODE_TIMEOUT = 1.0 * SLACK
NAMES = ["name", "Schlüssel 鍵 🔒", "two words {tag}:\r\n\x00"]


class TokenApi(Protocol):
    """The two APIs of redbolt that use locks by key and token."""

    def acquire(self, name: str, ttl_ms: int) -> str | None: ...

    def release(self, name: str, token: str | bytes) -> bool: ...

    def extend(self, name: str, token: str | bytes, ttl_ms: int) -> bool: ...


class LockerAdapter:
    """The token API of `Locker`."""

    def __init__(self, servers: Sequence[LocalNode], engine_kind: str) -> None:
        urls = [server.url for server in servers]
        self._locker = Locker(urls, node_timeout=NODE_TIMEOUT, engine=engine_kind)

    def acquire(self, name: str, ttl_ms: int) -> str | None:
        return self._locker.acquire(name, ttl_ms / 1000, retry_delay=0.01)

    def release(self, name: str, token: str | bytes) -> bool:
        return self._locker.release(name, token)

    def extend(self, name: str, token: str | bytes, ttl_ms: int) -> bool:
        return self._locker.extend(name, token, ttl_ms / 1000)


class ManagerAdapter:
    """`RedLock` with the lock manager methods."""

    def __init__(self, servers: Sequence[LocalNode], engine_kind: str) -> None:
        urls = [server.url for server in servers]
        self._manager = RedLock(urls, retry_delay=0.01, node_timeout=NODE_TIMEOUT, engine=engine_kind)

    def acquire(self, name: str, ttl_ms: int) -> str | None:
        return self._manager.lock(name, ttl_ms)["token"]

    def release(self, name: str, token: str | bytes) -> bool:
        return self._manager.unlock(name, token)

    def extend(self, name: str, token: str | bytes, ttl_ms: int) -> bool:
        return self._manager.extend(name, token, ttl_ms)


@pytest.fixture(params=[LockerAdapter, ManagerAdapter])
def token_api(request: pytest.FixtureRequest, engine_kind: str, servers: list[LocalNode]) -> TokenApi:
    """An adapter for `Locker`, or for `RedLock` as a lock manager, on the test's servers."""
    created: TokenApi = request.param(servers, engine_kind)
    return created


@pytest.fixture(params=[1, 3, 5])
def servers(request: pytest.FixtureRequest, nodes: LocalNodes) -> list[LocalNode]:
    """One, three or five servers, of each server type."""
    count: int = request.param
    return list(nodes)[:count]


@pytest.fixture
def clients(servers: list[LocalNode]) -> Iterator[list[redis.Redis]]:
    """The redis-py clients of the servers."""
    created = [redis.Redis.from_url(server.url, socket_timeout=5 * SLACK) for server in servers]
    yield created
    for client in created:
        client.close()


def wait_for_value(servers: Sequence[LocalNode], value: bytes | None, name: str = "name") -> None:
    """Wait until each server has this value. A call returns after a quorum has replied, so other servers may
    be late.
    """
    eventually(
        lambda: [raw(server, "GET", name) for server in servers] == [value] * len(servers),
        2,
        f"all have {value!r}",
    )


def wait_for_ttl(servers: Sequence[LocalNode], ttl_ms: int, name: str = "name") -> None:
    """Wait until the key has this TTL on each server."""

    def check() -> bool:
        ttls = [raw(server, "PTTL", name) for server in servers]
        assert all(ttl_ms * 0.6 < ttl <= ttl_ms for ttl in ttls), f"{ttls} ms"
        return True

    eventually(check, 3, f"the key's TTL is {ttl_ms} ms")


def check_extend_and_release(
    token_api: TokenApi, servers: Sequence[LocalNode], name: str, token: bytes
) -> None:
    """Extend and release the lock of another library by its token, as text and as bytes. A wrong token
    changes nothing.
    """
    wait_for_value(servers, token, name)
    assert token_api.acquire(name, 10_000) is None
    for wrong in (token + b"x", token[:-1], b"wrong"):
        assert token_api.extend(name, wrong, 99_000) is False
        assert token_api.release(name, wrong) is False
    wait_for_value(servers, token, name)
    wait_for_ttl(servers, 10_000, name)
    assert token_api.extend(name, token.decode(), 60_000) is True
    wait_for_ttl(servers, 60_000, name)
    assert token_api.extend(name, token, 30_000) is True
    wait_for_ttl(servers, 30_000, name)
    assert token_api.release(name, token.decode()) is True
    wait_for_value(servers, None, name)
    assert token_api.release(name, token) is False
    assert token_api.extend(name, token, 30_000) is False
    wait_for_value(servers, None, name)


# ---- redis-py ----


@pytest.mark.parametrize("servers", [1], indirect=True)
@pytest.mark.parametrize("name", NAMES)
def test_redis_py_lock_can_be_extended_and_released_by_token(
    token_api: TokenApi, servers, clients: list[redis.Redis], name: str
) -> None:
    lock = clients[0].lock(name, timeout=10)
    for token in (None, "a token of the caller's own"):
        assert lock.acquire(blocking=False, token=token)
        assert lock.local.token is not None
        check_extend_and_release(token_api, servers, name, lock.local.token)
        with pytest.raises(LockNotOwnedError):
            lock.release()


@pytest.mark.parametrize("servers", [1], indirect=True)
@pytest.mark.parametrize("name", NAMES)
def test_redis_py_can_extend_and_release_with_a_redbolt_token(
    token_api: TokenApi, servers, clients: list[redis.Redis], name: str
) -> None:
    token = token_api.acquire(name, 10_000)
    assert token is not None
    theirs = clients[0].lock(name, timeout=20)
    assert theirs.acquire(blocking=False) is False
    theirs.local.token = token.encode()
    assert theirs.owned()
    assert theirs.extend(60, replace_ttl=True)
    wait_for_ttl(servers, 60_000, name)
    assert theirs.reacquire()
    wait_for_ttl(servers, 20_000, name)
    assert token_api.extend(name, token, 10_000) is True
    theirs.release()
    wait_for_value(servers, None, name)
    assert token_api.release(name, token) is False
    assert token_api.extend(name, token, 10_000) is False


# ---- redlock-py ----


@pytest.mark.parametrize("name", NAMES)
def test_redlock_py_lock_can_be_extended_and_released_by_token(
    token_api: TokenApi, servers, clients: list[redis.Redis], name: str
) -> None:
    theirs = redlock.Redlock(clients, retry_count=1, retry_delay=0.01)
    peer_lock = theirs.lock(name, 10_000)
    assert peer_lock
    check_extend_and_release(token_api, servers, name, peer_lock.key)
    theirs.unlock(peer_lock)
    new_token = token_api.acquire(name, 10_000)
    assert new_token is not None
    theirs.unlock(peer_lock)  # a stale unlock must not free the new holder's lock
    wait_for_value(servers, new_token.encode(), name)


@pytest.mark.parametrize("name", NAMES)
def test_redlock_py_can_release_with_a_redbolt_token(
    token_api: TokenApi, servers, clients: list[redis.Redis], name: str
) -> None:
    theirs = redlock.Redlock(clients, retry_count=1, retry_delay=0.01)
    token = token_api.acquire(name, 10_000)
    assert token is not None
    wait_for_value(servers, token.encode(), name)
    assert theirs.lock(name, 10_000) is False
    theirs.unlock(redlock.Lock(0, name, "wrong"))
    wait_for_value(servers, token.encode(), name)
    theirs.unlock(redlock.Lock(0, name, token))
    wait_for_value(servers, None, name)
    assert token_api.release(name, token) is False
    assert theirs.lock(name, 10_000)


# ---- npm redlock ----


@pytest.mark.parametrize("name", NAMES)
def test_npm_redlock_lock_can_be_extended_and_released_by_token(
    token_api: TokenApi, servers, node_redlock: Callable[..., NodeRedlock], name: str
) -> None:
    peer_lock = node_redlock(*servers).acquire(name, ttl_ms=10_000)
    assert peer_lock is not None
    check_extend_and_release(token_api, servers, name, peer_lock.token)
    assert peer_lock.release() is False


# ---- our own locks ----


@pytest.mark.parametrize("servers", [1, 5], indirect=True)
def test_redbolt_lock_can_be_extended_and_released_by_token(
    token_api: TokenApi, servers, engine_kind: str
) -> None:
    urls = [server.url for server in servers]
    locks = [RedLock(urls, "name", 10, node_timeout=NODE_TIMEOUT, engine=engine_kind)]
    locks += [Lock(urls[0], "name", 10, engine=engine_kind)] if len(urls) == 1 else []  # type: ignore[list-item]
    for lock in locks:
        assert lock.acquire()
        assert lock.lease is not None
        check_extend_and_release(token_api, servers, "name", lock.lease.token)
        assert lock.owned() is False
