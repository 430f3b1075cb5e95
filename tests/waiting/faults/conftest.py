"""Fixtures for the tests of waiting under faults."""

from __future__ import annotations

import pytest

from tests.support.waiting import (
    LOCK_TYPES,
)


@pytest.fixture(params=LOCK_TYPES)
def lock_type(request: pytest.FixtureRequest) -> str:
    """Each kind of lock in turn."""
    name: str = request.param
    return name
