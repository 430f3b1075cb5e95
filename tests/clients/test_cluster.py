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
from redbolt._base.log import warn_once
from redbolt._engine.cluster import Cluster
from redbolt._engine.drivers import Sleep
from redbolt._engine.slot_engine import SlotEngine
from redbolt._local.clients import send_command
from redbolt._local.cluster import cluster_info
from redbolt._pure.node_state import NodeState
from redbolt.local import LocalCluster, LocalNode
from tests.support.clients import PATIENT, SLACK, eventually, raw
from tests.support.event_loops import on_loop, soon
from tests.support.requests import InBackground
from tests.support.time_checks import check_of_time


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        yield cluster
        redbolt.close()


class Move:
    """The slot of a key, and the primaries between which a test moves it."""

    def __init__(self, cluster: LocalCluster, name: str) -> None:
        self.cluster, self.slot = cluster, key_slot(name.encode())
        self.source = self.there()
        others = self.primaries()
        self.target = others[(others.index(self.source) + 1) % len(others)]

    def primaries(self) -> list[LocalNode]:
        return [node for node in self.cluster if raw(node, "ROLE")[0] == b"master"]

    def there(self) -> LocalNode:
        """The primary that has the slot."""
        for first, last, (_, port, *_), *_ in send_command(self.cluster[0], "CLUSTER", "SLOTS"):
            if first <= self.slot <= last:
                return next(node for node in self.cluster if node.port == int(port))
        raise AssertionError("nobody has the slot")

    def begin(self) -> None:
        self.cluster.begin_move(self.slot, self.source, self.target)

    def keys(self) -> None:
        self.cluster.move_keys(self.slot, self.source, self.target)

    def end(self) -> None:
        self.cluster.end_move(self.slot, self.source, self.target)


MAKES: dict[str, Callable[[Any], Any]] = {
    "lock": lambda r: r.lock("a", 10),
    "lock with a fence": lambda r: r.lock("b", 10, fence=True),
    "reentrant lock": lambda r: r.reentrant_lock("c", 10),
    "fair lock": lambda r: r.fair_lock("d", 10),
    "fenced lock": lambda r: r.fenced_lock("e", 10),
    "write lock": lambda r: r.read_write_lock("f", 10).write,
    "semaphore": lambda r: r.semaphore("g", 1, 10),
    "several locks": lambda r: r.multi_lock("h", "i", "{h}j", timeout=10),
}


LOCKER_KEYS = [*"abcdef", "task:{}"]  # on all primaries


def test_a_locker_follows_each_key_to_its_slot(engine_kind: str, cluster: LocalCluster) -> None:
    locker = redbolt.Locker(cluster.url, prefix="by key:", engine=engine_kind, node_timeout=PATIENT)
    for key in LOCKER_KEYS:
        token = locker.acquire(key)
        assert token is not None
        assert locker.acquire(key, retry_times=2, retry_delay=0.001) is None

        move = Move(cluster, f"by key:{key}")
        move.begin()
        move.keys()
        assert locker.extend(key, token, 600)
        move.end()
        assert raw(move.target, "TTL", f"by key:{key}") > 500
        assert not locker.release(key, "another token")
        assert locker.release(key, token)


@on_loop
async def test_a_locker_for_tasks_hands_its_lock_over(engine_kind: str, cluster: LocalCluster) -> None:
    options: dict[str, Any] = {"prefix": "by task:", "engine": engine_kind, "node_timeout": PATIENT}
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


def test_a_lock_resumes_from_a_locker_on_a_client(engine_kind: str, cluster: LocalCluster) -> None:
    with redis.RedisCluster(cluster[0].host, cluster[0].port) as client:
        locker = pickle.loads(pickle.dumps(redbolt.Locker(client, engine=engine_kind, node_timeout=PATIENT)))
        token = locker.acquire("export:17")
        assert client.get("export:17") == token.encode()
        with Lock(client, "export:17", engine=engine_kind, node_timeout=PATIENT).resume(token):
            assert client.get("export:17") not in (None, token.encode())
        assert not client.exists("export:17")


@pytest.mark.parametrize("what", MAKES)
def test_each_type_of_lock(engine_kind: str, what: str, cluster: LocalCluster) -> None:
    """It is held by one at a time, and the next one gets it."""
    r, make = redbolt.connect(cluster.url, engine=engine_kind), MAKES[what]

    def use() -> bool:
        with make(r) as lock:
            return bool(lock.held)

    with make(r) as lock:
        assert not InBackground(lambda: make(r).acquire(blocking=False)).result()
        waiting = InBackground(use)
        if what not in ("several locks", "fair lock"):
            eventually(lambda: lock._wait_queue.waiters)
    assert waiting.result()


