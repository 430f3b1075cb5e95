"""The rules hold while a cluster's topology changes. A change is slow, so all types run concurrently."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import cycle, islice, product

import pytest
from redis.crc import key_slot
from redis.exceptions import BusyLoadingError, ResponseError

import redbolt
from redbolt._tools.local.clients import send_command
from redbolt._tools.local.cluster import cluster_info
from redbolt.local import LocalCluster
from tests.support.clients import eventually, raw
from tests.system.conformance import test_conformance as rules
from tests.system.conformance.lock_types import TYPES
from tests.system.conformance.scenario import Scenario
from tests.system.conformance.servers import REDIS, RedisServers

pytestmark = pytest.mark.slow
TIMEOUT = 30
MIGRATION_LOCK = threading.Lock()  # blocks migration during a search of all servers, which could miss a key


@pytest.fixture(scope="module")
def cluster():
    config = ("--cluster-allow-replica-migration", "no")
    with LocalCluster(node_timeout=5, config=config) as local_cluster:
        yield local_cluster


def primaries(cluster):
    return [node for node in cluster if raw(node, "ROLE")[0] == b"master"]


def slot_owner(cluster, slot):
    """The primary of a slot, once all servers agree on it."""

    def agreed_owner():
        rows = [row for node in cluster for row in send_command(node, "CLUSTER", "SLOTS")]
        ports = {int(row[2][1]) for row in rows if row[0] <= slot <= row[1]}
        return next((node for node in cluster if ports == {node.port}), None)

    return eventually(agreed_owner, TIMEOUT)


def move_slot(cluster, slot, source, target):
    """Move a slot a few keys at a time, like ``redis-cli --cluster reshard``, so a lock's keys get split."""
    cluster.begin_move(slot, source, target)
    while keys := send_command(source, "CLUSTER", "GETKEYSINSLOT", slot, 5):
        with MIGRATION_LOCK:
            send_command(source, "MIGRATE", target.host, target.port, "", 0, 5000, "KEYS", *keys)
    cluster.end_move(slot, source, target)


def is_replica_of(replica, primary):
    return raw(replica, "ROLE")[2:4] == [primary.port, b"connected"]


def replica_of(cluster, primary):
    return eventually(lambda: next((node for node in cluster if is_replica_of(node, primary)), None), TIMEOUT)


def reshard(cluster, slot):
    source = slot_owner(cluster, slot)
    target = next(node for node in primaries(cluster) if node is not source)
    for _ in range(2):
        move_slot(cluster, slot, source, target)
        source, target = slot_owner(cluster, slot), source


def failover(cluster, slot):
    primary = slot_owner(cluster, slot)
    replica = replica_of(cluster, primary)
    send_command(replica, "CLUSTER", "FAILOVER")
    eventually(lambda: is_replica_of(primary, replica), TIMEOUT)


def removal(cluster, slot):
    """Turn a replica into a new primary, move the slot to it and back, then remove that primary."""
    original_owner = slot_owner(cluster, slot)
    node = replica_of(cluster, original_owner)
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
            lambda: all(name in str(send_command(other, "CLUSTER", "NODES")) for other in others), TIMEOUT
        )
        eventually(lambda: cluster_info(node)["cluster_state"] == "ok", TIMEOUT)

    remove_and_add()
    move_slot(cluster, slot, original_owner, node)
    move_slot(cluster, slot, slot_owner(cluster, slot), original_owner)
    assert slot_owner(cluster, slot) is original_owner
    remove_and_add()
    send_command(node, "CLUSTER", "REPLICATE", cluster.id_of(original_owner))


