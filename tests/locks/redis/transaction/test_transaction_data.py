"""What a transaction reads and writes, without other callers."""

from __future__ import annotations

from http import HTTPStatus

import numpy
import pytest

import redbolt
from redbolt import LockError, TransactionError
from redbolt._locks.redis.transaction.changes import Changes
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import raw
from tests.support.deployments import command_calls
from tests.support.transactions import NAME, Block, GuardedData, in_thread_or_task, run_commit_script


@in_thread_or_task
async def test_transaction_reads_under_the_lock_and_writes_at_exit(data: GuardedData) -> None:
    data.ask("SET", "stock", 5)
    async with data.block("stock", "absent") as tx:
        assert not data.is_free()
        assert tx["stock"] == b"5"
        assert tx["absent"] is None
        tx["stock"] = int(tx["stock"]) - 1
        assert tx["stock"] == b"4"
        tx["absent"] = "new"
        assert data.ask("GET", "stock") == b"5"
    assert data.ask("MGET", "stock", "absent") == [b"4", b"new"]
    assert data.is_free()


@in_thread_or_task
async def test_transaction_takes_two_round_trips(data: GuardedData) -> None:
    """Only the last run is counted, since the first commit still has to set up its receipt."""
    lock = data.lock()
    for _ in range(3):
        data.ask("CONFIG", "RESETSTAT")
        async with data.block("key", lock=lock) as tx:
            tx["key"] = int(tx["key"] or -1) + 1
    assert command_calls(data.server, "EVALSHA") == (1 if data.lock_type == "Lock" else 2)
    assert command_calls(data.server, "EVAL", "DELIFEQ", "TYPE") == 0
    assert data.ask("GET", "key") == b"2"


@in_thread_or_task
async def test_an_exception_writes_nothing(data: GuardedData) -> None:
    data.ask("SET", "key", "before")
    with pytest.raises(ZeroDivisionError):
        async with data.block("key") as tx:
            tx["key"] = "after"
            tx.run("RPUSH", "list", 1)
            raise ZeroDivisionError
    assert data.ask("GET", "key") == b"before"
    assert not data.ask("EXISTS", "list")
    assert data.is_free()


@in_thread_or_task
async def test_read_only_transaction_releases_the_lock(data: GuardedData) -> None:
    data.ask("SET", "key", "value")
    for _ in range(2):
        async with data.block("key") as tx:
            assert tx["key"] == b"value"
        assert data.is_free()
    async with data.block() as tx:
        assert not data.is_free()
    assert data.is_free()


@in_thread_or_task
async def test_transaction_accepts_each_supported_key_and_value_type(data: GuardedData) -> None:
    data.ask("MSET", "a", 1, "b", 2, "ü", 3)
    lock = data.lock()
    for keys in (
        ("a", b"b", "ü"),
        (["a", "b", "ü"],),
        (key for key in [("a", "b", "ü")]),
        ("a", "a", "b", "ü"),
    ):
        async with data.block(*keys, lock=lock) as tx:
            assert (tx["a"], tx[b"a"], tx["b"], tx["ü"], tx["ü".encode()]) == (b"1", b"1", b"2", b"3", b"3")
            assert "ü" in repr(tx)
    values = {
        b"\x00%d": b"\x00%d",
        "text": "ü",
        "int": 3,
        "float": 0.1,
        "empty": b"",
        "view": bytearray(b"x"),
    }
    for _ in range(2):  # with new keys, then with cached keys
        async with data.block(values.keys(), lock=lock) as tx:
            for key, value in values.items():
                tx[key] = value
        assert data.ask("MGET", *values) == [b"\x00%d", "ü".encode(), b"3", b"0.1", b"", b"x"]
    for key, value in values.items():
        async with data.block(key, lock=lock) as tx:
            tx[key] = value
        assert data.ask("MGET", *values) == [b"\x00%d", "ü".encode(), b"3", b"0.1", b"", b"x"]


