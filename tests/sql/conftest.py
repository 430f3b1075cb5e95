"""Fixtures for locks on PostgreSQL and MariaDB."""

import pytest

from redbolt._sql import row
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.proxy import FaultProxy


@pytest.fixture(autouse=True)
def _no_sweep_by_chance(monkeypatch):
    """A sweep of old rows has a session and a statement of its own, which would upset tests that count these.
    The conformance suite and the history keep the sweeps.
    """
    monkeypatch.setattr(row, "_SWEEP_EVERY", 1 << 63)


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.optional) for name in ("postgresql", "mariadb")])
def database(request):
    """Each server in turn, without any table."""
    server = request.getfixturevalue(request.param)
    server.end_sessions()
    server.admin("DROP TABLE IF EXISTS redbolt_locks, stock")
    return server


@pytest.fixture
def proxy(database):
    with FaultProxy(("127.0.0.1", database.port)) as made:
        made.url = database.url_of(port=made.port)
        yield made
