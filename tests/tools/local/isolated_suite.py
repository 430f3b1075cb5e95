"""A user's test suite, whose locks are made at import time. `test_isolation.py` runs it in a new process."""

import asyncio
import gc
import os
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import fakeredis
import pytest
import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
from redbolt.compat import redis_py as compat
from redbolt.local import isolated_locks

URLS = os.environ["SHOP_URLS"].split()
URL = URLS[0]
ADDRESS = URL.removeprefix("redis://")
CLIENTS = [redis.Redis.from_url(url) for url in URLS]
SERVERS = redbolt.connect(URL)


class PrefixingRedis(redis.Redis):
    """A key-prefixing client. As with a cluster client, a compatible lock sends its commands through it."""

    def set(self, name, *args, **options):
        return super().set(f"shop:{name}", *args, **options)


def make_locks():
    locks = [
        SERVERS.lock("order"),
        compat.Lock(CLIENTS[0], "order"),
        compat.Lock(PrefixingRedis.from_url(URL), "order"),
        compat.AsyncLock(redis.asyncio.Redis.from_url(URL), "order"),
        compat.AsyncLock(redis.asyncio.RedisCluster.from_url(URL), "order"),
    ]
    for api, fake in ((redbolt, fakeredis.FakeRedis), (redbolt.asyncio, fakeredis.FakeAsyncRedis)):
        locks += [
            api.Lock(CLIENTS[0], "order"),
            api.Lock(f"{URL}/3", "order", replicas=1, restart_grace=60),
            api.Lock(f"sentinel://{ADDRESS}/main", "order"),
            api.Lock(f"cluster://{ADDRESS}", "order"),
            api.Lock(fake.from_url(URL), "order", engine="pure"),
            api.RedLock(URLS, "order", quorum=3, fence=True),
            api.FairLock(URL, "order"),
            api.ReadWriteLock(URL, "order").write,
            api.MultiLock(api.Lock(URL, "order"), api.Lock(URLS[1], "other")),
            api.Semaphore(URL, "order", 2),
        ]
    return locks


LOCKS = make_locks()
LOCKER, MANAGER, QUORUM = redbolt.Locker(URL), redbolt.RedLock(URLS), redbolt.RedLock(URLS, "order")
gc.freeze()


@redbolt.locked(URL, "order")
def ship(client):
    return client.exists("order")


@redbolt.once(URL, "report", every="24h")
def report():
    return "made"


def is_stored_on(client, lock):
    async def in_task():
        async with lock:
            return client.exists("order")

    if not hasattr(lock, "__enter__"):
        return asyncio.run(in_task())
    with lock:
        return client.exists("order")


@contextmanager
def real_servers_untouched():
    """Assert that the real servers get neither a connection nor a command."""
    for client in CLIENTS:
        client.config_resetstat()
    yield
    for client in CLIENTS:
        stats = client.info("stats")
        assert (stats["total_connections_received"], stats["total_commands_processed"]) == (0, 1)


@pytest.fixture
def client(redbolt_isolated):
    with real_servers_untouched(), redis.Redis.from_url(redbolt_isolated.url) as client:
        yield client


def test_locks_use_their_real_servers_again_after_isolation():
    def simple_locks():
        return [
            redbolt.Lock(URL, "order"),
            redbolt.asyncio.Lock(URL, "order"),
            compat.Lock(CLIENTS[0], "order"),
        ]

    locks = simple_locks()
    assert not locks[0].locked()
    assert all(is_stored_on(CLIENTS[0], lock) for lock in locks)
    with pytest.raises(KeyError), isolated_locks() as outer, real_servers_untouched():
        with isolated_locks() as inner:
            locks += simple_locks()
            assert all(is_stored_on(redis.Redis.from_url(inner.url), lock) for lock in locks)
        assert all(is_stored_on(redis.Redis.from_url(outer.url), lock) for lock in locks)
        raise KeyError
    assert all(is_stored_on(CLIENTS[0], lock) for lock in locks + simple_locks())


def test_lock_held_before_isolation_stays_held():
    with redbolt.Lock(URL, "order") as lock:
        with isolated_locks() as server:
            assert is_stored_on(redis.Redis.from_url(server.url), lock)
        assert lock.owned()
    assert not CLIENTS[0].exists("order")


def test_isolation_covers_existing_and_new_locks_in_other_threads(client):
    with ThreadPoolExecutor(1) as pool:
        for lock in LOCKS + make_locks():
            client.flushall()
            assert pool.submit(is_stored_on, client, lock).result(), lock


def test_isolated_locks_still_exclude_one_another(client):
    def count(lock):
        with lock:
            client.set("count", int(client.get("count") or 0) + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, [QUORUM] * 40))
    assert client.get("count") == b"40"


@pytest.mark.parametrize("attempt", range(2))
def test_each_test_starts_with_an_empty_server(client, attempt):
    assert ship(client)
    assert ship(client)
    assert [report(), report()] == ["made", None]
    assert LOCKER.acquire("a")
    assert redbolt.Locker(URL).acquire("b")
    assert MANAGER.lock("c", 60_000)
    with LOCKS[0].transaction("stock") as tx:
        tx["stock"] = 1
    assert client.exists("a", "b", "stock") == 3
    assert LOCKS[0].acquire(blocking=False)  # left held, to show that the next test starts clean


@pytest.mark.parametrize(
    ("api", "fake"), [(redbolt, fakeredis.FakeRedis), (redbolt.asyncio, fakeredis.FakeAsyncRedis)]
)
def test_fakeredis_client_error_suggests_the_isolation_fixture(api, fake):
    with (
        real_servers_untouched(),
        pytest.raises(redbolt.SetupError, match=r"redbolt_isolated.*isolated_locks"),
    ):
        is_stored_on(None, api.Lock(fake.from_url(URL), "order", engine="pure"))


def test_redis_py_compatible_lock_works_on_fakeredis():
    fake = fakeredis.FakeRedis.from_url(URL)
    with real_servers_untouched():
        assert is_stored_on(fake, compat.Lock(fake, "order"))


class WithUnittest(unittest.TestCase):
    def setUp(self):
        self.server = self.enterContext(isolated_locks())

    def test_leader_election_uses_the_isolated_server(self):
        with real_servers_untouched(), redbolt.leader(URL, "order") as me:
            assert me.wait(30)
            assert redis.Redis.from_url(self.server.url).exists("order")
