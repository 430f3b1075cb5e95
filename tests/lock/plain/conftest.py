"""Fixtures for the tests of Lock and RedLock."""

from __future__ import annotations

import pytest

from redbolt.local import LocalNodes
from tests.lock.plain.helpers import Deployment


@pytest.fixture(params=["Lock", "RedLock"])
def deployment(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors) -> Deployment:
    """Each lock class in turn, on Valkey."""
    return Deployment(list(valkeys)[: 1 if request.param == "Lock" else 5], engine_kind, actors.classes)


@pytest.fixture(params=["Lock", "RedLock"])
def any_place(request: pytest.FixtureRequest, engine_kind: str, nodes: LocalNodes, actors) -> Deployment:
    """Each lock class in turn, on each kind of server."""
    return Deployment(list(nodes)[: 1 if request.param == "Lock" else 5], engine_kind, actors.classes)
