"""Objects that earlier releases have pickled still load, and work beside new ones."""

import asyncio
import json
import pickle
import pkgutil
import subprocess
import sys

import pytest
from valkey.exceptions import LockError as ValkeyLockError

import redbolt
import redbolt.asyncio
import redbolt.zookeeper
from redbolt.local import LocalCluster, LocalSentinels
from tests.support import old_release
from tests.support.clients import raw
from tests.support.event_loops import awaited
from tests.support.tls import Certificate, TlsProxy
from tests.upgrade.samples import objects, pickles_of, since

pytestmark = [pytest.mark.gate, pytest.mark.every_combination]

with_stock = pytest.mark.parametrize("release", since("0.1.0-4"), indirect=True)
"""Decorator: run a test only with the releases that have `Stock`, `RateLimiter` and locks on databases."""

SETTINGS = "name", "timeout", "sleep", "blocking", "blocking_timeout", "nodes", "permits"


@pytest.fixture(params=since("0.1.0-2"))
def release(request):
    return request.param


@pytest.fixture
def pickled(release, valkey):
    return pickles_of(release, "node", valkey.url)


@pytest.fixture
def run(engine_kind, monkeypatch):
    """Runs a coroutine, with each engine in turn as the default."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    with asyncio.Runner() as runner:
        yield runner.run
        runner.run(redbolt.asyncio.close())
    redbolt.close()


@pytest.fixture
def pairs(release, pickled, valkey):
    """Return a function that yields two objects per expression: the old release's pickle, and a new
    object.
    """

    def load(expressions):
        for expression in objects.supported_by_release(release, expressions):
            print(expression)  # shown if the test fails
            raw(valkey, "FLUSHALL")
            yield pickle.loads(pickled[expression]), objects.create(expression, valkey.url)

    return load


def settings(lock):
    return type(lock), {name: getattr(lock, name, None) for name in SETTINGS}


async def is_free(lock):
    """Whether another thread or task can acquire the lock."""

    async def attempt():
        if acquired := await awaited(lock.acquire(blocking=False)):
            await awaited(lock.release())
        return bool(acquired)

    return await asyncio.to_thread(asyncio.run, attempt())


async def check_excludes(lock, contender):
    assert await awaited(lock.acquire(blocking=False))
    assert not await is_free(contender)
    await awaited(lock.release())
    assert await is_free(contender)


# A stall can exceed the fixed 50 ms node timeout of a RedLock that an older release has pickled.
@pytest.mark.timing
def test_pickled_locks_keep_their_settings_and_exclude_new_ones(run, pairs):
    for old, new in pairs(objects.LOCKS):
        assert settings(old) == settings(new)
        run(check_excludes(old, new))


def test_pickled_read_write_locks_exclude_new_ones(run, pairs):
    for old, new in pairs(objects.READ_WRITE_LOCKS):
        run(check_excludes(old.read, new.write))
        run(check_excludes(old.write, new.read))


def test_pickled_read_locks_exclude_new_writers(run, pairs, valkey):
    for old, new in pairs(objects.READ_LOCKS):
        assert settings(old) == settings(new)
        run(check_excludes(old, redbolt.ReadWriteLock(valkey.url, "name").write))


def test_pickled_lockers_share_their_keys_with_new_ones(run, pairs):
    async def check():
        for old, new in pairs(objects.LOCKERS):
            token = await awaited(old.acquire("name"))
            assert not await awaited(new.acquire("name", retry_times=1))
            assert await awaited(new.release("name", token))

    run(check())


def test_locks_from_pickled_connect_results_exclude_new_ones(run, pairs):
    for old, new in pairs(objects.SERVERS):
        run(check_excludes(old.lock("name"), new.lock("name")))


def test_pickled_latches_and_plain_semaphores_share_their_counts(run, pairs):
    async def check():
        for old, new in pairs(objects.LATCHES):
            assert await awaited(new.set_count(3))
            assert await awaited(old.count_down()) == 2
        for old, new in pairs(objects.PLAIN_SEMAPHORES):
            assert await awaited(new.set_permits(1))
            await check_excludes(old, new)

    run(check())


@with_stock
def test_pickled_stocks_share_their_counts_and_orders(run, pairs):
    async def check():
        for old, new in pairs([*objects.STOCKS, *objects.DEFAULT_STOCKS]):
            assert (type(old), repr(old)) == (type(new), repr(new))
            await awaited(new.add({"chair": 5}))

            assert await awaited(old.reserve({"chair": 2}, id="order")) == {"chair": 3}
            assert await awaited(new.cancel("order"))
            assert await awaited(old.available("chair")) == 5

    run(check())


@with_stock
def test_pickled_stocks_keep_their_settings(run, pairs, valkey):
    async def check():
        for old, _ in pairs(objects.STOCKS):
            await awaited(old.add({"chair": 5}, id="delivery"))
            assert raw(valkey, "XLEN", "changes") == 1
            assert 3000 < raw(valkey, "TTL", "redbolt_stock:{shop:}:order:delivery") <= 3600

            raw(valkey, "SET", "lock:chair", "token")
            with pytest.raises(redbolt.LockTimeout):
                await awaited(old.take({"chair": 1}))
            assert raw(valkey, "GET", "shop:chair") == b"5"

    run(check())


@with_stock
def test_pickled_rate_limiters_keep_their_limits_and_share_their_window(run, pairs):
    async def check():
        for old, new in pairs(objects.RATE_LIMITERS):
            assert (type(old), repr(old)) == (type(new), repr(new))
            assert await awaited(new.acquire())
            assert await awaited(old.acquire(2))

            assert 3000 < (await awaited(old.acquire())).retry_after <= 3600
            assert not await awaited(new.acquire())

    run(check())


@pytest.mark.parametrize("release", since("0.2.0"), indirect=True)
def test_pickled_rate_limiters_keep_their_quotas(run, pairs):
    async def check():
        for old, new in pairs(objects.LIMITERS_WITH_QUOTAS):
            assert await awaited(old.acquire(uses={"tokens": 4}))
            assert not await awaited(new.acquire(uses={"tokens": 2}))
            assert await awaited(new.acquire(uses={"tokens": 1}))

    run(check())


@with_stock
def test_pickled_stock_error_is_still_a_valkey_py_error(pickled):
    error = pickle.loads(pickled[objects.VALKEY_STOCK_ERROR])
    assert isinstance(error, redbolt.OutOfStock)
    assert isinstance(error, ValkeyLockError)
    assert error.short == {"chair": 2}


def test_pickled_locks_for_tls_clusters_sentinels_and_zookeeper_keep_their_settings(run, pairs):
    for old, new in pairs(objects.UNCONNECTED):
        assert settings(old) == settings(new)
        assert repr(old) == repr(new)


def test_pickled_zookeeper_objects_create_locks_with_the_same_settings(run, pairs):
    for old, new in pairs(objects.ZOOKEEPER_SERVERS):
        assert repr(old.lock("name")) == repr(new.lock("name"))
    for old, new in pairs(objects.ZOOKEEPER_READ_WRITE_LOCKS):
        assert (settings(old.read), settings(old.write)) == (settings(new.read), settings(new.write))


def test_pickled_local_servers_can_be_started(pairs):
    loaded = list(pairs(objects.UNSTARTED))
    assert all(type(old) is type(new) for old, new in loaded)
    with loaded[0][0] as nodes:
        assert raw(nodes[0], "PING")


def test_pickled_values_are_loaded(run, pairs):
    for old, new in pairs(objects.VALUES):
        assert (type(old), old) == (type(new), new)
    for old, new in pairs([objects.LOST]):
        assert (type(old), old.is_set()) == (type(new), new.is_set())
    [(old, new)] = pairs([objects.HOLDER])
    assert (type(old), old.host) == (type(new), new.host)


def test_pickled_errors_keep_their_types_messages_and_attributes(pairs, pickled):
    for old, new in pairs(objects.ERRORS):
        assert (type(old), str(old), vars(old)) == (type(new), str(new), vars(new))
    error = pickle.loads(pickled[objects.VALKEY_ERROR])
    assert isinstance(error, redbolt.LockError)
    assert isinstance(error, ValkeyLockError)
    assert error.lock_name == "name"


@pytest.fixture(scope="module")
def deployments():
    with LocalCluster(replicas=0) as cluster, LocalSentinels(1, 1) as sentinels:
        yield {"cluster": cluster, "sentinel": sentinels}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cluster", "sentinel"])
def test_pickled_locks_find_their_primary(release, run, deployments, kind):
    url = deployments[kind].url
    for data in pickles_of(release, kind, url).values():
        run(check_excludes(pickle.loads(data), redbolt.Lock(url, "name")))


@pytest.mark.optional  # needs openssl
@pytest.mark.parametrize("library", ["redis-py-5", "redis-py-6"])
def test_tls_locks_pickled_with_an_older_redis_py_work_without_a_warning(
    library, run, valkey, tmp_path, recwarn
):
    """They contain the option ``lib_name``, which is deprecated, and the class ``FlagsConnection``."""
    with TlsProxy(valkey, Certificate(tmp_path)) as proxy:
        for data in pickles_of(library, "tls", proxy.url).values():
            run(check_excludes(pickle.loads(data), redbolt.Lock(valkey.url, "name")))
    assert not recwarn.list


@pytest.mark.heavy
def test_pickle_with_a_moved_module_loads_before_redbolt_is_imported():
    data = pickles_of("0.1.0-2", "node", "redis://127.0.0.1:1")[objects.HOLDER]
    assert b"redbolt._lock.holder_info" in data
    program = "import pickle, sys; print(type(pickle.load(sys.stdin.buffer)).__name__)"
    assert subprocess.check_output([sys.executable, "-c", program], input=data).strip() == b"Holder"


PICKLE_BY_NAME = """
import pickle, pkgutil, sys
pickle.dump({name: pickle.dumps(pkgutil.resolve_name(name)) for name in sys.argv[1:]}, sys.stdout.buffer)
"""


@pytest.mark.optional  # needs git
def test_each_documented_class_and_function_of_the_last_release_is_loaded():
    surface = json.loads((old_release.ROOT / "tests/upgrade/surface/last.json").read_text())
    names = [name for name in surface["objects"] if "pytest_plugin" not in name and "(" not in name]

    pickles = pickle.loads(old_release.run("-c", PICKLE_BY_NAME, *names))

    assert [name for name in names if pickle.loads(pickles[name]) != pkgutil.resolve_name(name)] == []


@pytest.mark.parametrize("release", since("0.12.1"), indirect=True)
def test_subclasses_that_pickle_all_their_attributes_are_loaded(release, valkey, monkeypatch):
    monkeypatch.setattr("redbolt._services.stock.stops._NOTICE_NS", 0)
    pickled = pickles_of(f"{release}-subclasses", "node", valkey.url)
    stock, limiter = (pickle.loads(pickled[name]) for name in ("Stock", "RateLimiter"))

    stock.add({"chair": 2})
    assert stock.take({"chair": 1}) == {"chair": 1}
    with pytest.raises(redbolt.OutOfStock):
        stock.take({"chair": 2})
    stock.pause()
    with pytest.raises(redbolt.SalesStopped):
        stock.confirm("unknown")

    assert limiter.acquire()
    assert not limiter.acquire()


def test_error_of_a_full_server_is_loaded():
    error = pickle.loads(pickles_of("0.12.1", "node", "redis://127.0.0.1:1")[objects.SERVER_FULL])
    assert (type(error), error.lock_name) == (redbolt.NodesUnavailable, "name")


# ---- ZooKeeper and databases ----


@pytest.mark.peers
def test_pickled_zookeeper_locks_exclude_new_ones(release, zookeepers):
    try:
        for expression, data in pickles_of(release, "zookeeper", zookeepers.url).items():
            asyncio.run(check_excludes(pickle.loads(data), objects.create(expression, zookeepers.url)))
    finally:
        redbolt.zookeeper.close()


def database_pairs(release, database, expressions):
    """Yield the old release's pickle and a new object for each expression."""
    pickled = pickles_of(release, database.kind, database.url)
    for expression in expressions:
        yield pickle.loads(pickled[expression]), objects.create(expression, database.url)


@pytest.mark.slow
@with_stock
def test_pickled_sql_locks_keep_their_settings_and_exclude_new_ones(release, database):
    for old, new in database_pairs(release, database, objects.ON_DATABASE):
        assert (settings(old), repr(old)) == (settings(new), repr(new))
        asyncio.run(check_excludes(old, new))


@pytest.mark.slow
@with_stock
def test_locks_from_pickled_sql_connect_results_exclude_new_ones(release, database):
    for old, new in database_pairs(release, database, objects.DATABASE_SERVERS):
        asyncio.run(check_excludes(old.lock("name"), new.lock("name")))


@pytest.mark.slow
@pytest.mark.parametrize("release", since("0.2.0"), indirect=True)
def test_pickled_sql_locks_with_a_schema_exclude_new_ones(release, database):
    database.admin("CREATE SCHEMA IF NOT EXISTS locks")
    database.admin(f"GRANT ALL ON {'SCHEMA locks' if database.kind == 'postgresql' else 'locks.*'} TO shop")
    for old, new in database_pairs(release, database, objects.IN_SCHEMA):
        asyncio.run(check_excludes(old, new))
    database.admin("DROP TABLE IF EXISTS locks.redbolt_locks")
