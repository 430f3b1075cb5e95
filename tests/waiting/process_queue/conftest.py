"""Fixtures for the tests of a process's queue of waiters."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from redbolt.local import LocalNodes
from tests.support.waiting import LOCK_TYPES, Deployment


@pytest.fixture(params=LOCK_TYPES)
def deployment(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors
) -> Iterator[Deployment]:
    """A `Deployment` for each kind of lock."""
    with Deployment(request.param, engine_kind, list(valkeys), classes=actors.classes) as made:
        yield made
