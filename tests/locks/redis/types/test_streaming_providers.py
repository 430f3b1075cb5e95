"""A lock does not break the credential renewal of its client's streaming credential provider."""

import asyncio

import pytest
import redis
import redis.asyncio
import redis.asyncio.sentinel
import redis.credentials
import redis.sentinel

import redbolt
import redbolt.asyncio
from redbolt._base.log import warn_once
from redbolt.compat.redis_py import AsyncLock
from redbolt.local import LocalCluster, LocalSentinels
from tests.support.clients import raw


class Provider(redis.credentials.StreamingCredentialProvider):
    """Records whether credential renewal would run in a thread or on an event loop. The first request for
    credentials decides that.
    """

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


async def check_renewal_loop(lock, provider):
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
@pytest.mark.parametrize("is_early", [True, False], ids=["created before the loop", "created in it"])
@pytest.mark.every_case
def test_credential_renewal_for_an_asyncio_client_starts_in_its_loop(client, provider, make, is_early):
    async def main():
        await check_renewal_loop(early if is_early else make(client, "name"), provider)

    early = make(client, "early")
    asyncio.run(main())


def test_sync_lock_warns_if_first_to_use_an_asyncio_clients_provider(client, provider, valkey, caplog):
    warn_once.cache_clear()
    with redbolt.Lock(redbolt.Node.from_client(client), "name", blocking_timeout=5):
        assert raw(valkey, "EXISTS", "name") == 1
    assert ["await client.ping() first" in message for message in caplog.messages] == [True]


def test_later_connections_get_credentials_without_the_event_loop(client, provider, valkey):
    async def main():
        await check_renewal_loop(redbolt.asyncio.Lock(client, "name"), provider)
        with redbolt.Lock(redbolt.Node.from_client(client), "name", blocking_timeout=5):  # blocks the loop
            assert raw(valkey, "EXISTS", "name") == 1

    asyncio.run(main())


@pytest.mark.slow
def test_asyncio_cluster_client_renews_credentials_in_its_loop(provider):
    with LocalCluster() as cluster:
        client = redis.asyncio.RedisCluster(cluster[0].host, cluster[0].port, credential_provider=provider)
        asyncio.run(check_renewal_loop(redbolt.asyncio.Lock(client, "name"), provider))


@pytest.mark.slow
def test_sentinel_credential_provider_keeps_its_callback(provider):
    with LocalSentinels(replicas=1) as group:
        addresses, other = [(node.host, node.port) for node in group.sentinels], Provider()
        manager = redis.sentinel.Sentinel(addresses, sentinel_kwargs={"credential_provider": provider})
        client = manager.master_for("main")
        callback = provider.callback
        with redbolt.Lock(client, "name"):
            assert provider.callback is callback
        manager = redis.asyncio.sentinel.Sentinel(addresses, sentinel_kwargs={"credential_provider": other})
        asyncio.run(check_renewal_loop(redbolt.asyncio.Lock(manager.master_for("main"), "name"), other))
