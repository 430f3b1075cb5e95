"""The watcher does no harm behind a proxy, in a cluster that changes, or on a fake server."""

import threading

import fakeredis
import pytest

import redbolt
from redbolt.local import LocalCluster
from tests.support.clients import eventually, raw
from tests.support.replicas import watcher_threads
from tests.support.twemproxy import sharding_proxy
from tests.system.replicas.calls import LEASE, use
from tests.system.replicas.harmless.watched import only_threads

KEY = "b"  # its slot is on the first primary


@only_threads
@pytest.mark.optional
def test_twemproxy_without_a_replica_gets_no_watcher(primary, new, tmp_path, caplog):
    with sharding_proxy([primary.server], tmp_path) as url:
        use(new("Lock", KEY, LEASE, url=url))
        assert watcher_threads() == []
    assert caplog.messages == []


@pytest.mark.optional
@pytest.mark.slow
def test_twemproxy_with_a_replica_causes_one_warning_and_ends_the_watcher(
    primary, replica, new, tmp_path, caplog
):
    with sharding_proxy([primary.server], tmp_path) as url:
        lock = new("Lock", KEY, LEASE, url=url)
        use(lock)
        eventually(lambda: not watcher_threads())
        use(lock)
    [warning] = caplog.messages
    assert "WAIT" in warning


@pytest.mark.slow
def test_fakeredis_server_gets_no_watcher_and_no_warning(engine_kind, caplog):
    with fakeredis.TcpFakeServer(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            url = f"redis://127.0.0.1:{server.server_address[1]}"
            use(redbolt.Lock(url, KEY, LEASE, engine=engine_kind, node_timeout=20))
            assert watcher_threads() == []
        finally:
            redbolt.close()
            server.shutdown()
            thread.join()
    assert caplog.messages == []


def await_counts(*nodes):
    """Wait until a watcher has handled a count of one of these servers, and has sent the next."""

    def scripts():
        stats = [raw(node, "INFO", "commandstats") for node in nodes]
        return sum(each.get("cmdstat_eval", {}).get("calls", 0) for each in stats)

    before = scripts()
    eventually(lambda: scripts() >= before + 2, 10, "the watcher counts")


@pytest.fixture
def cluster():
    with LocalCluster(node_timeout=60) as cluster:
        yield cluster
        redbolt.close()


@pytest.mark.slow
def test_watcher_goes_on_after_the_slot_of_its_key_has_moved(cluster, engine_kind, caplog):
    lock = redbolt.Lock(cluster.url, KEY, LEASE, engine=engine_kind, node_timeout=20)
    use(lock)
    cluster.move(raw(cluster[0], "CLUSTER", "KEYSLOT", KEY), cluster[0], cluster[1])
    await_counts(cluster[0])
    with lock:
        assert caplog.messages == []


@pytest.mark.slow
def test_watcher_of_a_demoted_primary_does_not_take_it_for_a_refusal(cluster, engine_kind, caplog):
    lock = redbolt.Lock(cluster.url, KEY, LEASE, engine=engine_kind, node_timeout=20)
    use(lock)
    old = cluster[0]
    [heir] = [node for node in cluster if raw(node, "INFO", "replication").get("master_port") == old.port]
    raw(heir, "CLUSTER", "FAILOVER")
    eventually(lambda: raw(old, "INFO", "replication")["role"] == "slave", 10)
    await_counts(old, heir)
    with lock:
        assert caplog.messages == []
