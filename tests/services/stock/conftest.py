"""Fixtures for `Stock`."""

from functools import partial

import pytest

from redbolt._base.clock import now_ns
from redbolt._redis.engine.drivers import Sleep
from redbolt.local import LocalNodes
from tests.services.stock.helpers import in_new_process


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


@pytest.fixture
def new_worker(new_stock):
    """Like `new_stock`, but each stock behaves as if it were in a process of its own."""
    return lambda *url, **options: in_new_process(partial(new_stock, *url, **options))


@pytest.fixture
def durable(server, tmp_path):
    """A server that starts from its last snapshot."""
    with LocalNodes(server=server, config=("--dir", str(tmp_path))) as [node]:
        yield node


@pytest.fixture
def quick_pause(clock, monkeypatch):
    """Let `Stock.pause` move the clock instead of waiting."""

    def skip(until_ns):
        clock((until_ns - now_ns()) / 1e9)
        return Sleep(0)

    monkeypatch.setattr("redbolt._services.stock.stops.Sleep", skip)
