"""Clients that no engine supports: `redbolt.compat.redis_py` uses the client library's own lock for them."""

from __future__ import annotations

import unittest.mock
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
import redis
import redis.asyncio
import redis.lock
import valkey
import valkey.asyncio

import redbolt
from redbolt.compat.redis_py import AsyncLock, Lock
from redbolt.local import LocalNode
from tests.compat.redis_py_async.helpers import async_test
from tests.support.clients import raw

LIBRARIES: dict[str, Any] = {"redis": redis, "valkey": valkey}
CLIENTS: dict[str, Any] = {"redis": redis.Redis, "valkey": valkey.Valkey}
ASYNC_CLIENTS: dict[str, Any] = {"redis": redis.asyncio.Redis, "valkey": valkey.asyncio.Valkey}
SENTINEL_OPTIONS = {"socket_connect_timeout": 0.1}


@contextmanager
def closing(client: Any) -> Iterator[Any]:
    """Close a client at the end, and its pool, which redis-py 5.0 leaves open."""
    try:
        yield client
    finally:
        client.close()
        client.connection_pool.disconnect()


async def close(client: Any) -> None:
    """Close an asyncio client and its pool; the name of the method depends on the version."""
    await (client.aclose if hasattr(client, "aclose") else client.close)()
    await client.connection_pool.disconnect()


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_lock_on_a_pipeline_is_sent_with_the_other_commands(library: str, valkey: LocalNode) -> None:
    replies = []
    for lock_class in (None, Lock):
        with closing(CLIENTS[library].from_url(valkey.url)) as client:
            pipe = client.pipeline()
            lock = pipe.lock("name", timeout=5, lock_class=lock_class)
            assert lock.acquire()
            pipe.incr("claims")
            lock.release()
            assert not client.exists("name")
            replies.append(pipe.execute())
    assert replies == [[True, 1, 1], [True, 2, 1]]


@pytest.mark.parametrize("library", LIBRARIES)
@async_test
async def test_an_async_lock_on_a_pipeline_is_sent_with_the_other_commands(
    library: str, valkey: LocalNode
) -> None:
    """taskiq-redis creates its lock on a pipeline."""
    replies = []
    for lock_class in (None, AsyncLock):
        client = ASYNC_CLIENTS[library].from_url(valkey.url)
        pipe = client.pipeline()
        async with pipe.lock("name", timeout=5, lock_class=lock_class):
            await pipe.incr("claims")
        replies.append(await pipe.execute())
        await close(client)
    assert replies == [[True, 1, 1], [True, 2, 1]]


def test_subclass_overrides_also_apply_on_a_pipeline(valkey: LocalNode) -> None:
    class RecordingLock(Lock):
        LUA_RELEASE_SCRIPT = "return redis.call('del', KEYS[1]) + 41"

        def do_acquire(self, token: bytes) -> bool:
            self.was_called = True
            return super().do_acquire(token)

    with closing(redis.Redis.from_url(valkey.url)) as client:
        pipe = client.pipeline()
        lock: Any = RecordingLock(pipe, "name", 5, raise_on_release_error=False, engine="pure")
        assert isinstance(lock, RecordingLock)
        with lock:
            assert lock.was_called
        assert pipe.execute() == [True, 42]
        assert not lock.raise_on_release_error
        with RecordingLock(client, "name", 5) as usual:
            assert usual.was_called
            assert client.exists("name")
        assert redbolt.engine(usual).name in ("native", "pure")


def test_the_engine_choice_explains_why_a_pipeline_uses_redis_py() -> None:
    choice = redbolt.engine(Lock(redis.Redis().pipeline(), "name"))
    assert choice.name == "redis"
    assert "Pipeline" in choice.reason


class PrefixingClient(redis.Redis):
    """Adds a prefix to keys, like kombu's client with a ``global_keyprefix``."""

    def execute_command(self, *args: Any, **options: Any) -> Any:
        key_index = {"SET": 1, "GET": 1, "EVALSHA": 3}.get(args[0])
        arguments = [f"tenant1:{word}" if number == key_index else word for number, word in enumerate(args)]
        return super().execute_command(*arguments, **options)


