"""A cluster client's connect hook applies to its locks. Here it selects the database."""

from functools import partial

import pytest
import redis
import redis.asyncio
import valkey

import redbolt
import redbolt.compat
from redbolt import Lock, Node
from redbolt._redis.clients.cluster_hooks import without_library_hook
from redbolt.local import LocalCluster
from tests.support.clients import LONG_NODE_TIMEOUT

pytestmark = pytest.mark.gate(whole=True)


@pytest.fixture(scope="module")
def address():
    with LocalCluster(1, 0, config=("--cluster-databases", "2")) as cluster:
        yield {"host": cluster[0].host, "port": cluster[0].port}
        redbolt.close()


def select_database(connection):
    connection.send_command("SELECT", 1)
    connection.read_response()


class Selecting(redis.RedisCluster):
    def on_connect(self, connection):
        super().on_connect(connection)
        select_database(connection)


CLIENTS = {
    "redis-py": partial(redis.RedisCluster, redis_connect_func=select_database),
    "valkey-py": partial(valkey.ValkeyCluster, valkey_connect_func=select_database),
    "subclass": Selecting,
}


@pytest.mark.parametrize("kind", CLIENTS)
def test_lock_is_in_the_database_that_the_hook_selects(address, kind):
    with CLIENTS[kind](**address) as client:
        lock = Lock(client, kind, node_timeout=LONG_NODE_TIMEOUT)
        with lock:
            assert client.exists(kind)

        assert client.lock(kind, timeout=600).acquire(blocking=False)
        assert not lock.acquire(blocking=False)
        uninstall = redbolt.compat.install()
        try:
            assert not client.lock(kind, timeout=600).acquire(blocking=False)
        finally:
            uninstall()
    redbolt.close()


def test_clients_with_the_same_hook_share_their_connections(address):
    with CLIENTS["redis-py"](**address) as first, CLIENTS["redis-py"](**address) as second:
        assert Node.from_client(first) == Node.from_client(second)


@pytest.mark.parametrize("cls", [redis.RedisCluster, valkey.ValkeyCluster])
def test_client_without_a_hook_can_use_the_native_engine(address, cls):
    with cls(**address) as client:
        assert Node.from_client(client).dialer is None
        wrapped = {"redis_connect_func": partial(client.on_connect)}
        assert without_library_hook(client, wrapped) == {}


def test_asyncio_client_with_its_own_handshake_is_refused(address):
    class OwnHandshake(redis.asyncio.RedisCluster):
        async def on_connect(self, connection):
            await super().on_connect(connection)

    options = {**address, "load_balancing_strategy": redis.cluster.LoadBalancingStrategy.ROUND_ROBIN}
    assert Node.from_client(redis.asyncio.RedisCluster(**options)).dialer is None
    with pytest.raises(ValueError, match="cannot call the redis_connect_func of an asyncio client"):
        Node.from_client(OwnHandshake(**options))
