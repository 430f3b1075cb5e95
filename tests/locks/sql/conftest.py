"""Fixtures for locks on PostgreSQL and MariaDB."""

import pytest

from redbolt._locks.sql import database as databases
from redbolt._locks.sql import row, table
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.proxy import FaultProxy
from tests.support.tls_databases import tls_mariadb, tls_postgresql  # noqa: F401


@pytest.fixture(autouse=True)
def _disable_random_sweeps(monkeypatch):
    """Disable the sweep of old rows, whose session and statement would disturb tests that count them.

    The conformance suite and the history tests keep the sweeps.
    """
    monkeypatch.setattr(row, "_SWEEP_EVERY", 1 << 63)


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.optional) for name in ("postgresql", "mariadb")])
def database(request):
    """Each database server, with the tables dropped."""
    server = request.getfixturevalue(request.param)
    # Until it is collected, an earlier test's `Database` remembers failed logins, timed by a moved clock.
    databases._close()
    databases._databases.clear()
    server.end_sessions()
    server.admin("DROP TABLE IF EXISTS redbolt_locks, stock")
    table._history_of.cache_clear()  # otherwise the next lock would warn that its table has vanished
    return server


@pytest.fixture
def proxy(database):
    with FaultProxy(("127.0.0.1", database.port)) as proxy:
        proxy.url = database.url_of(port=proxy.port)
        yield proxy
