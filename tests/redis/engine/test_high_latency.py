"""The default node timeout adapts to the servers' round-trip time; an explicit timeout is fixed."""

import asyncio
import os
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import cycle, product

import pytest

import redbolt
import redbolt.asyncio
from redbolt import RedLock
from redbolt._redis.protocol.timeouts import adaptive_timeout_ns, max_timeout_ns, remaining_timeout_ns
from tests.conftest import ENGINE_KINDS
from tests.support.added_rtt import DistantServers
from tests.support.clients import eventually
from tests.support.event_loops import awaited
from tests.support.lock_uses import reported_timeout_ms
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check

pytestmark = [pytest.mark.slow, pytest.mark.timing]
APIS = redbolt, redbolt.asyncio
both_apis = pytest.mark.parametrize("api", APIS, ids=["threads", "tasks"])
MS = 1_000_000


@pytest.fixture
def remote_servers(tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)  # avoids loading the system's CAs for each client
    with DistantServers(tmp_path) as servers:
        yield servers
        redbolt.close()


@both_apis
@pytest.mark.parametrize(("round_trip", "tls"), [(0.02, False), (0.15, True)])
def test_first_acquire_and_release_after_idle_minutes_succeed_at_high_rtt(
    engine_kind, api, remote_servers, clock, round_trip, tls
):
    lock = api.RedLock(remote_servers.nodes(round_trip, tls), "name", 600, engine=engine_kind)

    async def use():
        assert await awaited(lock.acquire(blocking=False))
        assert await awaited(lock.owned())
        clock(300)
        await awaited(lock.release())

    asyncio.run(use())


@pytest.mark.parametrize("timers_first", [False, True])
def test_timeout_of_a_command_delayed_by_a_blocked_loop_starts_when_it_is_sent(
    engine_kind, remote_servers, clock, timers_first
):
    [url] = remote_servers.nodes(0.15, count=1)
    semaphore = redbolt.asyncio.PlainSemaphore(url, "name", engine=engine_kind)

    async def use():
        await semaphore.set_permits(1)
        assert await semaphore.acquire(blocking=False)  # defers a cleanup until the next command
        clock(7)
        if timers_first:
            await asyncio.sleep(0.06)  # lets the loop's timer send the cleanup separately
        assert await semaphore.release() == 1

    asyncio.run(use())


def run_concurrently(use, cases):
    """Run a coroutine for each case in a thread of its own, since they mostly wait."""
    with ThreadPoolExecutor(len(cases)) as pool:
        for run in as_completed([pool.submit(asyncio.run, use(*case)) for case in cases]):
            run.result()


def test_each_lock_type_works_with_default_timeouts_at_high_rtt(engine_kind, remote_servers, clock):
    [url] = remote_servers.nodes(0.15, tls=True, count=1)
    types = [
        "ReentrantLock",
        "FairLock",
        "FencedLock",
        "ReadWriteLock",
        "Semaphore",
        "PlainSemaphore",
        "CountDownLatch",
    ]
    cases = list(enumerate(product(APIS, types)))
    idle = threading.Barrier(len(cases), lambda: clock(300), timeout=10)

    async def use(database, case):
        api, name = case
        own_url = url.replace("/1?", f"/{database}?")  # a new engine for each case, so each connects
        arguments = {"Semaphore": (1, 600), "PlainSemaphore": (), "CountDownLatch": ()}.get(name, (600,))
        primitive = getattr(api, name)(own_url, "name", *arguments, engine=engine_kind)
        if name == "CountDownLatch":
            assert await awaited(primitive.set_count(1))
            assert not await awaited(primitive.wait(0))
            idle.wait()
            assert await awaited(primitive.count_down()) == 0
            assert await awaited(primitive.wait(0))
            return
        if name == "PlainSemaphore":
            assert not await awaited(primitive.acquire(blocking=False))
            assert await awaited(primitive.set_permits(1))
        lock = primitive.write if name == "ReadWriteLock" else primitive
        assert await awaited(lock.acquire(blocking=False))
        if name == "PlainSemaphore":  # read the acquire's outstanding reply before the clock jumps
            assert await awaited(lock.available()) == 0
        idle.wait()
        await awaited(lock.release())

    run_concurrently(use, cases)


def test_sentinel_and_cluster_locks_work_with_default_timeouts_at_high_rtt(remote_servers, clock):
    urls = [
        start(0.15, tls)
        for start in (remote_servers.sentinel, remote_servers.cluster)
        for tls in (False, True)
    ]
    cases = list(zip(product(urls, APIS), cycle([*ENGINE_KINDS, *reversed(ENGINE_KINDS)])))
    idle = threading.Barrier(len(cases), lambda: clock(300), timeout=10)

    async def use(case, engine_kind):
        url, api = case
        if api is redbolt.asyncio:
            url = url.replace("//:", "//default:")  # a separate engine from the threaded case
        # The seed node lacks this slot.
        lock = api.Lock(url, f"{{a}}:{api.__name__}", 600, engine=engine_kind)
        assert await awaited(lock.acquire(blocking=False))
        idle.wait()
        await awaited(lock.release())

    run_concurrently(use, cases)


@both_apis
def test_locker_acquire_and_unlock_by_key_work_at_high_rtt(engine_kind, api, remote_servers):
    urls = remote_servers.nodes(0.07)
    locker, manager = (
        api.Locker(urls, engine=engine_kind),
        api.RedLock(urls, retry_count=1, engine=engine_kind),
    )

    async def use():
        token = await awaited(locker.acquire("key", 30, 1))
        with timing_check():
            assert token
            assert await awaited(manager.unlock("key", token))

    asyncio.run(use())


@pytest.mark.parametrize("local_queue", [True, False])
def test_waiter_acquires_after_a_renewed_holder_releases_at_high_rtt(
    engine_kind, remote_servers, local_queue
):
    urls = remote_servers.nodes(0.07)
    holder, waiter = (
        RedLock(urls, "name", 3, renew=True, thread_local=False, local_queue=local_queue, engine=engine_kind)
        for _ in range(2)
    )
    assert holder.acquire(blocking=False)
    waiting = InBackground(lambda: waiter.acquire(blocking_timeout=10))
    eventually(lambda: holder.lease.left() < 2.2, 5)
    eventually(lambda: holder.lease.left() > 2.2, 5)
    assert waiting.is_alive()
    holder.release()
    assert waiting.result()
    waiter.release()


@pytest.mark.parametrize(
    ("options", "expected"), [({}, 1000), ({"node_timeout": 0.05}, 50)], ids=["default", "given"]
)
@pytest.mark.parametrize("pickled", [False, True])
def test_first_call_times_out_after_a_second_unless_node_timeout_is_given(
    engine_kind, valkey, options, expected, pickled
):
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        # Cache the profile with the default timeout first: a lock with node_timeout=0.05 must not reuse it.
        RedLock([proxy.url], "name", 0.8, engine=engine_kind)
        lock = RedLock([proxy.url], "name", 0.8, engine=engine_kind, **options)
        with timing_check():
            assert reported_timeout_ms(pickle.loads(pickle.dumps(lock)) if pickled else lock) == expected
        proxy.clear_faults()
        redbolt.close()


def test_shortened_timeout_stays_within_the_remaining_upper_bound():
    assert max_timeout_ns(remaining_timeout_ns(50 * MS, 10 * MS - 7)) == 40 * MS
    assert remaining_timeout_ns(adaptive_timeout_ns(50, 1000), 300 * MS) == adaptive_timeout_ns(50, 700)
    assert remaining_timeout_ns(adaptive_timeout_ns(50, 1000), 2000 * MS) == MS
