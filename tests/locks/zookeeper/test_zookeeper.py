"""Locks on real ZooKeeper servers."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import wait
from datetime import timedelta
from textwrap import dedent
from types import SimpleNamespace
from unittest import mock

import pytest
from kazoo.client import KazooClient

import redbolt
import redbolt.asyncio.zookeeper
import redbolt.zookeeper
from redbolt import LockError, LockLost, LockNotOwned, LockTimeout, NodesUnavailable, SetupError
from redbolt._base.clock import now_ns
from redbolt._locks.zookeeper.recipe import Contender
from redbolt._locks.zookeeper.session import session_for
from tests.locks.zookeeper.conftest import SESSION_TIMEOUT, Callers
from tests.support.clients import SLACK, eventually
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.zookeeper import ZooKeepers

pytestmark = pytest.mark.peers


def contender_znodes(url: str, name: str = "name") -> list[str]:
    """Return the znodes of the lock's holder and waiters."""
    client = KazooClient(url.removeprefix("zk://"))
    client.start(10)
    try:
        folder = f"/redbolt/{name}"
        return client.get_children(folder) if client.exists(folder) else []
    finally:
        client.stop()
        client.close()


def test_lock_is_exclusive_and_granted_in_arrival_order(callers: Callers) -> None:
    lock, actors = callers.lock(), [callers.new() for _ in range(4)]
    assert actors[0].do(lock.acquire)
    assert actors[0].do(lambda: lock.held)
    assert 0 < actors[0].do(lock.left) < SESSION_TIMEOUT
    # After a slow acquire, the validity is short until a heartbeat extends it.
    eventually(lambda: SESSION_TIMEOUT / 2 < actors[0].do(lock.left) < SESSION_TIMEOUT)
    assert actors[1].do(lock.locked)
    assert not actors[1].do(lambda: lock.acquire(blocking=False))
    assert not actors[1].do(lambda: lock.acquire(blocking_timeout=0.05))
    assert len(contender_znodes(callers.url)) == 1
    waiting, fences = [], [actors[0].do(lambda: lock.fence)]
    for number, actor in enumerate(actors[1:], 2):
        waiting.append(actor.start(lock.acquire))
        eventually(lambda number=number: len(contender_znodes(callers.url)) == number)  # type: ignore[misc]
    for before, actor, future in zip(actors, actors[1:], waiting, strict=False):
        assert not future.done()
        before.do(lock.release)
        assert future.result(5 * SLACK)
        fences.append(actor.do(lambda: lock.fence))
    actors[-1].do(lock.release)
    assert fences == sorted(set(fences))
    assert not actors[0].do(lock.locked)
    assert contender_znodes(callers.url) == []


def test_waiter_can_wait_longer_than_the_session_timeout(callers: Callers) -> None:
    lock, one, two = callers.lock(), callers.new(), callers.new()
    one.do(lock.acquire)
    assert not two.do(lambda: lock.acquire(blocking_timeout=1.2 * SESSION_TIMEOUT))
    waiting = two.start(lock.acquire)
    assert not wait([waiting], 1.2 * SESSION_TIMEOUT).done
    one.do(lock.release)
    assert waiting.result(5 * SLACK)
    two.do(lock.release)
    assert contender_znodes(callers.url) == []


def test_holder_and_owned_identify_the_owner_and_others_cannot_release(callers: Callers) -> None:
    lock, one, two = callers.lock(), callers.new(), callers.new()
    assert two.do(lock.holder) is None
    one.do(lock.acquire)
    assert one.do(lock.owned)
    assert not two.do(lock.owned)
    found = two.do(lock.holder)
    assert found.pid == os.getpid()
    assert found.place.partition(":")[0].endswith(".py")
    with pytest.raises(LockNotOwned):
        two.do(lock.release)
    with pytest.raises(LockError, match="this caller already holds"):
        one.do(lock.acquire)
    assert not one.do(lambda: lock.acquire(blocking=False))
    one.do(lock.release)


def test_readers_share_the_lock_and_queue_behind_a_waiting_writer(callers: Callers) -> None:
    lock, actors = callers.lock("ReadWriteLock"), [callers.new() for _ in range(4)]
    assert all(reader.do(lock.read.acquire) for reader in actors[:2])
    assert not actors[2].do(lambda: lock.write.acquire(blocking=False))
    writing = actors[2].start(lock.write.acquire)
    eventually(lambda: len(contender_znodes(callers.url)) == 3)
    # A new reader must not overtake the waiting writer.
    assert not actors[3].do(lambda: lock.read.acquire(blocking=False))
    for reader in actors[:2]:
        reader.do(lock.read.release)
    assert writing.result(5 * SLACK)
    reading = actors[3].start(lock.read.acquire)
    actors[2].do(lock.write.release)
    assert reading.result(5 * SLACK)
    actors[3].do(lock.read.release)


