"""A cluster replaces a hung primary while a lock's call waits for it.

The client must know the new primary when that call returns. Otherwise its next command would wait for the old
one, while a lease runs out.
"""

from contextlib import contextmanager

import pytest
from redis.backoff import NoBackoff

from redbolt.local import LocalCluster
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import paused

pytestmark = pytest.mark.slow


@pytest.fixture
def shard():
    """A primary and its replica."""
    with LocalCluster(1, 1, node_timeout=60) as (primary, replica):
        eventually(lambda: len(raw(primary, "CLUSTER", "SLOTS")[0]) == 4, 20, "the replica is listed")
        yield primary, replica


@pytest.fixture
def client(shard, harness):
    primary, _ = shard
    retry = harness.retry(NoBackoff(), 10)
    client = harness.module.RedisCluster(primary.host, primary.port, socket_timeout=SLACK, retry=retry)
    harness.close_later(client)
    harness.resolve(client.get("name"))  # an asyncio client fetches its slot map on first use
    return client


@contextmanager
def replaced_while_hung(primary, replica):
    with paused(primary):
        raw(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        eventually(lambda: raw(replica, "INFO", "replication")["role"] == "master", 20)
        yield


def test_the_client_knows_the_new_primary_before_the_lease_begins(shard, harness, client):
    primary, replica = shard
    lock = harness.redbolt_lock(client, "name", timeout=60)
    assert not lock.locked()  # connects the engine

    with replaced_while_hung(primary, replica):
        assert lock.acquire(blocking=False)
        assert client.get_node_from_key("name").port == replica.port
        lock.release()


def test_the_client_knows_the_new_primary_after_a_release(shard, harness, client):
    primary, replica = shard
    lock = harness.redbolt_lock(client, "name", timeout=60)
    assert lock.acquire(blocking=False)
    eventually(lambda: raw(replica, "DBSIZE"), 20, "the replica has the lock")

    with replaced_while_hung(primary, replica):
        lock.release()
        assert client.get_node_from_key("name").port == replica.port
        assert not raw(replica, "EXISTS", "name")
