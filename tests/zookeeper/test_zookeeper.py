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
from redbolt._zookeeper.recipe import Contender
from redbolt._zookeeper.session import session_for
from tests.support.clients import SLACK, eventually
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.zookeeper import ZooKeepers
from tests.zookeeper.conftest import SESSION, People

pytestmark = pytest.mark.peers


def nodes_of(url: str, name: str = "name") -> list[str]:
    """The contenders that the server knows."""
    client = KazooClient(url.removeprefix("zk://"))
    client.start(10)
    try:
        folder = f"/redbolt/{name}"
        return client.get_children(folder) if client.exists(folder) else []
    finally:
        client.stop()
        client.close()


def test_one_at_a_time_in_the_order_of_arrival(people: People) -> None:
    lock, everybody = people.lock(), [people.new() for _ in range(4)]
    assert everybody[0].do(lock.acquire)
    assert everybody[0].do(lambda: lock.held)
    assert 0 < everybody[0].do(lock.left) < SESSION
    eventually(lambda: SESSION / 2 < everybody[0].do(lock.left) < SESSION)  # a slow acquire uses up time
    assert everybody[1].do(lock.locked)
    assert not everybody[1].do(lambda: lock.acquire(blocking=False))
    assert not everybody[1].do(lambda: lock.acquire(blocking_timeout=0.05))
    assert len(nodes_of(people.url)) == 1
    waiting, fences = [], [everybody[0].do(lambda: lock.fence)]
    for number, actor in enumerate(everybody[1:], 2):
        waiting.append(actor.start(lock.acquire))
        eventually(lambda number=number: len(nodes_of(people.url)) == number)  # type: ignore[misc]
    for before, actor, future in zip(everybody, everybody[1:], waiting, strict=False):
        assert not future.done()
        before.do(lock.release)
        assert future.result(5 * SLACK)
        fences.append(actor.do(lambda: lock.fence))
    everybody[-1].do(lock.release)
    assert fences == sorted(set(fences))
    assert not everybody[0].do(lock.locked)
    assert nodes_of(people.url) == []


def test_waiting_for_longer_than_a_session_lasts(people: People) -> None:
    lock, one, two = people.lock(), people.new(), people.new()
    one.do(lock.acquire)
    assert not two.do(lambda: lock.acquire(blocking_timeout=1.2 * SESSION))
    waiting = two.start(lock.acquire)
    assert not wait([waiting], 1.2 * SESSION).done
    one.do(lock.release)
    assert waiting.result(5 * SLACK)
    two.do(lock.release)
    assert nodes_of(people.url) == []


def test_who_holds_it(people: People) -> None:
    lock, one, two = people.lock(), people.new(), people.new()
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


def test_readers_and_writers(people: People) -> None:
    lock, everybody = people.lock("ReadWriteLock"), [people.new() for _ in range(4)]
    assert all(reader.do(lock.read.acquire) for reader in everybody[:2])
    assert not everybody[2].do(lambda: lock.write.acquire(blocking=False))
    writing = everybody[2].start(lock.write.acquire)
    eventually(lambda: len(nodes_of(people.url)) == 3)
    assert not everybody[3].do(lambda: lock.read.acquire(blocking=False))  # the writer was there before
    for reader in everybody[:2]:
        reader.do(lock.read.release)
    assert writing.result(5 * SLACK)
    reading = everybody[3].start(lock.read.acquire)
    everybody[2].do(lock.write.release)
    assert reading.result(5 * SLACK)
    everybody[3].do(lock.read.release)


def test_a_semaphore(people: People) -> None:
    sem, everybody = people.lock("Semaphore", 2), [people.new() for _ in range(4)]
    assert (everybody[0].do(sem.available), everybody[0].do(sem.locked)) == (2, False)
    assert [one.do(lambda: sem.acquire(blocking=False)) for one in everybody[:3]] == [True, True, False]
    waiting = [one.start(sem.acquire) for one in everybody[2:]]
    eventually(lambda: len(nodes_of(people.url)) == 4)
    assert (everybody[0].do(sem.available), everybody[0].do(sem.locked)) == (0, True)
    for one in everybody[:2]:
        one.do(sem.release)
    assert all(one.result(5 * SLACK) for one in waiting)
    for one in everybody[2:]:
        one.do(sem.release)


