"""Fixtures for the tests that the watcher of the replicas disturbs no ordinary program."""

import pytest

from redbolt.local import LocalNodes
from tests.support.replicas import SERVER_OPTIONS
from tests.system.replicas.calls import LEASE, use
from tests.system.replicas.harmless.watched import NO_INFO, REPLICA, Watched


@pytest.fixture(scope="module")
def each_kind_of_server(server):
    """For the `_three_servers` of a module that depends on which commands a script may run."""
    with LocalNodes(3, server=server, config=SERVER_OPTIONS) as servers:
        yield servers


@pytest.fixture(params=[REPLICA, NO_INFO])
def reason(request):
    """Each reason for a watcher in turn. It counts by a script if there is a replica, and else by WAIT."""
    return request.param


@pytest.fixture
def watched(primary, reason, clock):
    return Watched(primary, reason, clock)


@pytest.fixture
def lock(watched, new):
    """A lock that has been used once, so that its engine has a watcher."""
    lock = new("Lock", "name", LEASE, url=watched.url)
    use(lock)
    return lock
