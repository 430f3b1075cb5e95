"""The manager style of `RedLock`: the mapping that it returns, its arguments, and both styles together.

What it has in common with `Locker` is in tests/locks/redis/types/locker.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from redbolt import LockError, LockLost, LockNotOwned, NodesUnavailable, RedLock, ReleaseUnconfirmed, Retry
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.types.locker.helpers import (
    FOREIGN_TOKEN,
    INVALID_COUNTS,
    INVALID_DELAYS,
    NODE_TIMEOUT,
    attempt_count,
    expect_all_reply,
    expect_ttl,
    reply_as_held,
)
from tests.locks.redis.types.test_arguments import INVALID_DURATIONS, INVALID_NAMES, error_message
from tests.support.actors import Actors, each_api, each_api_and_loop
from tests.support.clients import SLACK, eventually, raw, urls_of
from tests.support.faults import paused
from tests.support.requests import InBackground, by_command
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv

REFUSED_RESULT = {"validity": False, "token": None, "validity_ms": 0, "servers": 0}
NO_NAME_MESSAGE = "made without a name"
INVALID_TTLS: list[tuple[Any, type[Exception]]] = [
    (0, ValueError),
    (-1, ValueError),
    (1, ValueError),  # less than the allowance for clock drift
    (2, ValueError),
    (10**40, ValueError),
    (True, TypeError),
    (False, TypeError),
    (None, TypeError),
    ("1000", TypeError),
    (b"1000", TypeError),
    (1000.0, TypeError),
    (math.nan, TypeError),
    (math.inf, TypeError),
    ([1000], TypeError),
]


@pytest.fixture(params=[1, 3, 5])
def servers(request: pytest.FixtureRequest, valkeys: LocalNodes) -> list[LocalNode]:
    """One, three or five servers."""
    count: int = request.param
    return list(valkeys)[:count]


@pytest.fixture
def manager(engine_kind: str, actors: Actors, servers: list[LocalNode]) -> RedLock:
    """A `RedLock` without a name, on the ``servers`` fixture."""
    return actors.classes.RedLock(
        urls_of(servers), retry_delay=0.001, node_timeout=NODE_TIMEOUT, engine=engine_kind
    )


@pytest.fixture
def named_lock(engine_kind: str, actors: Actors, servers: list[LocalNode]) -> RedLock:
    """A named `RedLock` with a ten-second lease, on the ``servers`` fixture."""
    return actors.classes.RedLock(urls_of(servers), "name", 10, node_timeout=NODE_TIMEOUT, engine=engine_kind)


# ---- the mapping that lock() returns ----


@each_api_and_loop
def test_lock_returns_mapping_with_validity_token_and_server_count(
    manager: RedLock, servers: list[LocalNode]
) -> None:
    result = manager.lock("order:1", 30_000)
    assert set(result) == {"validity", "token", "validity_ms", "servers"}
    assert result["validity"] is True
    assert isinstance(result["token"], str)
    assert 30_000 - 302 - 1000 * NODE_TIMEOUT < result["validity_ms"] <= 30_000 - 302
    assert isinstance(result["validity_ms"], int)
    assert len(servers) // 2 + 1 <= result["servers"] <= len(servers)
    expect_all_reply(servers, result["token"].encode(), "GET", "order:1")
    assert manager.lock("order:1", ttl_ms=30_000) == REFUSED_RESULT
    assert manager.unlock("order:1", result["token"]) is True
    expect_all_reply(servers, 0, "DBSIZE")


def test_mutating_lock_result_does_not_affect_later_results(
    manager: RedLock, servers: list[LocalNode]
) -> None:
    for _ in range(2):
        result = manager.lock("order:1", 30_000)
        assert result["validity"]
        again: Any = manager.lock("order:1", 30_000)
        assert again == REFUSED_RESULT
        again["validity"] = True  # the caller may change its mapping
        assert result["token"]
        assert manager.unlock("order:1", result["token"])


@pytest.mark.parametrize(("factor", "drift_ms"), [(0.01, 102), (0.5, 5_002), (0, 2)])
@pytest.mark.parametrize("elapsed", [0, 3])
def test_validity_is_ttl_minus_elapsed_time_and_drift(
    engine_kind: str, clock: Callable[[float], None], factor: float, drift_ms: int, elapsed: int
) -> None:
    def reply_late(argv: Argv) -> bytes:
        clock(elapsed)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_late)) as node:
        manager = RedLock([node.url], node_timeout=60, clock_drift_factor=factor, engine=engine_kind)
        result = manager.lock("order:1", 10_000)
        max_validity_ms = 10_000 - 1000 * elapsed - drift_ms
        assert max_validity_ms - 500 * SLACK < result["validity_ms"] <= max_validity_ms
        assert result["servers"] == 1


def test_validity_is_measured_from_start_of_successful_attempt(
    engine_kind: str, clock: Callable[[float], None]
) -> None:
    replies = iter([b"$-1\r\n", OK])

    def reply(argv: Argv) -> bytes:
        clock(8)
        return next(replies)

    with ScriptedNode(answer=by_command(SET=reply, TYPE=b"+string\r\n")) as node:
        manager = RedLock([node.url], node_timeout=60, retry_delay=0, engine=engine_kind)
        result = manager.lock("order:1", 10_000)
        assert 10_000 - 8_000 - 102 - 500 * SLACK < result["validity_ms"] <= 10_000 - 8_000 - 102


def test_lock_granted_after_validity_expired_raises_and_is_undone(
    engine_kind: str, clock: Callable[[float], None]
) -> None:
    """The grant arrives after the end of the lease less the drift, so it is undone."""

    def reply_late(argv: Argv) -> bytes:
        clock(0.95)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_late, EVAL=b":1\r\n")) as node:
        manager = RedLock(
            [node.url], node_timeout=60, retry_count=1, clock_drift_factor=0.1, engine=engine_kind
        )
        with pytest.raises(NodesUnavailable, match="no validity was left"):
            manager.lock("order:1", 1_000)
        eventually(lambda: node.received("EVAL"), what="the late grant is undone")
        assert node.received("EVAL")[0].argv[3:] == (b"order:1", node.received("SET")[0].argv[2])


@pytest.mark.parametrize(("count", "dead"), [(1, 0), (3, 1), (5, 2)])
def test_server_count_excludes_dead_servers(
    engine_kind: str, valkeys: LocalNodes, count: int, dead: int
) -> None:
    servers = list(valkeys)[:count]
    manager = RedLock(urls_of(servers), node_timeout=NODE_TIMEOUT, engine=engine_kind)
    for server in servers[:dead]:
        server.kill()
    assert manager.lock("order:1", 30_000)["servers"] == count - dead


def test_server_count_excludes_refusing_servers(engine_kind: str, valkeys: LocalNodes) -> None:
    servers = list(valkeys)
    for server in servers[:2]:
        raw(server, "SET", "order:1", FOREIGN_TOKEN, "PX", 60_000)
    result = RedLock(urls_of(servers), node_timeout=NODE_TIMEOUT, engine=engine_kind).lock("order:1", 30_000)
    assert (result["validity"], result["servers"]) == (True, 3)
    expect_all_reply(servers[:2], FOREIGN_TOKEN, "GET", "order:1")


# ---- what each argument does ----


def test_signatures_and_defaults_match_documentation() -> None:
    parameters = inspect.signature(RedLock.__init__).parameters
    defaults = {
        name: parameters[name].default for name in ("name", "retry_count", "retry_delay", "node_timeout")
    }
    assert defaults == {"name": None, "retry_count": 3, "retry_delay": 0.2, "node_timeout": 0.05}
    assert parameters["clock_drift_factor"].default == 0.01
    assert list(inspect.signature(RedLock.lock).parameters) == ["self", "resource", "ttl_ms"]
    assert list(inspect.signature(RedLock.unlock).parameters) == ["self", "resource", "token"]


def test_retry_count_and_retry_delay_apply_to_lock_method_but_not_acquire(
    engine_kind: str, backoffs: list[float]
) -> None:
    with ScriptedNode(answer=reply_as_held) as node:
        manager = RedLock(
            [node.url], "name", retry=Retry(2, 5.0), retry_count=4, retry_delay=7.0, engine=engine_kind,
            node_timeout=NODE_TIMEOUT, waiting="polling",
        )  # fmt: skip
        assert manager.lock("order:1", 30_000) == REFUSED_RESULT
        assert attempt_count(node) == 4
        assert [round(pause + 0.4) for pause in backoffs] == [7, 7, 7]
        backoffs.clear()
        assert manager.acquire() is False
        assert attempt_count(node) == 6
        assert [round(pause + 0.4) for pause in backoffs] == [5]


def test_ttl_ms_is_sent_as_key_ttl(engine_kind: str) -> None:
    with ScriptedNode(answer=by_command(SET=OK, EVAL=b":1\r\n")) as node:
        manager = RedLock([node.url], engine=engine_kind, node_timeout=NODE_TIMEOUT)
        for ttl_ms in (3, 700, 12_345, 86_400_000):
            if ttl_ms > 3:
                manager.lock("order:1", ttl_ms)
            else:
                with suppress(NodesUnavailable):  # a 3 ms lease may expire before the reply arrives
                    manager.lock("order:1", ttl_ms)
            assert node.received("SET")[-1].argv[3:] == (b"NX", b"PX", b"%d" % ttl_ms)
        manager.extend("order:1", "token", 777)
        assert node.received("EVAL")[-1].argv[2:] == (b"1", b"order:1", b"token", b"777")


@each_api
def test_prefix_is_prepended_to_resource(engine_kind: str, actors: Actors, servers: list[LocalNode]) -> None:
    manager = actors.classes.RedLock(
        urls_of(servers), prefix="locks:", engine=engine_kind, node_timeout=NODE_TIMEOUT
    )
    result = manager.lock("order:1", 30_000)
    assert result["token"]
    expect_all_reply(servers, [b"locks:order:1"], "KEYS", "*")
    assert manager.extend("order:1", result["token"], 60_000) is True
    expect_ttl(servers, 60_000, "locks:order:1")
    assert manager.unlock("order:1", result["token"]) is True
    expect_all_reply(servers, 0, "DBSIZE")


@pytest.mark.parametrize(("dead", "granted"), [(1, True), (2, False)])
def test_custom_quorum_applies_to_lock_extend_and_unlock(
    engine_kind: str, valkeys: LocalNodes, dead: int, granted: bool
) -> None:
    servers = list(valkeys)
    manager = RedLock(
        urls_of(servers), quorum=4, retry_count=1, engine=engine_kind, node_timeout=NODE_TIMEOUT
    )
    for server in servers[:dead]:
        server.kill()
    if granted:
        result = manager.lock("order:1", 30_000)
        assert result["servers"] == 4
        assert result["token"]
        assert manager.extend("order:1", result["token"], 60_000) is True
        assert manager.unlock("order:1", result["token"]) is True
        return
    with pytest.raises(NodesUnavailable, match="needs 4"):
        manager.lock("order:1", 30_000)
    for server in servers[dead:]:
        raw(server, "SET", "order:2", "token", "PX", 10_000)
    with pytest.raises(NodesUnavailable, match="needs 4"):
        manager.extend("order:2", "token", 30_000)
    with pytest.raises(ReleaseUnconfirmed, match="the quorum is 4"):
        manager.unlock("order:2", "token")


@pytest.mark.timing
@pytest.mark.parametrize("operation", ["lock", "extend", "unlock"])
def test_node_timeout_applies_to_lock_extend_and_unlock(
    engine_kind: str, servers: list[LocalNode], operation: str
) -> None:
    manager = RedLock(urls_of(servers), node_timeout=0.123, retry_count=1, engine=engine_kind)
    args: Any = {
        "lock": ("order:1", 30_000),
        "extend": ("order:1", "token", 30_000),
        "unlock": ("order:1", "token"),
    }
    with paused(*servers):
        with pytest.raises((NodesUnavailable, ReleaseUnconfirmed), match="within 123 ms"):
            getattr(manager, operation)(*args[operation])
    expect_all_reply(servers, 0, "DBSIZE")


def test_clients_may_be_any_iterable_of_nodes(engine_kind: str, valkeys: LocalNodes) -> None:
    servers = list(valkeys)[:3]
    manager = RedLock((url for url in urls_of(servers)), engine=engine_kind, node_timeout=NODE_TIMEOUT)
    assert [node.port for node in manager.nodes] == [server.port for server in servers]
    assert manager.lock("order:1", 30_000)["validity"]


# ---- a RedLock without a name ----


@each_api
def test_unnamed_redlock_rejects_acquire_and_is_never_held(
    engine_kind: str, actors: Actors, unused_node: ScriptedNode
) -> None:
    for lock in (
        actors.classes.RedLock([unused_node.url], engine=engine_kind),
        actors.classes.RedLock([unused_node.url], None, prefix="p:", engine=engine_kind),
    ):
        entered = False

        def enter(lock: RedLock = lock) -> None:
            nonlocal entered
            with lock:
                entered = True

        for operation in (
            lock.acquire,
            lambda lock=lock: lock.acquire(blocking=False, token="token"),
            lock.locked,
            enter,
        ):
            text = error_message(ValueError, operation)
            assert NO_NAME_MESSAGE in text
            assert "lock(), unlock() and extend()" in text  # the message names the alternative
        assert not entered
        for change in (lock.release, lock.reacquire, lambda lock=lock: lock.extend(5)):
            with pytest.raises(LockNotOwned) as caught:
                change()
            assert type(caught.value) is LockNotOwned
        assert lock.held is False
        assert lock.left() == 0.0
        assert lock.lease is None
        assert lock.owned() is False
        assert lock.name is None
        assert f"127.0.0.1:{unused_node.port}" in repr(lock)
        assert repr(lock).startswith("<RedLock ")


def test_empty_name_is_rejected(engine_kind: str, unused_node: ScriptedNode) -> None:
    for name in ("", b""):
        assert "name" in error_message(ValueError, RedLock, [unused_node.url], name, engine=engine_kind)


# ---- a RedLock with a name: acquire() mixed with the manager methods ----


def test_acquire_and_manager_lock_on_same_name_exclude_each_other(
    named_lock: RedLock, servers: list[LocalNode]
) -> None:
    with named_lock:
        assert named_lock.lock("name", 30_000) == REFUSED_RESULT
        assert named_lock.owned()
        other = named_lock.lock("another", 30_000)
        assert other["validity"]
    result = named_lock.lock("name", 30_000)
    assert result["token"]
    assert named_lock.acquire(blocking=False) is False
    assert named_lock.locked() is True
    assert not named_lock.held  # `lock` returns a token, but gives the object no lease
    with pytest.raises(LockNotOwned):
        named_lock.release()
    assert named_lock.unlock("name", result["token"]) is True
    assert other["token"]
    assert named_lock.unlock("another", other["token"]) is True
    expect_all_reply(servers, 0, "DBSIZE")


def test_held_lock_can_be_extended_and_released_by_token(
    named_lock: RedLock, servers: list[LocalNode]
) -> None:
    named_lock.acquire()
    assert named_lock.lease is not None
    token = named_lock.lease.token
    expect_all_reply(servers, token, "GET", "name")
    assert named_lock.extend("name", token, 60_000) is True
    expect_ttl(servers, 60_000, "name")
    assert 9 < named_lock.left() < 10  # the object's own lease does not change
    assert InBackground(lambda: named_lock.unlock("name", token)).result() is True
    with pytest.raises(LockLost):
        named_lock.release()


@each_api
def test_extend_accepts_both_named_lock_and_manager_signatures(
    named_lock: RedLock, servers: list[LocalNode]
) -> None:
    named_lock.acquire()
    result = named_lock.lock("order:1", 10_000)
    token = result["token"]
    assert token
    assert named_lock.extend(10) is True
    expect_ttl(servers, 20_000, "name")
    assert named_lock.extend(7, True) is True
    assert named_lock.extend(additional_time=7, replace_ttl=True) is True
    assert named_lock.extend(replace_ttl=True, additional_time=7) is True
    expect_ttl(servers, 7_000, "name")
    assert 4 < named_lock.left() < 7
    expect_ttl(servers, 10_000, "order:1")  # the other lock does not change
    for ttl_ms, args, options in (
        (60_000, ("order:1", token, 60_000), {}),
        (50_000, (b"order:1", token.encode(), 50_000), {}),
        (40_000, ("order:1", token), {"ttl_ms": 40_000}),
        (30_000, ("order:1",), {"ttl_ms": 30_000, "token": token}),
        (20_000, (), {"ttl_ms": 20_000, "token": token, "resource": "order:1"}),
    ):
        operation: Any = named_lock.extend
        assert operation(*args, **options) is True
        expect_ttl(servers, ttl_ms, "order:1")
    expect_ttl(servers, 7_000, "name")
    assert named_lock.extend("order:1", "wrong", 99_000) is False
    assert named_lock.extend("name", token, 99_000) is False
    named_lock.release()
    with pytest.raises(LockNotOwned):
        named_lock.extend(5)
    assert named_lock.extend("order:1", token, 5_000) is True


MISMATCHED_ARGUMENTS: list[tuple[tuple[Any, ...], dict[str, Any], str]] = [
    ((), {}, "additional_time"),
    (("order:1",), {}, "token"),
    ((b"order:1",), {}, "token"),
    (("order:1", "token"), {}, "ttl_ms"),
    (("order:1", 5_000), {}, "ttl_ms"),
    (("order:1", 5_000, "token"), {}, "ttl_ms"),
    (("order:1", "token", 5_000, True), {}, "positional"),
    ((5, "token", 5_000), {}, "positional"),
    ((5, True, 5_000), {}, "positional"),
    ((5, "token"), {}, "replace_ttl"),
    ((5,), {"token": "token"}, "token"),
    ((5,), {"ttl_ms": 5_000}, "ttl_ms"),
    ((5,), {"resource": "order:1"}, "resource"),
    ((), {"token": "token", "ttl_ms": 5_000}, "token"),
    ((), {"resource": "order:1", "additional_time": 5}, "additional_time"),
    (("order:1", "token"), {"replace_ttl": True}, "replace_ttl"),
    (("order:1", "token", 5_000), {"replace_ttl": True}, "replace_ttl"),
    (("order:1", "token", 5_000), {"resource": "order:1"}, "resource"),
    (("order:1", 5, 5_000), {}, "token"),
    (("order:1", None, 5_000), {}, "token"),
    (("order:1", "token", 5.0), {}, "ttl_ms"),
    (("order:1", "token", "5000"), {}, "ttl_ms"),
    (("order:1", "token", True), {}, "ttl_ms"),
    ((), {"resource": 5, "token": "token", "ttl_ms": 5_000}, "name"),
    ((), {"resource": None, "token": "token", "ttl_ms": 5_000}, "name"),
    ((None,), {}, "additional_time"),
    ((bytearray(b"order:1"), "token"), {}, "additional_time"),
    ((True,), {}, "additional_time"),
]


@pytest.mark.parametrize(("args", "options", "expected_text"), MISMATCHED_ARGUMENTS)
def test_extend_with_mismatched_arguments_raises_type_error(
    engine_kind: str, args: tuple[Any, ...], options: dict[str, Any], expected_text: str
) -> None:
    """Each call raises a TypeError that names the argument, before anything is sent."""
    with ScriptedNode(answer=by_command(SET=OK, EVAL=b":1\r\n")) as node:
        lock: Any = RedLock([node.url], "name", 10, engine=engine_kind, node_timeout=NODE_TIMEOUT)
        lock.acquire()
        assert expected_text in error_message(TypeError, lock.extend, *args, **options)
        assert len(node.received()) == 1
        assert 9 < lock.left() < 10
        lock.release()


# ---- invalid arguments ----


@each_api
def test_invalid_ttl_ms_is_rejected(engine_kind: str, actors: Actors, unused_node: ScriptedNode) -> None:
    manager = actors.classes.RedLock([unused_node.url], engine=engine_kind)
    for value, error in INVALID_TTLS:
        assert "ttl_ms" in error_message(error, manager.lock, "order:1", value)
        assert "ttl_ms" in error_message(error, manager.lock, resource="order:1", ttl_ms=value)
        assert "ttl_ms" in error_message(error, manager.extend, "order:1", "token", value)
        assert "ttl_ms" in error_message(
            error, manager.extend, resource="order:1", token="token", ttl_ms=value
        )


def test_ttl_not_longer_than_clock_drift_is_rejected(engine_kind: str, unused_node: ScriptedNode) -> None:
    manager = RedLock([unused_node.url], clock_drift_factor=0.9, engine=engine_kind)
    for operation in (
        lambda ttl_ms: manager.lock("order:1", ttl_ms),
        lambda ttl_ms: manager.extend("order:1", "token", ttl_ms),
    ):
        assert "no validity" in error_message(ValueError, operation, 20)


def test_invalid_name_or_resource_is_rejected(engine_kind: str, unused_node: ScriptedNode) -> None:
    manager = RedLock([unused_node.url], engine=engine_kind)
    for name, error in INVALID_NAMES:
        assert "name" in error_message(error, manager.lock, name, 30_000)
        assert "name" in error_message(error, manager.unlock, name, "token")
        assert "name" in error_message(error, manager.extend, resource=name, token="token", ttl_ms=30_000)
        if name is not None:
            assert "name" in error_message(error, RedLock, [unused_node.url], name, engine=engine_kind)


def test_invalid_constructor_arguments_are_rejected(unused_node: ScriptedNode) -> None:
    nodes = [unused_node.url]
    value: Any
    error: type[Exception]
    for value, error in INVALID_COUNTS:
        assert "retry_count" in error_message(error, RedLock, nodes, retry_count=value)
    for value, error in INVALID_DELAYS:
        assert "retry_delay" in error_message(error, RedLock, nodes, retry_delay=value)
    for value, error in INVALID_DURATIONS:
        assert "node_timeout" in error_message(error, RedLock, nodes, node_timeout=value)
    factors: list[tuple[Any, type[Exception]]] = [
        (-0.01, ValueError), (1, ValueError), (2, ValueError), (math.nan, ValueError), (math.inf, ValueError),
        (True, TypeError), ("0.01", TypeError), (None, TypeError),
    ]  # fmt: skip
    for value, error in factors:
        assert "clock_drift_factor" in error_message(error, RedLock, nodes, clock_drift_factor=value)
    prefixes: list[tuple[Any, type[Exception]]] = [
        (None, TypeError), (1, TypeError), ("\ud800", ValueError), ("x" * 65_537, ValueError),
    ]  # fmt: skip
    for value, error in prefixes:
        assert "prefix" in error_message(error, RedLock, nodes, prefix=value)  # validated even without a name
    for value in (0, 2, True, "1"):
        error_message(ValueError if type(value) is int else TypeError, RedLock, nodes, quorum=value)
    error_message(ValueError, RedLock, [])
    error_message(TypeError, RedLock, unused_node.url)
    error_message(ValueError, RedLock, nodes, engine="fast")


def test_missing_or_extra_arguments_raise_type_error(engine_kind: str, unused_node: ScriptedNode) -> None:
    manager: Any = RedLock([unused_node.url], engine=engine_kind)
    error_message(TypeError, manager.lock, "order:1")
    error_message(TypeError, manager.lock, "order:1", 30_000, 3)
    error_message(TypeError, manager.lock, "order:1", ttl=30_000)
    error_message(TypeError, manager.unlock, "order:1")
    error_message(TypeError, manager.unlock, {"resource": "order:1", "token": "token"})


def test_errors_derive_from_lock_error_and_name_resource(engine_kind: str, valkeys: LocalNodes) -> None:
    servers = list(valkeys)[:3]
    manager = RedLock(
        urls_of(servers), prefix="p:", retry_count=1, engine=engine_kind, node_timeout=NODE_TIMEOUT
    )
    for server in servers:
        server.kill()
    for operation in (
        lambda: manager.lock("order:1", 30_000),
        lambda: manager.extend("order:1", "token", 30_000),
        lambda: manager.unlock("order:1", "token"),
    ):
        with pytest.raises(LockError) as caught:
            operation()
        assert caught.value.lock_name == "p:order:1"
        assert "'p:order:1'" in str(caught.value)
