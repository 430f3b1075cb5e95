"""Locks on a Sentinel-managed primary, and confirmation by replicas."""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest
import redis.asyncio
import redis.sentinel

import redbolt
import redbolt.asyncio
from redbolt import Lock, LockLost, NodesUnavailable, SetupError
from redbolt.local import LocalNode, LocalSentinels
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import on_loop
from tests.support.faults import paused
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check


@pytest.fixture(scope="module")
def group() -> Iterator[LocalSentinels]:
    with LocalSentinels(replicas=1) as group:
        yield group
        redbolt.close()


def synced_replica(group: LocalSentinels) -> LocalNode:
    """Wait until the replica is in sync, and return it. A former primary is demoted with REPLICAOF, which the
    sentinels would do only after 10 seconds.
    """

    def replica_if_synced() -> LocalNode | None:
        """Return the synced replica or None. Roles are reread, since a busy machine may cause a failover."""
        primary = group.primary
        [replica] = [node for node in group.servers if node is not primary]
        roles = [raw(node, "INFO", "replication") for node in (primary, replica)]
        if roles[0]["role"] == roles[1]["role"] == "master":
            raw(replica, "REPLICAOF", primary.host, primary.port)
        return (
            replica if roles[0]["role"] == "master" and roles[1].get("master_link_status") == "up" else None
        )

    return eventually(replica_if_synced, 30)


@pytest.mark.heavy
def test_sentinel_url_and_client_lock_on_the_primary(engine_kind: str, group: LocalSentinels) -> None:
    with Lock(group.url, "name", engine=engine_kind) as lock:
        assert lock.owned()
        assert raw(group.primary, "EXISTS", "name") == 1
        assert "main of 127.0.0.1:" in repr(lock)
    sentinel = redis.sentinel.Sentinel([("127.0.0.1", node.port) for node in group.sentinels])
    with Lock(sentinel.master_for("main"), "name", engine=engine_kind) as lock:
        assert raw(group.primary, "EXISTS", "name") == 1


@on_loop
async def test_min_other_sentinels_is_honoured(engine_kind: str, group: LocalSentinels) -> None:
    addresses = [("127.0.0.1", node.port) for node in group.sentinels]
    others = len(addresses) - 1
    client = redis.sentinel.Sentinel(addresses, min_other_sentinels=others).master_for("main")
    with Lock(client, "name", engine=engine_kind):
        assert raw(group.primary, "EXISTS", "name") == 1

    client = redis.asyncio.Sentinel(addresses, min_other_sentinels=others).master_for("main")
    async with redbolt.asyncio.Lock(client, "name", engine=engine_kind):
        assert raw(group.primary, "EXISTS", "name") == 1
    await redbolt.asyncio.close()

    client = redis.sentinel.Sentinel(addresses, min_other_sentinels=others + 1).master_for("main")
    with pytest.raises(NodesUnavailable, match=f"min_other_sentinels is {others + 1}"):
        Lock(client, "name", engine=engine_kind).acquire(blocking=False)


def test_custom_sentinel_class_and_wrong_scheme_errors_suggest_a_sentinel_url(group: LocalSentinels) -> None:
    class Custom(redis.sentinel.Sentinel):
        pass

    client = Custom([("127.0.0.1", node.port) for node in group.sentinels]).master_for("main")
    with pytest.raises(TypeError, match=r"custom server discovery: .* sentinel://"):
        Lock(client, "name")
    with pytest.raises(ValueError, match="write it as sentinel://"):
        Lock(group.url.replace("sentinel://", "sentinel+redis://"), "name")


def test_unknown_primary_name_raises_setup_error(engine_kind: str, group: LocalSentinels) -> None:
    with pytest.raises(SetupError, match="know no primary with the name 'mane'; they know 'main'"):
        Lock(group.url.replace("/main", "/mane"), "name", engine=engine_kind).acquire()


def test_sentinel_url_of_ordinary_servers_raises_setup_error(engine_kind: str, group: LocalSentinels) -> None:
    """The error names the cause, and is raised immediately because waiting would not help."""
    url = f"sentinel://{','.join(f'{node.host}:{node.port}' for node in group.servers)}/main"
    with pytest.raises(SetupError, match="no sentinel answers: unknown command 'SENTINEL'"):
        Lock(url, "name", engine=engine_kind).acquire(blocking_timeout=5)


def test_user_without_sentinel_permissions_gets_setup_error(engine_kind: str, group: LocalSentinels) -> None:
    for node in group.sentinels:
        raw(node, "ACL", "SETUSER", "ann", "on", ">secret", "-@all", "+ping")
    lock = Lock(f"{group.url}?sentinel_username=ann&sentinel_password=secret", "name", engine=engine_kind)
    with pytest.raises(SetupError, match=r"NOPERM User ann .*'sentinel\|masters' command"):
        lock.acquire(blocking_timeout=5)


