"""Locks on a cluster, while its slots move and its primaries change."""

from __future__ import annotations

import asyncio
import pickle
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import redis
import valkey
from redis.crc import key_slot

import redbolt
import redbolt.asyncio
from redbolt import Lock, Node, NodesUnavailable, SetupError
from redbolt._base import events
from redbolt._base.clock import sleep_until
from redbolt._redis.engine.cluster import Cluster
from redbolt._redis.engine.drivers import Sleep
from redbolt._redis.engine.slot_engine import SlotEngine
from redbolt._redis.pure.node_state import NodeState
from redbolt._tools.local.clients import send_command
from redbolt._tools.local.cluster import cluster_info
from redbolt.local import LocalCluster, LocalNode
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.event_loops import eventually_async, on_loop
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        yield cluster
        redbolt.close()


class SlotMove:
    """The slot of a key, and the primaries between which a test moves it."""

    def __init__(self, cluster: LocalCluster, name: str) -> None:
        self.cluster, self.slot = cluster, key_slot(name.encode())
        self.source = self.current_owner()
        others = self.primaries()
        self.target = others[(others.index(self.source) + 1) % len(others)]

    def primaries(self) -> list[LocalNode]:
        return [node for node in self.cluster if raw(node, "ROLE")[0] == b"master"]

    def current_owner(self) -> LocalNode:
        """The primary that has the slot."""
        for first, last, (_, port, *_), *_ in send_command(self.cluster[0], "CLUSTER", "SLOTS"):
            if first <= self.slot <= last:
                return next(node for node in self.cluster if node.port == int(port))
        raise AssertionError("no primary owns the slot")

    def begin(self) -> None:
        self.cluster.begin_move(self.slot, self.source, self.target)

    def keys(self) -> None:
        self.cluster.move_keys(self.slot, self.source, self.target)

    def end(self) -> None:
        self.cluster.end_move(self.slot, self.source, self.target)


LOCK_FACTORIES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda r: r.lock("a", 10),
    "lock with a fence": lambda r: r.lock("b", 10, fence=True),
    "reentrant lock": lambda r: r.reentrant_lock("c", 10),
    "fair lock": lambda r: r.fair_lock("d", 10),
    "fenced lock": lambda r: r.fenced_lock("e", 10),
    "write lock": lambda r: r.read_write_lock("f", 10).write,
    "semaphore": lambda r: r.semaphore("g", 1, 10),
    "several locks": lambda r: r.multi_lock("h", "i", "{h}j", timeout=10),
}


LOCKER_KEYS = [*"abcdef", "task:{}"]  # the slots of these keys cover all primaries


