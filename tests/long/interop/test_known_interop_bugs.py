"""Checks that redbolt does not have the bugs that users of other lock libraries have reported.

This file covers the reports that involve another program's server, data or lock.

The comment above each test names the GitHub repository and the issue number.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis

import redbolt._base.retry
from redbolt import Lock, LockLost, LockNotOwned, LockTimeout, RedLock, SetupError
from redbolt.local import LocalNode, LocalNodes, find_server
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.ports import free_port
from tests.support.resp import PONG, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake
from tests.support.timing_checks import timing_check

TOLERANCE = 0.15 * SLACK


class Address:
    """Where a server listens."""

    host = "127.0.0.1"

    def __init__(self, port: int) -> None:
        self.port = port
        self.url = f"redis://{self.host}:{port}"


@pytest.fixture
def sentinels(server: str | None, node: LocalNode, tmp_path: Path) -> Iterator[list[Address]]:
    """Two real sentinels that monitor ``node``."""
    processes: list[subprocess.Popen[bytes]] = []

    def start(address: Address) -> None:
        settings = tmp_path / f"{address.port}.conf"
        settings.write_text(
            f"port {address.port}\nbind {address.host}\ndir {tmp_path}\n"
            f"sentinel monitor main {node.host} {node.port} 1\n"
        )
        argv = [find_server(server), str(settings), "--sentinel"]
        with (tmp_path / "log").open("ab") as log:
            processes.append(subprocess.Popen(argv, stdout=log, stderr=log))

    def is_responding(address: Address) -> bool:
        assert all(process.poll() is None for process in processes), (tmp_path / "log").read_text()
        try:
            with Client(address) as client:
                return client.ask("PING") == PONG
        except OSError:
            return False

    addresses = [Address(free_port()), Address(free_port())]
    try:
        for address in addresses:
            start(address)
        for address in addresses:
            eventually(partial(is_responding, address), 10, "the sentinel answers")
        yield addresses
    finally:
        for process in processes:
            process.kill()
        for process in processes:
            process.wait(5 * SLACK)


def assert_setup_error(urls: list[str], engine_kind: str, *expected_texts: str) -> None:
    """Check that a blocking acquire fails at once, and names an unusable server and the reason."""
    for call in (Lock.acquire, Lock.__enter__):
        is_multi_node = len(urls) > 1
        lock = (
            RedLock(urls, "name", engine=engine_kind)
            if is_multi_node
            else Lock(urls[0], "name", engine=engine_kind)
        )
        started = time.monotonic()
        with pytest.raises(SetupError) as caught:
            call(lock)
        assert time.monotonic() - started < 1 * SLACK
        causes = {node: cause for node, cause in caught.value.causes.items() if expected_texts[0] in cause}
        assert causes
        for node, cause in causes.items():
            assert any(url.endswith(node) for url in urls)
            for text in (node, *expected_texts):
                assert text in f"{node}: {cause}"
                assert text in str(caught.value)


# Guards against the bug in mike-marcacci/node-redlock issue 50.
@pytest.mark.parametrize("count", [1, 3])
def test_a_server_without_set_options_raises_setup_error(engine_kind: str, count: int) -> None:
    def answer(argv: Argv) -> bytes:
        """Reply like Redis 2.6.0, whose SET has no options."""
        if argv[0] == b"SET" and len(argv) > 3:
            return error("ERR syntax error")
        return handshake(argv) or error(f"ERR unknown command '{argv[0].decode()}'")

    with ExitStack() as stack:
        old = [stack.enter_context(ScriptedNode(answer=answer)) for _ in range(count)]
        assert_setup_error([node.url for node in old], engine_kind, "syntax error")


# Guards against the bug in mike-marcacci/node-redlock issue 304.
@pytest.mark.parametrize("count", [1, 3])
def test_redis_url_that_points_to_a_sentinel_raises_setup_error(
    engine_kind: str, nodes: LocalNodes, sentinels: list[Address], count: int
) -> None:
    urls = [sentinels[0].url, sentinels[1].url, nodes[1].url]
    assert_setup_error(urls[:count], engine_kind, "unknown command", "SET")
    eventually(lambda: raw(nodes[1], "DBSIZE") == 0, what="no key is left on the data server")


DATA: dict[str, tuple[str, ...]] = {
    "string": ("SET", "x", "data"),
    "hash": ("HSET", "x", "field", "data"),
    "list": ("RPUSH", "x", "data"),
    "zset": ("ZADD", "x", "1", "data"),
}


def dump_with_ttl(node: LocalNode) -> tuple[Any, int]:
    """The value under the key, and its TTL."""
    with redis.Redis.from_url(node.url) as client:
        return client.dump("x"), int(client.pttl("x"))


# Guards against the bugs in joanvila/aioredlock issue 82 and mike-marcacci/node-redlock issue 195.
@pytest.mark.parametrize("data_type", DATA)
def test_lock_leaves_existing_data_under_its_key_unchanged(
    engine_kind: str, node: LocalNode, data_type: str
) -> None:
    raw(node, *DATA[data_type])
    before = dump_with_ttl(node)
    lock = Lock(node.url, "x", 10, engine=engine_kind)
    assert lock.acquire(blocking=False) is False
    lock.blocking_timeout = 0.02
    message = (
        f"its key holds a {data_type}" if data_type != "string" else "its key holds 'data' and never expires"
    )
    with pytest.raises(LockTimeout, match=message):
        with lock:
            pytest.fail("the block ran")
    for call in (lock.release, lock.reacquire, lambda: lock.extend(1)):
        with pytest.raises(LockNotOwned):
            call()
    assert dump_with_ttl(node) == before
    eventually(lambda: raw(node, "KEYS", "*") == [b"x"], what="the waiter has left the queue")
    with Lock(node.url, "x", 10, prefix="lock:", engine=engine_kind):
        assert sorted(raw(node, "KEYS", "*")) == [b"lock:x", b"x"]
        assert dump_with_ttl(node) == before
    assert raw(node, "KEYS", "*") == [b"x"]
    assert dump_with_ttl(node) == before


# Guards against the bugs in joanvila/aioredlock issue 82 and mike-marcacci/node-redlock issue 195.
@pytest.mark.parametrize("data_type", DATA)
@pytest.mark.parametrize("call", [Lock.release, Lock.reacquire, lambda lock: lock.extend(60)])
def test_data_written_over_a_held_lock_survives_release_and_extend(
    engine_kind: str, node: LocalNode, data_type: str, call: Callable[[Lock], object]
) -> None:
    lock = Lock(node.url, "x", 10, engine=engine_kind)
    lock.acquire()
    raw(node, "DEL", "x")
    raw(node, *DATA[data_type])
    before = dump_with_ttl(node)
    with pytest.raises(LockLost):
        call(lock)
    assert not lock.held
    # This round trip also ensures that any cleanup after the loss has reached the server.
    assert lock.acquire(blocking=False) is False
    assert dump_with_ttl(node) == before


@pytest.fixture
def redis_py_lock(node: LocalNode) -> Iterator[Any]:
    """A redis-py lock that holds the key "name" during the test."""
    with redis.Redis.from_url(node.url) as client:
        lock = client.lock("name", timeout=60)
        assert lock.acquire(blocking=False)
        yield lock


def set_call_count(node: LocalNode) -> int:
    """The number of SET commands that the server has run since CONFIG RESETSTAT."""
    return int(raw(node, "INFO", "commandstats").get("cmdstat_set", {"calls": 0})["calls"])


# Guards against the bugs in redis/redis-py issue 498 and jazzband/django-redis issue 596.
@pytest.mark.timing
@pytest.mark.parametrize("given_in", ["constructor", "call", "call over constructor"])
@pytest.mark.usefixtures("redis_py_lock")
def test_blocking_timeout_limits_the_wait(engine_kind: str, node: LocalNode, given_in: str) -> None:
    constructor_value = {"constructor": 0.3, "call": None, "call over constructor": 30.0}[given_in]
    lock = Lock(node.url, "name", 10, blocking_timeout=constructor_value, engine=engine_kind)
    started = time.monotonic()
    assert lock.acquire(blocking_timeout=None if given_in == "constructor" else 0.3) is False
    elapsed = time.monotonic() - started
    assert elapsed >= 0.3
    with timing_check():
        assert elapsed < 0.3 + TOLERANCE
    if given_in == "constructor":
        with pytest.raises(LockTimeout):
            lock.__enter__()
        elapsed = time.monotonic() - started
        assert elapsed >= 0.6
        with timing_check():
            assert elapsed < 0.6 + 2 * TOLERANCE


# Guards against the bugs in redis/redis-py issue 498 and jazzband/django-redis issue 596.
@pytest.mark.timing
@pytest.mark.usefixtures("redis_py_lock")
def test_non_blocking_acquire_returns_immediately(engine_kind: str, node: LocalNode) -> None:
    started = time.monotonic()
    assert Lock(node.url, "name", 10, engine=engine_kind).acquire(blocking=False) is False
    assert Lock(node.url, "name", 10, blocking=False, engine=engine_kind).acquire() is False
    with timing_check():
        assert time.monotonic() - started < TOLERANCE
    lock = Lock(node.url, "name", 10, blocking=False, engine=engine_kind)
    assert lock.acquire(blocking=True, blocking_timeout=0.2) is False
    assert time.monotonic() - started >= 0.2


# Guards against the bugs in redis/redis-py issue 498 and jazzband/django-redis issue 596.
@pytest.mark.slow
@pytest.mark.usefixtures("redis_py_lock")
@pytest.mark.timing
def test_sleep_option_sets_the_backoff_between_polling_attempts(
    engine_kind: str, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without notifications, ``sleep`` is the maximum backoff. Each backoff is random; this test always picks
    the maximum.
    """
    monkeypatch.setattr(redbolt._base.retry, "_random", SimpleNamespace(uniform=lambda low, high: high))
    attempts = {}
    for constructor_value, call_value in ((0.01, None), (0.15, None), (0.01, 0.15), (0.15, 0.01)):
        raw(node, "CONFIG", "RESETSTAT")
        lock = Lock(node.url, "name", 10, constructor_value, engine=engine_kind, waiting="polling")
        assert lock.acquire(sleep=call_value, blocking_timeout=0.3) is False
        attempts[constructor_value, call_value] = set_call_count(node)
    assert attempts[0.15, None] <= 4
    assert attempts[0.01, 0.15] <= 4
    with timing_check():
        assert attempts[0.01, None] >= 6
        assert attempts[0.15, 0.01] >= 6


# Guards against the bugs in redis/redis-py issue 498 and jazzband/django-redis issue 596.
@pytest.mark.timing
def test_the_given_token_and_ttl_are_used(engine_kind: str, node: LocalNode) -> None:
    def assert_ttl(expected_ms: int) -> None:
        ttl_ms = raw(node, "PTTL", "name")
        assert ttl_ms <= expected_ms
        with timing_check():
            assert ttl_ms > expected_ms - 1000 * TOLERANCE

    lock = Lock(node.url, "name", 3, engine=engine_kind)
    lock.acquire(token="mine")
    assert raw(node, "GET", "name") == b"mine"
    assert_ttl(3000)
    lock.extend(4)
    assert_ttl(7000)
    lock.extend(4, replace_ttl=True)
    assert_ttl(4000)
    with redis.Redis.from_url(node.url) as client:
        other = client.lock("name", timeout=1)
        assert other.acquire(blocking=False) is False
        other.local.token = b"mine"  # another library that has the token can release the lock
        other.release()
    with pytest.raises(LockLost):
        lock.release()