def test_semaphore_admits_only_as_many_holders_as_it_has_permits(callers: Callers) -> None:
    sem, actors = callers.lock("Semaphore", 2), [callers.new() for _ in range(4)]
    assert (actors[0].do(sem.available), actors[0].do(sem.locked)) == (2, False)
    assert [one.do(lambda: sem.acquire(blocking=False)) for one in actors[:3]] == [True, True, False]
    waiting = [one.start(sem.acquire) for one in actors[2:]]
    eventually(lambda: len(contender_znodes(callers.url)) == 4)
    assert (actors[0].do(sem.available), actors[0].do(sem.locked)) == (0, True)
    for one in actors[:2]:
        one.do(sem.release)
    assert all(one.result(5 * SLACK) for one in waiting)
    for one in actors[2:]:
        one.do(sem.release)


def test_multi_lock_acquires_all_members_or_none(callers: Callers) -> None:
    servers = (redbolt if callers.api == "threads" else redbolt.asyncio).connect(
        callers.url, timeout=SESSION_TIMEOUT
    )
    one, two = callers.new(), callers.new()
    both, others = servers.multi_lock("stock:2", "stock:1"), servers.multi_lock("stock:3", "stock:2")
    assert one.do(both.acquire)
    assert (one.do(lambda: both.held), two.do(lambda: both.held)) == (True, False)
    assert 0 < one.do(both.left) < SESSION_TIMEOUT
    # After a slow acquire, the validity is short until a heartbeat extends it.
    eventually(lambda: SESSION_TIMEOUT / 2 < one.do(both.left) < SESSION_TIMEOUT)
    assert two.do(both.locked)
    assert not two.do(lambda: servers.lock("stock:1").acquire(blocking=False))
    assert not two.do(lambda: others.acquire(blocking_timeout=0.05))
    assert not two.do(servers.lock("stock:3").locked)
    one.do(both.release)
    assert two.do(others.acquire)
    two.do(others.release)
    assert not two.do(callers.module.MultiLock([servers.lock("stock:2"), servers.lock("stock:3")]).locked)
    for locks, problem in (
        ((), "needs at least one lock"),
        ((servers.lock("a"), servers.lock("a")), "the same lock twice"),
    ):
        with pytest.raises(ValueError, match=problem):
            callers.module.MultiLock(*locks)
    with pytest.raises(TypeError, match="each member must be a lock"):
        callers.module.MultiLock(servers.lock("a"), redbolt.Lock("redis://localhost", "b"))


def test_multi_lock_exit_calls_an_overridden_release(callers):
    released = []

    class Logged(callers.module.MultiLock):
        def release(self):
            released.append(self)
            return super().release()

    both = Logged(callers.module.Lock(callers.url, name, timeout=SESSION_TIMEOUT) for name in "ab")

    async def use():
        async with both:
            pass

    if callers.api == "threads":
        with both:
            pass
    else:
        asyncio.run(use())
    assert released == [both]
    assert not callers.new().do(both.locked)


def test_a_patched_method_for_tasks_can_be_awaited():
    with mock.patch("redbolt.asyncio.zookeeper.Lock.acquire", return_value=True) as acquire:
        assert asyncio.run(acquire()) is True


def test_multi_lock_block_times_out_if_one_member_is_held(callers: Callers) -> None:
    servers = (redbolt if callers.api == "threads" else redbolt.asyncio).connect(
        callers.url, timeout=SESSION_TIMEOUT
    )
    one, two = callers.new(), callers.new()
    with_timeout = (redbolt if callers.api == "threads" else redbolt.asyncio).connect(
        callers.url, timeout=SESSION_TIMEOUT, blocking_timeout=0.05
    )
    taken, several = servers.lock("stock:2"), with_timeout.multi_lock("stock:1", "stock:2")
    one.do(taken.acquire)
    with pytest.raises(LockTimeout, match=r"stock:1.*stock:2"):
        two.do(several.__enter__ if callers.api == "threads" else several.__aenter__)
    assert not two.do(servers.lock("stock:1").locked)
    one.do(taken.release)


