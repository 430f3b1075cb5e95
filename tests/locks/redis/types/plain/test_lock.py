"""Acquiring Lock and RedLock. After a call, the tests read the keys on the servers."""

from __future__ import annotations

import json
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis
import redis.lock

import redbolt
import redbolt._base.retry
from redbolt.local import LocalNode
from tests.locks.redis.types.plain.helpers import SCHEDULING_DELAY, LockServers
from tests.support.actors import each_api, each_api_and_loop
from tests.support.clients import eventually, raw
from tests.support.programs import finish, program
from tests.support.resp import OK, reply
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake
from tests.support.timing_checks import timing_check


def grant_everything(argv: Argv) -> bytes | None:
    """Reply like a node that grants and confirms everything."""
    replies = {b"SET": OK, b"DELIFEQ": reply(1), b"EVAL": reply(1), b"EXISTS": reply(1)}
    return replies.get(argv[0]) or handshake(argv)


# ---- acquire and release ----


@each_api_and_loop
def test_acquire_sets_random_token_with_ttl_and_release_deletes_it(any_servers: LockServers) -> None:
    lock = any_servers.lock(timeout=50)
    assert lock.acquire() is True
    token = any_servers.token(lock)
    assert re.match(rb"[0-9a-f]{32}:", token)
    any_servers.expect_ttl(45, 50)
    assert lock.held
    assert 45 < lock.left() < 50
    assert not lock.lost.is_set()
    assert lock.release() is None
    any_servers.expect_value(None)
    assert (lock.held, lock.left()) == (False, 0.0)


@pytest.mark.heavy
def test_two_threads_generate_different_first_tokens(engine_kind: str, valkey: LocalNode) -> None:
    with program("tokens", "first", engine_kind=engine_kind, url=valkey.url) as process:
        one, two = json.loads(finish(process))
    assert one != two


def test_each_acquire_generates_new_token(servers: LockServers) -> None:
    lock = servers.lock()
    seen = set()
    for _ in range(10):
        with lock:
            seen.add(servers.token(lock))
    assert len(seen) == 10


def test_key_is_prefix_plus_name(servers: LockServers) -> None:
    with servers.lock("orders", prefix="locks:"):
        servers.expect_reply(1, "EXISTS", "locks:orders")
        servers.expect_reply(1, "DBSIZE")
    servers.expect_reply(0, "DBSIZE")


def test_lease_defaults_to_30_seconds_without_timeout(servers: LockServers) -> None:
    with servers.lock(timeout=None) as lock:
        servers.expect_ttl(29.5, 30)
        assert 29.2 < lock.left() <= 30 * 0.99 - 0.002


@pytest.mark.parametrize(
    ("seconds", "ms"), [(0.7, 700), (0.1 + 0.2, 300), (1.0001, 1001), (0.2001, 201), (2, 2000), (0.29, 290)]
)
def test_durations_are_rounded_up_to_whole_milliseconds(engine_kind: str, seconds: float, ms: int) -> None:
    with ScriptedNode(answer=grant_everything) as node:
        lock = redbolt.Lock(node.url, "name", seconds, engine=engine_kind)
        lock.acquire()
        lock.extend(seconds, replace_ttl=True)
        sent = [one.argv for one in node.received()]
        lock.release()
    assert [argv[-1] for argv in sent] == [b"%d" % ms] * 2


def test_key_always_has_ttl_during_acquire_and_extend(engine_kind: str, node: LocalNode) -> None:
    stop = threading.Event()
    seen = set()

    def watch() -> None:
        with redis.Redis.from_url(node.url) as client:
            while not stop.is_set():
                ttl = client.pttl("name")
                assert ttl != -1
                seen.add(ttl > 0)

    lock = redbolt.Lock(node.url, "name", 1, engine=engine_kind)
    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch)
        try:
            eventually(lambda: False in seen, what="the watcher has seen that the key is absent")
            cycles = 0
            while (cycles := cycles + 1) <= 200 or not (True in seen or watching.done()):
                with lock:
                    lock.extend(1)
                    lock.reacquire()
        finally:
            stop.set()
        watching.result(5)


