"""The client's class determines a lock's exception types, and whether the lock needs a key prefix."""

from __future__ import annotations

from typing import Any

import pytest
import redis
import valkey
import valkey.asyncio

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNode
from tests.compat.redis_py_async.helpers import async_test
from tests.redis.clients.test_client_keys import prefix_commands
from tests.support.clients import raw

VALKEY_ERRORS = valkey.exceptions
Valkey, AsyncValkey = valkey.Valkey, valkey.asyncio.Valkey


def test_locks_on_a_valkey_client_raise_valkey_py_exceptions(engine_kind: str, valkey: LocalNode) -> None:
    client = Valkey.from_url(valkey.url)
    for make in (
        redbolt.Lock,
        redbolt.ReentrantLock,
        lambda client, *a, **o: redbolt.RedLock([client], *a, **o),
    ):
        with pytest.raises(VALKEY_ERRORS.LockNotOwnedError):
            make(client, "name", engine=engine_kind).release()
    valkey.kill()
    with pytest.raises(VALKEY_ERRORS.ConnectionError):
        redbolt.Locker(client, engine=engine_kind).acquire("name", retry_times=1)


@async_test
async def test_locks_on_a_valkey_client_raise_valkey_py_exceptions_in_tasks(
    engine_kind: str, valkey: LocalNode
) -> None:
    client = AsyncValkey.from_url(valkey.url)
    with pytest.raises(VALKEY_ERRORS.LockNotOwnedError):
        await redbolt.asyncio.Lock(client, "name", engine=engine_kind).release()
    valkey.kill()
    with pytest.raises(VALKEY_ERRORS.ConnectionError):
        await redbolt.asyncio.Locker(client, engine=engine_kind).acquire("name", retry_times=1)
    await client.aclose()


@pytest.mark.parametrize("lock_type", [redbolt, redbolt.asyncio], ids=lambda lock_type: lock_type.__name__)
def test_key_prefixing_client_is_rejected_without_a_matching_prefix(lock_type: Any) -> None:
    client = prefix_commands(redis.Redis if lock_type is redbolt else redis.asyncio.Redis)()
    calls: list[Any] = [
        lambda prefix: lock_type.Lock(client, "name", prefix=prefix),
        lambda prefix: lock_type.ReentrantLock(client, "name", prefix=prefix),
        lambda prefix: lock_type.RedLock([client, "redis://127.0.0.1:2"], "name", prefix=prefix),
        lambda prefix: lock_type.Locker(client, prefix=prefix)._acquire_arguments("name", 5, 1, 0, None),
        lambda prefix: lock_type.RedLock([client], prefix=prefix)._by_key.spec_for("name"),
    ]
    for call in calls:
        with pytest.raises(ValueError, match="prefix='tenant1:'"):
            call("")
        call("tenant1:")


def test_lock_with_matching_prefix_excludes_a_prefixing_clients_own_lock(
    engine_kind: str, valkey: LocalNode
) -> None:
    with prefix_commands(redis.Redis).from_url(valkey.url) as client:
        with redbolt.Lock(client, "name", prefix="tenant1:", engine=engine_kind):
            assert raw(valkey, "EXISTS", "tenant1:name")
            assert not client.lock("name").acquire(blocking=False)
