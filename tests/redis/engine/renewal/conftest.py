"""Engine fixtures for the renewal tests."""

import pytest

from redbolt._redis.engine import Engine
from redbolt.local import LocalNode, LocalNodes


@pytest.fixture
def engine(engine_of, valkeys: LocalNodes) -> Engine:
    """An engine for five Valkey servers."""
    return engine_of(*[node.url for node in valkeys])


@pytest.fixture
def one_node_engine(engine_of, valkey: LocalNode) -> Engine:
    """An engine for one Valkey server."""
    return engine_of(valkey.url)
