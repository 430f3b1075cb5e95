"""Fixtures for each kind of target. The servers are shared, so each test has its own lock name."""

import uuid
from contextlib import closing

import pytest
import redis
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

import redbolt.zookeeper
from redbolt.local import LocalCluster, LocalSentinels
from tests.cli.every_target.targets import SESSIONS, Target
from tests.locks.zookeeper.conftest import zookeepers  # noqa: F401
from tests.support.clients import urls_of
from tests.support.databases import mariadb, postgresql  # noqa: F401

SERVER_FIXTURES = {"one": "valkeys", "several": "valkeys", "zookeeper": "zookeepers"}
FIRST_SERVER_SLOTS = REDIS_CLUSTER_HASH_SLOTS // 3


@pytest.fixture(scope="module")
def sentinel():
    with LocalSentinels(1, 1, down_after=900) as group:
        yield group


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=0, node_timeout=900) as servers:
        yield servers


@pytest.fixture
def servers(request):
    """The servers for the test's ``kind`` of target, if it has one."""
    if "kind" not in request.fixturenames:
        return None
    kind = request.getfixturevalue("kind")
    return request.getfixturevalue(SERVER_FIXTURES.get(kind, kind))


@pytest.fixture(autouse=True)
def _isolate_test(servers, _isolate_test):
    """Start the servers before the leak check begins, since they outlive the test."""


@pytest.fixture
def target(kind, servers):
    if kind in SESSIONS:
        yield Target(kind, [servers.url])
        redbolt.zookeeper.close()
    elif kind == "several":
        primaries = tuple(servers)[:3]
        yield Target(kind, urls_of(primaries), primaries)
    elif kind == "cluster":
        with closing(redis.RedisCluster(servers[0].host, servers[0].port)) as client:
            yield Target(kind, [servers.url], tuple(servers), client)
            client.disconnect_connection_pools()
    else:
        primary = servers.primary if kind == "sentinel" else servers[0]
        url = servers.url if kind == "sentinel" else primary.url
        with redis.Redis(primary.host, primary.port) as client:
            yield Target(kind, [url], (primary,), client)


@pytest.fixture
def name():
    """A new name, with characters that ZooKeeper needs escaped.

    A cluster's first server does not have the name, but it has the second name of a `MultiLock`.
    """
    while True:
        name = f"shop/order.{uuid.uuid4().hex}"
        if key_slot(f"{name}:2".encode()) < FIRST_SERVER_SLOTS <= key_slot(name.encode()):
            return name
