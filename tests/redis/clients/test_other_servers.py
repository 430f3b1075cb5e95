"""Proxies, Kvrocks, managed servers, and URLs as other tools spell them."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
import redbolt.compat.redis_py
from redbolt._cli.doctor import examine_nodes
from redbolt.local import LocalNodes
from tests.support.clients import raw
from tests.support.event_loops import on_loop
from tests.support.other_servers import kvrocks, twemproxy  # noqa: F401
from tests.support.twemproxy import sharding_proxy


@pytest.mark.parametrize(
    ("typed", "clean"),
    [
        ("valkey://host/2", "redis://host/2"),
        ("VALKEYS://host", "rediss://host"),
        (" Redis://:Secret@host:1 \r\n", "redis://:Secret@host:1"),
        ("unix:///run/Redis.sock\r", "unix:///run/Redis.sock"),
        ("CLUSTER://a:1,b:2\r", "cluster://a:1,b:2"),
        ("sentinel://a,b/Main\r", "sentinel://a,b/Main"),
        ("rediss://host?ssl_cert_reqs=CERT_REQUIRED", "rediss://host?ssl_cert_reqs=required"),
        ("sentinels://a/m?ssl_cert_reqs=ssl.CERT_NONE", "sentinels://a/m?ssl_cert_reqs=none"),
    ],
)
def test_alternative_url_spellings_give_the_same_node(typed, clean):
    assert redbolt.Node.from_url(typed) == redbolt.Node.from_url(clean)


@pytest.mark.slow
@pytest.mark.parametrize("lock_class", [redbolt.Lock, redbolt.compat.redis_py.Lock])
def test_first_releases_succeed_behind_twemproxy(engine_kind, lock_class, valkeys, tmp_path, monkeypatch):
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with sharding_proxy(valkeys, tmp_path) as url, redis.Redis.from_url(url, protocol=2) as client:
        for name in "abcd":
            with lock_class(client, name):
                pass
            assert not any(raw(node, "EXISTS", name) for node in valkeys)


@pytest.mark.slow
@pytest.mark.parametrize("lock_class", [redbolt.asyncio.Lock, redbolt.compat.redis_py.AsyncLock])
@on_loop
async def test_releases_of_many_tasks_succeed_behind_twemproxy(engine_kind, lock_class, valkeys, tmp_path):
    """The proxy closes the connection while releases are still unread, so the close arrives as a reset."""
    options = {"node_timeout": 30} if lock_class is redbolt.asyncio.Lock else {}

    async def use_lock(client, name):
        async with lock_class(client, name, 60, engine=engine_kind, **options):
            pass

    with sharding_proxy(valkeys, tmp_path) as url:
        async with redis.asyncio.Redis.from_url(url, protocol=2, driver_info=None) as client:
            for burst in range(3):
                await asyncio.gather(*(use_lock(client, f"lock:{burst}:{task}") for task in range(100)))
    await redbolt.asyncio.close()
    assert not any(raw(node, "DBSIZE") for node in valkeys)


@pytest.mark.slow
def test_pttl_reports_a_released_reentrant_lock_as_missing_on_kvrocks(engine_kind, request):
    """PTTL must return -2 after the release, because waiters use it to see that the lock is free."""
    url = request.getfixturevalue("kvrocks")
    with redis.Redis.from_url(url, protocol=2) as client:
        with redbolt.ReentrantLock(url, f"emptied:{engine_kind}", engine=engine_kind) as lock:
            assert client.pttl(lock.name) > 0
        assert client.pttl(lock.name) == -2


def take_when_free(client, name):
    deadline = time.monotonic() + 30
    while not client.set(name, "contender", nx=True):
        assert time.monotonic() < deadline


@pytest.mark.slow
@pytest.mark.parametrize("lock_class", [redbolt.Lock, redbolt.compat.redis_py.Lock])
def test_first_release_behind_twemproxy_succeeds_if_a_contender_acquires_immediately(
    engine_kind, lock_class, valkey, tmp_path, monkeypatch
):
    """The release must succeed on its first try, because a retry would find the contender's token."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with (
        sharding_proxy([valkey], tmp_path) as url,
        redis.Redis.from_url(url, protocol=2) as client,
        redis.Redis.from_url(valkey.url) as contender,
        ThreadPoolExecutor(1) as pool,
    ):
        for name in "abcde":
            redbolt.close()  # forgets which commands the proxy rejects
            with lock_class(client, name):
                taken = pool.submit(take_when_free, contender, name)
            taken.result()
            assert contender.get(name) == b"contender"


@pytest.mark.slow
@pytest.mark.parametrize("server", ["kvrocks", "twemproxy"])
def test_latches_and_transactions_work_on_kvrocks_and_twemproxy(engine_kind, server, request):
    url = request.getfixturevalue(server)
    latch = redbolt.CountDownLatch(url, f"parts:{engine_kind}", engine=engine_kind)
    assert latch.set_count(2)
    assert [latch.count_down(), latch.wait(0), latch.count_down(), latch.wait(0)] == [1, False, 0, True]
    lock, keys = (
        redbolt.Lock(url, engine_kind, engine=engine_kind),
        [f"{{{engine_kind}}}:{number}" for number in range(9)],
    )
    with lock.transaction() as tx:
        for key in keys:
            tx.run("INCRBY", key, 5)
    with lock.transaction(keys) as tx:
        assert {tx[key] for key in keys} == {b"5"}


@pytest.mark.slow
def test_the_doctor_recognizes_a_sharding_proxy(request):
    [found] = examine_nodes(request.getfixturevalue("twemproxy"))
    assert not found["problems"]
    assert "sharding proxy" in found["hints"][0]


@pytest.mark.slow
@pytest.mark.parametrize("denied", ["-config", "-info", "-time"])
def test_doctor_reports_an_eviction_policy_even_with_a_command_denied(denied):
    with LocalNodes(config=["--maxmemory-policy", "volatile-lru"]) as nodes:
        raw(nodes[0], "ACL", "SETUSER", "default", denied)
        hint, *_ = examine_nodes(nodes[0].url)[0]["hints"]
    assert "volatile-lru" in hint
