"""Fixtures for a primary and its replicas; see `tests.support.replicas`."""

from contextlib import ExitStack, closing

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.support.actors import Actors
from tests.support.replicas import SERVER_OPTIONS, Primary
from tests.system.replicas.calls import LEASE


@pytest.fixture(scope="module")
def _three_servers():
    with LocalNodes(3, config=SERVER_OPTIONS) as servers:
        yield servers


@pytest.fixture
def primary(_three_servers, _used_servers):
    """An empty primary, as yet without a replica."""
    _used_servers.use(_three_servers)
    with ExitStack() as stack:
        yield Primary(_three_servers, stack)
        redbolt.close()


@pytest.fixture
def replica(primary):
    """An online replica of `primary`."""
    return primary.add_replica()


@pytest.fixture
def actors(primary, api, engine_kind, forced_engine):
    """Actors for each API and each engine. They end before the servers' proxies do."""
    with closing(Actors(api, engine_kind)) as actors:
        yield actors


@pytest.fixture
def new(primary, actors):
    """``new("Lock", "name")`` makes an object of that class on `primary`, or on the server of ``url=``.

    Its node timeout is so long that a moved clock ends no request.
    """

    def new(class_name, *arguments, url=primary.url, **options):
        return getattr(actors.classes, class_name)(url, *arguments, **{"node_timeout": 20, **options})

    return new


@pytest.fixture
def lock(new):
    """A lock with a fixed lease on `primary`."""
    return new("Lock", "name", LEASE)