class MovingKeys(RedisServers):
    """The keys whose names contain ``name_filter``, on whichever server has them at the moment."""

    name_filter = None

    def _keys(self):
        keys = set()
        with MIGRATION_LOCK:
            for store in self._stores:
                with suppress(BusyLoadingError):  # a new replica may still be loading
                    keys.update(store.keys(f"*{self.name_filter}*"))
        return keys

    def _send(self, *command):
        """Send a command to whichever server has its key. ``ASKING`` is tried last, because the importing
        server would report an unmigrated key as missing.
        """

        def try_each_server():
            with MIGRATION_LOCK:
                for first, store in product(("PING", "ASKING"), self._stores):
                    with suppress(ResponseError, BusyLoadingError):
                        steps = store.pipeline(transaction=False).execute_command(first)
                        return steps.execute_command(*command).execute()
            return None

        return eventually(try_each_server, TIMEOUT)[1]

    def permanent_keys(self):
        """Return the keys without a TTL, except permit sets that hold only expired permits. A permit released
        during a migration stays in its set until the next acquire.
        """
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


def check_rules(scenario, first, is_over):
    """Cycle through the rules, each at least once. A change is short, so each scenario starts with a
    different rule.
    """
    checks = [
        rules.test_holders_exclude_one_another,
        rules.test_lock_is_held_inside_a_block_and_free_afterwards,
        rules.test_keys_expire_except_for_the_documented_ones,
    ]
    if scenario.type.leased:
        checks.append(rules.test_a_loss_is_reported_and_the_next_holder_keeps_the_lock)
    if scenario.type.holders != 1:
        checks.append(rules.test_each_block_of_a_shared_lock_releases_its_own_lease)
    for done, check in enumerate(islice(cycle(checks), first, None), 1):
        check(scenario)
        if done >= len(checks) and is_over.is_set():
            return


@pytest.mark.parametrize("change", [reshard, failover, removal])
def test_conformance_rules_hold_during_cluster_topology_changes(engine_kind, change, cluster, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    # Use a long node timeout: a timed-out attempt may leave its key behind, since a migrating slot refuses
    # the undo.
    monkeypatch.setattr("redbolt._locks.redis.profile.options._DEFAULT_NODE_TIMEOUT", 10.0)
    caller_kinds = ("threads", "tasks") if engine_kind == "native" else ("tasks", "threads")
    is_over = threading.Event()
    with ExitStack() as stack:
        scenarios = []
        for lock_type, callers in zip(TYPES, cycle(caller_kinds)):
            # Skip the compat lock, which delegates to redis-py's own lock in a cluster.
            if lock_type.needs in REDIS and lock_type.name != "compat":
                keys = stack.enter_context(closing(MovingKeys(cluster, [cluster.url])))
                scenarios.append(
                    stack.enter_context(closing(Scenario(lock_type, keys, REDIS, callers, "{shop}")))
                )
                keys.name_filter = scenarios[-1].name
        pool = stack.enter_context(ThreadPoolExecutor(len(scenarios)))
        stack.callback(is_over.set)
        runs = [
            pool.submit(check_rules, scenario, first, is_over) for first, scenario in enumerate(scenarios)
        ]
        change(cluster, key_slot(b"shop"))
        is_over.set()
        errors = []
        for scenario, run in zip(scenarios, runs, strict=True):
            if error := run.exception():
                error.add_note(scenario.type.name)
                errors.append(error)
        if errors:
            raise ExceptionGroup("rules were broken", errors)


def move_away(cluster, slot):
    source = slot_owner(cluster, slot)
    move_slot(cluster, slot, source, next(node for node in primaries(cluster) if node is not source))


@pytest.mark.gate
def test_an_unconfirmed_release_reaches_the_new_primary(engine_kind, cluster):
    slot = key_slot(b"order")
    lock = redbolt.Lock(cluster.url, "order", 600, engine=engine_kind, confirm_release=False, node_timeout=10)
    assert not lock.locked()  # refresh the slot map, so that the acquire is not redirected
    with lock:
        move_away(cluster, slot)
        assert raw(slot_owner(cluster, slot), "EXISTS", "order")
    eventually(lambda: not raw(slot_owner(cluster, slot), "EXISTS", "order"))
