"""API conveniences, such as passing the result of `connect` as the server, and durations as strings."""

import asyncio
import subprocess
import sys
from datetime import timedelta

import pytest

import redbolt
import redbolt.admin
import redbolt.asyncio
from tests.support.actors import each_api
from tests.support.clients import raw


@each_api
@pytest.mark.parametrize(
    "kind", ["Lock", "RedLock", "ReentrantLock", "ReentrantRedLock", "FairLock", "FencedLock", "Semaphore"]
)
def test_lock_classes_accept_a_connect_result_and_use_its_prefix(actors, valkey, kind):
    servers, extra_arguments = redbolt.connect(valkey.url, prefix="shop:"), (1,) * (kind == "Semaphore")
    options = {"engine": actors.engine_kind, "node_timeout": "5s"}
    for overrides, key in ({}, "shop:a"), ({}, "shop:a"), ({"prefix": "own:"}, "own:a"):
        with getattr(actors.classes, kind)(servers, "a", *extra_arguments, **options, **overrides):
            assert raw(valkey, "EXISTS", key)


def test_locker_latch_limiter_and_stock_accept_a_connect_result(valkey):
    servers = redbolt.connect(redbolt.connect(valkey.url, prefix="shop:"), node_timeout=5)
    assert redbolt.Locker(servers).acquire("a")
    assert redbolt.CountDownLatch(servers, "b").set_count(1)
    assert redbolt.RateLimiter(servers, "c", "1/h").acquire()
    redbolt.Stock(servers, log="d").add({"chair": 1})
    with redbolt.ReadWriteLock(servers, "e").read:
        assert raw(valkey, "EXISTS", *[f"shop:{key}" for key in (*"abcde", "stock:chair")]) == 6


def test_connect_result_with_several_servers_is_used_as_a_quorum(valkeys):
    servers = redbolt.connect([node.url for node in valkeys], prefix="shop:", node_timeout=5)
    with pytest.raises(ValueError, match="use red_lock"):
        redbolt.Lock(servers, "a")
    assert len(redbolt.Locker(servers).nodes) == 5
    assert servers.locked("a")(lambda: sum(raw(node, "EXISTS", "shop:a") for node in valkeys))() >= 3


@pytest.mark.parametrize("as_method", [True, False])
@pytest.mark.parametrize("name", ["locked", "once", "idempotent"])
def test_decorators_accept_a_connect_result(valkey, name, as_method):
    defaults = {"timeout": "1h", "blocking_timeout": 5} if as_method or name == "once" else {}
    servers = redbolt.connect(valkey.url, prefix="shop:", **defaults)

    def decorated(function, key):
        extra_arguments = {"every": "1h"} if name == "once" else {}
        make = (
            getattr(servers, name)(key, **extra_arguments)
            if as_method
            else getattr(redbolt, name)(servers, key, **extra_arguments)
        )
        return make(function)

    async def in_task():
        return raw(valkey, "TTL", "shop:b")

    for ttl in decorated(lambda: raw(valkey, "TTL", "shop:a"), "a")(), asyncio.run(decorated(in_task, "b")()):
        assert ttl > 0
        assert (ttl > 30) == (as_method and name != "once")
    assert name != "idempotent" or redbolt.forget_result(servers, "a")
    assert name != "once" or redbolt.admin.reset(servers, "a")


def test_busy_skip_ignores_the_blocking_timeout_from_connect(valkey):
    raw(valkey, "SET", "a", "token")
    servers = redbolt.connect(valkey.url, timeout=5, blocking_timeout="1h")
    assert servers.locked("a", 10, busy="skip", otherwise="busy")(print)() == "busy"


def test_leader_uses_the_connect_prefix_but_not_its_timeout(valkey):
    servers = redbolt.connect(valkey.url, prefix="shop:", timeout="1h")
    with servers.leader("a") as first, redbolt.leader(servers, "b") as second:
        assert first.wait("30s")
        assert second.wait("30s")
        assert all(0 < raw(valkey, "TTL", key) <= 30 for key in ("shop:a", "shop:b"))

    async def lead():
        async with redbolt.asyncio.connect(servers).leader("c") as me:
            return await me.wait("30s") and raw(valkey, "EXISTS", "shop:c")

    assert asyncio.run(lead())


