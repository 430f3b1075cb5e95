"""TTLs in a transaction: keys that expire during the block, and hash fields with a TTL."""

from random import Random

import pytest
import redis

from redbolt import Field, Member, TransactionConflict
from redbolt._locks.redis.transaction.commands import may_create_without_ttl
from tests.support.transactions import as_acl_user, in_thread_or_task

FIELD = Field("key", "f")


def writer_of(*commands):
    def write(tx):
        for command in commands:
            tx.run(*command.split())

    return write


WRITES = {
    "a new window": ("key", writer_of("INCR key", "PEXPIRE key 60000 NX"), True),
    "set with a ttl": ("key", lambda tx: tx.set("key", 4, ttl=60), True),
    "SET EX": ("key", writer_of("SET key 4 EX 60"), True),
    "del": ("key", lambda tx: tx.__delitem__("key"), True),
    "a hash with a ttl": (FIELD, writer_of("HINCRBY key f 1", "EXPIRE key 60"), True),
    "del of a field": (FIELD, lambda tx: tx.__delitem__(FIELD), True),
    "a set with a ttl": (Member("key", "other"), writer_of("SADD key other", "EXPIRE key 60"), True),
    "assigned": ("key", lambda tx: tx.set("key", 4), False),
    "counted": ("key", writer_of("INCR key"), False),
    "a ttl too early": ("key", writer_of("EXPIRE key 60", "INCR key"), False),
    "a ttl on a condition": ("key", writer_of("INCR key", "EXPIRE key 60 XX"), False),
    "an absent field": (Field("key", "other"), writer_of("HSET key other 1"), False),
}
"""Each entry: the item that is read, the write, and whether it may commit after the key has expired."""


def create(data, item, ttl_ms=None):
    data.ask(*{str: "SET key 3", Field: "HSET key f 3", Member: "SADD key m"}[type(item)].split())
    if ttl_ms:
        data.ask("PEXPIRE", "key", ttl_ms)


@in_thread_or_task
async def test_a_key_that_expires_is_a_conflict_only_if_it_would_become_permanent(data, clock):
    for name, (item, write, is_written) in WRITES.items():
        create(data, item, 3_000)
        try:
            async with data.block(item, lock=data.lock(timeout=300)) as tx:
                tx[item]
                clock(3)
                data.ask("PEXPIREAT", "key", 1)  # expire the key, since the server's clock has not moved
                write(tx)
        except TransactionConflict:
            assert not is_written, name
        else:
            assert is_written, name
        assert data.ask("PTTL", "key") != -1, name
        data.ask("DEL", "key")


@in_thread_or_task
async def test_external_change_is_a_conflict_even_if_the_write_sets_a_ttl(data):
    for ttl_ms, change in ((None, "DEL key"), (600_000, "DEL key"), (900, "SET key 9 PX 60000")):
        create(data, "key", ttl_ms)
        with pytest.raises(TransactionConflict):
            async with data.block("key") as tx:
                tx.set("key", tx["key"] or "expired already", ttl=60)
                data.ask(*change.split())


COMMANDS = """
    SET K 1, SET K 1 EX 90, SET K 1 NX EX 90, SET K 1 XX EX 90, SET K 1 KEEPTTL, SET K 1 EXAT 1, SET K 1 XX,
    SETEX K 90 1, INCR K, APPEND K 1, GETSET K 1, GETDEL K, GET K, DEL K, PERSIST K, GETEX K PERSIST,
    GETEX K EX 90, GETEX K EXAT 1, EXPIRE K 90, EXPIRE K 90 NX, EXPIRE K 90 XX, EXPIRE K 99 GT,
    EXPIRE K 80 LT, EXPIRE K 0, PEXPIREAT K 1, HSET K f 1, HDEL K f, HINCRBY K f 1, RPUSH K 1, LPUSHX K 1,
    LPOP K, ZADD K XX 1 m, ZADD K 1 m, RENAME K other, COPY source K REPLACE, MSET other 1 K 1
"""


@pytest.mark.slow
def test_makes_permanent_detects_every_sequence_that_leaves_no_ttl(valkey):
    rng, permitted = Random(1), 0
    with redis.Redis(valkey.host, valkey.port) as client:
        client.set("source", 1)
        for _ in range(1500):
            commands = [
                text.encode().split() for text in rng.choices(COMMANDS.split(","), k=rng.randint(1, 4))
            ]
            pipeline = client.pipeline(transaction=False).delete("K")
            for command in commands:
                pipeline.execute_command(*command)
            *replies, ttl_ms = pipeline.pttl("K").execute(raise_on_error=False)
            has_failed = any(isinstance(reply, Exception) for reply in replies)
            if not has_failed and not may_create_without_ttl(b"K", map(tuple, commands)):
                assert ttl_ms != -1, commands
                permitted += 1
    assert permitted > 400


@in_thread_or_task
async def test_an_assigned_field_keeps_its_time_to_live(data):
    data.ask("HSET", "key", "f", 1, "g", 1, "permanent", 1)
    data.ask("HEXPIRE", "key", 100, "FIELDS", 2, "f", "g")
    async with data.block() as tx:
        tx["other"] = tx[FIELD] = tx[Field("key", "permanent")] = tx[Field("key", "new")] = 2
        tx.run("HSET", "key", "g", 2)
    field_ttl, *others = data.ask("HTTL", "key", "FIELDS", 4, "f", "g", "permanent", "new")
    assert (90 < field_ttl <= 100, others) == (True, [-1] * 3)
    assert data.ask("HMGET", "key", "f", "permanent", "new") == [b"2"] * 3


@in_thread_or_task
async def test_field_can_be_assigned_without_permission_for_field_ttl_commands(data):
    with as_acl_user(data, "~*", "&*", "+@all", "-hpexpiretime", "-hpexpireat"):
        data.ask("ACL", "LOG", "RESET")
        async with data.block() as tx:
            tx[FIELD] = 2
    assert data.ask("HGET", "key", "f") == b"2"
    assert not data.ask("ACL", "LOG")