@each_api
def test_second_lock_object_cannot_acquire_held_lock(servers: LockServers) -> None:
    with servers.lock() as lock:
        token = servers.token(lock)
        other = servers.lock()
        assert other.acquire(blocking=False) is False
        assert other.acquire(blocking_timeout=0) is False
        assert servers.lock(blocking=False).acquire() is False
        assert not other.held
        assert other.lease is None
        servers.expect_value(token)


def test_expired_holder_cannot_acquire_until_key_is_gone(
    servers: LockServers, clock: Callable[[float], None]
) -> None:
    lock = servers.lock(timeout=5)
    lock.acquire()
    servers.token(lock)
    clock(5)
    assert (
        lock.acquire(blocking=False) is False
    )  # the servers' clocks have not moved, so the key is still there
    servers.ask("DEL", "name")
    assert lock.acquire(blocking=False) is True
    assert 4 < lock.left() < 5
    lock.release()
    servers.expect_value(None)


# ---- the arguments of acquire, and of the constructor ----


@pytest.mark.timing
@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ({"blocking": False}, {}),
        ({}, {"blocking": False}),
        ({"blocking_timeout": 0}, {}),
        ({}, {"blocking_timeout": 0}),
        ({"blocking": False, "blocking_timeout": 5}, {}),
    ],
)
def test_non_blocking_acquire_of_held_lock_returns_false_immediately(
    engine_kind: str, valkey: LocalNode, options: dict[str, Any], arguments: dict[str, Any]
) -> None:
    servers = LockServers([valkey], engine_kind)
    with servers.lock():
        started = time.monotonic()
        assert servers.lock(**options).acquire(**arguments) is False
        with timing_check():
            assert time.monotonic() - started < SCHEDULING_DELAY


@pytest.mark.timing
@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ({"blocking_timeout": 0.1}, {}),
        ({}, {"blocking_timeout": 0.1}),
        ({"blocking_timeout": 5}, {"blocking_timeout": 0.1}),
        ({"blocking": False}, {"blocking": True, "blocking_timeout": 0.1}),
        ({"blocking": False, "blocking_timeout": 0.1}, {"blocking": True}),
    ],
)
def test_acquire_of_held_lock_returns_false_after_blocking_timeout(
    engine_kind: str, valkey: LocalNode, options: dict[str, Any], arguments: dict[str, Any]
) -> None:
    servers = LockServers([valkey], engine_kind)
    with servers.lock():
        started = time.monotonic()
        assert servers.lock(sleep=0.03, **options).acquire(**arguments) is False
        took = time.monotonic() - started
        assert took >= 0.1
        with timing_check():
            assert took < 0.1 + SCHEDULING_DELAY


@each_api
def test_custom_token_is_stored_and_works_for_extend_and_release(any_servers: LockServers) -> None:
    lock = any_servers.lock()
    for token in (
        "mine",
        b"mine",
        "ключ 🔑",
        b"\x00\r\n\xff",
    ):  # the second token equals the first, so it is reused after a release
        assert lock.acquire(token=token) is True
        assert any_servers.token(lock) == (token.encode() if isinstance(token, str) else token)
        assert lock.owned()
        assert lock.extend(1)
        lock.release()
        any_servers.expect_value(None)


def test_acquire_fails_if_key_already_holds_same_custom_token(engine_kind: str, valkey: LocalNode) -> None:
    servers = LockServers([valkey], engine_kind)
    raw(valkey, "SET", "name", "mine", "PX", 60_000)
    assert servers.lock().acquire(blocking=False, token="mine") is False
    servers.expect_value(b"mine")
    servers.expect_ttl(50, 60)


def test_redis_py_lock_and_redbolt_lock_exclude_each_other(engine_kind: str, node: LocalNode) -> None:
    ours = redbolt.Lock(node.url, "name", 10, engine=engine_kind)
    with redis.Redis.from_url(node.url) as client:
        theirs = redis.lock.Lock(client, "name", timeout=10)
        with ours:
            assert theirs.acquire(blocking=False) is False
            assert theirs.locked()
        assert theirs.acquire(blocking=False) is True
        assert ours.acquire(blocking=False) is False
        assert ours.locked()
        theirs.release()
        assert ours.acquire(blocking=False) is True
        ours.release()
