"""Fixtures for the tests of ReentrantLock under faults."""

from __future__ import annotations

import pytest

from redbolt.local import LocalNode
from tests.locks.redis.types.reentrant.helpers import LockServer


@pytest.fixture
def lock_server(engine_kind: str, valkey: LocalNode) -> LockServer:
    """A Valkey server, for tests that do not depend on the kind of server."""
    return LockServer(valkey, engine_kind)


@pytest.fixture
def any_server(engine_kind: str, node: LocalNode) -> LockServer:
    """Run the test on each kind of server."""
    return LockServer(node, engine_kind)
