"""The rules hold while a cluster changes. A change takes time, so all types go through it side by side."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import cycle, islice, product

import pytest
from redis.crc import key_slot
from redis.exceptions import BusyLoadingError, ResponseError

import redbolt
from redbolt._local.clients import send_command
from redbolt._local.cluster import cluster_info
from redbolt.local import LocalCluster
from tests.conformance import test_conformance as rules
from tests.conformance.lock_types import TYPES
from tests.conformance.scene import Scene
from tests.conformance.servers import REDIS, RedisServers
from tests.support.clients import eventually, raw

pytestmark = pytest.mark.slow
LIMIT = 30
MIGRATING = threading.Lock()  # a search of one server after the other would miss a key that moves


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
        rows = [row for node in cluster for row in send_command(node, "CLUSTER", "SLOTS")]
        ports = {int(row[2][1]) for row in rows if row[0] <= slot <= row[1]}
        return next((node for node in cluster if ports == {node.port}), None)

    return eventually(agreed, LIMIT)


def move(cluster, slot, source, target):
    """As ``redis-cli --cluster reshard`` does it, a few keys at a time, so that those of a lock are apart."""
    cluster.begin_move(slot, source, target)
    while keys := send_command(source, "CLUSTER", "GETKEYSINSLOT", slot, 5):
        with MIGRATING:
            send_command(source, "MIGRATE", target.host, target.port, "", 0, 5000, "KEYS", *keys)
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
    send_command(replica, "CLUSTER", "FAILOVER")
    eventually(lambda: follows(primary, replica), LIMIT)


def removal(cluster, slot):
    """A new primary gets the slot, returns it and is removed. It is borrowed from the replicas."""
    heir = owner(cluster, slot)
    node = replica_of(cluster, heir)
    others = [other for other in cluster if other is not node]

    def remove_and_add():
        for other in others:
            send_command(other, "CLUSTER", "FORGET", cluster.id_of(node))
        send_command(node, "CLUSTER", "RESET", "HARD")
        for other in others:
            bus = send_command(other, "CONFIG GET", "cluster-port")["cluster-port"]
            send_command(node, "CLUSTER", "MEET", other.host, other.port, bus)
        name = cluster.id_of(node)
        eventually(
            lambda: all(name in str(send_command(other, "CLUSTER", "NODES")) for other in others), LIMIT
        )
        eventually(lambda: cluster_info(node)["cluster_state"] == "ok", LIMIT)

    remove_and_add()
    move(cluster, slot, heir, node)
    move(cluster, slot, owner(cluster, slot), heir)
    assert owner(cluster, slot) is heir
    remove_and_add()
    send_command(node, "CLUSTER", "REPLICATE", cluster.id_of(heir))


class MovingKeys(RedisServers):
    """The keys whose names contain ``mark``, on whichever server has them at the moment."""

    mark = None

    def _keys(self):
        keys = set()
        with MIGRATING:
            for store in self._stores:
                with suppress(BusyLoadingError):  # a new replica
                    keys.update(store.keys(f"*{self.mark}*"))
        return keys

    def _send(self, *command):
        """``ASKING`` comes last, since a key that has not moved yet is missing on the new server."""

        def served():
            with MIGRATING:
                for first, store in product(("PING", "ASKING"), self._stores):
                    with suppress(ResponseError, BusyLoadingError):
                        steps = store.pipeline(transaction=False).execute_command(first)
                        return steps.execute_command(*command).execute()
            return None

        return eventually(served, LIMIT)[1]

    def permanent_keys(self):
        """A permit that is released while its keys are apart stays listed as ended until the next acquire."""
        found = [key for key in self._keys() if self._send("PTTL", key) == -1]
        return [key for key in found if not key.endswith(b":timeout") or self._send("ZCOUNT", key, 1, "+inf")]

    def snapshot(self):
        return [{key: value for key in self._keys() if (value := self._send("DUMP", key))}]

    def restore(self, snapshot):
        self.erase()
        for key, value in snapshot[0].items():
            self._send("RESTORE", key, 30_000, value)

    def erase(self):
        for key in self._keys():
            self._send("DEL", key)


def keep_rules(scene, first, is_over):
    """Check the rules in turn, each at least once. Scenes begin with different ones, as a change is short."""
    checks = [
        rules.test_holders_exclude_one_another,
        rules.test_a_block_begins_held_and_leaves_the_lock_free,
        rules.test_keys_expire_except_for_the_documented_ones,
    ]
    if scene.type.leased:
        checks.append(rules.test_a_loss_is_reported_and_the_next_holder_keeps_the_lock)
    if scene.type.holders != 1:
        checks.append(rules.test_a_block_ends_its_own_lease)
    for done, check in enumerate(islice(cycle(checks), first, None), 1):
        check(scene)
        if done >= len(checks) and is_over.is_set():
            return


@pytest.mark.parametrize("change", [reshard, failover, removal])
def test_the_rules_hold_while_a_cluster_changes(engine_kind, change, cluster, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    # An attempt that times out on a busy machine may leave its key, since a moving slot refuses the undo.
    monkeypatch.setattr("redbolt._profile.options._DEFAULT_NODE_TIMEOUT", 10.0)
    turns = ("threads", "tasks") if engine_kind == "native" else ("tasks", "threads")
    is_over = threading.Event()
    with ExitStack() as stack:
        scenes = []
        for lock_type, callers in zip(TYPES, cycle(turns)):
            if lock_type.needs in REDIS and lock_type.name != "compat":  # which is redis-py's in a cluster
                keys = stack.enter_context(closing(MovingKeys(cluster, [cluster.url])))
                scenes.append(stack.enter_context(closing(Scene(lock_type, keys, REDIS, callers, "{shop}"))))
                keys.mark = scenes[-1].name
        pool = stack.enter_context(ThreadPoolExecutor(len(scenes)))
        stack.callback(is_over.set)
        runs = [pool.submit(keep_rules, scene, first, is_over) for first, scene in enumerate(scenes)]
        change(cluster, key_slot(b"shop"))
        is_over.set()
        errors = []
        for scene, run in zip(scenes, runs, strict=True):
            if error := run.exception():
                error.add_note(scene.type.name)
                errors.append(error)
        if errors:
            raise ExceptionGroup("rules were broken", errors)


def move_away(cluster, slot):
    source = owner(cluster, slot)
    move(cluster, slot, source, next(node for node in primaries(cluster) if node is not source))


@pytest.mark.gate
def test_an_unconfirmed_release_reaches_the_new_primary(engine_kind, cluster):
    slot = key_slot(b"order")
    lock = redbolt.Lock(cluster.url, "order", 600, engine=engine_kind, confirm_release=False, node_timeout=10)
    assert not lock.locked()  # so that the acquire is not redirected
    with lock:
        move_away(cluster, slot)
        assert raw(owner(cluster, slot), "EXISTS", "order")
    eventually(lambda: not raw(owner(cluster, slot), "EXISTS", "order"))