def test_a_user_without_cluster_slots(engine_kind: str, cluster: LocalCluster) -> None:
    """Waiting does not help, so it is an error at once."""
    for node in cluster:
        send_command(node, "ACL", "SETUSER", "ann", "on", ">secret", "~*", "+@all", "-cluster|slots")
    lock = Lock(cluster.url.replace("://", "://ann:secret@"), "name", engine=engine_kind)
    with pytest.raises(SetupError, match=r"NOPERM User ann .*'cluster\|slots' command"):
        lock.acquire(blocking_timeout=5)


def test_clients_of_a_cluster(engine_kind: str, cluster: LocalCluster) -> None:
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


def test_one_round_trip_for_each_slot(engine_kind: str, cluster: LocalCluster) -> None:
    r = redbolt.connect(cluster.url, engine=engine_kind)
    names = ("{one}a", "{two}a", "{one}b", "{two}b", "{one}c")

    def scripts() -> int:
        found = [raw(node, "INFO", "commandstats") for node in cluster]
        return sum(
            one.get(f"cmdstat_{name}", {}).get("calls", 0) for one in found for name in ("eval", "evalsha")
        )

    with r.multi_lock(*names, timeout=10):  # the servers know the scripts now
        pass
    before = scripts()
    with r.multi_lock(*names, timeout=10):
        assert scripts() == before + 2
        assert r.lock("{two}b").locked()


def test_data_in_the_slot_of_its_lock(engine_kind: str, cluster: LocalCluster) -> None:
    lock = Lock(cluster.url, "{42}:lock", 10, engine=engine_kind)
    with lock.transaction("{42}:stock") as tx:
        tx["{42}:stock"] = int(tx["{42}:stock"] or 0) + 1
        with pytest.raises(ValueError, match="'43:stock' is in another slot of the cluster than the lock"):
            tx["43:stock"] = 1
    with pytest.raises(ValueError, match=r"as in \{42\}:lock and \{42\}:stock"):
        lock.transaction("stock")


# ---- slots that move ----


