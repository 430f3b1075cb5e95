"""A client with a cache sends its own lock commands, so that no acquire overtakes an invalidation."""

import pytest
import redis
import valkey as valkey_py
from redis.cache import CacheConfig
from redis.connection import CacheProxyConnection

import redbolt
from tests.support.clients import raw

threads_only = pytest.mark.parametrize("api", ["threads"])  # redis-py has no cache for asyncio


@pytest.fixture(autouse=True)
def _allow_valkey(monkeypatch):
    """redis-py's cache works with Valkey, but refuses the server's name."""
    monkeypatch.setattr(CacheProxyConnection, "DEFAULT_SERVER_NAME", "valkey")


def assert_uses_one_connection(harness, client, proxy):
    with harness.redbolt_lock(client, "name", 50) as lock:
        assert harness.resolve(client.get("name")) == lock.local.token
    assert proxy.connections == 1
    assert "has a cache" in redbolt.engine(lock.inner).reason


@threads_only
def test_redis_py_client_locks_on_the_connection_of_its_invalidations(harness, proxy):
    client = harness.connect(proxy, protocol=3, cache_config=CacheConfig())
    assert_uses_one_connection(harness, client, proxy)


@pytest.mark.parametrize("library", ["valkey"])
@pytest.mark.parametrize("option", ["cache_enabled", "client_cache"])
def test_valkey_py_client_locks_on_the_connection_of_its_invalidations(harness, proxy, option):
    value = True if option == "cache_enabled" else valkey_py._cache._LocalCache()
    client = harness.connect(proxy, protocol=3, **{option: value})
    assert_uses_one_connection(harness, client, proxy)


@threads_only
def test_cache_is_noticed_after_redbolts_own_lock_has_used_the_client(harness, valkey):
    client = harness.connect(valkey, protocol=3, cache_config=CacheConfig())
    with redbolt.Lock(client, "name"):
        assert raw(valkey, "EXISTS", "name")
    assert redbolt.engine(harness.redbolt_lock(client, "name").inner).name == "redis"


@threads_only
def test_client_without_a_cache_uses_the_engine(harness, valkey, engine_kind):
    lock = harness.redbolt_lock(harness.connect(valkey, protocol=3), "name")
    assert redbolt.engine(lock.inner).name == engine_kind


@pytest.mark.slow
@threads_only
def test_cluster_client_with_a_cache_sends_its_own_commands(harness, cluster):
    client = harness.connect(cluster[0], redis.RedisCluster, protocol=3, cache_config=CacheConfig())
    with harness.redbolt_lock(client, "name", 50) as lock:
        assert "has a cache" in redbolt.engine(lock.inner).reason
