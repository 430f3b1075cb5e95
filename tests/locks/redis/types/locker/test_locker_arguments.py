"""The arguments of `Locker` and of a `RedLock` without a name (manager style)."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable
from typing import Any

import pytest
import redis

import redbolt
from redbolt import Locker, NodesUnavailable
from redbolt._redis.engine.contract import PROBE_TOKEN
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.types.locker.helpers import (
    INVALID_COUNTS,
    INVALID_DELAYS,
    NODE_TIMEOUT,
    LockerStyle,
    expect_all_reply,
)
from tests.locks.redis.types.test_arguments import INVALID_DURATIONS, INVALID_NAMES, error_message
from tests.support.actors import Actors, each_api
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.faults import paused
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground, by_command
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.timing_checks import timing_check

INVALID_TOKENS: list[tuple[Any, type[Exception]]] = [
    ("", ValueError),
    (b"", ValueError),
    ("\ud800", ValueError),
    ("x" * 65_537, ValueError),
    (None, TypeError),
    (1, TypeError),
    (True, TypeError),
    (bytearray(b"x"), TypeError),
    (["x"], TypeError),
]


# ---- invalid arguments ----


@each_api
def test_invalid_key_is_rejected(style, engine_kind: str, unused_node: ScriptedNode) -> None:
    locks = style([unused_node.url], engine_kind)
    for name, error_type in INVALID_NAMES:
        for operation in (
            lambda name: locks.acquire(name),
            lambda name: locks.release(name, "token"),
        ):
            assert "name" in error_message(error_type, operation, name)
        if isinstance(locks, LockerStyle) or isinstance(
            name, (str, bytes)
        ):  # RedLock passes other types on to Lock.extend
            assert "name" in error_message(error_type, locks.extend, name, "token", 1_000)


@each_api
def test_invalid_token_is_rejected(style, engine_kind: str, unused_node: ScriptedNode) -> None:
    locks = style([unused_node.url], engine_kind)
    for token, error_type in INVALID_TOKENS:
        assert "token" in error_message(error_type, locks.release, "key", token)
        assert "token" in error_message(error_type, locks.extend, "key", token, 1_000)


@each_api
def test_invalid_duration_is_rejected(engine_kind: str, actors: Actors, unused_node: ScriptedNode) -> None:
    locker = actors.classes.Locker(unused_node.url, engine=engine_kind)
    for value, error_type in INVALID_DURATIONS:
        assert "timeout" in error_message(error_type, locker.acquire, "key", value)
        assert "timeout" in error_message(error_type, locker.acquire, "key", timeout=value)
        assert "seconds" in error_message(error_type, locker.extend, "key", "token", value)
        assert "node_timeout" in error_message(
            error_type, Locker, unused_node.url, node_timeout=value, engine=engine_kind
        )
    non_number: Any
    for non_number in (None, {}):
        error_message(TypeError, locker.acquire, "key", non_number)
        error_message(TypeError, locker.extend, "key", "token", non_number)
    for short in (0.001, 0.002, 1e-9):
        assert "no validity" in error_message(ValueError, locker.acquire, "key", short)
        assert "no validity" in error_message(ValueError, locker.extend, "key", "token", short)


@each_api
def test_invalid_retry_times_and_retry_delay_are_rejected(
    engine_kind: str, actors: Actors, unused_node: ScriptedNode
) -> None:
    locker = actors.classes.Locker(unused_node.url, engine=engine_kind)
    value: Any
    error_type: type[Exception]
    for value, error_type in INVALID_COUNTS:
        assert "retry_times" in error_message(error_type, locker.acquire, "key", 10, value)
        assert "retry_times" in error_message(error_type, locker.acquire, "key", retry_times=value)
    for value, error_type in INVALID_DELAYS:
        assert "retry_delay" in error_message(error_type, locker.acquire, "key", 10, 3, value)
        assert "retry_delay" in error_message(error_type, locker.acquire, "key", retry_delay=value)


def test_invalid_locker_constructor_arguments_are_rejected(unused_node: ScriptedNode) -> None:
    url = unused_node.url
    prefix: Any
    for prefix in (None, 1, ["x"]):
        assert "prefix" in error_message(TypeError, Locker, url, prefix=prefix)
    assert "prefix" in error_message(ValueError, Locker, url, prefix="\ud800")
    error_message(ValueError, Locker, url, prefix="x" * 65_536)
    error_message(ValueError, Locker, url, engine="fast")
    client: Any
    for client in (None, 6379, url.encode(), [None], [6379], [[url]], object()):
        error_message(TypeError, Locker, client)
    assert "at least one server" in error_message(ValueError, Locker, [])
    assert "the same server is listed twice" in error_message(ValueError, Locker, [url, url])
    error_message(ValueError, Locker, "http://127.0.0.1")


def test_prefix_plus_key_over_the_length_limit_is_rejected(
    engine_kind: str, unused_node: ScriptedNode
) -> None:
    locker = Locker(unused_node.url, prefix="x" * 40_000, engine=engine_kind)
    for operation in (
        lambda key: locker.acquire(key),
        lambda key: locker.release(key, "token"),
        lambda key: locker.extend(key, "token", 1),
    ):
        assert "prefix and name" in error_message(ValueError, operation, "x" * 40_000)


def test_missing_or_extra_locker_arguments_raise_type_error(
    engine_kind: str, unused_node: ScriptedNode
) -> None:
    locker: Any = Locker(unused_node.url, engine=engine_kind)
    error_message(TypeError, locker.acquire)
    error_message(TypeError, locker.acquire, "key", 30, 3, 0.1, True)
    error_message(TypeError, locker.acquire, "key", ttl=30)
    error_message(TypeError, locker.release, "key")
    error_message(TypeError, locker.extend, "key", "token")
    error_message(TypeError, Locker, unused_node.url, "prefix")


# ---- the arguments of Locker ----


def test_locker_defaults_match_the_documentation() -> None:
    def defaults(operation: Callable[..., object]) -> dict[str, object]:
        found = inspect.signature(operation).parameters.values()
        return {one.name: one.default for one in found if one.default is not one.empty}

    assert defaults(Locker.acquire) == {
        "timeout": 30,
        "retry_times": 3,
        "retry_delay": 0.1,
        "blocking_timeout": None,
    }
    assert defaults(Locker.release) == defaults(Locker.extend) == {}
    unset = dict.fromkeys(("node_timeout", "engine", "restart_grace", "replicas"))
    assert defaults(Locker.__init__) == {"prefix": "", **unset}


def test_locker_accepts_a_url_node_or_client(engine_kind: str, valkeys: LocalNodes) -> None:
    first, *others = valkeys
    with redis.Redis.from_url(first.url) as client:
        for one in (first.url, redbolt.Node.from_url(first.url), client, [first.url], (client,)):
            locker = Locker(one, node_timeout=NODE_TIMEOUT, engine=engine_kind)
            assert [node.address for node in locker.nodes] == [f"127.0.0.1:{first.port}"]
            token = locker.acquire("key")
            assert token is not None
            assert raw(first, "GET", "key") == token.encode()
            assert locker.release("key", token) is True
    assert [raw(server, "DBSIZE") for server in others] == [0] * 4


def test_clients_may_be_any_iterable_of_nodes(engine_kind: str, valkeys: LocalNodes) -> None:
    servers = list(valkeys)[:3]
    many: Any
    for many in (
        urls_of(servers),
        tuple(urls_of(servers)),
        (url for url in urls_of(servers)),
        [servers[0].url, redbolt.Node.from_url(servers[1].url), redis.Redis.from_url(servers[2].url)],
    ):
        locker = Locker(many, node_timeout=NODE_TIMEOUT, engine=engine_kind)
        assert [node.port for node in locker.nodes] == [server.port for server in servers]
        token = locker.acquire("key")
        assert token is not None
        expect_all_reply(servers, token.encode(), "GET", "key")
        assert locker.release("key", token) is True
        expect_all_reply(servers, 0, "DBSIZE")


@each_api
def test_prefix_is_prepended_to_every_key(engine_kind: str, actors: Actors, valkey: LocalNode) -> None:
    for prefix in ("locks:", b"\xff:"):
        locker = actors.classes.Locker(valkey.url, prefix=prefix, engine=engine_kind)
        token = locker.acquire("key")
        assert token is not None
        head = prefix if isinstance(prefix, bytes) else prefix.encode()
        assert raw(valkey, "KEYS", "*") == [head + b"key"]
        assert locker.acquire("key", retry_times=1) is None
        assert locker.extend("key", token, 99) is True
        assert raw(valkey, "TTL", head + b"key") in (98, 99)
        assert locker.release("key", token) is True
        assert raw(valkey, "DBSIZE") == 0


@pytest.mark.parametrize("node_timeout", [0.05, 0.3])
def test_node_timeout_bounds_how_long_a_node_is_waited_for(
    engine_kind: str, valkey: LocalNode, node_timeout: float
) -> None:
    locker = Locker(valkey.url, node_timeout=node_timeout, engine=engine_kind)
    with paused(valkey):
        started = time.monotonic()
        with pytest.raises(NodesUnavailable, match=f"within {node_timeout * 1000:.0f} ms"):
            locker.acquire("key", retry_times=1)
        assert node_timeout <= time.monotonic() - started < node_timeout + 3 * SLACK


@pytest.mark.timing
@pytest.mark.parametrize(
    ("query", "as_list", "expected_ms"),
    [("", False, "1000"), ("?socket_timeout=0.1", False, "100"), ("?socket_timeout=0.1", True, "1000")],
)
def test_default_node_timeout_matches_lock_and_redlock(
    engine_kind: str, valkey: LocalNode, clock, query: str, as_list: bool, expected_ms: str
) -> None:
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        url = f"{proxy.url}{query}"
        waiting = InBackground(
            lambda: Locker([url] if as_list else url, engine=engine_kind).acquire("key", 30, 1)
        )
        eventually(lambda: proxy.bytes_up > 0 or not waiting.is_alive())
        clock(5)
        with timing_check(), pytest.raises(NodesUnavailable, match=f"within {expected_ms} ms"):
            waiting.result()
        proxy.clear_faults()
        redbolt.close()


def test_the_engine_argument_selects_the_engine(engine_kind: str, valkey: LocalNode) -> None:
    locker = Locker(valkey.url, engine=engine_kind)
    assert locker._lock_engine.kind == engine_kind


def test_the_timeout_argument_is_the_ttl_in_seconds(engine_kind: str) -> None:
    with ScriptedNode(answer=by_command(SET=OK, EVAL=b":1\r\n")) as node:
        locker = Locker(node.url, engine=engine_kind)
        assert locker.acquire("key") is not None
        assert locker.acquire("key", 0.7) is not None
        assert locker.acquire("key", timeout=1.0001) is not None
        assert locker.extend("key", "token", 0.29) is True
        assert locker.extend("key", "token", seconds=5) is True
        sent = [one.argv for one in node.received() if PROBE_TOKEN not in one.argv]
    assert [argv[-1] for argv in sent] == [b"30000", b"700", b"1001", b"290", b"5000"]
    assert sent[0] == (b"SET", b"key", sent[0][2], b"NX", b"PX", b"30000")
    assert sent[4][2:] == (b"1", b"key", b"token", b"5000")


def test_repr_shows_the_nodes_but_no_password(unused_node: ScriptedNode) -> None:
    text = repr(Locker(unused_node.url.replace("//", "//ann:s3cret@")))
    assert text == f"<Locker on 127.0.0.1:{unused_node.port}>"