def test_lock_falls_back_to_a_client_that_prefixes_keys(valkey: LocalNode) -> None:
    with closing(PrefixingClient.from_url(valkey.url)) as client:
        theirs, ours = client.lock("name", timeout=9), client.lock("name", timeout=9, lock_class=Lock)
        assert ours.acquire(blocking=False)
        assert raw(valkey, "EXISTS", "tenant1:name")
        assert not theirs.acquire(blocking=False)
        ours.release()
        assert theirs.acquire(blocking=False)
        assert not ours.acquire(blocking=False)


@pytest.mark.parametrize("library", LIBRARIES)
def test_sentinel_client_with_custom_discovery_chooses_the_server(library: str, valkey: LocalNode) -> None:
    sentinel = LIBRARIES[library].sentinel.Sentinel([("127.0.0.1", 1)], sentinel_kwargs=SENTINEL_OPTIONS)
    sentinel.discover_master = lambda name: (valkey.host, valkey.port)
    with closing(sentinel.master_for("any")) as client:
        with client.lock("name", timeout=5, lock_class=Lock) as lock:
            assert raw(valkey, "GET", "name") == lock.local.token
        assert not raw(valkey, "EXISTS", "name")


@async_test
async def test_async_sentinel_client_with_custom_discovery_chooses_the_server(valkey: LocalNode) -> None:
    sentinel: Any = redis.asyncio.Sentinel([("127.0.0.1", 1)])

    async def discover_master(name: str) -> tuple[str, int]:
        return valkey.host, valkey.port

    sentinel.discover_master = discover_master
    client: Any = sentinel.master_for("any")
    async with client.lock("name", timeout=5, lock_class=AsyncLock) as lock:
        assert raw(valkey, "GET", "name") == lock.local.token
    await close(client)


def test_cluster_client_without_servers_falls_back_to_the_library_lock() -> None:
    class OwnScripts(Lock):
        """A lock class caches its first client's scripts. This subclass keeps the fakes out of `Lock`."""

    for module in (redis, valkey):
        cluster: Any = object.__new__(module.RedisCluster if module is redis else module.ValkeyCluster)
        cluster.register_script = lambda text: text
        lock = OwnScripts(cluster, "name")
        assert type(lock).do_acquire.__wrapped__ is module.lock.Lock.do_acquire


def test_a_lock_works_with_a_mocked_client() -> None:
    client = unittest.mock.MagicMock(spec=redis.Redis)
    client.set.return_value = True
    assert Lock(client, "name", 5).acquire()
    assert client.set.call_args.args[0] == "name"


class FakeConnection(redis.Connection):
    """A connection without a server, like those of fakeredis."""

    def connect(self, *args: Any, **options: Any) -> None: ...

    def send_command(self, *args: Any, **options: Any) -> None:
        self.last = args[0]

    def read_response(self, *args: Any, **options: Any) -> Any:
        return b"OK" if self.last == "SET" else 1

    def can_read(self, *args: Any, **options: Any) -> bool:
        return False


def test_lock_works_with_a_fake_connection_class() -> None:
    client = redis.Redis(connection_pool=redis.ConnectionPool(connection_class=FakeConnection))
    with client.lock("name", timeout=5, lock_class=Lock) as lock:
        assert lock.local.token


def test_a_lock_patched_into_redis_py_accepts_a_pipeline(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (redis.lock, redis.client):
        monkeypatch.setattr(module, "Lock", Lock)
    lock = redis.Redis().pipeline().lock("name", timeout=5)
    assert isinstance(lock, Lock)
    assert redbolt.engine(lock).name == "redis"


@pytest.mark.parametrize("spec", [None, redis.Redis], ids=["any", "spec"])
def test_scripts_registered_on_a_mock_client_are_not_reused_for_real_clients(valkey, spec):
    class LockSubclass(Lock):
        pass

    with LockSubclass(mock.MagicMock(spec=spec), "name"):
        pass
    with closing(PrefixingClient.from_url(valkey.url)) as client, LockSubclass(client, "name", timeout=50):
        assert raw(valkey, "EXISTS", "tenant1:name")
    assert not raw(valkey, "EXISTS", "tenant1:name")
