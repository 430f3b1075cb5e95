"""Data that cannot be read or written: the error names the key, nothing is written, and the lock is free."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest

from redbolt import Field, LockError, ReleaseUnconfirmed, SetupError, TransactionError
from redbolt.local import LocalNode
from tests.support.clients import eventually, raw
from tests.support.deployments import command_calls
from tests.support.transactions import NAME, GuardedData, as_acl_user, in_thread_or_task

MAX_BYTES = 200_000


@in_thread_or_task
async def test_reading_or_assigning_a_non_string_key_raises_wrongtype(data: GuardedData) -> None:
    data.ask("RPUSH", "list", 1)
    with pytest.raises(TransactionError, match=r"cannot read 'list': WRONGTYPE"):
        async with data.block("key", "list"):
            raise AssertionError("this block must not run")
    assert data.is_free()
    for others in ((), ("more",)):
        with pytest.raises(TransactionError, match=r"wrote nothing.*'list': WRONGTYPE it holds a list"):
            async with data.block("key") as tx:
                tx["list"] = tx["key"] = "x"
                for other in others:
                    tx.run("RPUSH", other, 1)
        assert data.is_free()
        assert data.ask("LRANGE", "list", 0, -1) == [b"1"]
        assert data.ask("EXISTS", "key", "more") == 0


@in_thread_or_task
async def test_failing_command_rolls_back_all_earlier_writes(data: GuardedData) -> None:
    data.ask("SET", "text", "before", "EX", 100)
    data.ask("HSET", "hash", "field", 1)
    data.ask("RPUSH", "list", 1, 2, 3)
    data.ask("EXPIRE", "list", 200)
    data.ask("SET", "gone", "x")
    data.ask("SET", "soon", "x", "PX", 900_000)
    with pytest.raises(TransactionError, match=r"failed and wrote nothing: 'text': .*not an integer"):
        async with data.block("gone") as tx:
            tx["text"] = "after"
            tx["new"] = 1
            del tx["gone"]
            tx.run("HINCRBY", "hash", "field", 5)
            tx.run("RPOP", "list", 2)
            tx.run("DEL", "soon")
            tx.run("SADD", "a set", 1)
            tx.run("RENAME", "list", "another list")
            tx.run("SORT", "another list", "STORE", "sorted")
            tx.run("INCR", "text")
            tx.run("SET", "text", "never")
    assert data.is_free()
    assert data.ask("MGET", "text", "gone", "soon", "new") == [b"before", b"x", b"x", None]
    assert data.ask("HGETALL", "hash") == {b"field": b"1"} or data.ask("HGET", "hash", "field") == b"1"
    assert data.ask("LRANGE", "list", 0, -1) == [b"1", b"2", b"3"]
    assert data.ask("EXISTS", "another list", "a set", "sorted") == 0
    assert 90 < data.ask("TTL", "text") <= 100
    assert 190 < data.ask("TTL", "list") <= 200
    assert data.ask("TTL", "gone") == -1


@in_thread_or_task
async def test_unsupported_commands_are_rejected(data: GuardedData) -> None:
    async with data.block() as tx:
        for command in (("EVAL", "return 1", 0), ("BLPOP", "x", 1), ("flushall",), ("MULTI",), ("",)):
            with pytest.raises(ValueError, match="cannot be part of a transaction: it is not a data command"):
                tx.run(*command)
        for command in (("ZUNION", 1, "x"), ("XREAD", "STREAMS", "x", 0)):
            with pytest.raises(ValueError, match="its keys are not at fixed positions"):
                tx.run(*command)
        with pytest.raises(ValueError, match="needs a key"):
            tx.run("GET")
        with pytest.raises(ValueError, match="at most 1000 words"):
            tx.run("RPUSH", "list", *range(1000))
        with pytest.raises(ValueError, match="the key of the lock itself"):
            tx.run("SET", "the lock", 1)
        tx.run("SET", "key", 1)
    assert data.ask("GET", "key") == b"1"
    with pytest.raises(SetupError, match=r"'key': .*(?i:unknown)"):
        async with data.block() as tx:
            tx.run("SET", "key", 2)
            tx.run("NOSUCHCOMMAND", "key")
    assert data.ask("GET", "key") == b"1"


@in_thread_or_task
async def test_invalid_keys_values_and_options_are_rejected(data: GuardedData) -> None:
    lock = data.lock()
    wrong: list[tuple[Any, type[Exception], str]] = [
        ((1,), TypeError, "a key must be str or bytes, not int"),
        (("a", 1), TypeError, "a key must be str or bytes, not int"),
        ((None,), TypeError, "a key must be str or bytes, not NoneType"),
        ((["a"], "b"), TypeError, "a key must be str or bytes, not list"),
        (("",), ValueError, "a key must be 1 to"),
        (("the lock",), ValueError, "the key of the lock itself"),
        (([f"key {i}" for i in range(1001)],), ValueError, "at most 1000 keys, not 1001"),
        (
            ([f"{i:0>1000}" for i in range(200)],),
            ValueError,
            "the key names in a transaction must total at most 200,000",
        ),
    ]
    for keys, error, text in wrong:
        with pytest.raises(error, match=text):
            lock.transaction(*keys)
    for options in ({"blocking": 1}, {"blocking_timeout": -1}, {"blocking_timeout": "x"}):
        with pytest.raises((TypeError, ValueError)):
            lock.transaction("key", **options)
    early = lock.transaction("key")
    for use in (lambda: early["key"], lambda: early.run("GET", "key"), lambda: early.__delitem__("key")):
        with pytest.raises(RuntimeError, match="only inside the 'with' block"):
            use()
    async with data.block("key") as tx:
        with pytest.raises(KeyError, match="'other' was not named at the start"):
            tx["other"]
        for value, text in ((None, "to delete a key"), ([], "json"), (True, "not bool")):
            with pytest.raises(TypeError, match=text):
                tx["key"] = value
    for use in (lambda: tx["key"], lambda: tx.__delitem__("key")):
        with pytest.raises(RuntimeError, match="only inside the 'with' block"):
            use()
    assert data.is_free()
    assert data.ask("DBSIZE") <= 1


def write_too_many_bytes(tx: Any) -> None:
    tx["big"] = "z" * (MAX_BYTES - 2)


def write_too_many_keys(tx: Any) -> None:
    for i in range(1001):
        tx[f"key {i}"] = 1


def run_too_many_commands(tx: Any) -> None:
    for _ in range(20_000):
        tx.run("APPEND", "big", "z")


@pytest.mark.slow
@in_thread_or_task
async def test_size_limits_for_reads_and_writes_are_enforced(data: GuardedData) -> None:
    """Data within the size limits is read and written. Exceeding a limit raises and writes nothing."""
    keys = [f"{i:0>150}" for i in range(1000)]
    lock = data.lock()
    for value in ("x" * 50, "y" * 50):
        async with data.block(keys, lock=lock) as tx:
            for key in keys:
                tx[key] = value
        assert data.ask("MGET", keys[0], keys[-1]) == [value.encode()] * 2
    assert data.ask("DBSIZE") <= 1001
    async with data.block(lock=lock) as tx:
        tx["big"] = "x" * (MAX_BYTES - 3)
    async with data.block("big", lock=lock) as tx:
        assert len(tx["big"]) == MAX_BYTES - 3
        for _ in range(3):
            tx["big"] = "y" * (MAX_BYTES - 3)  # only a key's last assignment counts towards the limit
    assert data.ask("GETRANGE", "big", 0, 0) == b"y"

    cases: list[Callable[[Any], None]] = [write_too_many_bytes, write_too_many_keys, run_too_many_commands]
    for case in cases:
        with pytest.raises(ValueError, match=r"at most 1,000 keys and 200,000 bytes.*nothing was written"):
            async with data.block(lock=lock) as tx:
                case(tx)
        assert data.is_free()
        assert data.ask("GETRANGE", "big", 0, 0) == b"y"
    data.ask("SET", "big", "x" * MAX_BYTES)
    data.ask("SETRANGE", "huge", 2_000_000, "x")  # exceeds the client's maximum reply size
    for names in (["big"], ["huge"], [f"half {i}" for i in range(30)]):
        for name in names:
            if name != "huge":
                data.ask("SET", name, "x" * (MAX_BYTES if name == "big" else 9000))
        with pytest.raises(ValueError, match=r"a transaction reads at most 200,000 bytes"):
            async with data.block(names, lock=lock):
                raise AssertionError("this block must not run")
        assert data.is_free()
    async with data.block() as tx:  # a long list of commands that is still within the limit
        for _ in range(3_500):
            tx.run("RPUSH", "list", "x")
    assert tx.results[-1] == 3_500


@in_thread_or_task
async def test_oversized_replies_raise_although_the_data_is_written(data: GuardedData) -> None:
    """The commands have been executed, and the error says so without delay."""
    data.ask("SETRANGE", "huge", 2_000_000, "x")
    lock, before = data.lock(), time.monotonic()
    with pytest.raises(
        ReleaseUnconfirmed, match=r"was written, but the replies .* more than 1,000,000 bytes"
    ):
        async with data.block(lock=lock) as tx:
            lease = lock.lease
            tx["key"] = 1
            tx.run("GET", "huge")
    assert time.monotonic() - before < 5
    assert not lease.lost.is_set()
    assert data.ask("GET", "key") == b"1"
    assert data.is_free()


# ---- commits that the server refuses ----


@in_thread_or_task
async def test_transaction_raises_if_the_fence_key_has_the_wrong_type(data: GuardedData) -> None:
    if data.lock_type != "Lock":
        pytest.skip("a transaction with fence=True applies only to Lock, not to ReentrantLock")
    data.ask("RPUSH", f"redbolt_fence:{{{NAME}}}", 1)
    lock = data.lock(fence=True)
    for _ in range(2):
        with pytest.raises(LockError, match="cannot store the fencing token"):
            async with data.block("key", lock=lock):
                raise AssertionError("this block must not run")
        eventually(data.is_free, what="the undo, which the caller does not wait for, has arrived")


@in_thread_or_task
async def test_out_of_memory_server_refuses_writes_but_allows_deletes(data: GuardedData) -> None:
    data.ask("SET", "key", "before")
    data.ask("CONFIG", "SET", "maxmemory-policy", "noeviction")
    lock = data.lock()
    try:
        for commands in (False, True):
            with pytest.raises(TransactionError, match=r"wrote nothing.*'key'.*OOM"):
                async with data.block("key", lock=lock) as tx:
                    tx["key"] = "after"
                    tx["other"] = "x"
                    if commands:
                        tx.run("RPUSH", "list", 1)
                    data.ask("CONFIG", "SET", "maxmemory", 1)
            data.ask("CONFIG", "SET", "maxmemory", 0)
            assert data.is_free()
            assert data.ask("GET", "key") == b"before"
            assert data.ask("EXISTS", "other", "list") == 0
        async with data.block("key", lock=lock) as tx:
            tx.run("DEL", "key")
            data.ask("CONFIG", "SET", "maxmemory", 1)
        assert tx.results == [1]
    finally:
        data.ask("CONFIG", "SET", "maxmemory", 0)
    assert data.ask("EXISTS", "key") == 0


PERMISSION_CASES: dict[str, tuple[list[str], str]] = {
    "may not write the data": (["~*guard*", "%R~key", "&*", "+@all"], "NOPERM|ACL"),
    "may not see the data": (["~*guard*", "&*", "+@all"], "NOPERM|ACL"),
    "may not delete": (["~*", "&*", "+@all", "-del"], "'?del'?|NOPERM"),
    "may not append": (["~*", "&*", "+@all", "-append"], "append"),
    "may not restore": (["~*", "&*", "+@all", "-@dangerous"], "restore"),
}


@pytest.mark.parametrize("case", PERMISSION_CASES)
def test_missing_permission_writes_nothing_and_releases_the_lock(
    api: str, engine_kind: str, lock_type: str, valkey: LocalNode, case: str
) -> None:
    rules, text = PERMISSION_CASES[case]

    @in_thread_or_task
    async def use(data: GuardedData) -> None:
        lock = data.lock("guard", blocking_timeout=5)
        with pytest.raises(LockError, match=text) as caught:
            async with data.block(*(["key"] if "see" in case else []), lock=lock) as tx:
                tx["key"] = "after"
                if "delete" in case:
                    del tx["other"]
                if "append" in case or "restore" in case:
                    tx.run("HSET", "hash", "field", 1)
                    tx.run("APPEND", "key", 1)
        assert isinstance(caught.value, SetupError | TransactionError), caught.value
        assert "'key'" in str(caught.value)
        assert data.is_free("guard")
        assert data.ask("GET", "key") == b"before"
        assert data.ask("EXISTS", "hash") == 0

    raw(valkey, "SET", "key", "before")
    raw(valkey, "ACL", "SETUSER", "weak", "reset", "on", ">secret", *rules)
    try:
        url = valkey.url.replace("redis://", "redis://weak:secret@")
        use(data=GuardedData(api, engine_kind, valkey, lock_type, url))
    finally:
        raw(valkey, "ACL", "DELUSER", "weak")


@in_thread_or_task
async def test_error_names_the_permissions_that_hincrby_needs(data: GuardedData) -> None:
    data.ask("HSET", "sold", "chairs", 1)
    with as_acl_user(data, "~*", "&*", "+@all", "-hget", "-dump"):
        with pytest.raises(SetupError, match="HINCRBY beside other writes needs HGET and HSET"):
            async with data.block() as tx:
                tx["key"] = 1
                tx.run("HINCRBY", "sold", "chairs", 1)
    assert (data.ask("GET", "key"), data.ask("HGET", "sold", "chairs")) == (None, b"1")


# ---- effects that a script cannot undo, and replies that it cannot return ----


@pytest.mark.parametrize("end_ms", [2**63 - 1, 2**63 - 500, 10**17 + 10**13, 253_402_300_799_000])
def test_rollback_restores_a_very_distant_expiry_time(engine_kind: str, node: LocalNode, end_ms) -> None:
    data = GuardedData("threads", engine_kind, node)
    data.ask("MSET", "log", "first", "name", "no number")
    data.ask("PEXPIREAT", "log", end_ms)
    with pytest.raises(TransactionError, match="not an integer"), data.lock().transaction() as tx:
        tx.run("APPEND", "log", ", second")
        tx.run("INCR", "name")
    assert data.ask("GET", "log") == b"first"
    assert abs(data.ask("PEXPIRETIME", "log") - end_ms) < 10_000


@in_thread_or_task
async def test_irreversible_command_is_not_run_if_a_later_command_fails(data: GuardedData) -> None:
    data.ask("MSET", "key", 1, "name", "no number")
    data.ask("CONFIG", "RESETSTAT")
    for command in (("SPUBLISH", "channel", 1), ("copy", "key", "copy", "db", 1)):
        for later in (lambda tx: tx.run("INCR", "name"), lambda tx: tx.__delitem__(Field("name", "f"))):
            with pytest.raises(TransactionError, match="'name'"):
                async with data.block() as tx:
                    tx.run("INCR", "key")
                    tx.run(*command)
                    later(tx)
    assert "db1" not in data.ask("INFO", "keyspace")
    assert command_calls(data.server, "SPUBLISH") == 0
    async with data.block() as tx:
        tx.run("COPY", "key", "copy", "DB", 1)
        tx.run("SPUBLISH", "channel", 1)
        tx.run("SPUBLISH", "channel", 2)
        tx.run("INCR", "key")
        tx.run("RPUSH", "log", "copied")
    assert tx.results == [1, 0, 0, 2, 1]
    assert command_calls(data.server, "SPUBLISH") == 2


@in_thread_or_task
async def test_bitfield_values_over_53_bits_are_exact(data: GuardedData) -> None:
    operations = [
        *("SET", "i64", 0, -(2**63) + 1, "GET", "i64", 0, "INCRBY", "i64", 0, 2**60 + 2, "GET", "u8", 0),
        *("OVERFLOW", "FAIL", "SET", "u63", "#2", 2**63 - 1, "INCRBY", "u63", "#2", 1),
        *("incrby", "u63", "#2", -32_769, "SET", "u63", 126, 5, "GET", "u54", 3, "GET", "i64", 640),
    ]
    async with data.block() as tx:
        tx.run("BITFIELD", "key", *operations)
        tx.run("BITFIELD_RO", "key", "GET", "i64", 0)
    expected = data.ask("BITFIELD", "direct", *operations), data.ask("BITFIELD", "direct", "GET", "i64", 0)
    assert tx.results == list(expected)


@in_thread_or_task
async def test_reply_that_lua_would_round_raises_an_error(data: GuardedData) -> None:
    data.ask("SET", "key", 1, "PXAT", 2**63 - 1)
    with pytest.raises(ReleaseUnconfirmed, match=r"was written, but .* PEXPIRETIME is above 2\^53"):
        async with data.block() as tx:
            tx.run("PEXPIRETIME", "key")