@in_thread_or_task
async def test_int_and_float_subclasses_are_stored_as_plain_numbers(data: GuardedData) -> None:
    """The ``repr`` of these values is not a number: ``np.float64(1.5)``, ``<HTTPStatus.OK: 200>``."""
    async with data.block() as tx:
        tx["float"] = numpy.float64(1.5)
        tx["int"] = HTTPStatus.OK
    assert data.ask("MGET", "float", "int") == [b"1.5", b"200"]


@in_thread_or_task
async def test_del_removes_a_key_unless_it_is_assigned_again(data: GuardedData) -> None:
    data.ask("MSET", "a", 1, "b", 2, "c", 3)
    data.ask("RPUSH", "list", 1)
    async with data.block("a", "b", "c") as tx:
        del tx["a"]
        assert tx["a"] is None
        tx["b"] = "x"
        del tx["b"]
        del tx["c"]
        tx["c"] = "new"
        del tx["list"]  # del works on any type
        del tx["absent"]
    assert data.ask("MGET", "a", "b", "c") == [None, None, b"new"]
    assert not data.ask("EXISTS", "list")


@in_thread_or_task
async def test_assignment_after_del_discards_the_old_type_and_ttl(data: GuardedData) -> None:
    """Unlike a plain assignment, ``del`` followed by an assignment creates a new key."""
    data.ask("SET", "text", "before", "EX", 100)
    data.ask("RPUSH", "list", 1)
    async with data.block("text") as tx:
        tx["other"] = 1
        for key in ("text", "list"):
            del tx[key]
            tx[key] = "after"
            assert tx[key] == b"after"
    assert data.ask("MGET", "text", "list", "other") == [b"after", b"after", b"1"]
    assert data.ask("TTL", "text") == -1
    data.ask("DEL", "list")
    data.ask("RPUSH", "list", 1)
    with pytest.raises(TransactionError, match="'other'"):
        async with data.block() as tx:
            del tx["list"]
            tx["list"] = "after"
            tx.run("RPUSH", "other", 1)
    assert data.ask("LRANGE", "list", 0, -1) == [b"1"]


@in_thread_or_task
async def test_an_assigned_string_keeps_its_time_to_live(data: GuardedData) -> None:
    for keys in (("key",), ("key", "other")):
        data.ask("SET", "key", "before", "EX", 100)
        async with data.block("key") as tx:
            for key in keys:
                tx[key] = "after"
        assert 90 < data.ask("TTL", "key") <= 100
        data.ask("SET", "key", "before", "EX", 100)
        async with data.block("key") as tx:
            tx["key"] = "after"
            tx.run("APPEND", "key", "wards")
        assert 90 < data.ask("TTL", "key") <= 100
        assert data.ask("GET", "key") == b"afterwards"


@in_thread_or_task
async def test_large_integer_replies_are_exact(data: GuardedData) -> None:
    """Lua numbers are exact only up to 2 ** 53."""
    large = 2**60
    data.ask("MSET", "up", large, "down", -large)
    data.ask("HSET", "hash", "field", large)
    async with data.block() as tx:
        tx.run("INCR", "up")
        tx.run("incrby", "up", 2)
        tx.run("DECR", "down")
        tx.run("DECRBY", "down", 2)
        tx.run("HINCRBY", "hash", "field", 1)
    assert tx.results == [large + 1, large + 3, -large - 1, -large - 3, large + 1]


def test_assignment_keeps_the_ttl_on_a_server_without_keepttl(valkey: LocalNode) -> None:
    """Redis 5 has neither KEEPTTL nor setresp."""

    def as_on_redis_5(script):
        return script.replace(b"'KEEPTTL'", b"'UNKNOWN'").replace(b"redis.setresp", b"nil")

    for with_commands in (False, True):
        raw(valkey, "FLUSHALL")
        raw(valkey, "SET", NAME, "token")
        raw(valkey, "SET", "a", "before", "EX", 100)
        changes = Changes()
        changes.assign(b"a", b"1")
        changes.assign(b"b", b"2")
        if with_commands:
            changes.run((b"INCR", b"c"))
        run_commit_script(valkey, changes, edit=as_on_redis_5)
        assert raw(valkey, "MGET", "a", "b") == [b"1", b"2"]
        assert 90 < raw(valkey, "TTL", "a") <= 100
        assert raw(valkey, "TTL", "b") == -1


