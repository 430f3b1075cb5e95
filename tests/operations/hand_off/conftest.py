"""Fixtures for the tests of hand-offs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.waiters import Waiters, nothing_left
from tests.support.waiting import Deployment


@pytest.fixture
def line(deployment: Deployment) -> Iterator[Waiters]:
    """Waiters for that lock. At the end the queue must be empty, and no key may be left."""
    made = Waiters(deployment.lock)
    yield made
    made.end()
    nothing_left(deployment.servers)
