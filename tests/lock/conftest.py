"""Fixtures for the tests of locks."""

from collections.abc import Callable, Iterator

import pytest

from redbolt.local import LocalNode, LocalNodes
from tests.support.monitor import Monitor
from tests.support.renewing import Witness, witnesses
from tests.support.waiting import Deployment


@pytest.fixture
def monitor(valkey: LocalNode) -> Iterator[Monitor]:
    watching = Monitor(valkey)
    yield watching
    watching.close()


@pytest.fixture
def witness(deployment: Deployment) -> Iterator[Callable[..., Witness]]:
    with witnesses(deployment) as make:
        yield make


@pytest.fixture
def reentrant_deployment(engine_kind: str, valkeys: LocalNodes) -> Iterator[Deployment]:
    with Deployment("ReentrantLock", engine_kind, list(valkeys)) as made:
        yield made
