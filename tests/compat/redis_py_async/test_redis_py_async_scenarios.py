"""The replacement for redis-py's asyncio lock. Scenarios run with redis-py's own lock and with redbolt's, and
both must give the same results.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
import redis.asyncio
import redis.asyncio.lock
import valkey.asyncio
from redis.exceptions import LockNotOwnedError

import redbolt
from redbolt.compat import redis_py
from redbolt.local import LocalNode
from tests.compat.redis_py_async.helpers import (
    REDIS_PY_LOCK,
    LockFactory,
    async_test,
    key_is_gone,
    open_client,
)
from tests.support.clients import raw
from tests.support.tls import Certificate, TlsProxy


class FakeLoop:
    """A clock that advances only by sleeping."""

    def __init__(self) -> None:
        self.now, self.sleeps = 0.0, list[float]()

    def get_running_loop(self) -> FakeLoop:
        return self

    def time(self) -> float:
        return self.now

    async def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)
        self.now += seconds
        if len(self.sleeps) > 50:
            raise RuntimeError("it would wait for ever")


@pytest.mark.parametrize(
    "options",
    [
        {"sleep": 0.1, "blocking_timeout": 0.25},
        {"sleep": 0.125, "blocking_timeout": 0.25},
        {"sleep": 60, "blocking_timeout": 1},
        {"sleep": 0.1, "blocking_timeout": 0},
        {"sleep": 0, "blocking_timeout": 0.5},
        {"blocking": False, "blocking_timeout": 5},
        {"blocking_timeout": 0.35},
        {},
    ],
    ids=str,
)
@async_test
async def test_blocking_acquire_sleeps_and_times_out_like_redis_py(
    options: dict[str, Any], compat_lock: LockFactory, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw(valkey, "SET", "name", "taken")
    outcomes = []
    async with open_client(valkey) as client:
        for make, module in ((REDIS_PY_LOCK, redis.asyncio.lock), (compat_lock, redis_py._async_lock)):
            for in_call in (False, True):
                fake = FakeLoop()
                call = {name: value for name, value in options.items() if in_call and name != "sleep"}
                lock = make(client, "name", **{k: v for k, v in options.items() if k not in call})
                result: object
                with monkeypatch.context() as patch:
                    patch.setattr(module, "asyncio", fake)
                    try:
                        result = await lock.acquire(**call)
                    except RuntimeError as error:
                        result = str(error)
                outcomes.append((result, fake.sleeps, fake.now))
    assert outcomes[2:] == outcomes[:2]


# ---- interoperability with redis-py's lock ----


@async_test
async def test_async_sync_and_redis_py_locks_exclude_each_other(
    compat_lock: LockFactory, engine_kind: str, valkey: LocalNode
) -> None:
    async with open_client(valkey) as client:
        mine, reference = compat_lock(client, "name", timeout=9), REDIS_PY_LOCK(client, "name", timeout=9)
        with redis.Redis.from_url(valkey.url) as blocking:
            other = redis_py.Lock(blocking, "name", engine=engine_kind)
            for holder, another in ((mine, reference), (reference, mine)):
                assert await holder.acquire(blocking=False)
                assert not await another.acquire(blocking=False)
                assert not other.acquire(blocking=False)
                another.local.token = holder.local.token  # the other lock object has the same token
                assert await another.owned()
                assert await another.extend(9)
                assert await another.reacquire()
                await another.release()
                with pytest.raises(LockNotOwnedError):
                    await holder.release()
            with other:
                assert not await mine.acquire(blocking=False)
                assert await mine.locked()


@pytest.mark.optional  # needs openssl
@async_test
async def test_async_compat_lock_works_over_tls(valkey: LocalNode, tmp_path: Path) -> None:
    with TlsProxy(valkey, Certificate(tmp_path)) as front:
        async with open_client(front.url, client_name="mine", protocol=3) as client:
            locks = [redis_py.AsyncLock(client, "name", sleep=0.01) for _ in range(3)]

            async def cycle(lock: redis_py.AsyncLock) -> None:
                async with lock:
                    assert raw(valkey, "GET", "name") == lock.local.token

            await asyncio.gather(*map(cycle, locks))
        redbolt.close()
    assert key_is_gone(valkey)()


def test_lock_object_works_in_successive_event_loops(compat_lock: LockFactory, valkey: LocalNode) -> None:
    client = redis.asyncio.Redis.from_url(valkey.url)
    lock = compat_lock(client, "name")
    for call, expected in ((lock.acquire, True), (lock.owned, True), (lock.release, None)):
        assert asyncio.run(call()) is expected
    assert key_is_gone(valkey)()


@pytest.mark.parametrize(
    "not_a_client",
    [
        "redis://localhost",
        redbolt.Node(),
        None,
        redis.Redis(),
        valkey.Valkey(),
        redis.asyncio.ConnectionPool(),
    ],
    ids=lambda not_a_client: type(not_a_client).__name__,
)
def test_async_compat_lock_rejects_anything_but_an_asyncio_client(not_a_client: Any) -> None:
    with pytest.raises(TypeError, match=r"redis\.asyncio\.Redis"):
        redis_py.AsyncLock(not_a_client, "name")


def test_a_sync_compat_lock_rejects_an_asyncio_client() -> None:
    with pytest.raises(TypeError, match=r"redis\.Redis"):
        redis_py.Lock(redis.asyncio.Redis(), "name")  # type: ignore[arg-type]
