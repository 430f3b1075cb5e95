"""A lock is identified by its servers and its name, regardless of the clients' other settings."""

from __future__ import annotations

import asyncio
import gc
from contextlib import AsyncExitStack

import pytest
import redis
from redis.asyncio.cluster import RedisCluster

import redbolt
import redbolt.asyncio
from redbolt.local import LocalCluster
from tests.support.all_nodes import run_on_all
from tests.support.clients import eventually, raw
from tests.support.event_loops import awaited
from tests.support.requests import InBackground

LOCK_FACTORIES = {
    "reentrant": lambda module, client, **options: module.ReentrantLock(client, "name", **options),
    "red": lambda module, client, **options: module.ReentrantRedLock([client], "name", **options),
    "fair": lambda module, client, **options: module.FairLock(client, "name", **options),
    "fenced": lambda module, client, **options: module.FencedLock(client, "name", **options),
    "read": lambda module, client, **options: module.ReadWriteLock(client, "name", **options).read,
    "write": lambda module, client, **options: module.ReadWriteLock(client, "name", **options).write,
}
SETTINGS = ["protocol=3", "client_name=shop", "socket_connect_timeout=3"]
each_lock_type = pytest.mark.parametrize("make", LOCK_FACTORIES.values(), ids=LOCK_FACTORIES)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(2, 0, node_timeout=30) as servers:
        yield servers


@pytest.fixture
def unprivileged_user(valkey):
    raw(valkey, "ACL", "SETUSER", "powerless", "on", ">word", "-@all")
    yield "powerless"
    raw(valkey, "ACL", "DELUSER", "powerless")


async def enter(stack, lock):
    if type(lock).__module__.endswith("_async"):
        return await stack.enter_async_context(lock)
    return stack.enter_context(lock)


@each_lock_type
@pytest.mark.parametrize("setting", SETTINGS)
def test_reentry_works_through_a_client_with_other_settings(engine_kind, valkey, module, make, setting):
    async def main():
        async with AsyncExitStack() as outside:
            outer = await enter(outside, make(module, valkey.url, engine=engine_kind))
            async with AsyncExitStack() as inside:
                inner = make(module, f"{valkey.url}?{setting}", engine=engine_kind, blocking=False)
                await enter(inside, inner)
                assert (outer.hold_count, inner.hold_count) == (2, 2)
            assert outer.hold_count == 1
            assert await awaited(outer.owned())

    asyncio.run(main())
    assert not raw(valkey, "EXISTS", "name")


@each_lock_type
def test_all_commands_use_the_client_that_has_acquired_the_lock(
    engine_kind, valkey, module, make, unprivileged_user
):
    """Commands on two connections could be reordered. The second client has no permissions, so any command
    sent through it would fail.
    """

    async def main():
        outer = make(module, valkey.url, engine=engine_kind, timeout=10)
        inner = make(
            module,
            redbolt.Node(valkey.host, valkey.port, username=unprivileged_user, password="word"),
            engine="pure",
            timeout=50,
        )
        assert await awaited(outer.acquire())
        assert await awaited(inner.acquire(blocking=False))
        assert raw(valkey, "PTTL", "name") > 10_000
        await awaited(outer.release())
        await awaited(inner.extend(100))
        assert raw(valkey, "PTTL", "name") > 100_000
        await awaited(inner.release())
        assert not outer.held

    asyncio.run(main())
    assert not raw(valkey, "EXISTS", "name")


def test_reentry_through_another_client_can_start_renewal(engine_kind, valkey):
    outer = redbolt.ReentrantLock(valkey.url, "name", timeout=2, engine=engine_kind)
    inner = redbolt.ReentrantLock(f"{valkey.url}?protocol=3", "name", timeout=2, renew=True, engine="pure")
    with outer, inner:
        first = raw(valkey, "PEXPIRETIME", "name")
        eventually(lambda: raw(valkey, "PEXPIRETIME", "name") > first + 100, 10)


def test_final_release_through_another_client_wakes_waiters_of_the_first_client(engine_kind, valkey):
    outer = redbolt.ReentrantLock(valkey.url, "name", timeout=60, engine=engine_kind)
    inner = redbolt.ReentrantLock(f"{valkey.url}?protocol=3", "name", timeout=60, engine=engine_kind)
    assert outer.acquire()
    assert inner.acquire(blocking=False)
    waiter = InBackground(lambda: outer.acquire(blocking_timeout=10))
    outer.release()
    inner.release()
    assert waiter.result() is True


def test_reentry_works_with_the_same_nodes_in_another_order(engine_kind, valkeys):
    urls = [node.url for node in valkeys]
    outer, inner = (
        redbolt.ReentrantRedLock(order, "name", timeout=60, engine=engine_kind, node_timeout=2)
        for order in (urls, urls[::-1])
    )
    for node in list(valkeys)[:2]:
        raw(node, "HSET", "name", "other", 1)
    assert outer.acquire()
    assert inner.acquire(blocking=False)
    outer.release()
    inner.release()
    assert run_on_all(valkeys, "EXISTS", "name") == [1, 1, 0, 0, 0]


