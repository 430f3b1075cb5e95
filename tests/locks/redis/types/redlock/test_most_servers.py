"""A RedLock works on 64 nodes, the most that an engine accepts. The last one needs a bitmask's top bit."""

import os

import pytest

import redbolt
from redbolt.local import LocalNodes
from tests.support.actors import each_api
from tests.support.clients import LONG_NODE_TIMEOUT, eventually, raw

pytestmark = pytest.mark.slow


@pytest.fixture
def databases():
    """The URLs of 64 databases, which stand in for as many servers. Each has its own socket path."""
    with LocalNodes(config=("--databases", "64")) as (server,):
        paths = [f"{server.unix_path}{number}" for number in range(64)]
        for path in paths:
            os.link(server.unix_path, path)
        yield [f"unix://{path}?db={number}" for number, path in enumerate(paths)]
        redbolt.close()


@each_api
def test_lease_is_restored_shortened_and_released_on_the_last_node(actors, databases):
    last = databases[-1]
    lock = actors.lock_on(databases, timeout=600, node_timeout=LONG_NODE_TIMEOUT)
    assert lock.acquire()
    eventually(lambda: raw(last, "DEL", "name"))
    eventually(lambda: lock.reacquire() and raw(last, "EXISTS", "name"))

    eventually(lambda: lock.extend(300, replace_ttl=True) and 0 < raw(last, "TTL", "name") <= 300)
    lock.release()
    eventually(lambda: not raw(last, "EXISTS", "name"))


@pytest.mark.gate
def test_waiter_watches_all_nodes(engine_kind, databases):
    lock = redbolt.RedLock(databases, "name", timeout=600, node_timeout=LONG_NODE_TIMEOUT, engine=engine_kind)
    for url in databases:
        raw(url, "SET", "name", "another process")
    assert not lock.acquire(blocking_timeout=0.3)
    raw(databases[0], "FLUSHALL")
    assert lock.acquire(blocking_timeout=30)
    lock.release()
