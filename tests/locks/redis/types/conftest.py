"""Fixtures for the tests of locks."""

from collections.abc import Callable, Iterator

import pytest

from redbolt.local import LocalNode, LocalNodes
from tests.support.deployments import Deployment
from tests.support.monitor import Monitor
from tests.support.renewed_locks import ControlLock, control_locks


@pytest.fixture
def monitor(valkey: LocalNode) -> Iterator[Monitor]:
    command_monitor = Monitor(valkey)
    yield command_monitor
    command_monitor.close()


@pytest.fixture
def control_lock(deployment: Deployment) -> Iterator[Callable[..., ControlLock]]:
    with control_locks(deployment) as make:
        yield make


@pytest.fixture
def reentrant_deployment(engine_kind: str, valkeys: LocalNodes) -> Iterator[Deployment]:
    with Deployment("ReentrantLock", engine_kind, list(valkeys)) as deployment:
        yield deployment
