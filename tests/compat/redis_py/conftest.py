"""Fixtures for the tests of the replacement for redis-py's lock."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

import pytest
import redis
import redis.lock
from redis.backoff import NoBackoff
from redis.retry import Retry

from redbolt.compat import redis_py
from redbolt.local import LocalNode
from tests.compat.redis_py.helpers import ClientFactory, LockFactory
from tests.support.clients import SLACK, HasAddress


@pytest.fixture
def connect() -> Iterator[ClientFactory]:
    """Return a function that creates clients, by default without retries. They are closed at the end."""
    clients: list[redis.Redis] = []

    def make(node: HasAddress | str, **options: Any) -> redis.Redis:
        options = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 5 * SLACK, **options}
        client = redis.Redis.from_url(node if isinstance(node, str) else node.url, **options)
        clients.append(client)
        return client

    yield make
    for client in clients:
        client.close()


@pytest.fixture
def compat_lock(engine_kind: str) -> LockFactory:
    return functools.partial(redis_py.Lock, engine=engine_kind)


@pytest.fixture
def client(connect: ClientFactory, valkey: LocalNode) -> redis.Redis:
    return connect(valkey)
