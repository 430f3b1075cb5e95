"""The default node timeout follows the distance of the servers; one that is given is fixed."""

import asyncio
import inspect
import pickle
import re
from contextlib import ExitStack, suppress

import pytest

import redbolt
import redbolt.asyncio
from redbolt import NodesUnavailable, RedLock
from redbolt._redis.timeouts import adaptive_ns, longest_ns, shortened_ns
from redbolt.local import LocalNodes
from tests.support.clients import eventually
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.tls import Certificate, TlsFront

pytestmark = [pytest.mark.slow, pytest.mark.timing]
both_apis = pytest.mark.parametrize("api", [redbolt, redbolt.asyncio], ids=["threads", "tasks"])
MS = 1_000_000


@pytest.fixture
def away(tmp_path):
    """Gives the URLs of new servers with a password, a round trip of so many seconds away."""
    with ExitStack() as stack:

        def urls(round_trip, tls=False, count=3):
            certificate = Certificate(tmp_path) if tls else None
            found = []
            for node in stack.enter_context(LocalNodes(count, password="secret")):
                target = stack.enter_context(TlsFront(node, certificate)) if tls else node
                proxy = stack.enter_context(FaultProxy((target.host, target.port)))
                proxy.delay(round_trip / 2, round_trip / 2)
                place = f":secret@{proxy.host}:{proxy.port}/1"
                found.append(f"rediss://{place}?ssl_ca_certs={target.ca}" if tls else f"redis://{place}")
            return found

        yield urls
        redbolt.close()


async def result(value):
    return await value if inspect.isawaitable(value) else value


def limit_ms(lock):
    """The limit that an attempt on a silent server reports."""
    with pytest.raises(NodesUnavailable) as caught:
        lock.acquire(blocking=False)
    return int(re.search(r"within (\d+) ms", str(caught.value))[1])


@both_apis
@pytest.mark.parametrize(("round_trip", "tls"), [(0.02, False), (0.15, True)])
def test_a_first_acquire_and_a_release_after_idle_minutes(kind, api, away, clock, round_trip, tls):
    lock = api.RedLock(away(round_trip, tls), "name", 600, engine=kind)

    async def use():
        assert await result(lock.acquire(blocking=False))
        assert await result(lock.owned())
        clock(300)
        await result(lock.release())

    asyncio.run(use())


def test_a_single_distant_server_with_tls(kind, away):
    lock = redbolt.ReentrantLock(away(0.15, tls=True, count=1)[0], "name", engine=kind)
    assert lock.acquire(blocking=False)
    lock.release()


@both_apis
def test_locks_by_key(kind, api, away):
    urls = away(0.07)
    locker, manager = api.Locker(urls, engine=kind), api.RedLock(urls, retry_count=1, engine=kind)

    async def use():
        token = await result(locker.acquire("key", 30, 1))
        assert await result(manager.unlock("key", token))

    asyncio.run(use())


@pytest.mark.parametrize("local_queue", [True, False])
def test_a_waiter_follows_a_holder_whose_lease_was_renewed(kind, away, local_queue):
    urls = away(0.07)
    holder, waiter = (
        RedLock(urls, "name", 3, renew=True, thread_local=False, local_queue=local_queue, engine=kind)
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


def test_the_limit_falls_on_a_near_server_and_grows_when_it_is_missed(kind, valkey):
    with FaultProxy(valkey) as proxy:
        lock = RedLock([proxy.url], "name", 30, engine=kind)
        for _ in range(20):
            with suppress(NodesUnavailable):  # on a busy machine
                lock.locked()
        proxy.hold()
        assert 50 <= limit_ms(lock) < 500
        proxy.heal()
        proxy.delay(down=0.1)
        assert lock.acquire(blocking_timeout=5)
        lock.release()
        redbolt.close()


@pytest.mark.parametrize(
    ("options", "expected"), [({}, 200), ({"node_timeout": 0.05}, 50)], ids=["default", "given"]
)
@pytest.mark.parametrize("pickled", [False, True])
def test_the_limit_of_a_first_call(kind, valkey, options, expected, pickled):
    with FaultProxy(valkey) as proxy:
        proxy.hold()
        RedLock([proxy.url], "name", 0.8, engine=kind)  # its profile is not that of an explicit 0.05
        lock = RedLock([proxy.url], "name", 0.8, engine=kind, **options)
        assert limit_ms(pickle.loads(pickle.dumps(lock)) if pickled else lock) == expected
        proxy.heal()
        redbolt.close()


def test_the_rest_of_a_timeout_stays_within_its_upper_bound():
    assert longest_ns(shortened_ns(50 * MS, 10 * MS - 7)) == 40 * MS
    assert shortened_ns(adaptive_ns(50, 1000), 300 * MS) == adaptive_ns(50, 700)
    assert shortened_ns(adaptive_ns(50, 1000), 2000 * MS) == MS
