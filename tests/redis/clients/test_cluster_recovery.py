"""After a failover or a DNS change, cluster locks continue on the right server."""

import socket
import threading
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt import LockLost, Node, NodesUnavailable, ReleaseUnconfirmed
from redbolt._redis.clients.cluster import ClusterSeeds, ShardInfo
from redbolt._redis.clients.replicated_node import with_replicas
from redbolt._redis.engine.cluster import Cluster, cluster_of
from redbolt._redis.protocol.replicas import ALL_ONLINE
from redbolt._tools.local.clients import send_command
from redbolt._tools.local.cluster import cluster_info
from redbolt.local import LocalCluster
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground

TIMEOUT = 20
TAG = "{b}"  # a hash tag whose slot belongs to the first primary
LEASE = 600

LOCK_FACTORIES = {
    "lock": lambda r, name: r.lock(name, LEASE),
    "lock with a fence": lambda r, name: r.lock(name, LEASE, fence=True),
    "reentrant lock": lambda r, name: r.reentrant_lock(name, LEASE),
    "fair lock": lambda r, name: r.fair_lock(name, LEASE),
    "fenced lock": lambda r, name: r.fenced_lock(name, LEASE),
    "read lock": lambda r, name: r.read_write_lock(name, LEASE).read,
    "write lock": lambda r, name: r.read_write_lock(name, LEASE).write,
    "semaphore": lambda r, name: r.semaphore(name, 1, LEASE),
    "several locks": lambda r, name: r.multi_lock(name, f"{name} 2", timeout=LEASE),
}


def address(server):
    return server.host, server.port


# ---- failovers ----