@pytest.mark.heavy
def test_a_locker_follows_each_key_to_its_slot(engine_kind: str, cluster: LocalCluster) -> None:
    locker = redbolt.Locker(cluster.url, prefix="by key:", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
    for key in LOCKER_KEYS:
        token = locker.acquire(key)
        assert token is not None
        assert locker.acquire(key, retry_times=2, retry_delay=0.001) is None

        move = SlotMove(cluster, f"by key:{key}")
        move.begin()
        move.keys()
        assert locker.extend(key, token, 600)
        move.end()
        assert raw(move.target, "TTL", f"by key:{key}") > 500
        assert not locker.release(key, "another token")
        assert locker.release(key, token)


@on_loop
@pytest.mark.heavy
async def test_locker_token_can_be_resumed_by_a_lock_in_tasks(
    engine_kind: str, cluster: LocalCluster
) -> None:
    options: dict[str, Any] = {"prefix": "by task:", "engine": engine_kind, "node_timeout": LONG_NODE_TIMEOUT}
    locker = redbolt.asyncio.Locker(cluster.url, **options)
    for key in LOCKER_KEYS:
        first = await locker.acquire(key)
        assert first is not None
        waiter = asyncio.ensure_future(locker.acquire(key, retry_delay=0.001, blocking_timeout=60))
        assert await locker.extend(key, first, 600)
        assert await locker.release(key, first)
        token = await waiter
        assert token is not None

        async with redbolt.asyncio.Lock(cluster.url, key, **options).resume(token):
            assert not await locker.release(key, token)
            assert await locker.acquire(key, retry_times=1) is None
    await redbolt.asyncio.close()


def test_lock_resumes_a_lockers_token_on_a_cluster_client(engine_kind: str, cluster: LocalCluster) -> None:
    with redis.RedisCluster(cluster[0].host, cluster[0].port) as client:
        locker = pickle.loads(
            pickle.dumps(redbolt.Locker(client, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT))
        )
        token = locker.acquire("export:17")
        assert client.get("export:17") == token.encode()
        with Lock(client, "export:17", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT).resume(token):
            assert client.get("export:17") not in (None, token.encode())
        assert not client.exists("export:17")


@pytest.mark.parametrize("lock_type", LOCK_FACTORIES)
def test_each_lock_type_is_exclusive_on_a_cluster(
    engine_kind: str, lock_type: str, cluster: LocalCluster
) -> None:
    """The lock has one holder at a time, and a waiter acquires it after the release."""
    r, make = redbolt.connect(cluster.url, engine=engine_kind), LOCK_FACTORIES[lock_type]

    def use() -> bool:
        with make(r) as lock:
            return bool(lock.held)

    with make(r) as lock:
        assert not InBackground(lambda: make(r).acquire(blocking=False)).result()
        waiting = InBackground(use)
        if lock_type not in ("several locks", "fair lock"):
            eventually(lambda: lock._wait_queue.waiters)
    assert waiting.result()


def test_user_without_permission_for_cluster_slots_gets_setup_error(
    engine_kind: str, cluster: LocalCluster
) -> None:
    """Waiting would not help, so even a blocking acquire fails immediately."""
    for node in cluster:
        send_command(node, "ACL", "SETUSER", "ann", "on", ">secret", "~*", "+@all", "-cluster|slots")
    lock = Lock(cluster.url.replace("://", "://ann:secret@"), "name", engine=engine_kind)
    with pytest.raises(SetupError, match=r"NOPERM User ann .*'cluster\|slots' command"):
        lock.acquire(blocking_timeout=5)


def test_cluster_clients_and_cluster_url_refer_to_the_same_lock(
    engine_kind: str, cluster: LocalCluster
) -> None:
    first = cluster[0]
    for client in (
        redis.RedisCluster(first.host, first.port),
        valkey.ValkeyCluster(first.host, first.port),
    ):
        with Lock(client, "name", engine=engine_kind) as lock:
            assert lock.owned()
            assert not Lock(cluster.url, "name", engine=engine_kind).acquire(blocking=False)
        client.close()


def test_subclass_of_valkey_cluster_gets_valkey_errors(engine_kind, cluster):
    class TracedCluster(valkey.ValkeyCluster):
        pass

    with TracedCluster(cluster[0].host, cluster[0].port) as client:
        with pytest.raises(valkey.exceptions.LockError):
            Lock(client, "name", engine=engine_kind).release()


def test_class_name_does_not_decide_a_cluster_clients_library(engine_kind, cluster):
    class ValkeyTracing:
        pass

    class TracedCluster(ValkeyTracing, redis.RedisCluster):
        pass

    with TracedCluster(cluster[0].host, cluster[0].port) as client:
        with pytest.raises(redis.exceptions.LockError) as caught:
            Lock(client, "name", engine=engine_kind).release()
    assert not isinstance(caught.value, valkey.exceptions.LockError)


def test_multi_lock_runs_one_script_per_slot(engine_kind: str, cluster: LocalCluster) -> None:
    r = redbolt.connect(cluster.url, engine=engine_kind)
    names = ("{one}a", "{two}a", "{one}b", "{two}b", "{one}c")

    def script_calls() -> int:
        found = [raw(node, "INFO", "commandstats") for node in cluster]
        return sum(
            one.get(f"cmdstat_{name}", {}).get("calls", 0) for one in found for name in ("eval", "evalsha")
        )

    with r.multi_lock(*names, timeout=10):  # loads the scripts into the servers' caches
        pass
    before = script_calls()
    with r.multi_lock(*names, timeout=10):
        assert script_calls() == before + 2
        assert r.lock("{two}b").locked()


def test_transaction_keys_must_be_in_the_slot_of_their_lock(engine_kind: str, cluster: LocalCluster) -> None:
    lock = Lock(cluster.url, "{42}:lock", 10, engine=engine_kind)
    with lock.transaction("{42}:stock") as tx:
        tx["{42}:stock"] = int(tx["{42}:stock"] or 0) + 1
        with pytest.raises(ValueError, match="'43:stock' is in another slot of the cluster than the lock"):
            tx["43:stock"] = 1
    with pytest.raises(ValueError, match=r"as in \{42\}:lock and \{42\}:stock"):
        lock.transaction("stock")


# ---- slot migration ----


def test_new_lock_in_a_migrating_slot_is_placed_on_the_target(
    engine_kind: str, cluster: LocalCluster
) -> None:
    """Locks are acquired, extended and released on the server that imports the slot."""
    move = SlotMove(cluster, f"way {engine_kind}")
    with Lock(cluster.url, f"way {engine_kind}", 10, engine=engine_kind):
        pass
    move.begin()
    try:
        for _ in range(3):
            with Lock(cluster.url, f"way {engine_kind}", 10, engine=engine_kind) as lock:
                assert lock.owned()
                assert lock.extend(10)
                assert send_command(move.target, "CLUSTER", "COUNTKEYSINSLOT", move.slot) == 1
        assert send_command(move.target, "CLUSTER", "COUNTKEYSINSLOT", move.slot) == 0
    finally:
        move.end()
    with Lock(cluster.url, f"way {engine_kind}", 10, engine=engine_kind) as lock:
        assert lock.owned()


@pytest.mark.slow
def test_connections_are_reused_while_a_slot_migrates(engine_kind: str, cluster: LocalCluster) -> None:
    """A redirection must not cause a reconnect, which would reach the same server and is costly with TLS."""
    name = f"connections {engine_kind}"
    lock, move = Lock(cluster.url, name, 10, engine=engine_kind), SlotMove(cluster, name)

    def received() -> int:
        return int(raw(move.source, "INFO", "stats")["total_connections_received"])

    move.begin()
    try:
        with lock:
            pass
        before, until = received(), time.monotonic() + 1
        while time.monotonic() < until:
            with lock:
                pass
        assert received() - before < 4
    finally:
        move.end()


@pytest.mark.parametrize("tasks", [False, True], ids=["threads", "tasks"])
def test_interrupted_acquire_in_a_migrating_slot_is_undone_on_the_target(
    engine_kind: str, tasks: bool, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No key remains on the server that imports the slot."""
    name = f"undone {engine_kind} {tasks}"
    move, granted = SlotMove(cluster, name), []

    def interrupt(*args: Any) -> None:
        granted.append(send_command(move.target, "CLUSTER", "COUNTKEYSINSLOT", move.slot))
        raise KeyboardInterrupt

    async def acquire() -> None:
        try:
            await redbolt.asyncio.Lock(cluster.url, name, 30, engine=engine_kind).acquire()
        finally:
            await redbolt.asyncio.close()

    move.begin()
    try:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(events, "observers", (interrupt,))
            if tasks:
                asyncio.run(acquire())
            else:
                Lock(cluster.url, name, 30, engine=engine_kind).acquire()
        assert granted[0] == 1
        eventually(lambda: send_command(move.target, "CLUSTER", "COUNTKEYSINSLOT", move.slot) == 0)
    finally:
        move.end()


def test_moved_reply_with_no_time_left_fails_only_the_current_attempt(
    engine_kind: str, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The attempt raises NodesUnavailable, not SetupError, and the next one goes to the new server."""
    name = f"late {engine_kind}"
    lock, move = Lock(cluster.url, name, engine=engine_kind), SlotMove(cluster, name)
    with lock:
        pass
    move.begin()
    move.end()
    next_retry = SlotEngine.next_retry
    with monkeypatch.context() as patch:
        patch.setattr(
            SlotEngine, "next_retry", lambda engine, votes, *limits: next_retry(engine, votes, 0, 0)
        )
        with pytest.raises(NodesUnavailable, match="MOVED"):
            lock.acquire(blocking=False)
        assert lock.acquire(blocking=False)
    lock.release()


def test_redirection_without_a_host_name_is_followed(engine_kind: str, cluster: LocalCluster) -> None:
    """A MOVED reply with "?" as its host means the given port on the same host."""
    name = f"no host {engine_kind}"
    lock, move = Lock(cluster.url, name, engine=engine_kind), SlotMove(cluster, name)
    with lock:
        pass
    for node in cluster:
        send_command(node, "CONFIG", "SET", "cluster-preferred-endpoint-type", "hostname")
    try:
        move.begin()
        move.end()
        with pytest.raises(redis.exceptions.MovedError, match=r"\?:"):
            raw(move.source, "GET", name)
        assert lock.acquire(blocking=False)
        lock.release()
    finally:
        for node in cluster:
            send_command(node, "CONFIG", "SET", "cluster-preferred-endpoint-type", "ip")


def test_redirection_is_recorded_while_a_slot_refresh_is_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that does not answer CLUSTER SLOTS blocks no other thread."""
    topology, asked, answer = Cluster(Node.from_url("cluster://a")), threading.Event(), threading.Event()

    def fetch_slot_map(*args: Any) -> list[Any]:
        asked.set()
        assert answer.wait(10)
        return []

    monkeypatch.setattr("redbolt._redis.engine.cluster.fetch_slot_map", fetch_slot_map)
    refreshing = InBackground(topology.refresh)
    try:
        assert asked.wait(10)
        InBackground(lambda: topology.assign_slot(7, ("b", 1))).result()
        assert topology.shard_of(7).address == ("b", 1)
    finally:
        answer.set()
    refreshing.result()


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["cluster", "clusters"])
def test_slot_refresh_gives_up_quickly_on_a_silent_server(scheme: str) -> None:
    """The timeout is short, also with TLS, so that another server can be tried."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node = Node.from_url(f"{scheme}://127.0.0.1:{silent.getsockname()[1]}")
        begun = time.monotonic()
        with pytest.raises(LookupError, match="no server of the cluster reports its slots"):
            Cluster(node).refresh()
        assert time.monotonic() - begun < 3 * SLACK


def test_undo_on_a_server_that_lost_the_slot_reconnects_only_once() -> None:
    """The undo is retried once, on the next connection, which may open late or slowly. Otherwise connections
    would be replaced repeatedly until the lease ends.
    """
    node, second = NodeState(0, Node("127.0.0.1"), lambda: None, lambda _: None, {}), 1_000_000_000
    begun = 1000 * second
    assert node.may_have_moved(begun, begun + second, begun + second)
    opened = begun + 3 * second
    assert not node.may_have_moved(opened, opened + 1, opened + second // 20)
    assert node.may_have_moved(opened, opened + second, opened + second)
    later = begun + 100 * second
    assert node.may_have_moved(later, later + 1, later + second // 20)


@pytest.mark.slow
def test_lease_is_renewed_throughout_a_slot_migration(engine_kind: str, cluster: LocalCluster) -> None:
    """Renewals succeed before, during and after the key's move. A waiter then acquires on the new server."""
    name = f"held {engine_kind}"
    move, lock = SlotMove(cluster, name), Lock(cluster.url, name, 1.5, renew=True, engine=engine_kind)

    def wait_for_renewal() -> None:
        until_ns = lock.lease._expiry_ns
        eventually(lambda: lock.lease._expiry_ns > until_ns + 500_000_000)
        assert lock.owned()

    def use() -> bool:
        with Lock(cluster.url, name, 10, engine=engine_kind) as other:
            return other.owned()

    with lock:
        waiting = InBackground(use)
        eventually(lambda: lock._wait_queue.waiters)
        wait_for_renewal()
        move.begin()
        wait_for_renewal()
        move.keys()
        wait_for_renewal()
        move.end()
        wait_for_renewal()
    assert waiting.result()
    assert move.current_owner() is move.target


@pytest.mark.slow
def test_close_stops_the_clusters_renewal_thread(engine_kind: str, cluster: LocalCluster) -> None:
    lock = Lock(cluster.url, f"closed {engine_kind}", 600, renew=True, engine=engine_kind)
    assert lock.acquire()
    topology = lock._lock_engine._cluster
    topology.refresh()
    thread = topology._renewal_thread.thread
    redbolt.close()
    eventually(lambda: not thread.is_alive())
    topology.refresh()  # simulates a lookup that was still running
    assert topology._renewal_thread is None


@pytest.mark.slow
def test_lease_is_renewed_on_the_new_primary_after_a_manual_failover(
    engine_kind: str, cluster: LocalCluster
) -> None:
    """CLUSTER FAILOVER promotes a replica. Held leases and new locks use the new primary."""
    name = f"primary {engine_kind}"
    move = SlotMove(cluster, name)
    replicas = [node for node in cluster if raw(node, "ROLE")[0] == b"slave"]
    [replica] = [node for node in replicas if int(raw(node, "ROLE")[2]) == move.source.port]
    with Lock(cluster.url, name, 1, renew=True, engine=engine_kind) as lock:
        eventually(lambda: raw(replica, "INFO", "replication")["master_link_status"] == "up", 10)
        raw(replica, "CLUSTER", "FAILOVER")
        eventually(lambda: raw(replica, "ROLE")[0] == b"master", 10)
        renewed = lock.lease.renewal.renewed
        eventually(lambda: lock.lease.renewal.renewed > renewed + 1)
        assert lock.owned()
    with Lock(cluster.url, name, 1, engine=engine_kind) as lock:
        assert raw(replica, "EXISTS", name) == 1


@pytest.mark.timing
@pytest.mark.slow
@on_loop
async def test_tasks_keep_mutual_exclusion_and_renew_while_a_slot_migrates(
    engine_kind: str, loop_kind: str, cluster: LocalCluster
) -> None:
    name = f"tasks {engine_kind} {loop_kind}"
    move, inside = SlotMove(cluster, name), 0

    async def use() -> None:
        nonlocal inside
        for _ in range(10):
            async with redbolt.asyncio.Lock(cluster.url, name, 10, engine=engine_kind) as lock:
                inside += 1
                assert inside == 1
                assert await lock.owned()
                inside -= 1

    users = asyncio.gather(*[use() for _ in range(10)])
    for step in (move.begin, move.keys, move.end):
        await asyncio.to_thread(step)
    await users
    held = redbolt.asyncio.Lock(cluster.url, name, 0.6, renew=True, engine=engine_kind)
    with timing_check(redbolt.LockLost):
        async with held:
            back = SlotMove(cluster, name)
            for step in (back.begin, back.keys, back.end):
                await asyncio.to_thread(step)
            renewed = held.lease.renewal.renewed
            await eventually_async(lambda: held.lease.renewal.renewed > renewed + 1)
            assert await held.owned()
    await redbolt.asyncio.close()


# ---- keys of one lock on two servers ----


@pytest.fixture
def redirected(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """An event that is set when a caller starts to wait for a slot migration."""
    event = threading.Event()

    def record_backoff(original: Any, until_ns: int) -> Any:
        event.set()
        return original(until_ns)

    monkeypatch.setattr("redbolt._redis.engine.slot_engine.sleep_until", partial(record_backoff, sleep_until))
    monkeypatch.setattr("redbolt._redis.engine.redirected_commands.Sleep", partial(record_backoff, Sleep))
    return event


def sell(r: Any, name: str) -> int:
    with r.lock(name).transaction(f"{name}:sold") as tx:
        tx[f"{name}:sold"] = sold = int(tx[f"{name}:sold"] or 0) + 1
    return sold


def fence(r: Any, name: str) -> int:
    with r.lock(name, fence=True) as lock:
        return lock.fence


@pytest.mark.parametrize("use", [sell, fence])
def test_call_waits_for_the_migration_if_its_data_keys_have_not_moved(
    engine_kind, use, cluster, redirected
) -> None:
    r, name = redbolt.connect(cluster.url, engine=engine_kind), f"{{{use.__name__} {engine_kind}}}"
    before, move = use(r, name), SlotMove(cluster, name)
    move.begin()
    redirected.clear()
    caller = InBackground(lambda: use(r, name))
    assert redirected.wait(10)
    move.keys()
    move.end()
    assert caller.result() > before


def test_semaphore_waits_for_the_migration_if_its_keys_are_on_two_servers(
    engine_kind, cluster, redirected
) -> None:
    """Creating the semaphore's keys again on the target server would make the slot migration fail."""
    name = f"apart {engine_kind}"
    move, make = SlotMove(cluster, name), partial(redbolt.Semaphore, cluster.url, name, 5, engine=engine_kind)

    def use() -> int:
        with make():
            return make().available()

    with make():
        move.begin()
        send_command(move.source, "MIGRATE", move.target.host, move.target.port, name, 0, 5000)
        redirected.clear()
        caller = InBackground(use)
        assert redirected.wait(10)
        move.keys()
        move.end()
        assert caller.result() == 3
    assert make().available() == 5


# ---- names, credentials and removed servers ----


@pytest.mark.parametrize("name", ["task:{}", "a{b", "a}b", "{}{a}"])
def test_multi_key_locks_reject_names_with_empty_or_unpaired_braces(engine_kind, name, cluster) -> None:
    r = redbolt.connect(cluster.url, engine=engine_kind)
    for use in (
        r.reentrant_lock,
        r.fair_lock,
        r.read_write_lock,
        partial(r.semaphore, permits=2),
        partial(fence, r),
        lambda name: r.lock(name).transaction(),
    ):
        with pytest.raises(ValueError, match="braces are empty or unpaired"):
            use(name)
    with r.lock(name), r.reentrant_lock("{42}" + name):
        assert r.lock(name).locked()
    assert not r.lock(name).locked()


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
def test_lock_survives_a_removed_server_and_a_missing_password_raises_setup_error(
    engine_kind, is_stopped, clock
) -> None:
    """The process is idle while the server is removed, so it never gets a MOVED reply for the slot."""
    with LocalCluster(3, 0, node_timeout=10, config=("--cluster-allow-replica-migration", "no")) as small:
        removed, new_owner, other = small
        lock = Lock(small.url, "b", 60, engine=engine_kind)
        with lock:
            assert raw(removed, "EXISTS", "b")
        name = small.id_of(removed)
        for node in (new_owner, other):
            send_command(node, "CLUSTER", "FORGET", name)
        send_command(removed, "CLUSTER", "RESET")
        send_command(new_owner, "CLUSTER", "ADDSLOTSRANGE", 0, 5460)
        eventually(
            lambda: all(cluster_info(node)["cluster_state"] == "ok" for node in (new_owner, other)), 20
        )
        if is_stopped:
            removed.kill()
        clock(1)  # the slot map is refreshed at most every 0.1 s
        assert lock.acquire(blocking=False)
        assert raw(new_owner, "EXISTS", "b")
        lock.release()
        send_command(new_owner, "CONFIG", "SET", "requirepass", "example")
        with pytest.raises(SetupError):
            Lock(f"cluster://{new_owner.host}:{new_owner.port}", "b", engine=engine_kind).acquire(
                blocking_timeout=5
            )


@pytest.mark.parametrize("base", [redis.RedisCluster, valkey.ValkeyCluster, redis.asyncio.RedisCluster])
@pytest.mark.heavy
def test_prefixing_cluster_client_needs_its_prefix_for_locks_and_transactions(cluster, base):
    class Prefixing(base):
        tenant = "shop:"

        def execute_command(self, *arguments, **options):
            if arguments[0] == "SET":
                arguments = ("SET", self.tenant + arguments[1], *arguments[2:])
            return super().execute_command(*arguments, **options)

    client = Prefixing(cluster[0].host, cluster[0].port, encoding="latin-1")
    lock = redbolt.asyncio.Lock(client, "{a}", prefix="shop:")
    with pytest.raises(ValueError, match="give the lock prefix='shop:'"):
        redbolt.asyncio.Lock(client, "name")
    with pytest.raises(ValueError, match="encodes names in latin-1"):
        redbolt.asyncio.Lock(client, "größe", prefix="shop:")
    with pytest.raises(ValueError, match=r"'shop:\{a\}:stock'"):
        lock.transaction("{a}:stock")
    client.tenant = "bank:"
    with pytest.raises(ValueError, match="give the lock prefix='bank:'"):
        redbolt.asyncio.Lock(client, "{a}", prefix="shop:")
