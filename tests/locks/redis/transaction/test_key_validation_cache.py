"""Key validation is cached across transactions, but the checks that depend on the lock always run."""

from itertools import count

import pytest
from redis.crc import key_slot

import redbolt
from redbolt._locks.redis.transaction import call
from redbolt._locks.redis.transaction.keys import DataKeys
from redbolt._redis.protocol.packing import pack_arguments, pack_command
from redbolt.local import LocalCluster
from tests.support.transactions import in_thread_or_task


@pytest.fixture(autouse=True)
def _clear_cache():
    call._reads_cache.clear()


@in_thread_or_task
async def test_cached_keys_are_not_validated_again_for_another_lock(data, monkeypatch):
    async with data.block("stock", lock=data.lock("first")) as tx:
        tx["stock"] = 1

    monkeypatch.setattr(DataKeys, "item", lambda *_: pytest.fail("the keys were validated again"))
    async with data.block("stock", lock=data.lock("second")) as tx:
        tx["stock"] = int(tx["stock"]) + 1
    assert data.ask("GET", "stock") == b"2"


def test_cached_key_is_rejected_if_it_is_the_key_of_the_lock(data):
    data.lock("first").transaction("stock", "second")
    with pytest.raises(ValueError, match="'second' is the key of the lock itself"):
        data.lock("second").transaction("stock", "second")


@in_thread_or_task
async def test_keys_added_inside_a_block_are_not_cached(data):
    async with data.block("stock", lock=data.lock("first")) as tx:
        tx["second"] = 1
        del tx["second"]

    async with data.block("stock", lock=data.lock("second")) as tx:
        with pytest.raises(ValueError, match="the key of the lock itself"):
            tx["second"] = 1


def test_key_cache_is_bounded_in_entries_and_size(valkey):
    lock = redbolt.Lock(valkey.url, "lock")
    lock.transaction(*[f"{number:0100}" for number in range(100)])
    assert not call._reads_cache

    for number in range(3 * call._MAX_CACHED_READS):
        lock.transaction(f"stock:{number}")
        assert 0 < len(call._reads_cache) <= call._MAX_CACHED_READS


@pytest.mark.slow
def test_cached_keys_are_checked_against_the_slot_and_hash_tag_of_each_lock():
    with LocalCluster(replicas=0) as cluster:
        servers = redbolt.connect(cluster.url)
        servers.lock("{42}:lock").transaction("{42}:stock")
        with pytest.raises(ValueError, match="another slot"):
            servers.lock("{43}:lock").transaction("{42}:stock")

        stray = servers.lock("a{}b")
        slot = stray._lock_engine.slot
        tagged = next(name for name in map("{{{}}}".format, count()) if key_slot(name.encode()) == slot)
        servers.lock(tagged).transaction(f"{tagged}:stock")
        with pytest.raises(ValueError, match="empty or unpaired"):
            stray.transaction(f"{tagged}:stock")


@pytest.mark.parametrize("length", [0, 1, 255, 256, 70_000])
def test_arguments_of_any_length_are_packed(length):
    argument = b"x" * length
    sent = b"$3\r\nGET\r\n$%d\r\n%b\r\n" % (length, argument)
    assert pack_command((b"GET", argument), ()) == b"*2\r\n" + sent + b"*0\r\n"
    assert pack_arguments((b"GET", argument), 1) == b"\x03\0\0\0" + sent