class Failover:
    """A cluster whose first primary is reached through a proxy, and has no replica at first."""

    def __init__(self, cluster, proxy):
        self.cluster, self.proxy = cluster, proxy
        self.primary, self.replica = cluster[0], cluster[3]
        self.replicate_from(cluster[1])
        routes = {address(self.primary): address(proxy)}
        seeds = ClusterSeeds((address(proxy),), lambda addr: routes.get(addr, addr))
        self.node = replace(Node.from_url(cluster.url), discovery=seeds)

    def replicate_from(self, primary):
        """Make the replica follow this primary."""
        send_command(self.replica, "CLUSTER", "REPLICATE", self.cluster.id_of(primary))
        eventually(lambda: raw(self.replica, "ROLE")[2:4] == [primary.port, b"connected"], TIMEOUT)

    def held_locks(self):
        """The lock types that are held on the replica."""
        keys = {key.decode() for key in raw(self.replica, "KEYS", "*")}
        holders = {lock_type: f"{TAG}{lock_type}" for lock_type in LOCK_FACTORIES} | {
            "semaphore": f"{TAG}semaphore:timeout"
        }
        return {lock_type for lock_type, key in holders.items() if key in keys}

    def take_over(self):
        """Promote the replica, and wait until the other servers agree."""
        send_command(self.replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        for server in self.cluster:
            if server is not self.primary:
                eventually(lambda: first_primary(server) == self.replica.port, TIMEOUT)  # noqa: B023


def first_primary(server):
    return next(int(row[2][1]) for row in send_command(server, "CLUSTER", "SLOTS") if row[0] == 0)


@pytest.fixture
def failover():
    config = ("--cluster-allow-replica-migration", "no")
    with LocalCluster(node_timeout=60, config=config) as cluster, FaultProxy(cluster[0]) as proxy:
        yield Failover(cluster, proxy)
        redbolt.close()


def warmed_up_locks(actors, failover):
    """Return an (actor, lock) pair for each lock type. Each lock is used once before the primary gets its
    replica, so the cached slot map does not list that replica.
    """
    api = redbolt if actors.api == "threads" else redbolt.asyncio
    r = api.connect(failover.node, engine=actors.engine_kind)
    pairs = [(actors.new(), make(r, f"{TAG}{lock_type}")) for lock_type, make in LOCK_FACTORIES.items()]
    for actor, lock in pairs:
        assert actor.do(lock.acquire)
        actor.do(lock.release)
    failover.replicate_from(failover.primary)
    return pairs


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("is_silent", [False, True], ids=["killed", "silent"])
@each_api
def test_releases_reach_a_new_primary_that_was_not_in_the_slot_map(actors, is_silent, failover):
    pairs = warmed_up_locks(actors, failover)
    for actor, lock in pairs:
        assert actor.do(lock.acquire)
    eventually(lambda: failover.held_locks() == set(LOCK_FACTORIES), TIMEOUT)

    if is_silent:
        failover.proxy.blackhole()
    else:
        failover.proxy.refuse()
    failover.primary.kill()
    for call in [actor.start(lock.release) for actor, lock in pairs]:
        with pytest.raises(ReleaseUnconfirmed):
            call.result(TIMEOUT)
    failover.take_over()

    eventually(lambda: not failover.held_locks(), TIMEOUT)


@pytest.mark.slow
@each_api
def test_attempts_are_undone_on_a_new_primary_that_was_not_in_the_slot_map(actors, failover):
    pairs = warmed_up_locks(actors, failover)
    failover.proxy.hold("down")
    calls = [actor.start(lambda lock=lock: lock.acquire(blocking=False)) for actor, lock in pairs]
    eventually(lambda: failover.held_locks() == set(LOCK_FACTORIES), TIMEOUT)

    failover.primary.kill()
    failover.take_over()
    failover.proxy.close()
    for (actor, lock), call in zip(pairs, calls, strict=True):
        with suppress(NodesUnavailable):
            if call.result(TIMEOUT):  # the attempt was retried on the new primary
                actor.do(lock.release)

    eventually(lambda: not failover.held_locks(), TIMEOUT)


# ---- matching shards to servers after a topology change ----

A, B, C, D = [("127.0.0.1", port) for port in range(1, 5)]


@pytest.fixture
def report_slots(monkeypatch):
    """``report_slots(cluster, A=(0, 99))`` refreshes a cluster from a fake map of primaries to slot
    ranges.
    """

    def report_slots(cluster, **slots):
        addresses = dict(zip("ABCD", (A, B, C, D), strict=True))
        groups = [
            ShardInfo(addresses[name], frozenset([addresses[name]]), (span,)) for name, span in slots.items()
        ]
        monkeypatch.setattr("redbolt._redis.engine.cluster.fetch_slot_map", lambda *arguments: groups)
        cluster.refresh()

    return report_slots


@pytest.fixture
def topology(report_slots):
    cluster = Cluster(Node.from_url("cluster://127.0.0.1:1"))
    report_slots(cluster, A=(0, 99), B=(100, 16383))
    return cluster


def test_a_redirection_to_an_unknown_server_does_not_split_a_shard(topology, report_slots):
    shard = topology.shard_of(0)
    assert not topology.redirect(0, C)
    report_slots(topology, C=(0, 99), B=(100, 16383))
    assert (topology.shard_of(0), shard.address) == (shard, C)


def test_shard_follows_the_server_that_gets_most_of_its_slots(topology, report_slots):
    shard = topology.shard_of(0)
    report_slots(topology, D=(0, 9), C=(10, 99), B=(100, 16383))
    assert (shard.address, topology.shard_of(0).address) == (C, D)


def test_a_drained_primary_can_take_over_another_shard(topology, report_slots):
    shard = topology.shard_of(100)
    report_slots(topology, B=(0, 16383))
    report_slots(topology, A=(0, 16383))
    assert (topology.shard_of(100), shard.address) == (shard, A)


@pytest.mark.parametrize("is_failover", [False, True], ids=["first report", "failover"])
@each_api
def test_timeout_counts_against_a_shard_unless_a_failover_has_replaced_the_server(
    actors, valkey, clock, background, monkeypatch, is_failover
):
    """The first report may only give another name for the seed, so the seed's silence is the shard's."""
    with FaultProxy(valkey) as seed, FaultProxy(valkey) as reported:
        slot_map = []
        monkeypatch.setattr("redbolt._redis.engine.cluster.fetch_slot_map", lambda *_: slot_map)

        def report(server):
            slot_map[:] = [ShardInfo(address(server), frozenset([address(server)]), ((0, 16383),))]

        if is_failover:
            report(seed)
        lock = actors.lock_on(f"cluster://{seed.host}:{seed.port}", node_timeout=10)
        assert not lock.locked()
        replies = seed.replies
        for proxy in seed, reported:
            proxy.hold("down")
        in_flight = background.submit(lock.locked)
        eventually(lambda: seed.replies > replies)
        report(reported)
        lock._lock_engine._cluster.refresh()

        clock(11)

        with pytest.raises(NodesUnavailable):
            in_flight.result(TIMEOUT)
        assert bool(lock._lock_engine.unavailable()) != is_failover
        for proxy in seed, reported:
            proxy.clear_faults()
        redbolt.close()


# ---- seeds that are host names ----


class NameServer:
    """Resolves each name in ``records`` to its server. Lookups block until ``is_up`` is set."""

    def __init__(self, resolve):
        self.records, self.is_up, self._resolve = {}, threading.Event(), resolve
        self.is_up.set()

    def __call__(self, host, port, *arguments, **options):
        if host.endswith(".test"):
            assert self.is_up.wait(TIMEOUT * 3)
            if host not in self.records:
                raise socket.gaierror(socket.EAI_NONAME, "no such name")
            host, port = address(self.records[host])
        return self._resolve(host, port, *arguments, **options)


@pytest.fixture
def dns(monkeypatch):
    """Patch `socket.getaddrinfo`. The native engine bypasses the patch, but needs no DNS here, because
    cluster servers announce IP addresses.
    """
    server = NameServer(socket.getaddrinfo)
    monkeypatch.setattr(socket, "getaddrinfo", server)
    yield server
    server.is_up.set()


@pytest.fixture(scope="module")
def two_clusters():
    with ExitStack() as stack:
        yield [stack.enter_context(LocalCluster(3, 0, node_timeout=60)) for _ in range(2)]
        redbolt.close()


def server_of(lock, cluster):
    """Use the lock, and return the server of this cluster that had its key meanwhile, if any."""
    slot = key_slot(lock.name.encode())
    with suppress(LockLost), lock:  # the lock is lost if the process switches clusters meanwhile
        return next(
            (each for each in cluster if send_command(each, "CLUSTER", "COUNTKEYSINSLOT", slot)), None
        )


@pytest.mark.slow
@pytest.mark.parametrize("seeds", ["locks.test", "gone.test,locks.test"])
@each_api
def test_locks_switch_clusters_when_the_seed_resolves_to_another_cluster(actors, seeds, dns, two_clusters):
    """The old cluster stays up. A disconnect from just one of its servers makes all locks switch."""
    old, new = two_clusters
    dns.records["locks.test"] = old[1]
    first, second = (actors.lock_on(f"cluster://{seeds}", name) for name in ("b", "c"))
    assert [server_of(first, old), server_of(second, old)] == [old[0], old[1]]

    dns.records["locks.test"] = new[1]
    raw(old[0], "CLIENT", "KILL", "TYPE", "normal")

    assert server_of(first, new) is new[0]
    eventually(lambda: server_of(second, new) is new[1])


@pytest.mark.slow
def test_known_servers_are_used_until_a_slow_dns_lookup_finishes(engine_kind, dns, two_clusters):
    old, new = two_clusters
    dns.records["locks.test"] = old[1]
    lock = redbolt.Lock("cluster://locks.test", "b", engine=engine_kind)
    assert server_of(lock, old) is old[0]

    dns.is_up.clear()
    dns.records["locks.test"] = new[1]
    raw(old[0], "CLIENT", "KILL", "TYPE", "normal")
    assert InBackground(lambda: server_of(lock, old)).result() is old[0]

    dns.is_up.set()
    [seed] = with_replicas(lock.nodes, ALL_ONLINE)
    shard = cluster_of(seed).shard_of(key_slot(b"b"))
    eventually(lambda: shard.address == address(new[0]))
    eventually(lambda: server_of(lock, new) is new[0])


@pytest.mark.slow
def test_new_primary_is_found_if_the_seed_resolves_to_a_partitioned_primary(engine_kind, dns):
    """The partitioned server still lists itself as the primary, so the others have to be asked."""
    with LocalCluster(config=("--enable-debug-command", "yes")) as cluster:
        primary, replica = cluster[0], cluster[3]
        dns.records["locks.test"] = primary
        lock = redbolt.Lock("cluster://locks.test", "b", engine=engine_kind)
        assert server_of(lock, [primary]) is primary

        send_command(primary, "DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)  # drops all cluster bus traffic
        eventually(lambda: cluster_info(primary)["cluster_state"] == "fail", TIMEOUT)
        send_command(replica, "CLUSTER", "FAILOVER", "TAKEOVER")

        assert lock.acquire(blocking_timeout=TIMEOUT)
        assert raw(replica, "EXISTS", "b")
        lock.release()
        redbolt.close()


@pytest.mark.slow
def test_lease_is_renewed_on_the_promoted_replica_of_a_partitioned_primary(engine_kind):
    with LocalCluster(config=("--enable-debug-command", "yes")) as cluster:
        primary, replica = cluster[0], cluster[3]
        with redbolt.Lock(cluster.url, "b", 15, renew=True, engine=engine_kind) as lock:
            eventually(lambda: raw(replica, "KEYS", "b"), TIMEOUT)
            send_command(primary, "DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)  # drops all cluster bus traffic
            eventually(lambda: cluster_info(primary)["cluster_state"] == "fail", TIMEOUT)
            send_command(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
            eventually(lambda: first_primary(cluster[1]) == replica.port, TIMEOUT)

            renewed = lock.lease.renewal.renewed
            eventually(lambda: lock.lease.renewal.renewed > renewed, TIMEOUT)
        redbolt.close()
