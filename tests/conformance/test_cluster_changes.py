"""The rules hold while a cluster changes. A change takes time, so all types go through it side by side."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import cycle

import pytest
from redis.crc import key_slot

from redbolt import NodesUnavailable
from redbolt._local.clients import ask
from redbolt._local.cluster import info
from redbolt.local import LocalCluster
from tests.conformance import test_conformance as rules
from tests.conformance.lock_types import TYPES
from tests.conformance.scene import Scene
from tests.conformance.servers import REDIS, RedisServers
from tests.support.clients import eventually, raw

pytestmark = pytest.mark.slow
LIMIT = 30


@pytest.fixture(scope="module")
def cluster():
    config = ("--cluster-allow-replica-migration", "no")
    with LocalCluster(node_timeout=5, config=config) as made:
        yield made


def primaries(cluster):
    return [node for node in cluster if raw(node, "ROLE")[0] == b"master"]


def owner(cluster, slot):
    """The primary of a slot, once all servers agree on it."""

    def agreed():
        rows = [row for node in cluster for row in ask(node, "CLUSTER", "SLOTS")]
        ports = {int(row[2][1]) for row in rows if row[0] <= slot <= row[1]}
        return next((node for node in cluster if ports == {node.port}), None)

    return eventually(agreed, LIMIT)


def move(cluster, slot, source, target):
    """As ``redis-cli --cluster reshard`` does it, a few keys at a time, so that those of a lock are apart."""
    cluster.begin_move(slot, source, target)
    while keys := ask(source, "CLUSTER", "GETKEYSINSLOT", slot, 5):
        ask(source, "MIGRATE", target.host, target.port, "", 0, 5000, "KEYS", *keys)
    cluster.end_move(slot, source, target)


def follows(replica, primary):
    return raw(replica, "ROLE")[2:4] == [primary.port, b"connected"]


def replica_of(cluster, primary):
    return eventually(lambda: next((node for node in cluster if follows(node, primary)), None), LIMIT)


def reshard(cluster, slot):
    source = owner(cluster, slot)
    target = next(node for node in primaries(cluster) if node is not source)
    for _ in range(2):
        move(cluster, slot, source, target)
        source, target = owner(cluster, slot), source


def failover(cluster, slot):
    primary = owner(cluster, slot)
    replica = replica_of(cluster, primary)
    ask(replica, "CLUSTER", "FAILOVER")
    eventually(lambda: follows(primary, replica), LIMIT)


def removal(cluster, slot):
    """A new primary gets the slot, returns it and is removed. It is borrowed from the replicas."""
    heir = owner(cluster, slot)
    node = replica_of(cluster, heir)
    others = [other for other in cluster if other is not node]

    def remove_and_add():
        for other in others:
            ask(other, "CLUSTER", "FORGET", cluster.id_of(node))
        ask(node, "CLUSTER", "RESET", "HARD")
        for other in others:
            bus = ask(other, "CONFIG GET", "cluster-port")["cluster-port"]
            ask(node, "CLUSTER", "MEET", other.host, other.port, bus)
        name = cluster.id_of(node)
        eventually(lambda: all(name in str(ask(other, "CLUSTER", "NODES")) for other in others), LIMIT)
        eventually(lambda: info(node)["cluster_state"] == "ok", LIMIT)

    remove_and_add()
    move(cluster, slot, heir, node)
    move(cluster, slot, owner(cluster, slot), heir)
    assert owner(cluster, slot) is heir
    remove_and_add()
    ask(node, "CLUSTER", "REPLICATE", cluster.id_of(heir))


class ChangingScene(Scene):
    def try_to_take(self, lock):
        """An acquire that does not wait gives up if the change takes longer than the node timeout."""
        for _ in range(10):
            with suppress(NodesUnavailable):
                return super().try_to_take(lock)
        return super().try_to_take(lock)


def keep_rules(scene, is_over):
    while True:
        rules.test_holders_exclude_one_another(scene)
        rules.test_a_block_begins_held_and_leaves_the_lock_free(scene)
        if scene.type.holders != 1:
            rules.test_a_block_ends_its_own_lease(scene)
        if is_over.is_set():
            return


@pytest.mark.parametrize("change", [reshard, failover, removal])
def test_the_rules_hold_while_a_cluster_changes(kind, change, cluster, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", kind)
    turns = ("threads", "tasks") if kind == "native" else ("tasks", "threads")
    is_over = threading.Event()
    with ExitStack() as stack:
        servers = stack.enter_context(closing(RedisServers(cluster, [cluster.url])))
        scenes = [
            stack.enter_context(closing(ChangingScene(lock_type, servers, REDIS, callers, "{shop}")))
            for lock_type, callers in zip(TYPES, cycle(turns))
            if lock_type.needs in REDIS and lock_type.name != "compat"  # which is redis-py's in a cluster
        ]
        pool = stack.enter_context(ThreadPoolExecutor(len(scenes)))
        stack.callback(is_over.set)
        runs = [pool.submit(keep_rules, scene, is_over) for scene in scenes]
        change(cluster, key_slot(b"shop"))
        is_over.set()
        errors = []
        for scene, run in zip(scenes, runs, strict=True):
            if error := run.exception():
                error.add_note(scene.type.name)
                errors.append(error)
        if errors:
            raise ExceptionGroup("rules were broken", errors)
