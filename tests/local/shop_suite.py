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


class Prefixing(redis.Redis):
    """A compatible lock leaves the work to such a client, as it does to that of a cluster."""

    def set(self, name, *args, **options):
        return super().set(f"shop:{name}", *args, **options)


def make_locks():
    locks = [
        SERVERS.lock("order"),
        compat.Lock(CLIENTS[0], "order"),
        compat.Lock(Prefixing.from_url(URL), "order"),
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


def is_on(client, lock):
    async def in_task():
        async with lock:
            return client.exists("order")

    if not hasattr(lock, "__enter__"):
        return asyncio.run(in_task())
    with lock:
        return client.exists("order")


@contextmanager
def unseen():
    """Assert that the real servers get neither a connection nor a command."""
    for client in CLIENTS:
        client.config_resetstat()
    yield
    for client in CLIENTS:
        stats = client.info("stats")
        assert (stats["total_connections_received"], stats["total_commands_processed"]) == (0, 1)


@pytest.fixture
def client(redbolt_isolated):
    with unseen(), redis.Redis.from_url(redbolt_isolated.url) as client:
        yield client


def test_locks_return_to_their_servers():
    def simple_locks():
        return [
            redbolt.Lock(URL, "order"),
            redbolt.asyncio.Lock(URL, "order"),
            compat.Lock(CLIENTS[0], "order"),
        ]

    locks = simple_locks()
    assert not locks[0].locked()
    assert all(is_on(CLIENTS[0], lock) for lock in locks)
    with pytest.raises(KeyError), isolated_locks() as outer, unseen():
        with isolated_locks() as inner:
            locks += simple_locks()
            assert all(is_on(redis.Redis.from_url(inner.url), lock) for lock in locks)
        assert all(is_on(redis.Redis.from_url(outer.url), lock) for lock in locks)
        raise KeyError
    assert all(is_on(CLIENTS[0], lock) for lock in locks + simple_locks())


def test_a_lock_that_was_held_before_stays_held():
    with redbolt.Lock(URL, "order") as lock:
        with isolated_locks() as server:
            assert is_on(redis.Redis.from_url(server.url), lock)
        assert lock.owned()
    assert not CLIENTS[0].exists("order")


def test_old_and_new_locks_in_another_thread(client):
    with ThreadPoolExecutor(1) as pool:
        for lock in LOCKS + make_locks():
            client.flushall()
            assert pool.submit(is_on, client, lock).result(), lock


def test_locks_exclude_one_another(client):
    def count(lock):
        with lock:
            client.set("count", int(client.get("count") or 0) + 1)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, [QUORUM] * 40))
    assert client.get("count") == b"40"


@pytest.mark.parametrize("attempt", range(2))
def test_each_test_starts_empty(client, attempt):
    assert ship(client)
    assert ship(client)
    assert [report(), report()] == ["made", None]
    assert LOCKER.acquire("a")
    assert redbolt.Locker(URL).acquire("b")
    assert MANAGER.lock("c", 60_000)
    with LOCKS[0].transaction("stock") as tx:
        tx["stock"] = 1
    assert client.exists("a", "b", "stock") == 3
    assert LOCKS[0].acquire(blocking=False)  # and is never released


@pytest.mark.parametrize(
    ("api", "fake"), [(redbolt, fakeredis.FakeRedis), (redbolt.asyncio, fakeredis.FakeAsyncRedis)]
)
def test_the_error_of_a_fake_names_the_fixture(api, fake):
    with unseen(), pytest.raises(redbolt.SetupError, match=r"redbolt_isolated.*isolated_locks"):
        is_on(None, api.Lock(fake.from_url(URL), "order", engine="pure"))


def test_a_compatible_lock_runs_on_the_fake():
    fake = fakeredis.FakeRedis.from_url(URL)
    with unseen():
        assert is_on(fake, compat.Lock(fake, "order"))


class WithUnittest(unittest.TestCase):
    def setUp(self):
        self.server = self.enterContext(isolated_locks())

    def test_a_leader(self):
        with unseen(), redbolt.leader(URL, "order") as me:
            assert me.wait(30)
            assert redis.Redis.from_url(self.server.url).exists("order")
