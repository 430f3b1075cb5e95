"""Locks by key and token: the common behaviour of `Locker` and of a `RedLock` without a name (manager style),
and what only `Locker` has.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import pytest

from redbolt import Locker, NodesUnavailable, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.types.locker.helpers import (
    FOREIGN_TOKEN,
    NODE_TIMEOUT,
    STYLES,
    Locks,
    acquire_on_all,
    addresses,
    attempt_count,
    expect_all_reply,
    expect_ttl,
    reply_as_held,
)
from tests.support.actors import Actors, each_api, each_api_and_loop
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.requests import InBackground, by_command
from tests.support.resp import NIL, OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.timing_checks import timing_check


def key_states(servers: Sequence[LocalNode], key: str = "key") -> list[Any]:
    """Value and expiry time of the key on each server."""
    return [(raw(server, "GET", key), raw(server, "PEXPIRETIME", key)) for server in servers]


# ---- acquire, extend, release ----


@each_api_and_loop
def test_a_token_can_be_acquired_extended_and_released(
    style, engine_kind: str, nodes: LocalNodes, count: int
) -> None:
    servers = list(nodes)[:count]
    locks = style(urls_of(servers), engine_kind)
    token = locks.acquire("key", 10_000)
    assert isinstance(token, str)
    assert len(bytes.fromhex(token)) == 16
    expect_all_reply(servers, token.encode(), "GET", "key")
    expect_ttl(servers, 10_000)
    assert locks.extend("key", token, 20_000) is True
    expect_ttl(servers, 20_000)
    assert locks.release("key", token) is True
    expect_all_reply(servers, 0, "DBSIZE")


def test_the_key_is_exactly_the_name(locks: Locks, servers: list[LocalNode]) -> None:
    names: list[str | bytes] = ["order:1", "ключ 🔒", b"\xff\x00\r\n", "x" * 65_536, "*"]
    for name in names:
        token = locks.acquire(name)
        assert token is not None
        expect_all_reply(servers, [name if isinstance(name, bytes) else name.encode()], "KEYS", "*")
        assert locks.extend(name, token, 5_000) is True
        assert locks.release(name, token) is True
        expect_all_reply(servers, 0, "DBSIZE")


@each_api
def test_a_held_key_cannot_be_acquired_by_any_client(
    locks: Locks, servers: list[LocalNode], style, engine_kind, actors: Actors
) -> None:
    token = acquire_on_all(locks, servers)
    before = key_states(servers)
    for other in (locks, style(urls_of(servers), engine_kind, tries=1)):
        assert other.acquire("key", 60_000) is None
    assert key_states(servers) == before
    lock = actors.classes.RedLock(urls_of(servers), "key", engine=engine_kind, node_timeout=NODE_TIMEOUT)
    assert lock.acquire(blocking=False) is False
    assert locks.release("key", token) is True
    assert lock.acquire() is True
    assert locks.acquire("key") is None
    lock.release()


@pytest.mark.parametrize("as_bytes", [True, False])
def test_a_token_may_be_text_or_bytes(locks: Locks, servers: list[LocalNode], as_bytes: bool) -> None:
    for value in ("plain", "ключ 🔑", "\0\r\n"):
        token = value.encode() if as_bytes else value
        for server in servers:
            raw(server, "SET", "key", value, "PX", 1000)
        assert locks.extend("key", token, 10_000) is True
        expect_ttl(servers, 10_000)
        assert locks.release("key", token) is True
        expect_all_reply(servers, 0, "DBSIZE")


def test_token_may_be_non_utf8_bytes(locks: Locks, servers: list[LocalNode]) -> None:
    for server in servers:
        raw(server, "SET", "key", b"\xff\xfe", "PX", 1000)
    assert locks.extend("key", b"\xff\xfe", 10_000) is True
    assert locks.release("key", b"\xff\xfe") is True


@each_api
def test_a_wrong_token_changes_nothing(locks: Locks, servers: list[LocalNode]) -> None:
    token = acquire_on_all(locks, servers)
    before = key_states(servers)
    for wrong in ("wrong", token + "x", token[:-1], token.upper() + " ", b"\0"):
        assert locks.release("key", wrong) is False
        assert locks.extend("key", wrong, 60_000) is False
        assert locks.extend("key", wrong, 10) is False
    assert locks.release("another key", token) is False
    assert locks.extend("another key", token, 60_000) is False
    assert locks.acquire("key") is None  # this round trip waits for the earlier commands to execute
    assert key_states(servers) == before
    expect_all_reply(servers, 1, "DBSIZE")
    assert locks.release("key", token) is True


def test_extend_replaces_the_ttl(locks: Locks, servers: list[LocalNode]) -> None:
    token = acquire_on_all(locks, servers, ttl_ms=60_000)
    for ttl_ms in (10_000, 10_000, 30_000, 5_000):
        assert locks.extend("key", token, ttl_ms) is True
        expect_ttl(servers, ttl_ms)
        expect_all_reply(servers, token.encode(), "GET", "key")


def test_extend_and_release_after_expiry_change_nothing(locks: Locks, servers: list[LocalNode]) -> None:
    """After the key has expired, a late extend or release changes nothing, even if there is a next holder."""
    token = acquire_on_all(locks, servers, ttl_ms=60_000)
    for server in servers:
        assert raw(server, "PEXPIRE", "key", 1) == 1
    expect_all_reply(servers, None, "GET", "key")
    assert locks.extend("key", token, 60_000) is False
    assert locks.release("key", token) is False
    expect_all_reply(servers, 0, "DBSIZE")
    after = acquire_on_all(locks, servers)
    before = key_states(servers)
    assert locks.extend("key", token, 60_000) is False
    assert locks.release("key", token) is False
    assert key_states(servers) == before
    assert locks.release("key", after) is True


@each_api
def test_a_second_release_returns_false(locks: Locks, servers: list[LocalNode]) -> None:
    token = acquire_on_all(locks, servers)
    assert locks.release("key", token) is True
    for _ in range(3):
        assert locks.release("key", token) is False
        assert locks.extend("key", token, 1_000) is False
    expect_all_reply(servers, 0, "DBSIZE")


@pytest.mark.timing
def test_a_key_of_another_type_counts_as_locked_and_is_unchanged(
    locks: Locks, servers: list[LocalNode]
) -> None:
    for server in servers:
        raw(server, "RPUSH", "key", "a", "b")
    assert locks.acquire("key") is None
    assert locks.release("key", "token") is False
    assert locks.extend("key", "token", 1_000) is False
    assert [raw(server, "LRANGE", "key", 0, -1) for server in servers] == [[b"a", b"b"]] * len(servers)
    assert [raw(server, "PTTL", "key") for server in servers] == [-1] * len(servers)


# ---- refused acquires ----


@pytest.mark.parametrize(("tries", "delay"), [(1, 60.0), (2, 45.0), (5, 60.0), (3, 0.0)])
def test_acquire_uses_the_configured_attempt_count_and_backoff(
    style, engine_kind: str, count: int, backoffs: list[float], tries: int, delay: float
) -> None:
    """There is a backoff between two attempts, and none after the last attempt."""
    with ExitStack() as stack:
        nodes = [stack.enter_context(ScriptedNode(answer=reply_as_held)) for _ in range(count)]
        locks = style([node.url for node in nodes], engine_kind, tries, delay)
        assert locks.acquire("key") is None
        eventually(lambda: [attempt_count(node) for node in nodes] == [tries] * count)
        assert len(backoffs) == (tries - 1 if delay else 0)
        assert all(delay - SLACK <= backoff <= delay for backoff in backoffs)
        tokens = {one.argv[2] for node in nodes for one in node.received("SET")}
        assert len(tokens) == tries  # each attempt has its own token, the same for all nodes


@pytest.mark.timing
@pytest.mark.parametrize("style_name", STYLES)
def test_acquire_makes_three_attempts_by_default(
    engine_kind: str, backoffs: list[float], style_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbolt._base.retry._random.uniform", lambda low, high: high)

    def acquire(url: str) -> str | None:
        if style_name == "Locker":
            return Locker(url, engine=engine_kind).acquire("key")
        return RedLock([url], engine=engine_kind, node_timeout=NODE_TIMEOUT).lock("key", 30_000)["token"]

    with (
        ScriptedNode(answer=reply_as_held) as held_node,
        ScriptedNode(answer=by_command(SET=error("LOADING"))) as loading_node,
    ):
        assert acquire(held_node.url) is None
        with timing_check():
            with pytest.raises(NodesUnavailable, match="LOADING"):
                acquire(loading_node.url)
            assert (attempt_count(held_node), attempt_count(loading_node)) == (3, 3)
    delay = 0.1 if style_name == "Locker" else 0.2
    assert len(backoffs) == 4
    assert max(backoffs) <= delay
    with timing_check():
        assert max(backoffs) > delay / 2


def test_acquire_can_succeed_on_a_retry(style, engine_kind: str, count: int, backoffs: list[float]) -> None:
    """The token of the successful attempt is returned."""
    with ExitStack() as stack:
        replies = [iter([NIL, NIL, OK]) for _ in range(count)]
        nodes = [
            stack.enter_context(
                ScriptedNode(
                    answer=lambda argv, left=left: next(left) if argv[0] == b"SET" else reply_as_held(argv)
                )
            )
            for left in replies
        ]
        token = style([node.url for node in nodes], engine_kind, 3, 10.0).acquire("key")
        assert token is not None
        eventually(lambda: [attempt_count(node) for node in nodes] == [3] * count)
        assert {node.received("SET")[-1].argv[2] for node in nodes} == {token.encode()}
        assert len(backoffs) == 2


@pytest.mark.parametrize("foreign", [2, 3])
def test_a_failed_acquire_leaves_no_token_on_reachable_nodes(
    style, engine_kind: str, valkeys: LocalNodes, foreign: int
) -> None:
    """No token stays on the reachable nodes, and the keys of the other client do not change."""
    servers = list(valkeys)
    holders, free = servers[:foreign], servers[foreign:]
    locks = style(urls_of(servers), engine_kind, tries=3, delay=0.001)
    assert locks.release("warm up", "token") is False
    for server in holders:
        raw(server, "SET", "key", FOREIGN_TOKEN, "PX", 60_000)
    before = key_states(holders)
    if foreign == 3:
        assert locks.acquire("key") is None
    else:
        free[-1].kill()
        free = free[:-1]
        with pytest.raises(NodesUnavailable, match="the lock is taken on 2, and a quorum needs 3") as caught:
            locks.acquire("key")
        assert set(caught.value.causes) == addresses(servers[-1:])
    expect_all_reply(free, 0, "DBSIZE")
    assert key_states(holders) == before


# ---- threads ----


@pytest.mark.heavy
def test_threads_sharing_one_locker_exclude_each_other(
    style, engine_kind: str, servers: list[LocalNode]
) -> None:
    locks = style(urls_of(servers), engine_kind, tries=1_000_000, delay=0.002)
    total, inside = 0, 0
    holder_counts: list[int] = []

    def work() -> None:
        nonlocal total, inside
        for _ in range(6):
            token = locks.acquire("key", 60_000)
            assert token is not None
            inside += 1
            before = total
            raw(servers[0], "PING")  # other threads can run during this request
            holder_counts.append(inside)
            total = before + 1
            inside -= 1
            assert locks.release("key", token) is True

    for thread in [InBackground(work) for _ in range(8)]:
        thread.result(60)
    assert total == 48
    assert set(holder_counts) == {1}
    expect_all_reply(servers, 0, "DBSIZE")


@each_api
def test_a_thread_can_release_a_token_that_another_thread_acquired(locks: Locks) -> None:
    token = InBackground(lambda: locks.acquire("key")).result()
    assert token is not None
    assert InBackground(lambda: locks.extend("key", token, 20_000)).result() is True
    assert locks.release("key", token) is True
