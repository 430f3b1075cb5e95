"""Fixtures for `Stock`."""

import pytest


@pytest.fixture
def new_stock(actors, valkey, request):
    """Return a factory of stocks for threads or tasks: ``new_stock(url, **options)``.

    The default server is the `valkey` fixture, or `node` if the test uses the `server_clock` fixture.
    """
    has_clock = "server_clock" in request.fixturenames
    default = request.getfixturevalue("server_clock") if has_clock else valkey

    def make(url=default.url, **options):
        return actors.classes.Stock(url, **{"engine": actors.engine_kind, "node_timeout": 5} | options)

    return make
