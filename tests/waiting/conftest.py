"""Fixtures for the tests of waiting."""

import pytest

from tests.support.waiting import Deployment


@pytest.fixture
def anywhere(lock_type, engine_kind, nodes, actors):
    """Like `deployment`, for the test's own ``lock_type``, on each kind of server."""
    with Deployment(lock_type, engine_kind, list(nodes), classes=actors.classes) as made:
        yield made
