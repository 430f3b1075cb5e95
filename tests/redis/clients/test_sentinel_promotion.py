"""Clients follow a planned failover as soon as the replica is promoted. Without the permissions for that,
they follow when the failover ends.
"""

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt.local import LocalSentinels
from tests.support.actors import Actor
from tests.support.clients import eventually, raw
from tests.support.owners import TaskOwner, ThreadOwner

pytestmark = pytest.mark.slow


def is_granted_by(server, actor, lock):
    try:
        if not actor.do(lambda: lock.acquire(blocking=False)):
            return False
        found = raw(server, "EXISTS", lock.name)
        actor.do(lock.release)
    except redbolt.LockError:  # the failover happened between acquire and release
        return False
    return bool(found)


def follow_a_failover(group, url, engine_kind):
    """Check that locks of a thread and of a task move from the first server to the second."""
    old, new, *_ = group.servers
    with ThreadOwner() as thread, TaskOwner() as task:
        users = [
            (
                Actor(owner),
                getattr(module, lock_type)(url, f"{module.__name__}.{lock_type}", 1, engine=engine_kind),
            )
            for owner, module in ((thread, redbolt), (task, redbolt.asyncio))
            for lock_type in ("Lock", "ReentrantLock", "FairLock")
        ]
        try:
            eventually(lambda: all(is_granted_by(old, *user) for user in users))
            eventually(lambda: b" flags=P " in raw(group.sentinels[0], "CLIENT", "LIST"))
            group.fail_over()
            eventually(lambda: group.primary is new, 10)
            eventually(lambda: all(is_granted_by(new, *user) for user in users), 5)
        finally:
            Actor(task).do(redbolt.asyncio.close)
            redbolt.close()


def test_clients_switch_to_the_new_primary_without_waiting_for_a_slow_replica(engine_kind, caplog):
    with LocalSentinels(1, 2, down_after=30) as group:
        [sentinel], slow = group.sentinels, group.servers[2]
        # Keeps this replica from syncing with the new primary.
        raw(slow, "CONFIG", "SET", "masterauth", "wrong")
        raw(slow, "CONFIG", "SET", "replica-priority", 0)
        with redis.Redis(sentinel.host, sentinel.port) as client:
            eventually(lambda: any(not one["slave-priority"] for one in client.sentinel_slaves("main")), 15)
            follow_a_failover(group, group.url, engine_kind)
            assert client.sentinel_masters()["main"]["port"] == group.servers[0].port
    assert "promoted-slave" not in caplog.text


def test_user_with_minimal_permissions_follows_a_failover_and_is_warned_once(engine_kind, caplog):
    with LocalSentinels(1, 1, down_after=30) as group:
        permissions = [
            "-@all",
            "+sentinel|masters",
            "+subscribe",
            "+ping",
            "resetchannels",
            "&+switch-master",
        ]
        raw(group.sentinels[0], "ACL", "SETUSER", "ann", "on", ">secret", *permissions)
        follow_a_failover(group, f"{group.url}?sentinel_username=ann&sentinel_password=secret", engine_kind)
    assert caplog.text.count("+sentinel|get-master-addr-by-name and &+promoted-slave") == 1


@pytest.mark.parametrize(
    ("denied", "missing"),
    [
        (["-subscribe"], "+subscribe"),
        (["resetchannels", "&+promoted-slave"], "&+switch-master"),
        (["-sentinel|get-master-addr-by-name"], "+sentinel|get-master-addr-by-name"),
        (["-@all", "+sentinel|masters"], "+sentinel|get-master-addr-by-name and +subscribe"),
    ],
)
def test_warning_names_the_permissions_that_are_missing(engine_kind, caplog, denied, missing):
    with LocalSentinels(1, 0, down_after=30) as group:
        raw(group.sentinels[0], "ACL", "SETUSER", "ann", "on", ">secret", "+@all", "&*", *denied)
        url = f"{group.url}?sentinel_username=ann&sentinel_password=secret"
        assert not redbolt.Lock(url, "name", engine=engine_kind, node_timeout=30).locked()
        [warning] = eventually(lambda: caplog.messages)
        redbolt.close()
    assert warning.endswith(f"grant the ACL user {missing}")
