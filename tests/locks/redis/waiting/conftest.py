"""Fixtures for the tests of waiting."""

import pytest

from tests.support.crowds import (  # noqa: F401
    after_rush,
    contenders,
    crowd_backoffs,
    crowded,
    stretched_limits,
)
from tests.support.deployments import LOCK_TYPES, Deployment
from tests.support.waiters import waiters  # noqa: F401


@pytest.fixture(params=LOCK_TYPES)
def lock_type(request: pytest.FixtureRequest) -> str:
    """Each kind of lock in turn."""
    name: str = request.param
    return name


@pytest.fixture
def any_deployment(lock_type, engine_kind, nodes, actors):
    """Like `deployment`, for the test's own ``lock_type``, on each kind of server."""
    with Deployment(lock_type, engine_kind, list(nodes), classes=actors.classes) as deployment:
        yield deployment