def test_several_at_once(people: People) -> None:
    r = (redbolt if people.api == "threads" else redbolt.asyncio).connect(people.url, timeout=SESSION)
    one, two = people.new(), people.new()
    both, others = r.multi_lock("stock:2", "stock:1"), r.multi_lock("stock:3", "stock:2")
    assert one.do(both.acquire)
    assert (one.do(lambda: both.held), two.do(lambda: both.held)) == (True, False)
    assert 0 < one.do(both.left) < SESSION
    eventually(lambda: SESSION / 2 < one.do(both.left) < SESSION)  # a slow acquire uses up time
    assert two.do(both.locked)
    assert not two.do(lambda: r.lock("stock:1").acquire(blocking=False))
    assert not two.do(lambda: others.acquire(blocking_timeout=0.05))
    assert not two.do(r.lock("stock:3").locked)
    one.do(both.release)
    assert two.do(others.acquire)
    two.do(others.release)
    assert not two.do(people.module.MultiLock([r.lock("stock:2"), r.lock("stock:3")]).locked)
    for locks, problem in (
        ((), "needs at least one lock"),
        ((r.lock("a"), r.lock("a")), "the same lock twice"),
    ):
        with pytest.raises(ValueError, match=problem):
            people.module.MultiLock(*locks)
    with pytest.raises(TypeError, match="each member must be a lock"):
        people.module.MultiLock(r.lock("a"), redbolt.Lock("redis://localhost", "b"))


def test_a_block_of_several_locks_ends_with_the_release_of_a_derived_class(people):
    released = []

    class Logged(people.module.MultiLock):
        def release(self):
            released.append(self)
            return super().release()

    both = Logged(people.module.Lock(people.url, name, timeout=SESSION) for name in "ab")

    async def use():
        async with both:
            pass

    if people.api == "threads":
        with both:
            pass
    else:
        asyncio.run(use())
    assert released == [both]
    assert not people.new().do(both.locked)


def test_a_patched_method_for_tasks_can_be_awaited():
    with mock.patch("redbolt.asyncio.zookeeper.Lock.acquire", return_value=True) as acquire:
        assert asyncio.run(acquire()) is True


def test_a_with_statement_needs_all_of_several_locks(people: People) -> None:
    r = (redbolt if people.api == "threads" else redbolt.asyncio).connect(people.url, timeout=SESSION)
    one, two = people.new(), people.new()
    patient = (redbolt if people.api == "threads" else redbolt.asyncio).connect(
        people.url, timeout=SESSION, blocking_timeout=0.05
    )
    taken, several = r.lock("stock:2"), patient.multi_lock("stock:1", "stock:2")
    one.do(taken.acquire)
    with pytest.raises(LockTimeout, match=r"stock:1.*stock:2"):
        two.do(several.__enter__ if people.api == "threads" else several.__aenter__)
    assert not two.do(r.lock("stock:1").locked)
    one.do(taken.release)


def test_a_session_that_the_servers_have_ended(people: People) -> None:
    lock, one, two = people.lock(), people.new(), people.new()
    one.do(lock.acquire)
    lost = one.do(lambda: lock.lost)
    assert not lost.is_set()
    client = KazooClient(people.url.removeprefix("zk://"))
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


def test_what_zookeeper_lacks(people: People) -> None:
    lock = people.lock()
    for call in (lambda: lock.extend(5), lock.reacquire):
        with pytest.raises(TypeError, match="lasts as long as the session"):
            call()
    with pytest.raises(TypeError, match=r"use lock\.fence"):
        lock.transaction("stock")
    with pytest.raises(TypeError, match="has no option renew; it has timeout"):
        people.lock(renew=True)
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
            people.module.Lock(url, "name")
        assert "secret" not in str(caught.value)
    assert repr(people.lock(name="order:17")).startswith("<Lock 'order:17' on 127.0.0.1:")


def test_options(people: People) -> None:
    holder, other = people.new(), people.new()
    lock = people.lock(name=b"name", prefix="shop:")
    assert holder.do(lock.acquire)
    for options in (
        {"blocking": False},
        {"blocking_timeout": 0},
        {"blocking_timeout": timedelta(milliseconds=20)},
    ):
        taken = people.lock(name="shop:name", **options)
        assert not other.do(taken.acquire)
        waiting = other.start(lambda taken=taken: taken.acquire(True, 5 * SLACK))  # type: ignore[misc]
        holder.do(lock.release)
        assert waiting.result(5 * SLACK)  # the arguments of a call replace those of the object
        other.do(taken.release)
        assert holder.do(lock.acquire)
    assert other.do(people.lock(name="name").acquire)
    folder = people.module.Lock(f"{people.url}/other/place", "shop:name", SESSION, blocking=False)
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
            people.lock(**wrong)


