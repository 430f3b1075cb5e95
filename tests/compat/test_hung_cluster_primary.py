"""A cluster replaces a hung primary while an acquire waits for it."""

import pytest
from redis.backoff import NoBackoff

from redbolt.local import LocalCluster
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import paused


@pytest.mark.slow
def test_the_client_knows_the_new_primary_before_the_lease_begins(harness):
    """Otherwise the client's next command would wait for the old primary, while the lease runs out."""
    with LocalCluster(1, 1, node_timeout=60) as (primary, replica):
        eventually(lambda: len(raw(primary, "CLUSTER", "SLOTS")[0]) == 4, 20, "the replica is listed")
        retry = harness.retry(NoBackoff(), 10)
        client = harness.module.RedisCluster(primary.host, primary.port, socket_timeout=SLACK, retry=retry)
        harness.close_later(client)
        harness.resolve(client.get("name"))  # an asyncio client fetches its slot map on first use
        lock = harness.redbolt_lock(client, "name", timeout=60)
        assert not lock.locked()  # connects the engine

        with paused(primary):
            raw(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
            eventually(lambda: raw(replica, "INFO", "replication")["role"] == "master", 20)
            assert lock.acquire(blocking=False)
            assert client.get_node_from_key("name").port == replica.port
            lock.release()