def test_a_slot_on_its_way(engine_kind: str, cluster: LocalCluster) -> None:
    """Locks are acquired where the slot goes to, and released there."""
    move = Move(cluster, f"way {engine_kind}")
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
def test_connections_while_a_slot_is_on_its_way(engine_kind: str, cluster: LocalCluster) -> None:
    """They stay: a new one would lead to the same server, and costs much with TLS."""
    name = f"connections {engine_kind}"
    lock, move = Lock(cluster.url, name, 10, engine=engine_kind), Move(cluster, name)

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
def test_an_interrupted_acquire_whose_slot_is_on_its_way(
    engine_kind: str, tasks: bool, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It leaves nothing on the server to which the slot goes."""
    name = f"undone {engine_kind} {tasks}"
    move, granted = Move(cluster, name), []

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
        with monkeypatch.context() as late, pytest.raises(KeyboardInterrupt):
            late.setattr(events, "observers", (interrupt,))
            if tasks:
                asyncio.run(acquire())
            else:
                Lock(cluster.url, name, 30, engine=engine_kind).acquire()
        assert granted[0] == 1
        eventually(lambda: send_command(move.target, "CLUSTER", "COUNTKEYSINSLOT", move.slot) == 0)
    finally:
        move.end()


def test_no_time_left_to_go_to_the_other_server(
    engine_kind: str, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is no fault of the set-up: the next try goes there."""
    name = f"late {engine_kind}"
    lock, move = Lock(cluster.url, name, engine=engine_kind), Move(cluster, name)
    with lock:
        pass
    move.begin()
    move.end()
    next_retry = SlotEngine.next_retry
    with monkeypatch.context() as late:
        late.setattr(SlotEngine, "next_retry", lambda engine, votes, *limits: next_retry(engine, votes, 0, 0))
        with pytest.raises(NodesUnavailable, match="MOVED"):
            lock.acquire(blocking=False)
        assert lock.acquire(blocking=False)
    lock.release()


def test_a_server_that_names_no_hosts(engine_kind: str, cluster: LocalCluster) -> None:
    """Redirections then lead to another port of the same host."""
    name = f"no host {engine_kind}"
    lock, move = Lock(cluster.url, name, engine=engine_kind), Move(cluster, name)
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


def test_redirections_while_servers_are_asked_for_their_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """A server that does not answer keeps no other thread waiting."""
    known, asked, answer = Cluster(Node.from_url("cluster://a")), threading.Event(), threading.Event()

    def read_slots(*args: Any) -> list[Any]:
        asked.set()
        assert answer.wait(10)
        return []

    monkeypatch.setattr("redbolt._engine.cluster.read_slots", read_slots)
    refreshing = InBackground(known.refresh)
    try:
        assert asked.wait(10)
        InBackground(lambda: known.assign_slot(7, ("b", 1))).result()
        assert known.shard_of(7).address == ("b", 1)
    finally:
        answer.set()
    refreshing.result()


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["cluster", "clusters"])
def test_a_server_of_a_cluster_that_does_not_answer(scheme: str) -> None:
    """It is given up soon, also with TLS, so that another one can be asked."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node = Node.from_url(f"{scheme}://127.0.0.1:{silent.getsockname()[1]}")
        begun = time.monotonic()
        with pytest.raises(LookupError, match="no server of the cluster reports its slots"):
            Cluster(node).refresh()
        assert time.monotonic() - begun < 3 * SLACK


def test_an_undo_on_a_server_that_has_lost_the_slot() -> None:
    """It is repeated once, on the next connection, which may come late or slowly. Else connections would be
    replaced again and again, until the lease ends.
    """
    node, second = NodeState(0, Node("127.0.0.1"), lambda: None, lambda _: None), 1_000_000_000
    begun = 1000 * second
    assert node.may_have_moved(begun, begun + second, begun + second)
    opened = begun + 3 * second
    assert not node.may_have_moved(opened, opened + 1, opened + second // 20)
    assert node.may_have_moved(opened, opened + second, opened + second)
    later = begun + 100 * second
    assert node.may_have_moved(later, later + 1, later + second // 20)


@pytest.mark.slow
def test_a_lease_whose_slot_moves(engine_kind: str, cluster: LocalCluster) -> None:
    """It is renewed before, while and after its key goes to another server, and a waiter gets it there."""
    name = f"held {engine_kind}"
    move, lock = Move(cluster, name), Lock(cluster.url, name, 1.5, renew=True, engine=engine_kind)

    def is_renewed() -> None:
        until_ns = lock.lease.valid_until_ns
        eventually(lambda: lock.lease.valid_until_ns > until_ns + 500_000_000)
        assert lock.owned()

    def use() -> bool:
        with Lock(cluster.url, name, 10, engine=engine_kind) as other:
            return other.owned()

    with lock:
        waiting = InBackground(use)
        eventually(lambda: lock._wait_queue.waiters)
        is_renewed()
        move.begin()
        is_renewed()
        move.keys()
        is_renewed()
        move.end()
        is_renewed()
    assert waiting.result()
    assert move.there() is move.target


@pytest.mark.slow
def test_close_ends_the_thread_that_looks_after_leases(engine_kind: str, cluster: LocalCluster) -> None:
    lock = Lock(cluster.url, f"closed {engine_kind}", 600, renew=True, engine=engine_kind)
    assert lock.acquire()
    known = lock._lock_engine._cluster
    known.refresh()
    thread = known._renewal_thread.thread
    redbolt.close()
    eventually(lambda: not thread.is_alive())
    known.refresh()  # as by a lookup that was under way
    assert known._renewal_thread is None


@pytest.mark.slow
def test_another_primary(engine_kind: str, cluster: LocalCluster) -> None:
    """A replica takes over because it was asked to. Leases go on there."""
    name = f"primary {engine_kind}"
    move = Move(cluster, name)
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
async def test_tasks_while_a_slot_moves(engine_kind: str, loop_kind: str, cluster: LocalCluster) -> None:
    name = f"tasks {engine_kind} {loop_kind}"
    move, inside = Move(cluster, name), 0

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
    with check_of_time(redbolt.LockLost):
        async with held:
            back = Move(cluster, name)
            for step in (back.begin, back.keys, back.end):
                await asyncio.to_thread(step)
            renewed = held.lease.renewal.renewed
            await soon(lambda: held.lease.renewal.renewed > renewed + 1)
            assert await held.owned()
    await redbolt.asyncio.close()


# ---- keys of one lock on two servers ----


@pytest.fixture
def redirected(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Set when a caller is told to wait for the move of a slot."""
    event = threading.Event()

    def pause(original: Any, until_ns: int) -> Any:
        event.set()
        return original(until_ns)

    monkeypatch.setattr("redbolt._engine.slot_engine.sleep_until", partial(pause, sleep_until))
    monkeypatch.setattr("redbolt._engine.redirected_commands.Sleep", partial(pause, Sleep))
    return event


