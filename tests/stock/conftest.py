"""Fixtures for `Stock` and `RateLimiter`."""

import pytest

from redbolt.local import LocalNode
from tests.support.server_clock import ServerClock


@pytest.fixture
def new_stock(actors, valkey, request):
    """Makes a stock for threads or tasks: ``new_stock(url, **options)``.

    Its server is `valkey` by default, or `node` in a test that has the `server_clock`.
    """
    has_clock = "server_clock" in request.fixturenames
    default = request.getfixturevalue("server_clock") if has_clock else valkey

    def make(url=default.url, **options):
        return actors.classes.Stock(url, **{"engine": actors.engine_kind, "node_timeout": 5} | options)

    return make


@pytest.fixture
def server_clock(node, monkeypatch):
    """A `ServerClock` in front of each kind of server. During the test, ``node.url`` leads through it."""
    direct_url = LocalNode.url.fget
    with ServerClock(node) as clock:
        monkeypatch.setattr(
            LocalNode, "url", property(lambda one: clock.url if one is node else direct_url(one))
        )
        yield clock