def test_downgrade_works_and_upgrade_raises_through_another_client(engine_kind, valkey, module):
    async def main():
        first = module.ReadWriteLock(valkey.url, "name", engine=engine_kind)
        second = module.ReadWriteLock(f"{valkey.url}?protocol=3", "name", engine="pure")
        assert await awaited(first.write.acquire())
        assert await awaited(second.read.acquire(blocking=False))
        await awaited(first.write.release())
        with pytest.raises(redbolt.LockError, match="wait for itself"):
            await awaited(first.write.acquire(blocking_timeout=1))
        await awaited(second.read.release())

    asyncio.run(main())
    assert not raw(valkey, "EXISTS", "name")


@pytest.mark.parametrize("local_queue", [True, False])
def test_self_deadlock_is_detected_through_a_client_with_other_settings(engine_kind, valkey, local_queue):
    with redbolt.Lock(valkey.url, "name", timeout=5, engine=engine_kind, local_queue=local_queue):
        with pytest.raises(redbolt.LockError, match="wait for itself"):
            redbolt.Lock(f"{valkey.url}?protocol=3", "name", engine="pure").acquire()


def test_same_name_in_another_database_is_a_separate_lock(engine_kind, valkey):
    locks = [
        redbolt.ReentrantLock(redbolt.Node(valkey.host, valkey.port, db=db), "name", engine=engine_kind)
        for db in (0, 1)
    ]
    with locks[0], locks[1]:
        assert [lock.hold_count for lock in locks] == [1, 1]


def test_custom_connections_to_different_servers_give_separate_locks(valkeys):
    class Tunnel(redis.Connection):
        def __init__(self, target, **settings):
            super().__init__(**settings)
            self.target = target

        def _connect(self):
            self.port = self.target
            return super()._connect()

    def lock_through_tunnel(node):
        pool = redis.ConnectionPool(Tunnel, host=valkeys[0].host, port=valkeys[0].port, target=node.port)
        return redbolt.ReentrantLock(redis.Redis(connection_pool=pool), "name")

    with lock_through_tunnel(valkeys[1]), lock_through_tunnel(valkeys[2]):
        assert [raw(valkeys[at], "EXISTS", "name") for at in (1, 2)] == [1, 1]


def test_self_deadlock_is_detected_through_a_custom_connection_class(valkey):
    class TracedConnection(redis.Connection):
        def _connect(self):
            return super()._connect()

    client = redis.Redis(
        connection_pool=redis.ConnectionPool(TracedConnection, host=valkey.host, port=valkey.port)
    )

    with redbolt.Lock(valkey.url, "name", timeout=20):
        with pytest.raises(redbolt.LockError, match="it would wait for itself"):
            redbolt.Lock(client, "name").acquire()


@pytest.mark.heavy
def test_reentry_works_after_the_acquiring_client_is_garbage_collected(engine_kind, cluster):
    url = f"cluster://{cluster[0].host}:{cluster[0].port}"
    assert redbolt.ReentrantLock(f"{url}?client_name=gone", "kept", timeout=30, engine=engine_kind).acquire()
    gc.collect()
    lock = redbolt.ReentrantLock(url, "kept", timeout=30, engine=engine_kind)
    assert lock.acquire(blocking=False)
    lock.release()
    lock.release()
    assert not lock.locked()


@pytest.mark.parametrize("older_first", [True, False])
def test_lock_identity_survives_a_cluster_client_rewriting_its_seed_nodes(engine_kind, cluster, older_first):
    async def main():
        client = RedisCluster(host=cluster[0].host, port=cluster[0].port)

        def locks():
            kinds = redbolt.asyncio.ReentrantLock, redbolt.asyncio.Lock
            return [kind(client, kind.__name__, timeout=5, engine=engine_kind) for kind in kinds]

        before = locks()
        await client.get("balance")
        after = locks()
        await client.aclose()
        (outer, plain), (inner, other) = (before, after) if older_first else (after, before)
        async with outer, plain:
            assert await inner.acquire(blocking=False)
            assert outer.hold_count == 2
            await inner.release()
            with pytest.raises(redbolt.LockError, match="wait for itself"):
                await other.acquire()
        assert not await inner.locked()

    asyncio.run(main())


@pytest.mark.slow
def test_same_name_in_another_cluster_is_a_separate_lock(engine_kind, cluster):
    async def main(second):
        async with AsyncExitStack() as stack:
            for servers in (cluster, second):
                client = RedisCluster(host=servers[0].host, port=servers[0].port)
                stack.push_async_callback(client.aclose)
                lock = redbolt.asyncio.ReentrantLock(client, "name", engine=engine_kind)
                await stack.enter_async_context(lock)
                assert await client.exists("name")
                assert redbolt.asyncio.ReentrantLock(client, "name", engine=engine_kind).hold_count == 1

    with LocalCluster(2, 0, node_timeout=30) as second:
        asyncio.run(main(second))


def test_later_acquisition_uses_its_own_credentials(engine_kind, valkey, module, unprivileged_user):
    async def main():
        first = module.ReentrantLock(valkey.url, "name", engine=engine_kind)
        assert await awaited(first.acquire())
        await awaited(first.release())
        node = redbolt.Node(valkey.host, valkey.port, username=unprivileged_user, password="word")
        with pytest.raises(redbolt.SetupError):
            await awaited(module.ReentrantLock(node, "name", engine=engine_kind).acquire())

    asyncio.run(main())