def test_release_raises_lock_lost_if_the_znode_was_deleted(callers: Callers) -> None:
    lock, one, two = callers.lock(), callers.new(), callers.new()
    one.do(lock.acquire)
    lost = one.do(lambda: lock.lost)
    assert not lost.is_set()
    client = KazooClient(callers.url.removeprefix("zk://"))
    client.start(10)
    for child in client.get_children("/redbolt/name"):
        client.delete(f"/redbolt/name/{child}")
    client.stop()
    client.close()
    assert not one.do(lock.owned)
    assert two.do(lock.acquire)
    with pytest.raises(LockLost, match="its node is gone"):
        one.do(lock.release)
    two.do(lock.release)


def test_unsupported_features_and_invalid_urls_raise_helpful_errors(callers: Callers) -> None:
    lock = callers.lock()
    for call in (lambda: lock.extend(5), lock.reacquire):
        with pytest.raises(TypeError, match="lasts as long as the session"):
            call()
    with pytest.raises(TypeError, match=r"use lock\.fence"):
        lock.transaction("stock")
    with pytest.raises(TypeError, match="has no option renew; it has timeout"):
        callers.lock(renew=True)
    with pytest.raises(AttributeError, match="lease is for locks on Redis"):
        lock.lease
    for url, problem in (
        ("redis://a", "must begin with zk://"),
        ("host:2181", "must begin with zk://"),
        ("zk://", "cannot be read"),
        ("zk://a,,b", "cannot be read"),
        ("zk://secret@a", "a user and a password"),
        ("zk://user:secret@a?ca=file", "a zks:// URL also accepts"),
        ("zk://user:secret@a/shop?timeout=5", "has no option 'timeout'"),
    ):
        with pytest.raises(ValueError, match=problem) as caught:
            callers.module.Lock(url, "name")
        assert "secret" not in str(caught.value)
    assert repr(callers.lock(name="order:17")).startswith("<Lock 'order:17' on 127.0.0.1:")


def test_blocking_prefix_and_chroot_options_apply_and_are_validated(callers: Callers) -> None:
    holder, other = callers.new(), callers.new()
    lock = callers.lock(name=b"name", prefix="shop:")
    assert holder.do(lock.acquire)
    for options in (
        {"blocking": False},
        {"blocking_timeout": 0},
        {"blocking_timeout": timedelta(milliseconds=20)},
    ):
        taken = callers.lock(name="shop:name", **options)
        assert not other.do(taken.acquire)
        waiting = other.start(lambda taken=taken: taken.acquire(True, 5 * SLACK))  # type: ignore[misc]
        holder.do(lock.release)
        assert waiting.result(5 * SLACK)  # the arguments of acquire() override the lock's options
        other.do(taken.release)
        assert holder.do(lock.acquire)
    assert other.do(callers.lock(name="name").acquire)
    folder = callers.module.Lock(f"{callers.url}/other/place", "shop:name", SESSION_TIMEOUT, blocking=False)
    assert other.do(folder.acquire)
    other.do(folder.release)
    holder.do(lock.release)
    for wrong in (
        {"timeout": 0},
        {"timeout": "soon"},
        {"blocking": 1},
        {"blocking_timeout": -1},
        {"prefix": 3},
    ):
        with pytest.raises((TypeError, ValueError), match=r"must be|must not"):
            callers.lock(**wrong)


def test_lock_with_credentials_is_inaccessible_without_them(callers: Callers) -> None:
    one, other = callers.new(), callers.new()
    address = callers.url.removeprefix("zk://") + "/guarded"
    servers = callers.module.connect(f"zk://shop:pass%2Fword@{address}", timeout=SESSION_TIMEOUT)
    lock, same = (
        servers.lock("name"),
        callers.module.Lock(f"zk://shop:pass%2Fword@{address}", "name", SESSION_TIMEOUT),
    )
    assert one.do(lock.acquire)
    assert not other.do(lambda: same.acquire(blocking=False))
    for credentials in ("", "shop:wrong@"):
        unauthorized = callers.module.Lock(f"zk://{credentials}{address}", "name", SESSION_TIMEOUT)
        for call in (unauthorized.acquire, unauthorized.locked):
            with pytest.raises(
                SetupError, match=r"denied permission for /guarded.* with these credentials: NoAuthError"
            ):
                other.do(call)
    one.do(lock.release)
    assert "word" not in repr(servers) + repr(lock)


def test_names_with_slashes_dots_or_unicode_are_separate_locks(callers: Callers) -> None:
    one = callers.new()
    for name in ("a/b", "..", ".", "order 17", "Straße", "a%2Fb"):
        lock, other = callers.lock(name=name), callers.lock(name=name + "x")
        assert one.do(lock.acquire)
        assert one.do(other.acquire)
        one.do(other.release)
        one.do(lock.release)


