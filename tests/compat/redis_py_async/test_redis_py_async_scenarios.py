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
    REFERENCE,
    Make,
    connected,
    gone,
    in_loop,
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
@in_loop
async def test_it_waits_as_redis_py_does(
    options: dict[str, Any], ours: Make, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw(valkey, "SET", "name", "taken")
    told = []
    async with connected(valkey) as client:
        for make, module in ((REFERENCE, redis.asyncio.lock), (ours, redis_py._async_lock)):
            for in_call in (False, True):
                fake = FakeLoop()
                call = {name: value for name, value in options.items() if in_call and name != "sleep"}
                lock = make(client, "name", **{k: v for k, v in options.items() if k not in call})
                result: object
                with monkeypatch.context() as patch:
                    patch.setattr(module, "asyncio", fake)
                    try:
                        result = await lock.acquire(**call)
                    except RuntimeError as problem:
                        result = str(problem)
                told.append((result, fake.sleeps, fake.now))
    assert told[2:] == told[:2]


# ---- together with redis-py's lock, and in its place ----


@in_loop
async def test_all_exclude_each_other(ours: Make, engine_kind: str, valkey: LocalNode) -> None:
    async with connected(valkey) as client:
        mine, reference = ours(client, "name", timeout=9), REFERENCE(client, "name", timeout=9)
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


@pytest.mark.optional  # openssl
@in_loop
async def test_tls(valkey: LocalNode, tmp_path: Path) -> None:
    with TlsProxy(valkey, Certificate(tmp_path)) as front:
        async with connected(front.url, client_name="mine", protocol=3) as client:
            locks = [redis_py.AsyncLock(client, "name", sleep=0.01) for _ in range(3)]

            async def cycle(lock: redis_py.AsyncLock) -> None:
                async with lock:
                    assert raw(valkey, "GET", "name") == lock.local.token

            await asyncio.gather(*map(cycle, locks))
        redbolt.close()
    assert gone(valkey)()


def test_one_lock_in_one_loop_after_another(ours: Make, valkey: LocalNode) -> None:
    client = redis.asyncio.Redis.from_url(valkey.url)
    lock = ours(client, "name")
    for call, expected in ((lock.acquire, True), (lock.owned, True), (lock.release, None)):
        assert asyncio.run(call()) is expected
    assert gone(valkey)()


@pytest.mark.parametrize(
    "what",
    [
        "redis://localhost",
        redbolt.Node(),
        None,
        redis.Redis(),
        valkey.Valkey(),
        redis.asyncio.ConnectionPool(),
    ],
    ids=lambda what: type(what).__name__,
)
def test_it_needs_a_client_for_asyncio(what: Any) -> None:
    with pytest.raises(TypeError, match=r"redis\.asyncio\.Redis"):
        redis_py.AsyncLock(what, "name")


def test_a_sync_compat_lock_rejects_an_asyncio_client() -> None:
    with pytest.raises(TypeError, match=r"redis\.Redis"):
        redis_py.Lock(redis.asyncio.Redis(), "name")  # type: ignore[arg-type]
