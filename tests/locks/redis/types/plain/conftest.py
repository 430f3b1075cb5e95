"""Fixtures for the tests of Lock and RedLock."""

from __future__ import annotations

import pytest

from redbolt.local import LocalNodes
from tests.locks.redis.types.plain.helpers import LockServers


@pytest.fixture(params=["Lock", "RedLock"])
def servers(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors) -> LockServers:
    """Run the test with Lock and with RedLock, on Valkey."""
    return LockServers(list(valkeys)[: 1 if request.param == "Lock" else 5], engine_kind, actors.classes)


@pytest.fixture(params=["Lock", "RedLock"])
def any_servers(request: pytest.FixtureRequest, engine_kind: str, nodes: LocalNodes, actors) -> LockServers:
    """Run the test with Lock and with RedLock, on each kind of server."""
    return LockServers(list(nodes)[: 1 if request.param == "Lock" else 5], engine_kind, actors.classes)