@in_thread_or_task
async def test_queued_commands_run_in_order_and_return_their_results(data: GuardedData) -> None:
    data.ask("SET", "a", 1)
    async with data.block("a") as tx:
        tx["a"] = 5
        tx.run("INCR", "a")
        tx.run(b"hincrby", "hash", "field", 7)
        tx["b"] = "x"
        tx.run("APPEND", "b", "y")
        tx.run("RPUSH", "list", "one", "t\nwo", "")
        tx.run("LRANGE", "list", 0, -1)
        tx.run("GET", "absent")
        tx.run("OBJECT ENCODING", "a")
        tx.run("SET", "c", "1")
        tx.run("SMEMBERS", "no set")
        del tx["a"]
        assert tx.results == ()
    assert tx.results == [6, 7, 2, 3, [b"one", b"t\nwo", b""], None, b"int", b"OK", []]
    assert data.ask("MGET", "a", "b", "c") == [None, b"xy", b"1"]
    assert data.is_free()


@in_thread_or_task
async def test_lock_can_be_extended_but_not_released_inside_a_transaction(data: GuardedData) -> None:
    lock = data.lock()
    async with data.block("key", lock=lock) as tx:
        assert lock.held
        assert lock.lease is not None
        assert lock.lease.left() > 20
        extended = lock.extend(100)
        if data.api == "tasks":
            await extended
        assert lock.left() > 100
        with pytest.raises(LockError, match="its transaction is still open"):
            released = lock.release()
            if data.api == "tasks":
                await released
        tx["key"] = 1
    assert not lock.held
    assert data.ask("GET", "key") == b"1"
    assert data.is_free()


def test_redlock_transaction_raises_type_error(engine_kind: str, valkeys: LocalNodes) -> None:
    lock = redbolt.RedLock([node.url for node in valkeys], "name", 10, engine=engine_kind)
    with pytest.raises(TypeError, match="has no transactions: the data is on one of its independent servers"):
        lock.transaction("key")


def test_transactions_work_on_each_server_type(engine_kind: str, node: LocalNode) -> None:
    data = GuardedData("threads", engine_kind, node)
    for lock_type in ("Lock", "ReentrantLock"):
        data.lock_type = lock_type
        raw(node, "FLUSHALL")
        for number in range(2):
            with data.lock().transaction("key") as tx:
                assert tx["key"] == (None if number == 0 else b"0")
                tx["key"] = number
            with data.lock().transaction("key") as tx:
                tx.run("HSET", "hash", "field", number)
        assert raw(node, "GET", "key") == b"1"
        assert raw(node, "HGET", "hash", "field") == b"1"
        assert not raw(node, "EXISTS", NAME)


@in_thread_or_task
async def test_reentrant_lock_can_be_reentered_inside_a_transaction(data: GuardedData) -> None:
    if data.lock_type == "Lock":
        pytest.skip("re-entry inside a transaction does not apply to Lock, which is not reentrant")
    lock = data.lock()
    async with data.block("key", lock=lock) as tx:
        async with Block(lock):
            tx["key"] = 1
        assert lock.held
    assert data.ask("GET", "key") == b"1"
    assert data.is_free()


@in_thread_or_task
async def test_each_transaction_gets_a_higher_fence(data: GuardedData) -> None:
    if data.lock_type != "Lock":
        pytest.skip("a transaction with fence=True applies only to Lock, not to ReentrantLock")
    lock, seen = data.lock(fence=True), []
    for number in range(3):
        async with data.block("key", lock=lock) as tx:
            seen.append(lock.fence)
            assert int(tx["key"] or 0) == number
            tx["key"] = number + 1
    assert seen == sorted(set(seen))
