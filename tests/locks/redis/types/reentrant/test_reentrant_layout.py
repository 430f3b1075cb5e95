"""ReentrantLock uses the key layout of Redisson's RLock, and does not modify unrelated data under its key."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

import redbolt
from redbolt import LockTimeout, ReentrantLock
from redbolt._redis.engine.contract import MAX_KEY
from tests.locks.redis.types.reentrant.helpers import LockServer, Subscriber, owner_of
from tests.support.actors import each_api
from tests.support.clients import HasAddress, eventually
from tests.support.monitor import Monitor
from tests.support.scripted_node import ScriptedNode

OWNER = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}@[\w.-]+/\d+:[1-9][0-9]*")


class PostInterceptor:
    """Wraps a lock's engine, and records fire-and-forget commands (`post`) instead of sending them."""

    def __init__(self, lock: ReentrantLock) -> None:
        self._engine = lock._lock_engine
        self.posted: list[tuple[Any, ...]] = []
        lock._lock_engine = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def post(self, *arguments: Any) -> None:
        self.posted.append(arguments)


# ---- how the lock is stored on the server ----


def test_lock_is_stored_as_hash_of_owner_to_hold_count(any_server: LockServer) -> None:
    lock = any_server.lock(timeout=5)
    assert lock.acquire() is True
    assert any_server.ask("KEYS", "*") == [b"name"]
    assert any_server.ask("TYPE", "name") == b"hash"
    ((owner, count),) = any_server.holders().items()
    assert OWNER.fullmatch(owner)
    assert owner == owner_of(lock)
    assert count == b"1"
    any_server.assert_ttl(3, 5)
    assert lock.acquire() is True
    assert any_server.holders() == {owner: b"2"}
    lock.release()
    assert any_server.holders() == {owner: b"1"}
    lock.release()
    assert any_server.locks() == []


def test_owner_is_client_id_plus_unique_number(lock_server: LockServer) -> None:
    seen = []
    for lock in (lock_server.lock(), lock_server.lock(), lock_server.lock("other")):
        with lock:
            seen.append(owner_of(lock))
    assert len({owner.partition(b":")[0] for owner in seen}) == 1
    assert len(set(seen)) == 3
    with lock_server.other_client_lock() as lock:
        assert owner_of(lock).partition(b":")[0] != seen[0].partition(b":")[0]


@pytest.mark.parametrize(("seconds", "ms"), [(0.7, b"700"), (1.0001, b"1001"), (2, b"2000")])
def test_durations_are_rounded_up_to_whole_milliseconds(engine_kind: str, seconds: float, ms: bytes) -> None:
    with ScriptedNode(answer=lambda argv: b":1\r\n") as node:
        lock = ReentrantLock(node.url, "name", seconds, engine=engine_kind)
        lock.acquire()
        lock.acquire()
        lock.extend(seconds, replace_ttl=True)
        lock.release()
        sent = [one.argv for one in node.received()]
        lock.release()
        redbolt.close()
    assert [argv[2:5] for argv in sent] == [(b"1", b"name", sent[0][4])] * 4
    assert [argv[5:] for argv in sent] == [(ms,), (ms, b"2"), (ms, b"2"), (ms, b"1")]


NAMES = {
    "name": ("redisson_lock__channel:{name}", "redisson_unlock_latch:{name}:"),
    "{t}a": ("redisson_lock__channel:{t}a", "redisson_unlock_latch:{t}a:"),
    "x{y}z": ("redisson_lock__channel:x{y}z", "redisson_unlock_latch:x{y}z:"),
    "x{": ("redisson_lock__channel:x{", "redisson_unlock_latch:x{:"),
    "x}": ("redisson_lock__channel:{x}}", "redisson_unlock_latch:{x}}:"),
    "замо́к 🔒": ("redisson_lock__channel:{замо́к 🔒}", "redisson_unlock_latch:{замо́к 🔒}:"),
}


@pytest.mark.parametrize("name", NAMES)
def test_key_channel_and_unlock_latch_names_match_redisson(
    lock_server: LockServer, subscribe: Callable[[HasAddress, str], Subscriber], name: str
) -> None:
    channel, latch = NAMES[name]
    subscriber = subscribe(lock_server.node, channel)
    lock = lock_server.lock(name)
    interceptor = PostInterceptor(lock)  # keeps the unlock latch from being deleted
    lock.acquire()
    assert lock_server.ask("KEYS", "*") == [name.encode()]
    lock.acquire()
    lock.release()
    assert subscriber.new_messages() == []
    assert lock_server.ask("KEYS", "*") == [name.encode()]
    lock.release()
    assert subscriber.new_messages() == [b"0"]
    (latch_key,) = lock_server.ask("KEYS", "*")
    assert latch_key.startswith(latch.encode())
    assert re.fullmatch(rb"[0-9a-f]{32}", latch_key.removeprefix(latch.encode()))
    assert lock_server.ask("GET", latch_key) == b"1"
    lock_server.assert_ttl(15, 20, latch_key)
    assert [arguments[1:] for arguments in interceptor.posted] == [(latch_key, ())]


def test_unlock_latch_is_deleted_soon_after_release(lock_server: LockServer, monitor: Monitor) -> None:
    lock = lock_server.lock()
    for _ in range(5):
        with lock:
            pass
    assert lock_server.locks() == []
    eventually(lambda: lock_server.ask("DBSIZE") == 0, 2, "no latch is left")
    seen = monitor.seen()
    latch_keys = [arguments[1] for arguments in seen if arguments[0] == ".SET"]
    assert len(set(latch_keys)) == 5
    assert [arguments[1] for arguments in seen if arguments[0] == "DEL"] == latch_keys


