"""Fixtures for transactions: a server with data, for threads and for tasks, and for each kind of lock."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import redbolt
from redbolt.local import LocalNode
from tests.support.proxy import FaultProxy
from tests.support.transactions import LOCK_TYPES, GuardedData, TransactionQueue


@pytest.fixture(params=LOCK_TYPES)
def lock_type(request: pytest.FixtureRequest) -> str:
    """The name of each lock class that supports transactions."""
    name: str = request.param
    return name


@pytest.fixture
def data(api: str, engine_kind: str, lock_type: str, valkey: LocalNode) -> GuardedData:
    """An empty server, for each combination of API, engine and lock type."""
    return GuardedData(api, engine_kind, valkey, lock_type)


@pytest.fixture
def queue(data: GuardedData) -> Iterator[TransactionQueue]:
    """A helper that queues transactions behind one another on the server of `data`."""
    queue = TransactionQueue(data)
    yield queue
    queue.close()


@pytest.fixture
def proxy(data: GuardedData) -> Iterator[FaultProxy]:
    """A proxy between the locks of `data` and their server."""
    with FaultProxy(data.server) as proxy:
        data.url = proxy.url
        yield proxy
        redbolt.close()