# ---- tests of a single API ----


def test_connect_creates_each_lock_type_except_redlock(zookeepers: ZooKeepers) -> None:
    servers = redbolt.connect(zookeepers.url, timeout=SESSION_TIMEOUT)
    assert isinstance(servers, redbolt.zookeeper.Servers)  # type: ignore[unreachable]
    with (
        servers.multi_lock("stock:2", "stock:1"),
        servers.semaphore("seats", 3),
        servers.read_write_lock("prices").read,
    ):
        assert not servers.lock("stock:1").acquire(blocking=False)
        taken = servers.multi_lock("stock:3", "stock:2")
        done: list[bool] = []
        thread = threading.Thread(target=lambda: done.append(taken.acquire(blocking_timeout=0.05)))
        thread.start()
        thread.join()
        assert done == [False]
    assert not servers.lock("stock:3").locked()
    with pytest.raises(TypeError, match="red_lock is for Redis"):
        servers.red_lock("a")
    with pytest.raises(LockTimeout, match="held by somebody else: process"), servers.lock("a"):
        with servers.lock("a", blocking=False):
            pass
    redbolt.zookeeper.close()


def test_lock_of_a_killed_process_is_freed_when_its_session_expires(zookeepers: ZooKeepers) -> None:
    code = f"""
        import redbolt.zookeeper, time
        redbolt.zookeeper.Lock({zookeepers.url!r}, "job", {SESSION_TIMEOUT}).acquire()
        print("begun", flush=True)
        time.sleep(60)
        """
    with subprocess.Popen([sys.executable, "-c", dedent(code)], stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "begun\n"
        lock = redbolt.zookeeper.Lock(zookeepers.url, "job", SESSION_TIMEOUT)
        assert not lock.acquire(blocking=False)
        holder.kill()
    assert lock.acquire(blocking_timeout=SESSION_TIMEOUT + 10 * SLACK)
    lock.release()
    redbolt.zookeeper.close()


def test_lost_replies_leave_no_orphaned_znode(zookeepers: ZooKeepers) -> None:
    """The connection is reset repeatedly while znodes are created and deleted."""
    port = int(zookeepers.url.rpartition(":")[2])
    target = type("Target", (), {"url": f"redis://127.0.0.1:{port}", "host": "127.0.0.1", "port": port})()
    with FaultProxy(target) as proxy:
        lock = redbolt.zookeeper.Lock(f"zk://127.0.0.1:{proxy.port}", "name", SESSION_TIMEOUT)
        over = threading.Event()

        def keep_disconnecting() -> None:
            while not over.wait(0.03 * SLACK):
                proxy.reset_connections()

        disconnector = threading.Thread(target=keep_disconnecting)
        with lock:
            pass
        disconnector.start()
        for _ in range(8):
            try:
                if lock.acquire(blocking_timeout=1 * SLACK):
                    lock.release()
            except LockError:
                pass
        over.set()
        disconnector.join()
        eventually(lambda: contender_znodes(zookeepers.url) == [], 3 * SESSION_TIMEOUT + 5 * SLACK)
        assert lock.acquire(blocking_timeout=30 * SLACK)  # the client may still be reconnecting
        assert lock.held
        lock.release()
        redbolt.zookeeper.close()


@pytest.mark.timing
def test_lock_is_reported_lost_within_the_session_timeout_if_the_server_stalls() -> None:
    """The lock counts as lost as soon as its session could have expired.

    Acquiring works again after the server resumes, and after it restarts.
    """
    with ZooKeepers() as servers:
        lock = redbolt.zookeeper.Lock(servers.url, "name", SESSION_TIMEOUT)
        lock.acquire()
        lost = lock.lost
        servers.pause()
        began = time.monotonic()
        is_lost = lost.wait(3 * SESSION_TIMEOUT)
        took = time.monotonic() - began
        assert not lock.held
        assert is_lost
        with timing_check():
            assert took <= SESSION_TIMEOUT + 0.5 * SLACK
        with pytest.raises(NodesUnavailable):
            redbolt.zookeeper.Lock(servers.url, "other", SESSION_TIMEOUT).acquire(blocking=False)
        servers.resume()
        with pytest.raises(LockLost):
            lock.release()
        with timing_check():
            assert lock.acquire(blocking_timeout=20 * SLACK)
        servers.kill()
        servers.start()
        servers.wait()
        other = redbolt.zookeeper.Lock(servers.url, "other", SESSION_TIMEOUT)
        with timing_check():
            assert other.acquire(blocking_timeout=20 * SLACK)
        other.release()
        redbolt.zookeeper.close()


def test_pending_locked_and_holder_calls_survive_a_server_restart() -> None:
    # Use a long session timeout: it limits how long a query waits, and the server restarts slowly.
    with ZooKeepers(longest_ms=60_000) as servers:
        lock = redbolt.zookeeper.Lock(servers.url, "name", 20 * SLACK)
        assert not lock.locked()
        servers.pause()
        queries = [InBackground(query) for query in (lock.locked, lock.holder)]
        sent = lock._shared_session._client._pending
        eventually(lambda: sum(type(request).__name__ == "GetChildren" for request, *_ in list(sent)) >= 2)
        servers.kill()
        servers.start()
        assert [query.result(30) for query in queries] == [False, None]
        redbolt.zookeeper.close()


def test_locks_keep_working_if_one_of_three_servers_is_killed() -> None:
    with ZooKeepers(3) as servers:
        lock = redbolt.zookeeper.Lock(servers.url, "counter", 2 * SESSION_TIMEOUT)
        count = 0

        def work() -> None:
            nonlocal count
            for _ in range(10):
                before = None
                while True:
                    try:
                        with lock:
                            before = count
                            if before == 10:
                                servers.kill(0)
                            count = before + 1
                            break
                    except LockError:
                        if before is not None:  # the increment is done, and only the release failed
                            break

        threads = [threading.Thread(target=work) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60 * SLACK)
        assert count == 30
        redbolt.zookeeper.close()


def test_cancelled_waiter_leaves_no_znode(zookeepers: ZooKeepers) -> None:
    async def main() -> None:
        lock = redbolt.asyncio.zookeeper.Lock(zookeepers.url, "name", SESSION_TIMEOUT)
        async with lock:
            waiting = asyncio.create_task(lock.acquire())
            while len(await asyncio.to_thread(contender_znodes, zookeepers.url)) < 2:
                await asyncio.sleep(0.01)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
        while await asyncio.to_thread(contender_znodes, zookeepers.url):
            await asyncio.sleep(0.05)

    asyncio.run(asyncio.wait_for(main(), 20 * SLACK))
    assert session_for(zookeepers.url.removeprefix("zk://"), SESSION_TIMEOUT).id
    redbolt.zookeeper.close()


def test_cancelling_a_wait_for_lost_keeps_the_lock(zookeepers: ZooKeepers) -> None:
    async def main() -> None:
        async with redbolt.asyncio.zookeeper.Lock(zookeepers.url, "name", SESSION_TIMEOUT) as lock:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(lock.lost.wait(), 0.02)
            waiting = asyncio.create_task(lock.lost.wait())
            assert not await lock.lost.wait(0.02)
            assert lock.held
        assert not await waiting  # lost.wait() returns False after a normal release

    asyncio.run(asyncio.wait_for(main(), 20 * SLACK))
    redbolt.zookeeper.close()


def test_guard_cancels_its_block_when_the_lock_is_lost() -> None:
    async def main(servers: ZooKeepers) -> None:
        lock = redbolt.asyncio.zookeeper.Lock(servers.url, "name", SESSION_TIMEOUT)
        async with lock.guard() as held:
            assert held is lock
            assert await lock.owned()
            async with lock.guard():  # a nested guard neither acquires nor releases the lock
                assert lock.held
            assert await lock.owned()
        assert not await lock.locked()
        with pytest.raises(RuntimeError, match="the body's own"):
            async with lock.guard():
                raise RuntimeError("the body's own")
        assert not await lock.locked()
        with pytest.raises(LockLost, match=r"lost while its block ran: the servers have not answered"):
            async with lock.guard():
                servers.pause()
                await asyncio.sleep(60 * SLACK)
        assert not lock.held
        servers.resume()
        while await lock.locked():
            await asyncio.sleep(0.05)

    with ZooKeepers() as servers:
        asyncio.run(asyncio.wait_for(main(servers), 60 * SLACK))
        redbolt.zookeeper.close()


def test_a_lock_that_was_lost_stays_lost() -> None:
    """A late reply from the servers does not revive the lock, since the holder may have stopped its work."""
    session = SimpleNamespace(valid_until_ns=lambda session_id: until_ns)
    contender = Contender(session, "/redbolt/name", "mark", "/redbolt/name/mark", 1, 1)
    until_ns = now_ns() + 10**12
    assert (contender.held, contender.reason) == (True, "")
    until_ns = now_ns() - 1
    assert not contender.held
    until_ns = now_ns() + 10**12
    assert not contender.held
    assert "have not answered" in contender.reason
