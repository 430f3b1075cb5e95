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
    # Windows tests have no SQLAlchemy.
    from tests.services.until_commit.sessions import Shop, cancel_stuck_close_tasks

    shop = Shop(api, valkey, f"sqlite:///{tmp_path}/shop")
    with shop.runner:
        yield shop
        shop.run(shop.session.close())
        shop.run(cancel_stuck_close_tasks())
        shop.join_closed_connections()
