"""Argument checks: an invalid argument raises ValueError or TypeError before anything is sent."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import redis

import redbolt
from redbolt import Lock, LockTimeout, NodesUnavailable, RedLock, Retry
from redbolt.local import LocalNode, LocalNodes
from tests.support.actors import Actors, each_api
from tests.support.clients import LONG_NODE_TIMEOUT, eventually, raw
from tests.support.deployments import LOCK_TYPES, Deployment
from tests.support.monitor import Monitor
from tests.support.renewed_locks import wait_for_all_nodes
from tests.support.resp import OK, reply
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake
from tests.support.timing_checks import timing_check

INVALID_DURATIONS: list[tuple[Any, type[Exception]]] = [
    (0, ValueError),
    (0.0, ValueError),
    (-0.0, ValueError),
    (-1, ValueError),
    (-1e-9, ValueError),
    (math.nan, ValueError),
    (math.inf, ValueError),
    (-math.inf, ValueError),
    (1e300, ValueError),
    (10**40, ValueError),
    (False, TypeError),
    (True, TypeError),
    ("soon", ValueError),
    (b"1", TypeError),
    (1 + 0j, TypeError),
    ([1], TypeError),
]
INVALID_NAMES: list[tuple[Any, type[Exception]]] = [
    ("", ValueError),
    (b"", ValueError),
    ("\ud800", ValueError),
    ("fine until here \udcff", ValueError),
    ("x" * 65_537, ValueError),
    ("é" * 40_000, ValueError),
    (b"x" * 65_537, ValueError),
    (None, TypeError),
    (1, TypeError),
    (bytearray(b"x"), TypeError),
    (memoryview(b"x"), TypeError),
    (["x"], TypeError),
]


def error_message(kind: type[Exception], call: Callable[..., object], *args: Any, **options: Any) -> str:
    """Check that the call raises exactly this type (a LockError is a ValueError), and return the message."""
    with pytest.raises(kind) as caught:
        call(*args, **options)
    assert caught.type is kind
    assert str(caught.value)
    return str(caught.value)


@pytest.fixture
def idle_lock(engine_kind: str) -> Iterator[Lock]:
    """A held lock whose node must not get any command during the test."""

    def grant_everything(argv: Argv) -> bytes | None:
        return {b"SET": OK, b"EVAL": reply(1)}.get(argv[0]) or handshake(argv)

    with ScriptedNode(answer=grant_everything) as node:
        lock = Lock(node.url, "name", 10, engine=engine_kind)
        lock.acquire()
        before = len(node.received())
        yield lock
        assert len(node.received()) == before
        assert lock.held
        assert 9 < lock.left() < 10
        lock.release()


# ---- the constructor ----


@pytest.mark.parametrize(("name", "error"), INVALID_NAMES)
def test_invalid_lock_name_is_rejected(
    engine_kind: str, unused_node: ScriptedNode, name: Any, error: type[Exception]
) -> None:
    assert "name" in error_message(error, Lock, unused_node.url, name, engine=engine_kind)
    if name is not None:  # a RedLock may have no name (manager style)
        assert "name" in error_message(error, RedLock, [unused_node.url], name, engine=engine_kind)


@pytest.mark.parametrize("option", ["timeout", "node_timeout"])
@pytest.mark.parametrize(("value", "error"), INVALID_DURATIONS)
def test_invalid_timeout_or_node_timeout_is_rejected(
    engine_kind: str, unused_node: ScriptedNode, option: str, value: Any, error: type[Exception]
) -> None:
    assert option in error_message(
        error, Lock, unused_node.url, "name", engine=engine_kind, **{option: value}
    )
    assert option in error_message(
        error, RedLock, [unused_node.url], "name", engine=engine_kind, **{option: value}
    )


@pytest.mark.parametrize("option", ["sleep", "blocking_timeout"])
@pytest.mark.parametrize(
    ("value", "error"), [pair for pair in INVALID_DURATIONS if pair[0] != 0 or pair[0] is False]
)
def test_invalid_sleep_or_blocking_timeout_is_rejected(
    engine_kind: str, unused_node: ScriptedNode, option: str, value: Any, error: type[Exception]
) -> None:
    assert option in error_message(
        error, Lock, unused_node.url, "name", engine=engine_kind, **{option: value}
    )
    lock = Lock(unused_node.url, "name", engine=engine_kind)
    assert option in error_message(error, lock.acquire, **{option: value})


@pytest.mark.parametrize("timeout", [0.001, 0.002, 1e-9])
def test_a_timeout_that_leaves_no_validity_is_rejected(
    engine_kind: str, unused_node: ScriptedNode, timeout: float
) -> None:
    assert "no validity" in error_message(
        ValueError, Lock, unused_node.url, "name", timeout, engine=engine_kind
    )


def test_a_drift_factor_that_leaves_no_validity_is_rejected(
    engine_kind: str, unused_node: ScriptedNode
) -> None:
    RedLock([unused_node.url], "name", 0.021, clock_drift_factor=0.9, engine=engine_kind)
    text = error_message(
        ValueError, RedLock, [unused_node.url], "name", 0.020, clock_drift_factor=0.9, engine=engine_kind
    )
    assert "no validity" in text


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"blocking": 1}, TypeError),
        ({"blocking": None}, TypeError),
        ({"blocking": 0.5}, TypeError),
        ({"thread_local": "yes"}, TypeError),
        ({"raise_on_release_error": 0}, TypeError),
        ({"prefix": None}, TypeError),
        ({"prefix": 1}, TypeError),
        ({"prefix": "\ud800"}, ValueError),
        ({"prefix": "x" * 65_536}, ValueError),
        ({"retry": 3}, TypeError),
        ({"retry": Retry}, TypeError),
        ({"engine": "fast"}, ValueError),
        ({"engine": ""}, ValueError),
    ],
)
def test_invalid_constructor_option_is_rejected(
    unused_node: ScriptedNode, options: dict[str, Any], error: type[Exception]
) -> None:
    error_message(error, Lock, unused_node.url, "name", **options)
    error_message(error, RedLock, [unused_node.url], "name", **options)


@pytest.mark.parametrize(
    ("quorum", "error"),
    [
        (0, ValueError),
        (-1, ValueError),
        (2, ValueError),
        (6, ValueError),
        (True, TypeError),
        (3.0, TypeError),
        ("3", TypeError),
    ],
)
def test_quorum_below_a_majority_or_above_the_node_count_is_rejected(
    engine_kind: str, unused_node: ScriptedNode, quorum: Any, error: type[Exception]
) -> None:
    urls = [f"redis://127.0.0.1:{port}" for port in range(1, 5)] + [unused_node.url]
    assert "quorum" in error_message(error, RedLock, urls, "name", quorum=quorum, engine=engine_kind)


@pytest.mark.parametrize(("nodes", "majority"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4)])
def test_default_and_minimum_quorum_is_more_than_half_of_the_nodes(
    engine_kind: str, nodes: int, majority: int
) -> None:
    urls = [f"redis://127.0.0.1:{port}" for port in range(1, nodes + 1)]
    assert f"{majority} (a majority)" in error_message(
        ValueError, RedLock, urls, "name", quorum=majority - 1, engine=engine_kind
    )
    RedLock(urls, "name", quorum=majority, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
    cause = "the server is unavailable" if nodes == 1 else f"needs {majority}"
    with pytest.raises(NodesUnavailable, match=cause):  # nothing listens on these ports
        RedLock(urls, "name", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT).acquire(blocking=False)


@pytest.mark.parametrize(
    ("factor", "error"),
    [
        (-0.01, ValueError),
        (1, ValueError),
        (math.nan, ValueError),
        (True, TypeError),
        ("0.01", TypeError),
        (None, TypeError),
    ],
)
def test_invalid_drift_factor_is_rejected(
    engine_kind: str, unused_node: ScriptedNode, factor: Any, error: type[Exception]
) -> None:
    assert "drift_factor" in error_message(
        error, RedLock, [unused_node.url], "name", clock_drift_factor=factor, engine=engine_kind
    )


# ---- the nodes ----


def test_redlock_rejects_an_empty_node_list(engine_kind: str) -> None:
    no_nodes: Any
    for no_nodes in ([], (), iter(())):
        assert "at least one server" in error_message(
            ValueError, RedLock, no_nodes, "name", engine=engine_kind
        )


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("redis://127.0.0.1:7001", "redis://127.0.0.1:7001"),
        ("redis://localhost:7001", "redis://127.0.0.1:7001"),
        ("redis://LocalHost:7001", "redis://localhost:7001"),
        ("redis://[::1]:7001", "redis://localhost:7001"),
        ("redis://127.0.0.1", "redis://127.0.0.1:6379"),
        ("redis://127.0.0.1:7001/0", "redis://127.0.0.1:7001/1"),  # two databases on one server
        ("redis://:one@127.0.0.1:7001", "redis://ann:two@127.0.0.1:7001"),
        ("redis://EXAMPLE.org:7001", "redis://example.org:7001"),
        ("unix:///run/valkey.sock", "unix:///run/valkey.sock?db=1"),
    ],
)
def test_redlock_rejects_the_same_server_listed_twice(
    engine_kind: str, unused_node: ScriptedNode, one: str, other: str
) -> None:
    text = error_message(ValueError, RedLock, [one, unused_node.url, other], "name", engine=engine_kind)
    assert "the same server is listed twice" in text
    assert "two" not in text.replace("twice", "")  # the password is not shown
    clients = [redis.Redis.from_url(one), redbolt.Node.from_url(other)]
    assert "the same server is listed twice" in error_message(
        ValueError, RedLock, clients, "name", engine=engine_kind
    )


def test_redlock_rejects_a_single_node_instead_of_a_sequence(
    engine_kind: str, unused_node: ScriptedNode
) -> None:
    one: Any
    for one in (
        unused_node.url,
        unused_node.url.encode(),
        redbolt.Node.from_url(unused_node.url),
        redis.Redis.from_url(unused_node.url),
    ):
        assert "sequence" in error_message(TypeError, RedLock, one, "name", engine=engine_kind)
    error_message(TypeError, RedLock, 5, "name", engine=engine_kind)
    error_message(TypeError, RedLock, None, "name", engine=engine_kind)


def test_sequence_or_other_type_instead_of_a_node_raises_type_error(
    engine_kind: str, unused_node: ScriptedNode
) -> None:
    for not_a_node in ([unused_node.url], (unused_node.url,), None, 6379, unused_node.url.encode()):
        error_message(TypeError, Lock, not_a_node, "name", engine=engine_kind)
        error_message(TypeError, RedLock, [not_a_node], "name", engine=engine_kind)


# ---- the methods ----


@pytest.mark.parametrize(
    ("token", "error"),
    [
        ("", ValueError),
        (b"", ValueError),
        ("\ud800", ValueError),
        (b"x" * 65_537, ValueError),
        (1, TypeError),
        (bytearray(b"x"), TypeError),
        (("x",), TypeError),
    ],
)
def test_acquire_rejects_an_invalid_token(
    engine_kind: str, unused_node: ScriptedNode, token: Any, error: type[Exception]
) -> None:
    lock = Lock(unused_node.url, "name", engine=engine_kind)
    assert "token" in error_message(error, lock.acquire, token=token)
    assert not lock.held


@pytest.mark.parametrize("blocking", [1, 0, "no", 0.5])
def test_acquire_rejects_non_boolean_blocking(
    engine_kind: str, unused_node: ScriptedNode, blocking: Any
) -> None:
    assert "blocking" in error_message(
        TypeError, Lock(unused_node.url, "name", engine=engine_kind).acquire, blocking=blocking
    )


def test_extend_rejects_invalid_arguments(idle_lock: Lock) -> None:
    for value, error in INVALID_DURATIONS:
        assert "additional_time" in error_message(error, idle_lock.extend, value)
        assert "additional_time" in error_message(error, idle_lock.extend, value, replace_ttl=True)
    for flag in (1, 0, None, "yes"):
        assert "replace_ttl" in error_message(TypeError, idle_lock.extend, 1, replace_ttl=flag)


def test_an_extend_that_leaves_no_validity_is_rejected(idle_lock: Lock) -> None:
    for value in (0.001, 0.002):
        assert "no validity" in error_message(ValueError, idle_lock.extend, value, replace_ttl=True)


INVALID_CALLS: list[tuple[Callable[[Any], object], type[Exception]]] = [
    (lambda lock: lock.acquire(sleep=-1), ValueError),
    (lambda lock: lock.acquire(sleep=b"1"), TypeError),
    (lambda lock: lock.acquire(blocking=1), TypeError),
    (lambda lock: lock.acquire(blocking_timeout=-1), ValueError),
    (lambda lock: lock.acquire(token=""), ValueError),
    (lambda lock: lock.acquire(token=b""), ValueError),
    (lambda lock: lock.acquire(token=5), TypeError),
    (lambda lock: lock.acquire(token="t" * 65_537), ValueError),
    (lambda lock: lock.extend(0), ValueError),
    (lambda lock: lock.extend(b"1"), TypeError),
    (lambda lock: lock.extend(1, 1), TypeError),
    (lambda lock: lock.extend(0.001, replace_ttl=True), ValueError),
]


@each_api
@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_invalid_call_sends_nothing_and_leaves_the_lease_unchanged(
    engine_kind: str, valkeys: LocalNodes, actors: Actors, lock_type: str
) -> None:
    with Deployment(lock_type, engine_kind, list(valkeys), classes=actors.classes) as deployment:
        free = deployment.lock("free")
        with deployment.lock(timeout=60) as held:
            wait_for_all_nodes(held)
            until_ns = held.lease._expiry_ns
            with Monitor(deployment.servers[0]) as monitor:
                for call, error in INVALID_CALLS:
                    for lock in (held, free):
                        with pytest.raises(error):
                            call(lock)
                assert monitor.seen() == []
            assert (held.held, held.lease.count, held.lease._expiry_ns) == (True, 1, until_ns)
            assert free.lease is None


# ---- names, byte for byte ----


NAMES: list[str | bytes] = [
    "plain",
    "with space",
    "\x00",
    "a\x00b",
    "\r\n",
    "a\r\nSET injected 1\r\n",
    "$5\r\nhello\r\n*1",
    "🔒🗝️",
    "日本語",
    "é",
    "e\u0301",  # renders like "é", but has different bytes
    "{tag}rest",
    b"\xff\xfe\x00",
    b"\x80",
    "x" * 65_536,
    "*",
    "[a-z]?",
    "%s{}\\",
]


def test_names_are_kept_byte_for_byte(engine_kind: str, node: LocalNode) -> None:
    for name in NAMES:
        key = name if isinstance(name, bytes) else name.encode()
        with Lock(node.url, name, engine=engine_kind) as lock:
            assert raw(node, "KEYS", "*") == [key]
            assert lock.owned()
            assert lock.locked()
            lock.extend(1)
            assert Lock(node.url, key, engine=engine_kind).acquire(blocking=False) is False
            assert repr(lock).isprintable()
        assert raw(node, "DBSIZE") == 0


def test_prefix_and_name_may_mix_str_and_bytes(engine_kind: str, valkey: LocalNode) -> None:
    for prefix, name in (("ключ:", b"\xff"), (b"\xff", "ключ"), (b"a", b"b"), ("", "x")):
        with Lock(valkey.url, name, prefix=prefix, engine=engine_kind):
            parts = [part.encode() if isinstance(part, str) else part for part in (prefix, name)]
            assert raw(valkey, "KEYS", "*") == [b"".join(parts)]


# ---- a key of another type ----

OTHER_KEY_TYPES = {
    "list": ("RPUSH", "name", "a", "b"),
    "hash": ("HSET", "name", "field", "value"),
    "set": ("SADD", "name", "a"),
    "zset": ("ZADD", "name", "1", "a"),
    "stream": ("XADD", "name", "1-1", "field", "value"),
}


@pytest.mark.timing
def test_a_key_of_another_type_counts_as_locked_and_is_not_changed(
    engine_kind: str, nodes: LocalNodes
) -> None:
    for key_type, command in OTHER_KEY_TYPES.items():
        for node in nodes:
            raw(node, "DEL", "name")
            raw(node, *command)
        before = [raw(node, "DUMP", "name") for node in nodes]
        urls = [node.url for node in nodes]
        for lock in (Lock(urls[0], "name", engine=engine_kind), RedLock(urls, "name", engine=engine_kind)):
            assert lock.acquire(blocking=False) is False
            assert lock.acquire(sleep=0.005, blocking_timeout=0.01) is False
            assert lock.locked() is True
            lock.blocking = False
            with pytest.raises(LockTimeout) as caught:
                with lock:
                    pytest.fail("this block must not run")
            assert not lock.held
            with timing_check():
                assert f"holds a {key_type}" in str(caught.value)
        assert [raw(node, "DUMP", "name") for node in nodes] == before
        assert [raw(node, "PTTL", "name") for node in nodes] == [-1] * 5
        eventually(lambda: [raw(node, "DBSIZE") for node in nodes] == [1] * 5)


def test_key_replaced_by_another_type_raises_lock_lost_and_is_not_changed(
    engine_kind: str, nodes: LocalNodes
) -> None:
    urls = [node.url for node in nodes]

    def acquire_then_replace_key(lock: Lock) -> Lock:
        lock.acquire()
        eventually(lambda: all(raw(node, "EXISTS", "name") for node in lock_nodes(lock, nodes)))
        for node in nodes:
            raw(node, "DEL", "name")
            raw(node, "RPUSH", "name", "a", "b")
        return lock

    for make in (
        lambda: Lock(urls[0], "name", engine=engine_kind),
        lambda: RedLock(urls, "name", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT),
    ):
        for operation in (Lock.release, Lock.reacquire, lambda lock: lock.extend(1)):
            lock = acquire_then_replace_key(make())
            assert lock.owned() is False
            with pytest.raises(redbolt.LockLost):
                operation(lock)
            assert not lock.held
            assert [raw(node, "LRANGE", "name", 0, -1) for node in nodes] == [[b"a", b"b"]] * 5
            assert [raw(node, "PTTL", "name") for node in nodes] == [-1] * 5
            for node in nodes:
                raw(node, "DEL", "name")


def lock_nodes(lock: Lock, nodes: LocalNodes) -> list[LocalNode]:
    """The servers of the lock."""
    return list(nodes)[: len(lock.nodes)]
