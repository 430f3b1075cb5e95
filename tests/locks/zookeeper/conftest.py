"""Fixtures for locks on ZooKeeper: real servers, and threads or tasks that use them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from kazoo.client import KazooClient

import redbolt.asyncio.zookeeper
import redbolt.zookeeper
from tests.support.actors import APIS, Actor
from tests.support.clients import SLACK
from tests.support.owners import TaskOwner, ThreadOwner
from tests.support.zookeeper import ZooKeepers, require

SESSION_TIMEOUT = 2.0 * SLACK


class Callers:
    """Makes locks, and threads or tasks that use them."""

    def __init__(self, api: str, url: str) -> None:
        self.api, self.url = api, url
        self.module: Any = redbolt.zookeeper if api == "threads" else redbolt.asyncio.zookeeper
        self._owners: list[Any] = []

    def new(self) -> Actor:
        owner = (ThreadOwner if self.api == "threads" else TaskOwner)().__enter__()
        self._owners.append(owner)
        return Actor(owner)

    def lock(self, lock_type: str = "Lock", *arguments: Any, name: str = "name", **options: Any) -> Any:
        options.setdefault("timeout", SESSION_TIMEOUT)
        return getattr(self.module, lock_type)(self.url, name, *arguments, **options)

    def close(self) -> None:
        for owner in self._owners:
            owner.__exit__(None, None, None)


@pytest.fixture(scope="session")
def zookeepers() -> Iterator[ZooKeepers]:
    require()
    with ZooKeepers() as servers:
        yield servers


@pytest.fixture(params=APIS)
def callers(request: pytest.FixtureRequest, zookeepers: ZooKeepers) -> Iterator[Callers]:
    callers = Callers(request.param, zookeepers.url)
    yield callers
    callers.close()
    redbolt.zookeeper.close()


@pytest.fixture
def admin_client(zookeepers):
    with closing(KazooClient(zookeepers.url.removeprefix("zk://"))) as client:
        client.start(10)
        yield client
        client.stop()
