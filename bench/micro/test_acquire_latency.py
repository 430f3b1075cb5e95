"""Measures two calls against real servers: a refused acquire, and a first acquire that has to connect."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
import redis

import redbolt

KEY = "bench:micro"
ROUNDS = 200


@pytest.fixture
def _held_by_other_client(urls: list[str]) -> Iterator[None]:
    """Set the key on every server, as if another client held the lock."""
    clients = [redis.Redis.from_url(url) for url in urls]
    for client in clients:
        client.set(KEY, "somebody else's")
    yield
    for client in clients:
        client.delete(KEY)
        client.close()


def _lock(urls: list[str], engine_kind: str, key: str = KEY) -> redbolt.Lock:
    if len(urls) == 1:
        return redbolt.Lock(urls[0], key, timeout=10, engine=engine_kind)
    return redbolt.RedLock(urls, key, timeout=10, engine=engine_kind)


@pytest.mark.benchmark(group="a refused try")
@pytest.mark.usefixtures("_held_by_other_client")
def test_latency_of_a_refused_acquire(benchmark: Any, urls: list[str], engine_kind: str) -> None:
    lock = _lock(urls, engine_kind)
    assert benchmark(lock.acquire, blocking=False) is False


@pytest.mark.benchmark(group="an acquire that has to connect")
def test_latency_of_an_acquire_that_has_to_connect(benchmark: Any, urls: list[str], engine_kind: str) -> None:
    # Use a new key for each benchmark round: --benchmark-disable skips the teardown that releases the lock.
    keys = (f"{KEY}:{engine_kind}:{len(urls)}:{number}" for number in count())

    def disconnected_lock() -> tuple[tuple[redbolt.Lock], dict[str, Any]]:
        redbolt.close()
        return (_lock(urls, engine_kind, next(keys)),), {}

    def acquire(lock: redbolt.Lock) -> bool:
        return lock.acquire(blocking=False)

    def release(lock: redbolt.Lock) -> None:
        lock.release()

    acquired = benchmark.pedantic(acquire, setup=disconnected_lock, teardown=release, rounds=ROUNDS)
    assert acquired is True
