"""After a failover or the move of a name, the locks of a cluster go on at the right server."""

import socket
import threading
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt import LockLost, Node, NodesUnavailable, ReleaseUnconfirmed
from redbolt._clients.cluster import ClusterSeeds, Group
from redbolt._engine.cluster import Cluster, cluster_of
from redbolt._local.clients import send_command
from redbolt._local.cluster import cluster_info
from redbolt.local import LocalCluster
from tests.support.actors import each_way
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground

LIMIT = 20
TAG = "{b}"  # its slot belongs to the first primary
LEASE = 600

MAKES = {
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
        self.primary, self.heir = cluster[0], cluster[3]
        self.follow(cluster[1])
        routes = {address(self.primary): address(proxy)}
        seeds = ClusterSeeds((address(proxy),), lambda place: routes.get(place, place))
        self.node = replace(Node.from_url(cluster.url), discovery=seeds)

    def follow(self, primary):
        """Make the heir a replica of this primary."""
        send_command(self.heir, "CLUSTER", "REPLICATE", self.cluster.id_of(primary))
        eventually(lambda: raw(self.heir, "ROLE")[2:4] == [primary.port, b"connected"], LIMIT)

    def taken(self):
        """The locks that the heir has a holder for."""
        keys = {key.decode() for key in raw(self.heir, "KEYS", "*")}
        holders = {what: f"{TAG}{what}" for what in MAKES} | {"semaphore": f"{TAG}semaphore:timeout"}
        return {what for what, key in holders.items() if key in keys}

    def take_over(self):
        """Promote the heir, and wait until the other servers agree."""
        send_command(self.heir, "CLUSTER", "FAILOVER", "TAKEOVER")
        for server in self.cluster:
            if server is not self.primary:
                eventually(lambda: first_primary(server) == self.heir.port, LIMIT)  # noqa: B023


def first_primary(server):
    return next(int(row[2][1]) for row in send_command(server, "CLUSTER", "SLOTS") if row[0] == 0)


@pytest.fixture
def failover():
    config = ("--cluster-allow-replica-migration", "no")
    with LocalCluster(node_timeout=60, config=config) as cluster, FaultProxy(cluster[0]) as proxy:
        yield Failover(cluster, proxy)
        redbolt.close()


def used_locks(actors, failover):
    """A lock of each type with its own actor. Their first use reads the slots, before there is a replica."""
    api = redbolt if actors.api == "threads" else redbolt.asyncio
    r = api.connect(failover.node, engine=actors.engine_kind)
    pairs = [(actors.new(), make(r, f"{TAG}{what}")) for what, make in MAKES.items()]
    for actor, lock in pairs:
        assert actor.do(lock.acquire)
        actor.do(lock.release)
    failover.follow(failover.primary)
    return pairs


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("is_silent", [False, True], ids=["killed", "silent"])
@each_way
def test_releases_reach_a_new_primary_that_was_not_in_the_map(actors, is_silent, failover):
    pairs = used_locks(actors, failover)
    for actor, lock in pairs:
        assert actor.do(lock.acquire)
    eventually(lambda: failover.taken() == set(MAKES), LIMIT)

    if is_silent:
        failover.proxy.swallow()
    else:
        failover.proxy.refuse()
    failover.primary.kill()
    for call in [actor.start(lock.release) for actor, lock in pairs]:
        with pytest.raises(ReleaseUnconfirmed):
            call.result(LIMIT)
    failover.take_over()

    eventually(lambda: not failover.taken(), LIMIT)


@pytest.mark.slow
@each_way
def test_attempts_are_undone_on_a_new_primary_that_was_not_in_the_map(actors, failover):
    pairs = used_locks(actors, failover)
    failover.proxy.hold("down")
    calls = [actor.start(lambda lock=lock: lock.acquire(blocking=False)) for actor, lock in pairs]
    eventually(lambda: failover.taken() == set(MAKES), LIMIT)

    failover.primary.kill()
    failover.take_over()
    failover.proxy.close()
    for (actor, lock), call in zip(pairs, calls, strict=True):
        with suppress(NodesUnavailable):
            if call.result(LIMIT):  # it was repeated on the new primary
                actor.do(lock.release)

    eventually(lambda: not failover.taken(), LIMIT)


# ---- which shard a group of servers continues ----

A, B, C, D = [("127.0.0.1", port) for port in range(1, 5)]


@pytest.fixture
def report(monkeypatch):
    """``report(cluster, A=(0, 99))`` has a cluster read that these primaries have these slots."""

    def report(cluster, **slots):
        places = dict(zip("ABCD", (A, B, C, D), strict=True))
        groups = [Group(places[name], frozenset([places[name]]), (span,)) for name, span in slots.items()]
        monkeypatch.setattr("redbolt._engine.cluster.read_slots", lambda *arguments: groups)
        cluster.refresh()

    return report


@pytest.fixture
def known(report):
    cluster = Cluster(Node.from_url("cluster://127.0.0.1:1"))
    report(cluster, A=(0, 99), B=(100, 16383))
    return cluster


def test_a_redirection_to_an_unknown_server_does_not_split_a_shard(known, report):
    shard = known.shard_of(0)
    assert not known.redirect(0, C)
    report(known, C=(0, 99), B=(100, 16383))
    assert (known.shard_of(0), shard.address) == (shard, C)


def test_a_shard_goes_on_where_most_of_its_slots_are(known, report):
    shard = known.shard_of(0)
    report(known, D=(0, 9), C=(10, 99), B=(100, 16383))
    assert (shard.address, known.shard_of(0).address) == (C, D)


def test_a_drained_primary_can_take_over_another_shard(known, report):
    shard = known.shard_of(100)
    report(known, B=(0, 16383))
    report(known, A=(0, 16383))
    assert (known.shard_of(100), shard.address) == (shard, A)


# ---- seeds that are names ----


class NameServer:
    """Answers for the names in ``records``, each with a server, once ``is_up`` is set."""

    def __init__(self, resolve):
        self.records, self.is_up, self._resolve = {}, threading.Event(), resolve
        self.is_up.set()

    def __call__(self, host, port, *arguments, **options):
        if host.endswith(".test"):
            assert self.is_up.wait(LIMIT * 3)
            if host not in self.records:
                raise socket.gaierror(socket.EAI_NONAME, "no such name")
            host, port = address(self.records[host])
        return self._resolve(host, port, *arguments, **options)


@pytest.fixture
def names(monkeypatch):
    """Only Python code sees these names. That suffices, since the servers announce their IP addresses."""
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
    with suppress(LockLost), lock:  # it is lost if the process changes to another cluster meanwhile
        return next(
            (each for each in cluster if send_command(each, "CLUSTER", "COUNTKEYSINSLOT", slot)), None
        )


@pytest.mark.slow
@pytest.mark.parametrize("seeds", ["locks.test", "gone.test,locks.test"])
@each_way
def test_locks_follow_a_seed_to_another_cluster(actors, seeds, names, two_clusters):
    """The old cluster runs on, and only one of its servers has closed its connections."""
    old, new = two_clusters
    names.records["locks.test"] = old[1]
    first, second = (actors.lock_on(f"cluster://{seeds}", name) for name in ("b", "c"))
    assert [server_of(first, old), server_of(second, old)] == [old[0], old[1]]

    names.records["locks.test"] = new[1]
    raw(old[0], "CLIENT", "KILL", "TYPE", "normal")

    assert server_of(first, new) is new[0]
    eventually(lambda: server_of(second, new) is new[1])


@pytest.mark.slow
def test_known_servers_serve_until_a_slow_name_server_answers(engine_kind, names, two_clusters):
    old, new = two_clusters
    names.records["locks.test"] = old[1]
    lock = redbolt.Lock("cluster://locks.test", "b", engine=engine_kind)
    assert server_of(lock, old) is old[0]

    names.is_up.clear()
    names.records["locks.test"] = new[1]
    raw(old[0], "CLIENT", "KILL", "TYPE", "normal")
    assert InBackground(lambda: server_of(lock, old)).result() is old[0]

    names.is_up.set()
    shard = cluster_of(lock.nodes[0]).shard_of(key_slot(b"b"))
    eventually(lambda: shard.address == address(new[0]))
    eventually(lambda: server_of(lock, new) is new[0])


@pytest.mark.slow
def test_a_name_that_leads_to_a_primary_which_is_cut_off(engine_kind, names):
    """That server still lists itself as the primary, so the others have to be asked."""
    with LocalCluster(config=("--enable-debug-command", "yes")) as cluster:
        primary, heir = cluster[0], cluster[3]
        names.records["locks.test"] = primary
        lock = redbolt.Lock("cluster://locks.test", "b", engine=engine_kind)
        assert server_of(lock, [primary]) is primary

        send_command(primary, "DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)  # all packets
        eventually(lambda: cluster_info(primary)["cluster_state"] == "fail", LIMIT)
        send_command(heir, "CLUSTER", "FAILOVER", "TAKEOVER")

        assert lock.acquire(blocking_timeout=LIMIT)
        assert raw(heir, "EXISTS", "b")
        lock.release()
        redbolt.close()


@pytest.mark.slow
def test_a_lease_is_renewed_on_the_heir_of_a_primary_that_is_cut_off(engine_kind):
    with LocalCluster(config=("--enable-debug-command", "yes")) as cluster:
        primary, heir = cluster[0], cluster[3]
        with redbolt.Lock(cluster.url, "b", 15, renew=True, engine=engine_kind) as lock:
            eventually(lambda: raw(heir, "KEYS", "b"), LIMIT)
            send_command(primary, "DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)  # all packets
            eventually(lambda: cluster_info(primary)["cluster_state"] == "fail", LIMIT)
            send_command(heir, "CLUSTER", "FAILOVER", "TAKEOVER")
            eventually(lambda: first_primary(cluster[1]) == heir.port, LIMIT)

            renewed = lock.lease.renewal.renewed
            eventually(lambda: lock.lease.renewal.renewed > renewed, LIMIT)
        redbolt.close()
