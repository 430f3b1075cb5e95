"""A lock leaves a streaming credential provider as its client needs it."""

import asyncio

import pytest
import redis
import redis.asyncio
import redis.asyncio.sentinel
import redis.credentials
import redis.sentinel

import redbolt
import redbolt.asyncio
from redbolt.compat.redis_py import AsyncLock
from redbolt.local import LocalCluster, LocalSentinels
from tests.support.clients import raw


class Provider(redis.credentials.StreamingCredentialProvider):
    """Notes where its renewal would run: the first request decides."""

    def __init__(self):
        self.renews_in = self.callback = None

    def get_credentials(self):
        self.renews_in = self.renews_in or "a thread"
        return "default", "any"

    async def get_credentials_async(self):
        self.renews_in = self.renews_in or asyncio.get_running_loop()
        return "default", "any"

    def on_next(self, callback):
        self.callback = callback

    def on_error(self, callback):
        pass

    def is_streaming(self):
        return self.renews_in is not None


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.delenv("REDBOLT_ENGINE", raising=False)  # providers need the pure engine
    yield Provider()
    redbolt.close()


@pytest.fixture
def client(valkey, provider):
    return redis.asyncio.Redis(host=valkey.host, port=valkey.port, credential_provider=provider)


async def use(lock, provider):
    async with lock:
        assert provider.renews_in is asyncio.get_running_loop()


@pytest.mark.parametrize(
    "make",
    [
        redbolt.asyncio.Lock,
        redbolt.asyncio.FairLock,
        AsyncLock,
        lambda client, name: redbolt.asyncio.RedLock([client], name),
    ],
    ids=["Lock", "FairLock", "compat", "RedLock"],
)
def test_the_renewal_for_an_asyncio_client_starts_in_its_loop(client, provider, make):
    async def main():
        await use(make(client, "name"), provider)

    make(client, "created before the loop")
    asyncio.run(main())


def test_a_lock_that_knows_no_loop_is_refused_until_the_client_has_connected(client, provider):
    async def main():
        await client.ping()
        await use(redbolt.asyncio.Lock(node, "name"), provider)
        await client.aclose()

    node = redbolt.Node.from_client(client)
    with pytest.raises(redbolt.SetupError, match=r"await client\.ping\(\) first"):
        redbolt.Lock(node, "name").acquire(blocking_timeout=5)
    assert provider.renews_in is None
    redbolt.close()
    asyncio.run(main())


def test_later_connections_do_not_need_the_loop(client, provider, valkey):
    async def main():
        await use(redbolt.asyncio.Lock(client, "name"), provider)
        with redbolt.Lock(redbolt.Node.from_client(client), "name", blocking_timeout=5):  # blocks the loop
            assert raw(valkey, "EXISTS", "name") == 1

    asyncio.run(main())


@pytest.mark.slow
def test_a_cluster_client_for_asyncio(provider):
    async def main():
        client = redis.asyncio.RedisCluster(cluster[0].host, cluster[0].port, credential_provider=provider)
        await use(redbolt.asyncio.Lock(client, "name"), provider)

    with LocalCluster() as cluster:
        asyncio.run(main())


@pytest.mark.slow
def test_the_provider_of_sentinels_keeps_its_callback(provider):
    async def main():
        manager = redis.asyncio.sentinel.Sentinel(places, sentinel_kwargs={"credential_provider": other})
        await use(redbolt.asyncio.Lock(manager.master_for("main"), "name"), other)

    with LocalSentinels(replicas=1) as group:
        places, other = [(node.host, node.port) for node in group.sentinels], Provider()
        manager = redis.sentinel.Sentinel(places, sentinel_kwargs={"credential_provider": provider})
        client = manager.master_for("main")
        callback = provider.callback
        with redbolt.Lock(client, "name"):
            assert provider.callback is callback
        asyncio.run(main())
