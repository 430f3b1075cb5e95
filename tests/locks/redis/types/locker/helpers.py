"""Shared by the tests of the key-and-token API."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import redbolt
from redbolt.local import LocalNode
from tests.locks.redis.types.test_arguments import INVALID_DURATIONS
from tests.support.clients import SLACK, eventually, raw
from tests.support.resp import NIL
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv

NODE_TIMEOUT = 1.0 * SLACK
"""The node timeout in seconds, for tests in which the nodes reply."""
FOREIGN_TOKEN = b"somebody else's"
INVALID_COUNTS: list[tuple[Any, type[Exception]]] = [
    (0, ValueError),
    (-1, ValueError),
    (True, TypeError),
    (False, TypeError),
    (3.0, TypeError),
    ("3", TypeError),
    (None, TypeError),
]
INVALID_DELAYS: list[tuple[Any, type[Exception]]] = [
    *(pair for pair in INVALID_DURATIONS if pair[0] != 0 or pair[0] is False),
    (None, TypeError),
]


class Locks(Protocol):
    """A common interface for both key-and-token API styles. Times are in milliseconds."""

    def acquire(self, key: str | bytes, ttl_ms: int = 10_000) -> str | None: ...

    def release(self, key: str | bytes, token: str | bytes) -> bool: ...

    def extend(self, key: str | bytes, token: str | bytes, ttl_ms: int) -> bool: ...


class LockerStyle:
    """Adapts a `Locker` on one or more nodes to the `Locks` interface."""

    def __init__(
        self,
        urls: Sequence[str],
        engine_kind: str | None,
        tries: int = 3,
        delay: float = 0.01,
        node_timeout: float = NODE_TIMEOUT,
        classes: Any = redbolt,
    ) -> None:
        client: Any = urls[0] if len(urls) == 1 else urls
        self.locker = classes.Locker(client, node_timeout=node_timeout, engine=engine_kind)
        self._tries, self._delay = tries, delay

    def acquire(self, key: str | bytes, ttl_ms: int = 10_000) -> str | None:
        return self.locker.acquire(key, ttl_ms / 1000, self._tries, self._delay)

    def release(self, key: str | bytes, token: str | bytes) -> bool:
        return self.locker.release(key, token)

    def extend(self, key: str | bytes, token: str | bytes, ttl_ms: int) -> bool:
        return self.locker.extend(key, token, ttl_ms / 1000)


class ManagerStyle:
    """Adapts a `RedLock` without a name to the `Locks` interface."""

    def __init__(
        self,
        urls: Sequence[str],
        engine_kind: str | None,
        tries: int = 3,
        delay: float = 0.01,
        node_timeout: float = NODE_TIMEOUT,
        classes: Any = redbolt,
    ) -> None:
        self.manager = classes.RedLock(
            urls, retry_count=tries, retry_delay=delay, node_timeout=node_timeout, engine=engine_kind
        )

    def acquire(self, key: str | bytes, ttl_ms: int = 10_000) -> str | None:
        found = self.manager.lock(key, ttl_ms)
        assert found["validity"] is (found["token"] is not None)
        return found["token"]

    def release(self, key: str | bytes, token: str | bytes) -> bool:
        return self.manager.unlock(key, token)

    def extend(self, key: str | bytes, token: str | bytes, ttl_ms: int) -> bool:
        return self.manager.extend(key, token, ttl_ms)


STYLES: dict[str, type[LockerStyle] | type[ManagerStyle]] = {"Locker": LockerStyle, "RedLock": ManagerStyle}


def expect_all_reply(servers: Sequence[LocalNode], value: object, *argv: str | bytes | int) -> None:
    """Wait until each server gives this reply. A lock needs only a quorum, so the others may be late."""
    eventually(
        lambda: [raw(server, *argv) for server in servers] == [value] * len(servers),
        1,
        f"all answer {value!r} to {argv!r}",
    )


def acquire_on_all(locks: Locks, servers: Sequence[LocalNode], key: str = "key", ttl_ms: int = 10_000) -> str:
    """Acquire a lock, and wait until all servers have its token."""
    token = locks.acquire(key, ttl_ms)
    assert token is not None
    expect_all_reply(servers, token.encode(), "GET", key)
    return token


def expect_ttl(servers: Sequence[LocalNode], ttl_ms: int, key: str = "key") -> None:
    """Wait until the key has this TTL on each server. Up to 40 % of the TTL may have elapsed."""

    def check() -> bool:
        ttls = [raw(server, "PTTL", key) for server in servers]
        assert all(ttl_ms * 0.6 < ttl <= ttl_ms for ttl in ttls), f"{ttls} ms"
        return True

    eventually(check, 3, f"the key's TTL is {ttl_ms} ms")


def addresses(servers: Sequence[LocalNode]) -> set[str]:
    return {f"127.0.0.1:{server.port}" for server in servers}


def attempt_count(node: ScriptedNode) -> int:
    return len(node.received("SET"))


def reply_as_held(argv: Argv) -> bytes | None:
    """Reply like a node on which another client holds the key."""
    return {
        b"SET": NIL,
        b"TYPE": b"+string\r\n",
        b"EVAL": b":0\r\n",
        b"PTTL": b":9\r\n",
        b"GETRANGE": NIL,
    }.get(argv[0])
