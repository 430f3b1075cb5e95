"""ReentrantLock's data on the server is that of Redisson's RLock. The key may also hold other data."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest

import redbolt
from redbolt import LockTimeout, ReentrantLock
from redbolt._engine.contract import MAX_KEY
from tests.lock.reentrant.helpers import Ear, Spot, owner_of
from tests.support.actors import each_way
from tests.support.clients import HasAddress, eventually
from tests.support.monitor import Monitor
from tests.support.scripted import ScriptedNode

OWNER = re.compile(rb"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}@[\w.-]+/\d+:[1-9][0-9]*")


class Unsent:
    """The engine of a lock, which does not send the commands posted to it."""

    def __init__(self, lock: ReentrantLock) -> None:
        self._engine = lock._lock_engine
        self.posted: list[tuple[Any, ...]] = []
        lock._lock_engine = self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def post(self, *words: Any) -> None:
        self.posted.append(words)


# ---- the layout ----


def test_lock_is_stored_as_hash_of_owner_to_hold_count(any_spot: Spot) -> None:
    lock = any_spot.lock(timeout=5)
    assert lock.acquire() is True
    assert any_spot.ask("KEYS", "*") == [b"name"]
    assert any_spot.ask("TYPE", "name") == b"hash"
    ((owner, count),) = any_spot.holders().items()
    assert OWNER.fullmatch(owner)
    assert owner == owner_of(lock)
    assert count == b"1"
    any_spot.lives(3, 5)
    assert lock.acquire() is True
    assert any_spot.holders() == {owner: b"2"}
    lock.release()
    assert any_spot.holders() == {owner: b"1"}
    lock.release()
    assert any_spot.locks() == []


def test_owner_is_client_id_plus_unique_number(spot: Spot) -> None:
    seen = []
    for lock in (spot.lock(), spot.lock(), spot.lock("other")):
        with lock:
            seen.append(owner_of(lock))
    assert len({owner.partition(b":")[0] for owner in seen}) == 1
    assert len(set(seen)) == 3
    with spot.stranger() as lock:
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
    spot: Spot, listen: Callable[[HasAddress, str], Ear], name: str
) -> None:
    channel, latch = NAMES[name]
    ear = listen(spot.node, channel)
    lock = spot.lock(name)
    unsent = Unsent(lock)  # so the latch is not deleted
    lock.acquire()
    assert spot.ask("KEYS", "*") == [name.encode()]
    lock.acquire()
    lock.release()
    assert ear.heard() == []
    assert spot.ask("KEYS", "*") == [name.encode()]
    lock.release()
    assert ear.heard() == [b"0"]
    (found,) = spot.ask("KEYS", "*")
    assert found.startswith(latch.encode())
    assert re.fullmatch(rb"[0-9a-f]{32}", found.removeprefix(latch.encode()))
    assert spot.ask("GET", found) == b"1"
    spot.lives(15, 20, found)
    assert [words[1:] for words in unsent.posted] == [(found, ())]


def test_unlock_latch_is_deleted_soon_after_release(spot: Spot, monitor: Monitor) -> None:
    lock = spot.lock()
    for _ in range(5):
        with lock:
            pass
    assert spot.locks() == []
    eventually(lambda: spot.ask("DBSIZE") == 0, 2, "no latch is left")
    seen = monitor.seen()
    made = [words[1] for words in seen if words[0] == ".SET"]
    assert len(set(made)) == 5
    assert [words[1] for words in seen if words[0] == "DEL"] == made


def test_each_release_uses_new_unlock_latch(spot: Spot) -> None:
    lock = spot.lock()
    Unsent(lock)
    for _ in range(5):
        with lock:
            pass
    stranger = spot.stranger()
    Unsent(stranger)
    with stranger:
        pass
    assert spot.ask("DBSIZE") == 6


def test_lock_lifecycle_runs_expected_server_commands(spot: Spot, monitor: Monitor) -> None:
    lock = spot.lock(timeout=5)
    Unsent(lock)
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
    seen = [words for words in monitor.seen() if words[0] not in ("EVAL", "EVALSHA", "KEYS")]
    (found,) = spot.ask("KEYS", "*")
    assert found.startswith(latch.encode())
    assert seen == [
        (".EXISTS", "name"),
        (".HSET", "name", owner, "1"),
        (".PEXPIRE", "name", "5000"),
        (".HEXISTS", "name", owner),
        (".PEXPIRE", "name", "5000"),
        (".HSET", "name", owner, "2"),
        (".HEXISTS", "name", owner),
        (".PEXPIRE", "name", "7000"),
        (".HSET", "name", owner, "2"),
        ("HEXISTS", "name", owner),
        ("EXISTS", "name"),
        (".HEXISTS", "name", owner),
        (".PEXPIRE", "name", "5000"),
        (".HSET", "name", owner, "1"),
        (".HDEL", "name", owner),
        (".PUBLISH", channel, "0"),
        (".SET", found.decode(), "1", "PX", "20000"),
        (".HLEN", "name"),
    ]


def test_key_is_prefix_plus_name(spot: Spot, listen: Callable[[HasAddress, str], Ear]) -> None:
    ear = listen(spot.node, "redisson_lock__channel:{locks:orders}")
    with spot.lock("orders", prefix="locks:") as lock:
        assert spot.ask("KEYS", "*") == [b"locks:orders"]
        with spot.lock("locks:orders"):  # the same key
            assert lock.hold_count == 2
    assert ear.heard() == [b"0"]
    assert spot.locks() == []


@pytest.mark.parametrize("name", ["n" * 10, "{n" * 5])
def test_name_length_limit_leaves_room_for_unlock_latch_key(spot: Spot, name: str) -> None:
    room = MAX_KEY - len("redisson_unlock_latch::") - 32 - (0 if "{" in name else 2)
    prefix = "p" * (room - len(name))
    with spot.lock(name, prefix=prefix):
        assert spot.counts(prefix + name) == [1]
    assert spot.locks() == []
    with pytest.raises(ValueError, match="too long"):
        spot.lock(name, prefix=prefix + "p")


# ---- other data under the name ----


DATA: dict[str, tuple[str, ...]] = {
    "string": ("SET", "name", "data"),
    "list": ("RPUSH", "name", "data"),
    "zset": ("ZADD", "name", "1", "data"),
    "hash": ("HSET", "name", "field", "data"),
}


@each_way
@pytest.mark.parametrize("found", DATA)
def test_unrelated_data_at_lock_key_blocks_acquire_and_is_not_modified(any_spot: Spot, found: str) -> None:
    any_spot.ask(*DATA[found])
    before = any_spot.ask("DUMP", "name")
    lock = any_spot.lock(blocking_timeout=0.03, sleep=0.01)
    assert lock.acquire(blocking=False) is False
    assert lock.locked()
    with pytest.raises(LockTimeout, match=f"its key holds a {found}"):
        with lock:
            pytest.fail("this block must not run")
    if found != "hash":
        assert lock.force_unlock() is False
    assert any_spot.ask("DUMP", "name") == before
    assert any_spot.ask("PTTL", "name") == -1


def test_plain_and_reentrant_locks_with_same_name_exclude_each_other(any_spot: Spot) -> None:
    ours = any_spot.lock()
    plain = redbolt.Lock(any_spot.node.url, "name", 10, engine=any_spot.engine_kind)
    with plain:
        assert plain.lease is not None
        assert ours.acquire(blocking=False) is False
        assert ours.locked()
        assert ours.force_unlock() is False
        assert any_spot.ask("GET", "name") == plain.lease.token
    with ours, ours:
        assert plain.acquire(blocking=False) is False
        assert plain.locked()
        assert any_spot.holders() == {owner_of(ours): b"2"}
        with pytest.raises(LockTimeout, match="its key holds a hash"):
            with redbolt.Lock(any_spot.node.url, "name", 10, 0.01, True, 0.02, engine=any_spot.engine_kind):
                pytest.fail("this block must not run")
    eventually(lambda: any_spot.locks() == [])  # the watchdog gives up the waiter's place in the queue