def test_a_login(people: People) -> None:
    one, other = people.new(), people.new()
    place = people.url.removeprefix("zk://") + "/guarded"
    r = people.module.connect(f"zk://shop:pass%2Fword@{place}", timeout=SESSION)
    lock, same = r.lock("name"), people.module.Lock(f"zk://shop:pass%2Fword@{place}", "name", SESSION)
    assert one.do(lock.acquire)
    assert not other.do(lambda: same.acquire(blocking=False))
    for login in ("", "shop:wrong@"):
        stranger = people.module.Lock(f"zk://{login}{place}", "name", SESSION)
        for call in (stranger.acquire, stranger.locked):
            with pytest.raises(
                SetupError, match=r"denied permission for /guarded.* with these credentials: NoAuthError"
            ):
                other.do(call)
    one.do(lock.release)
    assert "word" not in repr(r) + repr(lock)


def test_names_stay_in_their_place(people: People) -> None:
    one = people.new()
    for name in ("a/b", "..", ".", "order 17", "Straße", "a%2Fb"):
        lock, other = people.lock(name=name), people.lock(name=name + "x")
        assert one.do(lock.acquire)
        assert one.do(other.acquire)
        one.do(other.release)
        one.do(lock.release)


# ---- threads alone ----


def test_connect_and_several_locks_at_once(zookeepers: ZooKeepers) -> None:
    r = redbolt.connect(zookeepers.url, timeout=SESSION)
    assert isinstance(r, redbolt.zookeeper.Servers)  # type: ignore[unreachable]
    with r.multi_lock("stock:2", "stock:1"), r.semaphore("seats", 3), r.read_write_lock("prices").read:
        assert not r.lock("stock:1").acquire(blocking=False)
        taken = r.multi_lock("stock:3", "stock:2")
        done: list[bool] = []
        thread = threading.Thread(target=lambda: done.append(taken.acquire(blocking_timeout=0.05)))
        thread.start()
        thread.join()
        assert done == [False]
    assert not r.lock("stock:3").locked()
    with pytest.raises(TypeError, match="red_lock is for Redis"):
        r.red_lock("a")
    with pytest.raises(LockTimeout, match="held by somebody else: process"), r.lock("a"):
        with r.lock("a", blocking=False):
            pass
    redbolt.zookeeper.close()