def test_each_release_uses_new_unlock_latch(lock_server: LockServer) -> None:
    lock = lock_server.lock()
    PostInterceptor(lock)
    for _ in range(5):
        with lock:
            pass
    other_client_lock = lock_server.other_client_lock()
    PostInterceptor(other_client_lock)
    with other_client_lock:
        pass
    assert lock_server.ask("DBSIZE") == 6


def test_lock_lifecycle_runs_expected_server_commands(lock_server: LockServer, monitor: Monitor) -> None:
    lock = lock_server.lock(timeout=5)
    PostInterceptor(lock)
    lock.acquire()
    owner = owner_of(lock).decode()
    lock.acquire()
    lock.extend(7, replace_ttl=True)
    lock.owned()
    lock.locked()
    lock.release()
    lock.release()
    lock.force_unlock()
    channel, latch = NAMES["name"]
    seen = [arguments for arguments in monitor.seen() if arguments[0] not in ("EVAL", "EVALSHA", "KEYS")]
    (latch_key,) = lock_server.ask("KEYS", "*")
    assert latch_key.startswith(latch.encode())
    assert seen == [
        (".EXISTS", "name"),
        (".HSET", "name", owner, "1"),
        (".PEXPIRE", "name", "5000"),
        (".HEXISTS", "name", owner),
        (".PTTL", "name"),
        (".PEXPIRE", "name", "5000"),
        (".HSET", "name", owner, "2"),
        (".HEXISTS", "name", owner),
        (".PTTL", "name"),
        (".PEXPIRE", "name", "7000"),
        (".HSET", "name", owner, "2"),
        ("HEXISTS", "name", owner),
        ("EXISTS", "name"),
        (".HEXISTS", "name", owner),
        (".PEXPIRE", "name", "5000"),
        (".HSET", "name", owner, "1"),
        (".HDEL", "name", owner),
        (".PUBLISH", channel, "0"),
        (".SET", latch_key.decode(), "1", "PX", "20000"),
        (".HLEN", "name"),
    ]


def test_key_is_prefix_plus_name(
    lock_server: LockServer, subscribe: Callable[[HasAddress, str], Subscriber]
) -> None:
    subscriber = subscribe(lock_server.node, "redisson_lock__channel:{locks:orders}")
    with lock_server.lock("orders", prefix="locks:") as lock:
        assert lock_server.ask("KEYS", "*") == [b"locks:orders"]
        with lock_server.lock("locks:orders"):  # the same key, so this is a re-entry
            assert lock.hold_count == 2
    assert subscriber.new_messages() == [b"0"]
    assert lock_server.locks() == []


@pytest.mark.parametrize("name", ["n" * 10, "{n" * 5])
def test_name_length_limit_leaves_room_for_unlock_latch_key(lock_server: LockServer, name: str) -> None:
    room = MAX_KEY - len("redisson_unlock_latch::") - 32 - (0 if "{" in name else 2)
    prefix = "p" * (room - len(name))
    with lock_server.lock(name, prefix=prefix):
        assert lock_server.counts(prefix + name) == [1]
    assert lock_server.locks() == []
    with pytest.raises(ValueError, match="too long"):
        lock_server.lock(name, prefix=prefix + "p")


# ---- other data under the name ----


DATA: dict[str, tuple[str, ...]] = {
    "string": ("SET", "name", "data"),
    "list": ("RPUSH", "name", "data"),
    "zset": ("ZADD", "name", "1", "data"),
    "hash": ("HSET", "name", "field", "data"),
}


@each_api
@pytest.mark.parametrize("key_type", DATA)
def test_unrelated_data_at_lock_key_blocks_acquire_and_is_not_modified(
    any_server: LockServer, key_type: str
) -> None:
    any_server.ask(*DATA[key_type])
    before = any_server.ask("DUMP", "name")
    lock = any_server.lock(blocking_timeout=0.03, sleep=0.01)
    assert lock.acquire(blocking=False) is False
    assert lock.locked()
    with pytest.raises(LockTimeout, match=f"its key holds a {key_type}"):
        with lock:
            pytest.fail("this block must not run")
    if key_type != "hash":
        assert lock.force_unlock() is False
    assert any_server.ask("DUMP", "name") == before
    assert any_server.ask("PTTL", "name") == -1


def test_plain_and_reentrant_locks_with_same_name_exclude_each_other(any_server: LockServer) -> None:
    ours = any_server.lock()
    plain = redbolt.Lock(any_server.node.url, "name", 10, engine=any_server.engine_kind)
    with plain:
        assert plain.lease is not None
        assert ours.acquire(blocking=False) is False
        assert ours.locked()
        assert ours.force_unlock() is False
        assert any_server.ask("GET", "name") == plain.lease.token
    with ours, ours:
        assert plain.acquire(blocking=False) is False
        assert plain.locked()
        assert any_server.holders() == {owner_of(ours): b"2"}
        with pytest.raises(LockTimeout, match="its key holds a hash"):
            with redbolt.Lock(
                any_server.node.url, "name", 10, 0.01, True, 0.02, engine=any_server.engine_kind
            ):
                pytest.fail("this block must not run")
    eventually(lambda: any_server.locks() == [])  # the watchdog removes the waiter's queue entry
