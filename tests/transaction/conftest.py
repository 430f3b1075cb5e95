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
    """Each class of locks with transactions in turn."""
    name: str = request.param
    return name


@pytest.fixture
def data(api: str, engine_kind: str, lock_type: str, valkey: LocalNode) -> GuardedData:
    """An empty server, for each kind of caller, engine and lock in turn."""
    return GuardedData(api, engine_kind, valkey, lock_type)


@pytest.fixture
def queue(data: GuardedData) -> Iterator[TransactionQueue]:
    """Transactions that wait behind one another, for each kind of `data`."""
    made = TransactionQueue(data)
    yield made
    made.close()


@pytest.fixture
def proxy(data: GuardedData) -> Iterator[FaultProxy]:
    """A proxy between the locks of `data` and their server."""
    with FaultProxy(data.server) as made:
        data.url = made.url
        yield made
        redbolt.close()
