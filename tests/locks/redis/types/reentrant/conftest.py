"""Fixtures for the tests of ReentrantLock."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from redbolt.local import LocalNode
from tests.locks.redis.types.reentrant.helpers import LockServer, Subscriber
from tests.support.clients import HasAddress


@pytest.fixture
def lock_server(engine_kind: str, valkey: LocalNode, actors) -> LockServer:
    """A Valkey server, for tests that do not depend on the kind of server."""
    return LockServer(valkey, engine_kind, actors.classes)


@pytest.fixture
def any_server(engine_kind: str, node: LocalNode, actors) -> LockServer:
    """Run the test on each kind of server."""
    return LockServer(node, engine_kind, actors.classes)


@pytest.fixture
def subscribe() -> Iterator[Callable[[HasAddress, str], Subscriber]]:
    """Subscribe to a channel of a server: ``subscribe(node, channel)``."""
    subscribers: list[Subscriber] = []

    def make(node: HasAddress, channel: str) -> Subscriber:
        subscribers.append(Subscriber(node, channel))
        return subscribers[-1]

    yield make
    for one in subscribers:
        one.close()
