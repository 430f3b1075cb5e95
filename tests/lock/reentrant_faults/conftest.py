"""Fixtures for the tests of ReentrantLock under faults."""

from __future__ import annotations

import pytest

from redbolt.local import LocalNode
from tests.lock.reentrant.helpers import Spot


@pytest.fixture
def spot(engine_kind: str, valkey: LocalNode) -> Spot:
    """A Valkey server, for tests that do not depend on the kind of server."""
    return Spot(valkey, engine_kind)


@pytest.fixture
def any_spot(engine_kind: str, node: LocalNode) -> Spot:
    """Each kind of server in turn."""
    return Spot(node, engine_kind)
