"""The databases for the tests of hold_until_commit."""

import pytest

from tests.support.databases import mariadb, postgresql  # noqa: F401


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.optional) for name in ("postgresql", "mariadb")])
def database(request):
    server = request.getfixturevalue(request.param)
    server.end_sessions()
    server.admin("DROP TABLE IF EXISTS items, orders")
    return server


@pytest.fixture
def shop(api, forced_engine, valkey, tmp_path):
    from tests.until_commit.sessions import Shop, end_stranded_closes  # Windows tests have no SQLAlchemy

    made = Shop(api, valkey, f"sqlite:///{tmp_path}/shop")
    with made.runner:
        yield made
        made.run(made.session.close())
        made.run(end_stranded_closes())