@pytest.mark.slow
def test_discovery_skips_a_dead_sentinel_without_backoff(
    engine_kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """redis-py's retries are not used for the sentinels."""
    backoffs: list[float] = []
    monkeypatch.setattr("redis.retry.sleep", backoffs.append)
    with LocalSentinels(3, 0, down_after=30) as group:
        for sentinel in group.sentinels[1:]:
            sentinel.kill()
            with Lock(group.url, "name", blocking=False, engine=engine_kind):
                assert raw(group.servers[0], "EXISTS", "name")
            redbolt.close()
    assert backoffs == []


@pytest.mark.slow
def test_discovery_skips_a_silent_sentinel_and_accepts_keepalive_options(engine_kind: str) -> None:
    with LocalSentinels(2, 0, down_after=30) as group:
        sentinel = redis.sentinel.Sentinel(
            [(node.host, node.port) for node in group.sentinels],
            socket_timeout=60,
            socket_keepalive=True,
            socket_keepalive_options={socket.TCP_KEEPINTVL: 10},
        )
        min(group.sentinels, key=lambda node: node.port).pause()
        with Lock(sentinel.master_for("main"), "name", blocking=False, node_timeout=10, engine=engine_kind):
            assert raw(group.servers[0], "EXISTS", "name")
        redbolt.close()


@pytest.mark.slow
def test_renewals_move_to_the_new_primary_after_a_manual_failover(
    engine_kind: str, group: LocalSentinels
) -> None:
    """The old primary keeps accepting writes for ten seconds, but renewals go to the new one."""
    synced_replica(group)
    # With replicas=1, the lease would be lost, since the new primary has no replica for those ten seconds.
    lock = Lock(group.url, "name", 6, renew=True, engine=engine_kind)
    lock.acquire()
    before = group.primary
    group.fail_over()
    eventually(lambda: group.primary is not before, 10)
    renewed = lock.lease.renewal.renewed
    eventually(lambda: lock.lease.renewal.renewed > renewed + 1, 20)
    assert raw(group.primary, "PTTL", "name") > 3000
    assert lock.owned()
    assert not Lock(group.url, "name", engine=engine_kind).acquire(blocking=False)
    lock.release()
    assert raw(group.primary, "EXISTS", "name") == 0


@pytest.mark.slow
def test_custom_connections_follow_a_manual_failover(group: LocalSentinels) -> None:
    """The sentinels' notification also applies to connections that the client's own class opens."""
    synced_replica(group)
    sentinel = redis.sentinel.Sentinel([("127.0.0.1", node.port) for node in group.sentinels])
    client = sentinel.master_for("main", redis_connect_func=lambda connection: connection.on_connect())
    lock, before = Lock(client, "name", 5), group.primary

    def is_on_the_new_primary() -> bool:
        try:
            with lock:
                return bool(raw(group.primary, "EXISTS", "name"))
        except LockLost:  # the old primary granted the lock
            return False

    with lock:
        assert redbolt.engine(lock).name == "pure"
    group.fail_over()
    eventually(lambda: group.primary is not before, 10)
    eventually(is_on_the_new_primary)


def test_listeners_restart_after_a_close_and_a_fork(engine_kind: str, group: LocalSentinels) -> None:
    """The listeners also restart for locks that were created earlier."""
    lock = Lock(group.url, "name", engine=engine_kind)

    def listeners() -> int:
        return sum(raw(node, "CLIENT", "LIST").count(b" sub=2 ") for node in group.sentinels)

    def use(processes: int) -> None:
        with lock:
            eventually(lambda: listeners() == processes * len(group.sentinels))

    redbolt.close()
    use(1)
    if (pid := os.fork()) == 0:
        code = 1
        try:
            use(2)
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    redbolt.close()
    eventually(lambda: listeners() == 0)
    use(1)


@pytest.mark.timing
@pytest.mark.slow
def test_locks_recover_after_the_primary_is_killed(engine_kind: str, group: LocalSentinels) -> None:
    """Locks work again within a second of the failover. A holder whose key is missing on the new primary is
    notified of the loss.
    """
    synced_replica(group)
    before = group.primary
    lock, lost = (
        Lock(group.url, "name", engine=engine_kind),
        Lock(group.url, "lost", 2, renew=True, engine=engine_kind),
    )
    with lock:
        pass
    lost.acquire()
    raw(before, "CLIENT", "KILL", "TYPE", "replica")
    failover_times: list[float] = []

    def watch() -> None:
        while group.primary is before:
            time.sleep(0.01)
        failover_times.append(time.monotonic())

    watcher = threading.Thread(target=watch)
    try:
        before.kill()
        watcher.start()
        with timing_check():
            assert lock.acquire(blocking_timeout=20 * SLACK)
            watcher.join()
            assert time.monotonic() - failover_times[0] < 1 * SLACK
            raw(group.primary, "DEL", "lost")
            assert lost.lost.wait(3 * SLACK)
        lock.release()
    finally:
        before.start()
    synced_replica(group)


@on_loop
async def test_tasks_can_lock_through_a_sentinel_url(
    engine_kind: str, loop_kind: str, group: LocalSentinels
) -> None:
    async with redbolt.asyncio.Lock(group.url, "name", engine=engine_kind) as lock:
        assert await lock.owned()
    await redbolt.asyncio.close()


# ---- replicas ----


def test_acquire_and_extend_wait_for_the_replica(engine_kind: str, group: LocalSentinels) -> None:
    replica = synced_replica(group)
    lock = Lock(group.url, "name", 5, replicas=1, engine=engine_kind)
    with lock:
        assert raw(replica, "EXISTS", "name") == 1
        assert lock.extend(10)
        assert raw(replica, "PTTL", "name") > 5000


def test_acquire_raises_if_too_few_replicas_confirm(engine_kind: str, group: LocalSentinels) -> None:
    """The lock is not acquired, and its key is deleted."""
    synced_replica(group)
    for options in ({"blocking": False}, {"blocking_timeout": 0.3}):
        lock = Lock(group.url, "name", 5, replicas=2, replica_timeout=0.5, engine=engine_kind)
        with pytest.raises(NodesUnavailable, match="only 1 of 2 replicas have confirmed it in time"):
            lock.acquire(**options)
        assert not lock.held
        eventually(lambda: raw(group.primary, "EXISTS", "name") == 0)


@on_loop
async def test_acquire_waits_for_replica_confirmation_in_tasks(
    engine_kind: str, loop_kind: str, group: LocalSentinels
) -> None:
    replica = synced_replica(group)
    lock = redbolt.asyncio.Lock(group.url, "name", 5, replicas=1, engine=engine_kind)
    async with lock:
        assert raw(replica, "EXISTS", "name") == 1
    short = redbolt.asyncio.Lock(group.url, "name", 5, replicas=2, replica_timeout=0.5, engine=engine_kind)
    with pytest.raises(NodesUnavailable, match="only 1 of 2 replicas"):
        await short.acquire(blocking=False)
    await redbolt.asyncio.close()


@pytest.mark.slow
def test_acquire_succeeds_with_replica_fsync(engine_kind: str, group: LocalSentinels) -> None:
    synced_replica(group)
    for node in group.servers:
        raw(node, "CONFIG", "SET", "appendonly", "yes")
        raw(node, "CONFIG", "SET", "appendfsync", "always")
    try:
        with Lock(group.url, "name", 20, replicas=1, replica_fsync=True, engine=engine_kind) as lock:
            assert lock.held
    finally:
        for node in group.servers:
            raw(node, "CONFIG", "SET", "appendonly", "no")


@pytest.mark.slow
def test_lease_is_lost_if_the_replica_confirms_no_renewal(engine_kind: str, group: LocalSentinels) -> None:
    replica = synced_replica(group)
    lock = Lock(group.url, "name", 2, renew=True, replicas=1, engine=engine_kind)
    lock.acquire()
    eventually(lambda: lock.lease.renewal.renewed, 10)
    with paused(replica):
        assert lock.lost.wait(10 * SLACK)
    with pytest.raises(LockLost, match="no quorum of nodes answered a renewal in time"):
        lock.release()


def is_promoted(replica: LocalNode) -> bool:
    try:
        return raw(replica, "INFO", "replication")["role"] == "master"
    except redis.ConnectionError:  # the promotion closes all connections
        return False


@pytest.mark.slow
def test_short_renewed_lease_has_no_second_holder_in_a_planned_failover(engine_kind: str) -> None:
    """The old primary accepts renewals until the sentinels announce the new one."""
    with LocalSentinels(replicas=1) as group:
        replica = synced_replica(group)
        lock = Lock(group.url, "name", 0.6, renew=True, replicas=1, engine=engine_kind)
        assert lock.acquire(blocking_timeout=10 * SLACK)
        group.fail_over()
        eventually(lambda: is_promoted(replica), 20)

        rival = Lock(replica.url, "name", 30, replicas=0, engine=engine_kind)
        assert rival.acquire(blocking_timeout=10 * SLACK)
        assert not lock.held
        rival.release()
        with pytest.raises(LockLost):
            lock.release()
        redbolt.close()


def test_each_waiter_of_a_lock_with_replicas_gets_its_own_replicated_token(
    engine_kind: str, group: LocalSentinels
) -> None:
    """Each holder's token must be confirmed, so a hand-off cannot reuse the process's token."""
    replica = synced_replica(group)
    locks = [Lock(group.url, "name", 5, replicas=1, engine=engine_kind) for _ in range(3)]
    tokens: list[Any] = []

    def use(lock: Lock) -> None:
        with lock:
            tokens.append(raw(replica, "GET", "name"))

    with locks[0]:
        others = [InBackground(lambda lock=lock: use(lock)) for lock in locks[1:]]
        eventually(lambda: len(locks[0]._wait_queue.waiters) == 2)
    for other in others:
        other.result()
    assert None not in tokens
    assert len(set(tokens)) == 2


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"replicas": -1}, "replicas must be from 0 to 1000"),
        ({"replicas": True}, "replicas must be an int"),
        ({"replicas": 1, "replica_timeout": 0}, "replica_timeout"),
        ({"replica_fsync": True}, "replica_fsync=True needs replicas="),
    ],
)
@pytest.mark.heavy
def test_invalid_replica_options_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        Lock("redis://example.org", "name", **options)