def sell(r: Any, name: str) -> int:
    with r.lock(name).transaction(f"{name}:sold") as tx:
        tx[f"{name}:sold"] = sold = int(tx[f"{name}:sold"] or 0) + 1
    return sold


def fence(r: Any, name: str) -> int:
    with r.lock(name, fence=True) as lock:
        return lock.fence


@pytest.mark.parametrize("use", [sell, fence])
def test_data_that_has_not_moved_yet(engine_kind, use, cluster, redirected) -> None:
    r, name = redbolt.connect(cluster.url, engine=engine_kind), f"{{{use.__name__} {engine_kind}}}"
    before, move = use(r, name), Move(cluster, name)
    move.begin()
    redirected.clear()
    caller = InBackground(lambda: use(r, name))
    assert redirected.wait(10)
    move.keys()
    move.end()
    assert caller.result() > before


def test_a_semaphore_whose_keys_are_apart(engine_kind, cluster, redirected) -> None:
    """A second set of permits on the new server would abort the reshard."""
    name = f"apart {engine_kind}"
    move, make = Move(cluster, name), partial(redbolt.Semaphore, cluster.url, name, 5, engine=engine_kind)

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


# ---- names, logins and removed servers ----


@pytest.mark.parametrize("name", ["task:{}", "a{b", "a}b", "{}{a}"])
def test_braces_that_are_no_hash_tag(engine_kind, name, cluster) -> None:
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
def test_a_removed_server_and_a_missing_password(engine_kind, is_stopped, clock) -> None:
    """The process was idle meanwhile, so no server has redirected it."""
    with LocalCluster(3, 0, node_timeout=10, config=("--cluster-allow-replica-migration", "no")) as small:
        gone, heir, other = small
        lock = Lock(small.url, "b", 60, engine=engine_kind)
        with lock:
            assert raw(gone, "EXISTS", "b")
        name = small.id_of(gone)
        for node in (heir, other):
            send_command(node, "CLUSTER", "FORGET", name)
        send_command(gone, "CLUSTER", "RESET")
        send_command(heir, "CLUSTER", "ADDSLOTSRANGE", 0, 5460)
        eventually(lambda: all(cluster_info(node)["cluster_state"] == "ok" for node in (heir, other)), 20)
        if is_stopped:
            gone.kill()
        clock(1)  # slots that were read within a tenth of a second are not asked for again
        assert lock.acquire(blocking=False)
        assert raw(heir, "EXISTS", "b")
        lock.release()
        send_command(heir, "CONFIG", "SET", "requirepass", "example")
        with pytest.raises(SetupError):
            Lock(f"cluster://{heir.host}:{heir.port}", "b", engine=engine_kind).acquire(blocking_timeout=5)


@pytest.mark.parametrize("base", [redis.RedisCluster, valkey.ValkeyCluster, redis.asyncio.RedisCluster])
def test_a_cluster_client_that_changes_keys(cluster, base, caplog):
    class Prefixing(base):
        tenant = "shop:"

        def execute_command(self, *words, **options):
            if words[0] == "SET":
                words = ("SET", self.tenant + words[1], *words[2:])
            return super().execute_command(*words, **options)

    async def is_on_its_key(name):
        async with redbolt.asyncio.Lock(client, name):
            return Lock(f"cluster://{cluster[0].host}:{cluster[0].port}", name.encode()).locked()

    warn_once.cache_clear()
    client = Prefixing(cluster[0].host, cluster[0].port, encoding="latin-1")
    lock = redbolt.asyncio.Lock(client, "{a}", prefix="shop:")
    assert not caplog.messages
    assert [asyncio.run(is_on_its_key(name)) for name in ("name", "größe")] == [True, True]
    assert ["do not exclude one another" in message for message in caplog.messages] == [True]
    with pytest.raises(ValueError, match=r"'shop:\{a\}:stock'"):
        lock.transaction("{a}:stock")
    client.tenant = "bank:"
    with pytest.raises(ValueError, match=r"'bank:\{a\}:stock'"):
        redbolt.asyncio.Lock(client, "{a}").transaction("{a}:stock")
