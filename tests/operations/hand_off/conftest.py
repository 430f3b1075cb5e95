"""Fixtures for the tests of hand-offs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from redbolt.local import LocalNodes
from tests.support.waiters import Waiters, nothing_left
from tests.support.waiting import LOCK_TYPES, Deployment


@pytest.fixture(params=LOCK_TYPES)
def deployment(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors
) -> Iterator[Deployment]:
    """A `Deployment` for each kind of lock."""
    with Deployment(request.param, engine_kind, list(valkeys), classes=actors.classes) as made:
        yield made


@pytest.fixture
def line(deployment: Deployment) -> Iterator[Waiters]:
    """Waiters for that lock. At the end the queue must be empty, and no key may be left."""
    made = Waiters(deployment.lock)
    yield made
    made.end()
    nothing_left(deployment.servers)
