"""A client still refers to the same cluster after redis-py has rewritten its startup nodes."""

from functools import partial

import pytest
import redis
import redis.asyncio
from redis.cluster import ClusterNode

import redbolt
import redbolt.asyncio
from redbolt._redis.clients import server_identity
from redbolt.local import LocalCluster


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(3, 0) as cluster:
        yield cluster
        redbolt.close()


@pytest.mark.heavy
def test_locks_share_a_cluster_after_the_clients_startup_nodes_change(engine_kind, cluster):
    with redis.RedisCluster(startup_nodes=[ClusterNode(node.host, node.port) for node in cluster]) as client:
        older = redbolt.Lock(client, "{42}:stock", engine=engine_kind)
        client.nodes_manager.startup_nodes.popitem()
        newer = redbolt.Lock(client, "{42}:coupon", engine=engine_kind)
        assert older.nodes != newer.nodes

        with redbolt.MultiLock(older, newer).transaction() as tx:
            tx["{42}:sold"] = engine_kind
        assert client.get("{42}:sold") == engine_kind.encode()

        with pytest.raises(ValueError, match="twice"):
            redbolt.MultiLock(older, redbolt.Lock(client, "{42}:stock", engine=engine_kind))
        with pytest.raises(ValueError, match="in one slot"):
            redbolt.MultiLock(older, redbolt.Lock(client, "{43}:coupon", engine=engine_kind)).transaction()


@pytest.mark.heavy
def test_stock_notices_a_loss_after_the_clients_startup_nodes_change(engine_kind, cluster, clock):
    """A failover changes them, and many programs create a stock for each request."""
    with redis.RedisCluster(startup_nodes=[ClusterNode(node.host, node.port) for node in cluster]) as client:
        new_stock = partial(redbolt.Stock, client, f"{{{engine_kind}}}:", engine=engine_kind, node_timeout=5)
        new_stock().add({"chair": 5})
        client.delete(*client.keys("*:checks:*", target_nodes="all"))  # the evidence of that change
        client.nodes_manager.startup_nodes.popitem()
        clock(1)

        with pytest.raises(redbolt.SetupError, match="has lost changes"):
            new_stock().take({"chair": 1})


def test_clusters_behind_one_endpoint_do_not_share_a_stocks_history(valkeys):
    """An asyncio client replaces the endpoint with the servers that it finds there."""
    endpoint, *servers = list(valkeys)[:3]  # never contacted
    histories = []
    for server in servers:
        client = redis.asyncio.RedisCluster(host=endpoint.host, port=endpoint.port)
        redbolt.asyncio.Stock(client, "{shop}:")
        found = redis.asyncio.RedisCluster(host=server.host, port=server.port)
        client.nodes_manager.startup_nodes = found.nodes_manager.startup_nodes
        histories.append(redbolt.asyncio.Stock(client, "{shop}:")._stock_profile.history)
    assert histories[0] is not histories[1]


def test_transitive_server_aliases_have_the_same_lock_order_rank(monkeypatch):
    monkeypatch.setattr(server_identity, "aliases", {})
    first, second, third, unrelated = (server_identity.servers_of([redbolt.Node(host)]) for host in "abcd")

    server_identity.record_aliases(second, [first])
    server_identity.record_aliases(third, [second])

    assert (
        server_identity.sort_key_of(first)
        == server_identity.sort_key_of(third)
        != server_identity.sort_key_of(unrelated)
    )
