"""Rejections, health checks and failovers on a connection that has a WAIT to send or in flight."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._redis.pure.connection import Connection
from redbolt.local import LocalCluster
from tests.support.client_limit import client_limit
from tests.support.clients import eventually, raw
from tests.support.replicas import replication_info
from tests.system.replicas.calls import LEASE, resume


def test_rejected_attempts_are_undone_while_another_task_needs_a_wait(primary, replica, forced_engine):
    """A WAIT can follow an undo in one flush. If the two are confused, the undo is freed twice.

    That seldom crashes, but a memory checker reports it.
    """

    def reject_latch(argv):
        if argv[3:4] == [b"latch"]:
            argv[:] = b"EVAL", b"return {err = 'LOADING the dataset'}", b"0"

    async def wait_in_vain(latch):
        with pytest.raises(redbolt.LockError, match="LOADING"):
            await latch.wait(0)  # an attempt that has no WAIT of its own

    async def main():
        semaphore = redbolt.asyncio.PlainSemaphore(primary.url, "permits", node_timeout=20)
        latch = redbolt.asyncio.CountDownLatch(primary.url, "latch", node_timeout=20)
        await semaphore.release()
        for turns in list(range(5)) * 8:
            rejected = asyncio.create_task(wait_in_vain(latch))
            for _ in range(turns):
                await asyncio.sleep(0)
            raw(primary.proxy, "PING")  # blocks the loop, while the rejection arrives
            await asyncio.sleep(0)
            await semaphore.release()  # it is queued, and then the loop reads the rejection
            await rejected
        await redbolt.asyncio.close()

    primary.proxy.on_command = reject_latch
    asyncio.run(main())
    assert raw(replica.server, "GET", "permits") == b"41"


def test_threads_share_the_connections_of_a_full_server(primary, replica, forced_engine):
    def use(name):
        for _ in range(5):
            with redbolt.Lock(primary.server.url, name, LEASE, node_timeout=20):
                assert raw(replica.server, "EXISTS", name)

    use("first")
    with client_limit(primary.server.url, room=1), ThreadPoolExecutor(8) as pool:
        list(pool.map(use, "abcdefgh"))


def test_health_check_does_not_end_a_connection_that_repeats_its_wait(primary, replica, clock):
    def new_lock(name):
        return redbolt.asyncio.Lock(
            primary.url, name, LEASE, engine="pure", node_timeout=1, thread_local=False
        )

    async def main():
        async with new_lock("first"):
            replica.hold()
        locks = [new_lock("a"), new_lock("b")]
        primary.proxy.packets.clear()
        stalled = asyncio.create_task(locks[0].acquire(blocking=False))
        await asyncio.to_thread(eventually, primary.is_stalled)

        for each in gc.get_objects():
            if issubclass(type(each), Connection):
                each.require_health_check()  # as after another connection has reached a wrong server
        primary.speed_up(clock)
        try:
            assert await locks[1].acquire(blocking=False)
            assert await stalled
            for lock in locks:
                await lock.release()
        finally:
            await redbolt.asyncio.close()

    asyncio.run(main())


def test_task_that_is_held_back_behind_a_wait_times_out_on_a_silent_connection(
    primary, replica, forced_engine, clock
):
    is_silent = threading.Event()
    may_answer = threading.Event()

    def fall_silent():
        if primary.is_stalled():
            is_silent.set()
            may_answer.wait(30)

    def start(name):
        lock = redbolt.asyncio.Lock(primary.url, name, LEASE, node_timeout=5)
        return asyncio.create_task(lock.acquire(blocking=False))

    async def main():
        async with redbolt.asyncio.Lock(primary.url, "first", LEASE, node_timeout=20):
            replica.hold()
        primary.proxy.packets.clear()
        primary.proxy.on_wait = fall_silent
        try:
            stalled = start("stalled")
            assert await asyncio.to_thread(is_silent.wait, 10)
            held_back = start("held back")
            await asyncio.to_thread(eventually, lambda: (held_back.done() and stalled.done()) or clock(2))
            for call in stalled, held_back:
                with pytest.raises(redbolt.NodesUnavailable):
                    await call
        finally:
            may_answer.set()
            await redbolt.asyncio.close()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.timing
def test_silent_connection_is_replaced_although_its_wait_is_unanswered(primary, replica, forced_engine):
    def is_server_reachable():
        with suppress(redbolt.NodesUnavailable):
            return not redbolt.Lock(primary.url, "unused", node_timeout=1).locked()
        return False

    async def use(name):
        async with redbolt.asyncio.Lock(primary.url, name, LEASE, node_timeout=1, blocking=False):
            assert raw(replica.server, "EXISTS", name)

    async def main():
        try:
            await use("first")
            primary.proxy.forget()
            with pytest.raises(redbolt.NodesUnavailable):
                await use("second")
            eventually(is_server_reachable)
            await use("third")
        finally:
            await redbolt.asyncio.close()

    asyncio.run(main())


@pytest.mark.slow
def test_attempts_that_a_takeover_interrupts_are_undone_on_the_new_primary(actors):
    def use(name):
        with actors.lock_on(cluster.url, "{b}" + name, node_timeout=None, blocking_timeout=5):
            return raw(successor, "EXISTS", "{b}" + name)

    with LocalCluster(3, 2, node_timeout=30) as cluster, ThreadPoolExecutor(8) as pool:
        old, successor, lagging = list(cluster)[::3]  # the shard of the hash tag
        eventually(lambda: str(replication_info(old)).count("'online'") == 2, 20)
        with actors.lock_on(cluster.url, "{b}", node_timeout=20):
            pass
        eventually(lambda: not raw(successor, "DBSIZE"))
        lagging.pause()

        results = pool.map(use, "abcdefgh")
        eventually(lambda: raw(successor, "DBSIZE") == 8)
        raw(successor, "CLUSTER", "FAILOVER", "TAKEOVER")
        assert all(results)
        redbolt.close()


@pytest.mark.slow
def test_resume_that_a_takeover_interrupts_is_repeated_on_the_new_primary(actors, background):
    def stored_token():
        with redis.Redis(successor.host, successor.port, single_connection_client=True) as client:
            client.readonly()  # it is a replica at first
            return client.get("{b}")

    with LocalCluster(3, 2, node_timeout=30) as cluster:
        old, successor, lagging = list(cluster)[::3]  # the shard of the hash tag
        eventually(lambda: str(replication_info(old)).count("'online'") == 2, 20)
        token = redbolt.Locker(cluster.url, node_timeout=20).acquire("{b}", LEASE)
        eventually(stored_token)
        lagging.pause()

        resumed = background.submit(resume, actors, cluster.url, "{b}", token, stored_token)
        eventually(lambda: stored_token() != token.encode())
        raw(successor, "CLUSTER", "FAILOVER", "TAKEOVER")
        assert resumed.result(30) not in (None, token.encode())
        assert stored_token() is None
        redbolt.close()
