"""The servers of a cell."""

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.support.clients import raw
from tests.system.safety_options.options import wait_for_replica


@pytest.fixture(scope="module")
def _primary_and_replica():
    # At the usual 10 Hz, a WAIT that fails takes a tenth of a second.
    with LocalNodes(2, config=("--repl-diskless-sync-delay", "0", "--hz", "100")) as nodes:
        primary, replica = nodes
        raw(replica, "REPLICAOF", primary.host, primary.port)
        wait_for_replica(primary)
        yield nodes
        redbolt.close()


@pytest.fixture
def replicated(_primary_and_replica, _used_servers):
    """An empty primary, and a replica that follows it."""
    _used_servers.use([_primary_and_replica[0]])
    return _primary_and_replica
