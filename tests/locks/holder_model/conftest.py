"""The servers of each backend, and a Hypothesis whose draws depend on the seed alone."""

import pytest
from hypothesis.internal.conjecture import providers

from tests.locks.zookeeper.conftest import zookeepers  # noqa: F401
from tests.support.databases import mariadb, postgresql  # noqa: F401


@pytest.fixture
def servers(request, server_fixture):
    return request.getfixturevalue(server_fixture)


@pytest.fixture(autouse=True)
def _isolate_test(servers, _isolate_test):
    """Start the shared servers before the leak check begins, since they outlive the test."""


@pytest.fixture(autouse=True)
def _no_constants_from_source(monkeypatch):
    """Hypothesis also draws the literals of all imported modules, which depend on earlier tests."""
    monkeypatch.setattr(providers, "_get_local_constants", providers.Constants)