def test_a_holder_that_dies(zookeepers: ZooKeepers) -> None:
    code = f"""
        import redbolt.zookeeper, time
        redbolt.zookeeper.Lock({zookeepers.url!r}, "job", {SESSION}).acquire()
        print("begun", flush=True)
        time.sleep(60)
        """
    with subprocess.Popen([sys.executable, "-c", dedent(code)], stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "begun\n"
        lock = redbolt.zookeeper.Lock(zookeepers.url, "job", SESSION)
        assert not lock.acquire(blocking=False)
        holder.kill()
    assert lock.acquire(blocking_timeout=SESSION + 10 * SLACK)
    lock.release()
    redbolt.zookeeper.close()


def test_replies_that_are_lost_leave_no_node(zookeepers: ZooKeepers) -> None:
    """The connection is cut while a node is created or deleted, again and again."""
    port = int(zookeepers.url.rpartition(":")[2])
    target = type("Target", (), {"url": f"redis://127.0.0.1:{port}", "host": "127.0.0.1", "port": port})()
    with FaultProxy(target) as proxy:
        lock = redbolt.zookeeper.Lock(f"zk://127.0.0.1:{proxy.port}", "name", SESSION)
        over = threading.Event()

        def cut() -> None:
            while not over.wait(0.03 * SLACK):
                proxy.reset_connections()

        cutting = threading.Thread(target=cut)
        with lock:
            pass
        cutting.start()
        for _ in range(8):
            try:
                if lock.acquire(blocking_timeout=1 * SLACK):
                    lock.release()
            except LockError:
                pass
        over.set()
        cutting.join()
        eventually(lambda: nodes_of(zookeepers.url) == [], 3 * SESSION + 5 * SLACK)
        assert lock.acquire(blocking_timeout=30 * SLACK)  # the client may still be reconnecting
        assert lock.held
        lock.release()
        redbolt.zookeeper.close()


@pytest.mark.timing
def test_silence_ends_a_lock_before_its_session_does() -> None:
    """A suspended connection counts as a loss when the session could have expired. An acquire works
    afterwards, and after a restart.
    """
    with ZooKeepers() as servers:
        lock = redbolt.zookeeper.Lock(servers.url, "name", SESSION)
        lock.acquire()
        lost = lock.lost
        servers.pause()
        began = time.monotonic()
        is_lost = lost.wait(3 * SESSION)
        took = time.monotonic() - began
        assert not lock.held
        assert is_lost
        with timing_check():
            assert took <= SESSION + 0.5 * SLACK
        with pytest.raises(NodesUnavailable):
            redbolt.zookeeper.Lock(servers.url, "other", SESSION).acquire(blocking=False)
        servers.resume()
        with pytest.raises(LockLost):
            lock.release()
        with timing_check():
            assert lock.acquire(blocking_timeout=20 * SLACK)
        servers.kill()
        servers.start()
        servers.wait()
        other = redbolt.zookeeper.Lock(servers.url, "other", SESSION)
        with timing_check():
            assert other.acquire(blocking_timeout=20 * SLACK)
        other.release()
        redbolt.zookeeper.close()


def test_a_question_is_answered_after_a_restart() -> None:
    with ZooKeepers(longest_ms=60_000) as servers:  # a question waits for one session, and Java starts slowly
        lock = redbolt.zookeeper.Lock(servers.url, "name", 20 * SLACK)
        assert not lock.locked()
        servers.pause()
        questions = [InBackground(question) for question in (lock.locked, lock.holder)]
        sent = lock._shared_session._client._pending
        eventually(lambda: sum(type(request).__name__ == "GetChildren" for request, *_ in list(sent)) >= 2)
        servers.kill()
        servers.start()
        assert [question.result(30) for question in questions] == [False, None]
        redbolt.zookeeper.close()


def test_an_ensemble_goes_on_without_one_of_three() -> None:
    with ZooKeepers(3) as servers:
        lock = redbolt.zookeeper.Lock(servers.url, "counter", 2 * SESSION)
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
                        if before is not None:  # it has counted, and only the release failed
                            break

        threads = [threading.Thread(target=work) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60 * SLACK)
        assert count == 30
        redbolt.zookeeper.close()


def test_a_cancelled_task_holds_nothing(zookeepers: ZooKeepers) -> None:
    async def main() -> None:
        lock = redbolt.asyncio.zookeeper.Lock(zookeepers.url, "name", SESSION)
        async with lock:
            waiting = asyncio.create_task(lock.acquire())
            while len(await asyncio.to_thread(nodes_of, zookeepers.url)) < 2:
                await asyncio.sleep(0.01)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
        while await asyncio.to_thread(nodes_of, zookeepers.url):
            await asyncio.sleep(0.05)

    asyncio.run(asyncio.wait_for(main(), 20 * SLACK))
    assert session_for(zookeepers.url.removeprefix("zk://"), SESSION).id
    redbolt.zookeeper.close()


def test_a_task_may_stop_waiting_for_a_loss(zookeepers: ZooKeepers) -> None:
    async def main() -> None:
        async with redbolt.asyncio.zookeeper.Lock(zookeepers.url, "name", SESSION) as lock:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(lock.lost.wait(), 0.02)
            waiting = asyncio.create_task(lock.lost.wait())
            assert not await lock.lost.wait(0.02)
            assert lock.held
        assert not await waiting  # it was released

    asyncio.run(asyncio.wait_for(main(), 20 * SLACK))
    redbolt.zookeeper.close()


def test_a_guard_cancels_its_block() -> None:
    async def main(servers: ZooKeepers) -> None:
        lock = redbolt.asyncio.zookeeper.Lock(servers.url, "name", SESSION)
        async with lock.guard() as held:
            assert held is lock
            assert await lock.owned()
            async with lock.guard():  # the task holds it already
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
    """Also if the servers answer again before they have ended the session: the holder may have stopped."""
    session = SimpleNamespace(valid_until_ns=lambda session_id: until_ns)
    contender = Contender(session, "/redbolt/name", "mark", "/redbolt/name/mark", 1, 1)
    until_ns = now_ns() + 10**12
    assert (contender.held, contender.reason) == (True, "")
    until_ns = now_ns() - 1
    assert not contender.held
    until_ns = now_ns() + 10**12
    assert not contender.held
    assert "have not answered" in contender.reason
