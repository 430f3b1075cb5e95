"""Fixtures for the tests of Lock and RedLock."""

from __future__ import annotations

import pytest

from redbolt.local import LocalNodes
from tests.lock.plain.helpers import Place


@pytest.fixture(params=["Lock", "RedLock"])
def place(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors) -> Place:
    """Each lock class in turn, on Valkey."""
    return Place(list(valkeys)[: 1 if request.param == "Lock" else 5], engine_kind, actors.classes)


@pytest.fixture(params=["Lock", "RedLock"])
def any_place(request: pytest.FixtureRequest, engine_kind: str, nodes: LocalNodes, actors) -> Place:
    """Each lock class in turn, on each kind of server."""
    return Place(list(nodes)[: 1 if request.param == "Lock" else 5], engine_kind, actors.classes)
