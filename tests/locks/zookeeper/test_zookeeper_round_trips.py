"""A lock on ZooKeeper needs no extra round trips after an idle period."""

import pytest

from redbolt import zookeeper
from redbolt._locks.zookeeper.session import Session
from tests.support.round_trips import Network
from tests.support.zookeeper import ZooKeepers, require
from tests.system.round_trips.table import DOCUMENTED_ROUND_TRIPS, ZOOKEEPER_ROW

pytestmark = [pytest.mark.peers, pytest.mark.gate]


@pytest.fixture(scope="module")
def zookeepers():
    """A server that allows session timeouts of up to 30 seconds."""
    require()
    with ZooKeepers(longest_ms=30_000) as servers:
        yield servers


def test_lock_takes_two_round_trips_even_if_its_parent_znode_was_deleted(
    callers, admin_client, clock, monkeypatch
):
    # The test sends the heartbeats, so that none is under way while it counts or moves the clock.
    monkeypatch.setattr(Session, "_heartbeat_interval_ns", lambda _: 3600 * 10**9)

    def round_trips_after(seconds, call):
        for _ in range(seconds):
            clock(1)
            lock._shared_session._send_heartbeat()
        with network.counting() as count:
            assert actor.do(call) is not False
        return count.round_trips

    with Network() as network:
        port = network.port_for("127.0.0.1", int(callers.url.rpartition(":")[2]))
        callers.url = f"zk://127.0.0.1:{port}"
        actor = callers.new()
        lock = callers.lock(timeout=30)
        assert actor.do(lock.acquire)
        actor.do(lock.release)

        for seconds, is_swept in (0, False), (3, False), (50, False), (3, True), (50, True):
            if is_swept:
                admin_client.delete("/redbolt/name")
            counts = [round_trips_after(seconds, call) for call in (lock.acquire, lock.release)]
            assert sum(counts) == DOCUMENTED_ROUND_TRIPS[ZOOKEEPER_ROW], (counts, seconds, is_swept)
        zookeeper.close()
