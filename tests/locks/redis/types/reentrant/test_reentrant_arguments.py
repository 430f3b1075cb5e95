"""The arguments of ReentrantLock."""

from __future__ import annotations

from typing import Any

import pytest

from tests.locks.redis.types.reentrant.helpers import LockServer, owner_of
from tests.support.actors import Actors, each_api
from tests.support.monitor import Monitor
from tests.support.scripted_node import ScriptedNode


@each_api
def test_custom_token_is_stored_as_owner_and_allows_reentry(any_server: LockServer) -> None:
    lock = any_server.lock()
    for token in ("mine", b"mine", "ключ 🔑", b"\x00\r\n\xff"):
        owner = token.encode() if isinstance(token, str) else token
        assert lock.acquire(token=token) is True
        assert any_server.holders() == {owner: b"1"}
        assert lock.acquire(token=token) is True
        assert lock.acquire() is True
        assert any_server.holders() == {owner: b"3"}
        assert lock.owned()
        assert lock.extend(1)
        for _ in range(3):
            lock.release()
        assert any_server.locks() == []


@each_api
@pytest.mark.parametrize("token", ["another", b"another"])
def test_nested_acquire_with_different_token_raises_value_error(
    lock_server: LockServer, monitor: Monitor, token: str | bytes
) -> None:
    for own in (None, "mine"):
        lock = lock_server.lock()
        assert lock.acquire(token=own)
        monitor.seen()
        with pytest.raises(ValueError, match=r"holds the lock already.*with a different token"):
            lock.acquire(token=token)
        assert [argv for argv in monitor.seen() if argv[0] != "DEL"] == []
        assert lock.hold_count == 1
        assert lock_server.holders() == {owner_of(lock): b"1"}
        lock.release()


def test_acquire_fails_if_its_token_already_owns_the_key(lock_server: LockServer) -> None:
    lock_server.ask("HSET", "name", "mine", 1)
    lock_server.ask("PEXPIRE", "name", 60_000)
    assert lock_server.lock().acquire(blocking=False, token="mine") is False
    assert lock_server.holders() == {b"mine": b"1"}
    lock_server.assert_ttl(50, 60)


@each_api
@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"thread_local": False}, ValueError, "must be True: this lock belongs to the thread"),
        ({"thread_local": None}, TypeError, "thread_local"),
        ({"name": ""}, ValueError, "name must not be empty"),
        ({"name": 5}, TypeError, "name"),
        ({"name": "n" * 65_537}, ValueError, "at most 65536"),
        ({"prefix": "p" * 65_536}, ValueError, "at most 65536"),
        ({"name": "n" * 65_536}, ValueError, "too long"),
        ({"timeout": 0}, ValueError, "timeout"),
        ({"timeout": -1}, ValueError, "timeout"),
        ({"timeout": 0.001}, ValueError, "no validity"),
        ({"timeout": float("nan")}, ValueError, "timeout"),
        ({"timeout": b"5"}, TypeError, "timeout"),
        ({"timeout": True}, TypeError, "timeout"),
        ({"sleep": -1}, ValueError, "sleep"),
        ({"blocking": 1}, TypeError, "blocking"),
        ({"blocking_timeout": -1}, ValueError, "blocking_timeout"),
        ({"raise_on_release_error": 1}, TypeError, "raise_on_release_error"),
        ({"retry": 5}, TypeError, "retry"),
        ({"node_timeout": 0}, ValueError, "node_timeout"),
        ({"engine": "other"}, ValueError, "no engine"),
    ],
)
def test_invalid_arguments_are_rejected_before_connecting(
    engine_kind: str, actors: Actors, arguments: dict[str, Any], error: Any, message: str
) -> None:
    with ScriptedNode() as node:
        with pytest.raises(error, match=message):
            actors.classes.ReentrantLock(node.url, **({"name": "name", "engine": engine_kind} | arguments))
        assert node.peers == []
