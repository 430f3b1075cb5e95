"""Fixtures for the tests of waiting under faults."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from redbolt.local import LocalNodes
from tests.support.waiting import (
    LOCK_TYPES,
    Deployment,
)


@pytest.fixture(params=LOCK_TYPES)
def lock_type(request: pytest.FixtureRequest) -> str:
    """Each kind of lock in turn."""
    name: str = request.param
    return name


@pytest.fixture
def deployment(lock_type: str, engine_kind: str, nodes: LocalNodes) -> Iterator[Deployment]:
    """A `Deployment` for that kind of lock, on each kind of server."""
    with Deployment(lock_type, engine_kind, list(nodes)) as made:
        yield made
