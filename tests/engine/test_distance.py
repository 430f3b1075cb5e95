"""The default node timeout follows the distance of the servers; one that is given is fixed."""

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
from redbolt._redis.timeouts import adaptive_timeout_ns, max_timeout_ns, remaining_timeout_ns
from tests.conftest import KINDS
from tests.support.clients import eventually
from tests.support.distance import DistantServers
from tests.support.event_loops import awaited
from tests.support.lock_uses import limit_ms
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.time_checks import check_of_time

pytestmark = [pytest.mark.slow, pytest.mark.timing]
APIS = redbolt, redbolt.asyncio
both_apis = pytest.mark.parametrize("api", APIS, ids=["threads", "tasks"])
MS = 1_000_000


@pytest.fixture
def away(tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)  # many clients would load the system's at once
    with DistantServers(tmp_path) as servers:
        yield servers
        redbolt.close()


@both_apis
@pytest.mark.parametrize(("round_trip", "tls"), [(0.02, False), (0.15, True)])
def test_a_first_acquire_and_a_release_after_idle_minutes(engine_kind, api, away, clock, round_trip, tls):
    lock = api.RedLock(away.nodes(round_trip, tls), "name", 600, engine=engine_kind)

    async def use():
        assert await awaited(lock.acquire(blocking=False))
        assert await awaited(lock.owned())
        clock(300)
        await awaited(lock.release())

    asyncio.run(use())


@pytest.mark.parametrize("timers_first", [False, True])
def test_a_command_that_a_blocked_loop_held_back_is_timed_from_its_sending(
    engine_kind, away, clock, timers_first
):
    [url] = away.nodes(0.15, count=1)
    semaphore = redbolt.asyncio.PlainSemaphore(url, "name", engine=engine_kind)

    async def use():
        await semaphore.set_permits(1)
        assert await semaphore.acquire(blocking=False)  # its clean-up waits for the next command
        clock(7)
        if timers_first:
            await asyncio.sleep(0.06)  # the loop's earlier timer sends it alone
        assert await semaphore.release() == 1

    asyncio.run(use())


def side_by_side(use, cases):
    """Run a coroutine for each case in a thread of its own, since they mostly wait."""
    with ThreadPoolExecutor(len(cases)) as pool:
        for run in as_completed([pool.submit(asyncio.run, use(*case)) for case in cases]):
            run.result()


def test_each_type_on_one_distant_server(engine_kind, away, clock):
    [url] = away.nodes(0.15, tls=True, count=1)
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
        own_url = url.replace("/1?", f"/{database}?")  # so that each is the first call of its engine
        arguments = {"Semaphore": (1, 600), "PlainSemaphore": (), "CountDownLatch": ()}.get(name, (600,))
        made = getattr(api, name)(own_url, "name", *arguments, engine=engine_kind)
        if name == "CountDownLatch":
            assert await awaited(made.set_count(1))
            assert not await awaited(made.wait(0))
            idle.wait()
            assert await awaited(made.count_down()) == 0
            assert await awaited(made.wait(0))
            return
        if name == "PlainSemaphore":
            assert not await awaited(made.acquire(blocking=False))
            assert await awaited(made.set_permits(1))
        lock = made.write if name == "ReadWriteLock" else made
        assert await awaited(lock.acquire(blocking=False))
        if name == "PlainSemaphore":  # its acquire leaves a reply under way, which must precede the minutes
            assert await awaited(lock.available()) == 0
        idle.wait()
        await awaited(lock.release())

    side_by_side(use, cases)


def test_distant_sentinels_and_clusters(away, clock):
    urls = [start(0.15, tls) for start in (away.sentinel, away.cluster) for tls in (False, True)]
    cases = list(zip(product(urls, APIS), cycle([*KINDS, *reversed(KINDS)])))
    idle = threading.Barrier(len(cases), lambda: clock(300), timeout=10)

    async def use(case, engine_kind):
        url, api = case
        if api is redbolt.asyncio:
            url = url.replace("//:", "//default:")  # so that it shares nothing with the threads
        lock = api.Lock(url, f"{{a}}:{api.__name__}", 600, engine=engine_kind)  # not in a slot of the seed
        assert await awaited(lock.acquire(blocking=False))
        idle.wait()
        await awaited(lock.release())

    side_by_side(use, cases)


@both_apis
def test_locks_by_key(engine_kind, api, away):
    urls = away.nodes(0.07)
    locker, manager = (
        api.Locker(urls, engine=engine_kind),
        api.RedLock(urls, retry_count=1, engine=engine_kind),
    )

    async def use():
        token = await awaited(locker.acquire("key", 30, 1))
        with check_of_time():
            assert token
            assert await awaited(manager.unlock("key", token))

    asyncio.run(use())


@pytest.mark.parametrize("local_queue", [True, False])
def test_a_waiter_follows_a_holder_whose_lease_was_renewed(engine_kind, away, local_queue):
    urls = away.nodes(0.07)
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
def test_the_limit_of_a_first_call(engine_kind, valkey, options, expected, pickled):
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        RedLock([proxy.url], "name", 0.8, engine=engine_kind)  # its profile is not that of an explicit 0.05
        lock = RedLock([proxy.url], "name", 0.8, engine=engine_kind, **options)
        with check_of_time():
            assert limit_ms(pickle.loads(pickle.dumps(lock)) if pickled else lock) == expected
        proxy.heal()
        redbolt.close()


def test_the_rest_of_a_timeout_stays_within_its_upper_bound():
    assert max_timeout_ns(remaining_timeout_ns(50 * MS, 10 * MS - 7)) == 40 * MS
    assert remaining_timeout_ns(adaptive_timeout_ns(50, 1000), 300 * MS) == adaptive_timeout_ns(50, 700)
    assert remaining_timeout_ns(adaptive_timeout_ns(50, 1000), 2000 * MS) == MS
