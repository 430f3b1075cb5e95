"""Hashes, sets, fetched keys and decoding in a transaction, and data that changes without the lock."""

from datetime import timedelta

import pytest
import redis

import redbolt
from redbolt import Field, Member, TransactionConflict, TransactionError
from redbolt._base.log import warn_once
from tests.support.deployments import command_calls
from tests.support.event_loops import awaited
from tests.support.transactions import NAME, in_thread_or_task

STOCK, BUYER = Field("hash", "stock"), Member("set", 17)


def populate(data):
    data.ask("FLUSHALL")
    data.ask("SET", "key", 5)
    data.ask("HSET", "hash", "stock", 5, "price", 9)
    data.ask("SADD", "set", "other")


@in_thread_or_task
async def test_hash_fields_and_set_members_can_be_read_assigned_and_deleted(data):
    populate(data)
    async with data.block(STOCK, BUYER, Field("hash", "new"), Member("set", "other")) as tx:
        assert (tx[STOCK], tx[Field("hash", "new")]) == (b"5", None)
        assert (tx[BUYER], tx[Member("set", "other")]) == (False, True)
        tx[STOCK], tx[BUYER] = 4, True
        del tx[Field("hash", "price")], tx[Member("set", "other")]
        assert (tx[STOCK], tx[BUYER], tx[Member("set", "other")]) == (b"4", True, False)
        with pytest.raises(TypeError, match="True or False"):
            tx[BUYER] = "no"
    assert data.ask("HMGET", "hash", "stock", "price") == [b"4", None]
    assert list(data.ask("SMEMBERS", "set")) == [b"17"]
    assert not tx.results


@in_thread_or_task
async def test_a_key_that_changes_without_the_lock_stops_the_commit(data):
    for key, value, change in [
        ("key", 4, ("INCRBY", "key", 10)),
        ("key", 4, ("PEXPIREAT", "key", 1)),
        ("absent", 4, ("SET", "absent", "")),
        ("absent", 4, ("RPUSH", "absent", 1)),
        (STOCK, 4, ("HINCRBY", "hash", "stock", 1)),
        (BUYER, True, ("SADD", "set", 17)),
        (BUYER, True, ("PEXPIREAT", "set", 1)),
    ]:
        populate(data)
        with pytest.raises(TransactionConflict, match=change[1]) as caught:
            async with data.block(key) as tx:
                tx[key]
                tx["order"], tx[key] = 1, value
                data.ask(*change)
                changed = data.ask("DUMP", change[1])
        assert caught.value.key == change[1]
        assert (data.ask("DUMP", change[1]), data.ask("GET", "order")) == (changed, None)
        assert not await awaited(tx.was_written())
        assert data.is_free()


@in_thread_or_task
async def test_external_change_of_an_unassigned_key_is_no_conflict(data):
    populate(data)
    async with data.block("key", STOCK, "count") as tx:
        tx[STOCK] = int(tx[STOCK]) - int(tx["key"])
        tx.run("INCR", "count")
        for change in (("INCR", "key"), ("INCR", "count"), ("HSET", "hash", "price", 1)):
            data.ask(*change)
    assert (data.ask("HGET", "hash", "stock"), tx.results) == (b"0", [2])
    assert await awaited(tx.was_written())


@in_thread_or_task
async def test_fetched_keys_are_checked_for_conflicts(data):
    populate(data)
    with pytest.raises(TransactionConflict):
        async with data.block() as tx:
            assert await awaited(tx.fetch("key")) == tx["key"] == b"5"
            data.ask("INCR", "key")
            assert await awaited(tx.fetch("key", STOCK, BUYER)) == [b"5", b"5", False]
            tx["key"] = 4


@in_thread_or_task
async def test_ttl_given_to_set_survives_a_later_assignment(data):
    async with data.block() as tx:
        tx.set("key", 1, ttl=timedelta(minutes=2))
        tx["key"] = int(tx["key"]) + 1
        with pytest.raises(ValueError, match="ttl"):
            tx.set("key", 1, ttl=0)
    assert data.ask("GET", "key") == b"2"
    assert 100 < data.ask("TTL", "key") <= 120