@each_api
@pytest.mark.parametrize("hour", [3600, timedelta(hours=1), "1h", "60 min", "PT1H", "3600"], ids=str)
def test_duration_arguments_accept_numbers_timedeltas_and_strings(actors, valkey, hour):
    options = {"engine": actors.engine_kind, "node_timeout": "5s"}
    lock = actors.classes.Lock(valkey.url, "a", hour, "1ms", blocking_timeout=hour, **options)
    assert (lock.timeout, lock.blocking_timeout) == (3600, 3600)
    with lock:
        lock.extend(hour)
        assert 7000 < raw(valkey, "TTL", "a") <= 7200
        assert not lock.lost.wait("1ms")
        assert not actors.classes.Lock(valkey.url, "a", max_hold=hour, **options).acquire(
            blocking_timeout="1ms"
        )
    assert actors.classes.Locker(valkey.url, **options).acquire("b", hour)
    assert 3500 < raw(valkey, "TTL", "b") <= 3600
    latch = actors.classes.CountDownLatch(valkey.url, "c", **options)
    assert latch.set_count(1)
    assert not latch.wait("1ms")
    assert redbolt.Retry(delay=hour).delay == 3600


def test_invalid_duration_string_is_rejected(valkey):
    with pytest.raises(ValueError, match="timeout must be a duration such as"):
        redbolt.Lock(valkey.url, "a", "soon")
    with pytest.raises(TypeError, match="backoff"):
        redbolt.Retry(backoff="2")


@pytest.mark.parametrize("api", [redbolt, redbolt.asyncio])
@pytest.mark.parametrize("url", ["redis://127.0.0.1:1", "zk://127.0.0.1:1"])
def test_multi_lock_flattens_lists_and_removes_duplicate_names(api, url):
    locks = api.connect(url).multi_lock(["b", "a", "b"], b"a", "c").locks
    assert [lock._server_key for lock in locks] == [b"a", b"b", b"c"]


@each_api
def test_a_locker_waits_for_blocking_timeout(actors, valkey):
    locker = actors.classes.Locker(valkey.url, engine=actors.engine_kind, node_timeout=5)
    raw(valkey, "SET", "a", "token")
    assert locker.acquire("a", retry_delay="1h", blocking_timeout="10ms") is None
    assert locker.acquire("a", retry_times=2, retry_delay=0, blocking_timeout="1h") is None
    raw(valkey, "PEXPIRE", "a", 100)
    assert locker.acquire("a", retry_delay="1ms", blocking_timeout="1m")


def run(code):
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)


@pytest.mark.heavy
def test_redbolt_asyncio_for_tasks_needs_no_separate_import():
    assert run("import redbolt; print(redbolt.asyncio.Lock.__name__)").stdout == "Lock\n"


DJANGO_PROGRAM = """
import django, redbolt
from django.conf import settings
from django.db import transaction
from django.test import TestCase
settings.configure(DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}})
django.setup()
lock, decorated = redbolt.Lock({url!r}, "a", engine={engine!r}), redbolt.locked({url!r}, "b")(print)
def sell():
    with lock:
        pass
{code}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "warnings"),
    [
        ("with lock, transaction.atomic(): pass", 0),
        ("with transaction.atomic(): sell(); sell(); decorated()", 1),
        ("for call in decorated, transaction.atomic(decorated): call()", 1),
        ("TestCase.databases = ['default']; TestCase._enter_atomics(); sell()", 0),
    ],
)
def test_lock_inside_a_django_transaction_warns_once(valkey, engine_kind, code, warnings):
    logged = run(DJANGO_PROGRAM.format(url=valkey.url, engine=engine_kind, code=code)).stderr
    assert logged.count("open the transaction inside the lock") == len(logged.splitlines()) == warnings
