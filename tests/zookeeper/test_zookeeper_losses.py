"""A holder learns that its server is cut off, or that its node was deleted."""

from contextlib import ExitStack, closing

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

import redbolt.zookeeper
from redbolt import LockLost
from tests.support.actors import APIS
from tests.support.clients import SLACK, eventually
from tests.support.proxy import FaultProxy
from tests.support.zookeeper import ZooKeepers, require
from tests.zookeeper.conftest import SESSION, People

pytestmark = [pytest.mark.peers, pytest.mark.slow]


def hold_each_type(people):
    """Acquire a lock of each type. Return their holder and the locks."""
    r = people.module.connect(f"{people.url}/{people.api}", timeout=SESSION)
    locks = [r.lock("a"), r.semaphore("b", 1), r.read_write_lock("c").read, r.read_write_lock("d").write]
    locks.append(r.multi_lock("e", "f"))
    holder = people.new()
    assert all(holder.do(lambda lock=lock: lock.acquire(blocking_timeout=10 * SLACK)) for lock in locks)
    return holder, locks


def held(holder, locks):
    return holder.do(lambda: [lock.held for lock in locks])


@pytest.mark.gate
@pytest.mark.parametrize("mode", ["follower", "leader"])
def test_a_server_that_is_cut_off_keeps_no_lock_valid(mode):
    require()
    with ZooKeepers(3, partitionable=True) as servers, ExitStack() as stack:
        stack.callback(redbolt.zookeeper.close)
        stack.callback(servers.clear_faults)
        eventually(lambda: all(servers.modes()), 30)
        near = servers.modes().index(mode)
        groups = [stack.enter_context(closing(People(api, servers.url_of(near)))) for api in APIS]
        holders = [hold_each_type(people) for people in groups]
        own = redbolt.zookeeper.Lock(servers.url_of(near), "job", SESSION)
        assert own.acquire()
        assert not own.lost.wait(SESSION)
        assert all(all(held(*one)) for one in holders)
        servers.isolate(near)
        if mode == "follower":
            rival = redbolt.zookeeper.Lock(servers.url_of(*{0, 1, 2} - {near}), "job", SESSION)
            assert rival.acquire(blocking_timeout=20 * SLACK)
        else:  # the others might elect a leader at once, who would end the session after this time
            assert own.lost.wait(SESSION)
        assert not any(any(held(*one)) for one in holders)


@pytest.mark.gate
def test_deleted_nodes_are_reported(people, operator):
    holder, locks = hold_each_type(people)
    operator.delete(f"/{people.api}", recursive=True)
    eventually(lambda: not any(held(holder, locks)))
    for lock in locks:
        with pytest.raises(LockLost, match="its node is gone"):
            holder.do(lock.release)


@pytest.mark.parametrize("event", ["new data", "new connection"])
def test_a_deletion_is_reported_after_the_watch_has_ended(people, operator, event):
    with FaultProxy(("127.0.0.1", int(people.url.rpartition(":")[2]))) as proxy:
        lock, holder = people.module.Lock(f"zk://127.0.0.1:{proxy.port}", "job"), people.new()
        assert holder.do(lock.acquire)
        lost = holder.do(lambda: lock.lost)
        [node] = operator.get_children("/redbolt/job")
        if event == "new data":
            operator.set(f"/redbolt/job/{node}", b"")
        else:
            proxy.reset_connections()
        operator.delete(f"/redbolt/job/{node}")
        eventually(lost.is_set, 10)
        assert "its node is gone" in lost.reason
        redbolt.zookeeper.close()


def test_heartbeats_need_no_right_and_a_release_is_no_loss(zookeepers, operator):
    operator.ensure_path("/redbolt")
    operator.set_acls("/", [make_acl("world", "anyone", admin=True)])
    try:
        with redbolt.zookeeper.Lock(zookeepers.url, "job", SESSION) as lock:
            lost = lock.lost
            assert not lost.wait(1.2 * SESSION)
        eventually(lambda: not lock._shared_session._watched)
        assert not lost.is_set()
    finally:
        operator.set_acls("/", OPEN_ACL_UNSAFE)
        redbolt.zookeeper.close()