@in_thread_or_task
async def test_a_value_is_never_stale_after_a_command(data):
    populate(data)
    async with data.block("key", STOCK) as tx:
        tx.run("EXPIRE", "key", 100)
        tx.run("decrby", "key", 2)
        tx.run("DECR", "key")
        assert tx["key"] == b"2"
        tx.run("APPEND", "key", 0)
        with pytest.raises(RuntimeError, match="'key' cannot be read after"):
            tx["key"]
        tx.run("DEL", "hash")
        assert tx[STOCK] is None
    assert data.ask("GET", "key") == b"20"


@in_thread_or_task
async def test_common_commands_are_atomic_without_dump_backups(data):
    async def sale(*last):
        async with data.block() as tx:
            tx.run("SADD", "set", "new")
            tx.run("HINCRBY", "hash", "stock", -1)
            tx.run("XADD", "stream", "MAXLEN", "~", 1000, "*", "order", 1)
            tx.run(*last)

    populate(data)
    data.ask("HSET", "hash", "name", "chair")
    data.ask("CONFIG", "RESETSTAT")
    for wrong in (("RPUSH", "key", 1), ("HINCRBY", "hash", "name", 1), ("ZADD", "ranks", "x", "y")):
        with pytest.raises(TransactionError, match=wrong[1]):
            await sale(*wrong)
    await sale("RPUSH", "list", 1)
    assert [data.ask("HGET", "hash", "stock"), data.ask("XLEN", "stream")] == [b"4", 1]
    assert command_calls(data.server, "DUMP") == 0


def test_values_are_text_only_with_decode(engine_kind, valkey, caplog):
    warn_once.cache_clear()
    with redis.Redis.from_url(valkey.url, decode_responses=True) as client:
        client.set("state", "payé")
        lock = redbolt.Lock(client, NAME, engine=engine_kind)
        with lock.transaction("state", decode=True) as tx:
            assert tx["state"] == "payé"
            tx.run("MGET", "state")
        assert tx.results == [["payé"]]
        assert lock.update(lambda tx: tx["state"], "state", decode=False) == "payé".encode()
        assert not caplog.messages
        for _ in range(2):
            assert lock.update(lambda tx: tx["state"], "state") == "payé".encode()
    assert ["decode=True" in message for message in caplog.messages] == [True]


@in_thread_or_task
async def test_get_and_in_reflect_stored_and_pending_values(data):
    keys = "key", "empty", "absent", STOCK, Field("hash", "new"), BUYER, Member("set", "other")

    def check(tx):
        assert [key in tx for key in keys] == [True, True, False, True, False, False, True]
        assert [tx.get(key, 7) for key in keys] == [b"5", b"", 7, b"5", 7, False, True]
        assert tx.get("absent") is None
        for read in (tx.get, tx.__contains__):
            with pytest.raises(KeyError, match="was not named"):
                read("other")
        tx["absent"] = 0
        del tx["key"]
        assert ("absent" in tx, "key" in tx, tx.get("key", 7)) == (True, False, 7)

    populate(data)
    data.ask("SET", "empty", "")
    async with data.block(*keys) as tx:
        check(tx)
    data.ask("RENAME", "absent", "key")
    data.ask("SET", "key", 5)
    await awaited(data.lock().update(check, *keys))


@in_thread_or_task
async def test_common_api_mistakes_raise_helpful_errors(data):
    with pytest.raises(AttributeError, match=r"name all keys in update\("):
        await awaited(data.lock().update(lambda tx: tx.fetch("key")))
    async with data.block() as tx:
        with pytest.raises(ValueError, match=r"'TIME' has none.*your own client"):
            tx.run("TIME")
        with pytest.raises(TypeError, match="not iterable"):
            list(tx)
