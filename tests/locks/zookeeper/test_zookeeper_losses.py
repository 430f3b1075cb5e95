"""A holder learns that its server is partitioned from the ensemble, or that its znode was deleted."""

from contextlib import ExitStack, closing

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

import redbolt.zookeeper
from redbolt import LockLost
from tests.locks.zookeeper.conftest import SESSION_TIMEOUT, Callers
from tests.support.actors import APIS
from tests.support.clients import SLACK, eventually
from tests.support.proxy import FaultProxy
from tests.support.zookeeper import ZooKeepers, require

pytestmark = [pytest.mark.peers, pytest.mark.slow]


def hold_each_type(callers):
    """Acquire a lock of each type. Return their holder and the locks."""
    servers = callers.module.connect(f"{callers.url}/{callers.api}", timeout=SESSION_TIMEOUT)
    locks = [
        servers.lock("a"),
        servers.semaphore("b", 1),
        servers.read_write_lock("c").read,
        servers.read_write_lock("d").write,
    ]
    locks.append(servers.multi_lock("e", "f"))
    holder = callers.new()
    assert all(holder.do(lambda lock=lock: lock.acquire(blocking_timeout=10 * SLACK)) for lock in locks)
    return holder, locks


def held(holder, locks):
    return holder.do(lambda: [lock.held for lock in locks])


@pytest.mark.gate
@pytest.mark.parametrize("mode", ["follower", "leader"])
def test_locks_on_a_partitioned_server_become_invalid(mode):
    require()
    with ZooKeepers(3, partitionable=True) as servers, ExitStack() as stack:
        stack.callback(redbolt.zookeeper.close)
        stack.callback(servers.clear_faults)
        eventually(lambda: all(servers.modes()), 30)
        isolated = servers.modes().index(mode)
        groups = [stack.enter_context(closing(Callers(api, servers.url_of(isolated)))) for api in APIS]
        holders = [hold_each_type(callers) for callers in groups]
        own = redbolt.zookeeper.Lock(servers.url_of(isolated), "job", SESSION_TIMEOUT)
        assert own.acquire()
        assert not own.lost.wait(SESSION_TIMEOUT)
        assert all(all(held(*one)) for one in holders)
        servers.isolate(isolated)
        if mode == "follower":
            contender = redbolt.zookeeper.Lock(
                servers.url_of(*{0, 1, 2} - {isolated}), "job", SESSION_TIMEOUT
            )
            assert contender.acquire(blocking_timeout=20 * SLACK)
        # The other servers could elect a new leader at once, which would expire the session after one session
        # timeout.
        else:
            assert own.lost.wait(SESSION_TIMEOUT)
        assert not any(any(held(*one)) for one in holders)


@pytest.mark.gate
def test_deleted_znodes_are_reported_as_lost_locks(callers, admin_client):
    holder, locks = hold_each_type(callers)
    admin_client.delete(f"/{callers.api}", recursive=True)
    eventually(lambda: not any(held(holder, locks)))
    for lock in locks:
        with pytest.raises(LockLost, match="its node is gone"):
            holder.do(lock.release)


@pytest.mark.parametrize("event", ["new data", "new connection"])
def test_a_deletion_is_reported_after_the_watch_has_ended(callers, admin_client, event):
    with FaultProxy(("127.0.0.1", int(callers.url.rpartition(":")[2]))) as proxy:
        lock, holder = callers.module.Lock(f"zk://127.0.0.1:{proxy.port}", "job"), callers.new()
        assert holder.do(lock.acquire)
        lost = holder.do(lambda: lock.lost)
        [node] = admin_client.get_children("/redbolt/job")
        if event == "new data":
            admin_client.set(f"/redbolt/job/{node}", b"")
        else:
            proxy.reset_connections()
        admin_client.delete(f"/redbolt/job/{node}")
        eventually(lost.is_set, 10)
        assert "its node is gone" in lost.reason
        redbolt.zookeeper.close()


def test_heartbeats_need_no_permission_and_a_release_is_not_reported_as_a_loss(zookeepers, admin_client):
    admin_client.ensure_path("/redbolt")
    admin_client.set_acls("/", [make_acl("world", "anyone", admin=True)])
    try:
        with redbolt.zookeeper.Lock(zookeepers.url, "job", SESSION_TIMEOUT) as lock:
            lost = lock.lost
            assert not lost.wait(1.2 * SESSION_TIMEOUT)
        eventually(lambda: not lock._shared_session._watched)
        assert not lost.is_set()
    finally:
        admin_client.set_acls("/", OPEN_ACL_UNSAFE)
        redbolt.zookeeper.close()
