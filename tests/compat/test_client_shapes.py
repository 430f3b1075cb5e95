"""Who sends for each kind of client and each set-up of a test, and that the results are the library's."""

import asyncio
import functools
from contextlib import closing
from unittest import mock

import fakeredis
import pytest
import redis
import redis.asyncio
import sentry_sdk
from flask_redis import FlaskRedis
from opentelemetry.instrumentation.redis import RedisInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.integrations.redis import RedisIntegration

import redbolt
import redbolt.asyncio
from redbolt.local import LocalCluster, LocalSentinels
from tests.compat.sides import Blocking
from tests.support.clients import raw

pytestmark = pytest.mark.every_case


class Forwarding:
    def __init__(self, client):
        self._client = client

    def __getattr__(self, name):
        return getattr(self._client, name)


def check(side, client, sender, key="name", store=None):
    """A whole hold has the library's results, and excludes the library's own lock."""
    lock, rival = side.ours(client, "name", 50), side.ours(client, "name", 50)
    assert lock.acquire(blocking=False)
    assert redbolt.engine(lock.inner).name == sender, redbolt.engine(lock.inner)
    assert (lock.owned(), lock.locked(), rival.owned(), rival.acquire(blocking=False)) == (
        True,
        True,
        False,
        False,
    )
    assert lock.extend(5)
    assert lock.reacquire()
    if store is not None:
        assert raw(store, "GET", key) == lock.local.token
    lock.release()
    assert not rival.locked()


# ---- clients that an engine replaces ----


@pytest.mark.parametrize(
    "wrap", [Forwarding, lambda client: Forwarding(Forwarding(client))], ids=["one", "two"]
)
def test_a_wrapper_that_forwards(side, valkey, engine_kind, wrap):
    check(side, wrap(side.connect(valkey)), engine_kind, store=valkey)


def test_flask_redis_and_a_lazy_proxy(engine_kind, valkey):
    from django.utils.functional import SimpleLazyObject

    with closing(redis.Redis.from_url(valkey.url)) as client:
        extension = FlaskRedis()
        extension._redis_client = client
        for wrapper in (extension, SimpleLazyObject(lambda: client)):
            for lock in (
                redbolt.Lock(wrapper, "name", engine=engine_kind),
                redbolt.RedLock([wrapper], "name", engine=engine_kind),
                redbolt.connect(wrapper, engine=engine_kind).reentrant_lock("name"),
            ):
                with lock:
                    assert raw(valkey, "EXISTS", "name")
            assert redbolt.Stock(wrapper, engine=engine_kind).add({"chair": 1})
            assert redbolt.locked(wrapper, "name", engine=engine_kind)(
                lambda: raw(valkey, "EXISTS", "name")
            )()


def test_a_wrapper_that_takes_part_is_no_client_of_a_redbolt_lock(valkey):
    class Prefixing(Forwarding):
        def set(self, name, *arguments, **options):
            return self._client.set(f"shop:{name}", *arguments, **options)

    for wrapper in (Prefixing(redis.Redis.from_url(valkey.url)), FlaskRedis()):
        with pytest.raises(TypeError, match="only forward commands; pass the client"):
            redbolt.Lock(wrapper, "name")


def test_a_subclass_that_overrides_other_methods(side, valkey, engine_kind):
    methods = {name: lambda *arguments: pytest.fail("called") for name in ("hget", "pipeline")}
    check(
        side, side.connect(valkey, type("Client", (side.client_class,), methods)), engine_kind, store=valkey
    )


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=0) as made:
        yield made


@pytest.fixture(scope="module")
def sentinels():
    with LocalSentinels(1, 1) as made:
        yield made


def cluster_client(side, cluster):
    host, port = cluster.url.partition("//")[2].split(",")[0].split(":")
    return side.keep(side.module.RedisCluster(host=host, port=int(port)))


def test_a_cluster_client(cluster, side, engine_kind):
    client = cluster_client(side, cluster)
    check(side, client, engine_kind)
    for name in "abcdef":  # in all shards
        with side.ours(client, name, 50) as lock:
            assert side.do(client.get(name)) == lock.local.token


def test_a_client_by_sentinel(sentinels, side, engine_kind):
    found = side.module.Sentinel([(node.host, node.port) for node in sentinels.sentinels])
    for each in found.sentinels:
        side.keep(each)
    check(side, side.keep(found.master_for(sentinels.name)), engine_kind, store=sentinels.primary)


@pytest.fixture
def traced_by_opentelemetry():
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    RedisInstrumentor().instrument(tracer_provider=provider)
    yield spans
    RedisInstrumentor().uninstrument()


def test_the_instrumentation_of_opentelemetry(traced_by_opentelemetry, side, valkey, engine_kind):
    check(side, side.connect(valkey), engine_kind)
    assert traced_by_opentelemetry.get_finished_spans() == ()


def test_the_instrumentation_of_sentry(side, valkey, engine_kind, monkeypatch):
    for kind in (redis.Redis, redis.asyncio.Redis, redis.RedisCluster, redis.asyncio.RedisCluster):
        monkeypatch.setattr(kind, "execute_command", kind.execute_command)  # restored at the end
    for kind in (redis.client.Pipeline, redis.asyncio.client.Pipeline):
        monkeypatch.setattr(kind, "execute", kind.execute)
    RedisIntegration.setup_once()
    assert "sentry" in redis.Redis.execute_command.__code__.co_filename
    assert not sentry_sdk.is_initialized()
    check(side, side.connect(valkey), engine_kind, store=valkey)


@pytest.mark.parametrize("prefix", ["", "shop:"])
def test_a_wrapper_of_the_class_counts_only_if_it_changes_keys(
    side, valkey, engine_kind, monkeypatch, prefix
):
    original = side.client_class.execute_command

    @functools.wraps(original)
    def execute_command(client, *words, **options):
        return original(client, *prefixed(words, prefix), **options)

    monkeypatch.setattr(side.client_class, "execute_command", execute_command)
    client = side.connect(valkey)
    check(side, client, "redis" if prefix else engine_kind)
    with side.ours(client, "name", 50):
        assert raw(valkey, "KEYS", "*") == [f"{prefix}name".encode()]


# ---- clients that send themselves ----


def prefixed(words, prefix):
    at = {"SET": 1, "GET": 1, "EVALSHA": 3}.get(words[0])
    return [f"{prefix}{word}" if number == at else word for number, word in enumerate(words)]


def test_a_prefix_that_differs_between_requests(side, valkey):
    class Tenants(side.client_class):
        def execute_command(self, *words, **options):
            return super().execute_command(*prefixed(words, self.tenant), **options)

    client = side.connect(valkey, Tenants)
    for client.tenant in ("", "acme:"):
        check(side, client, "redis", f"{client.tenant}name", valkey)


def test_fakeredis(side):
    check(side, side.keep((fakeredis.FakeAsyncRedis if side.for_asyncio else fakeredis.FakeRedis)()), "redis")


@pytest.mark.parametrize("has_spec", [False, True])
def test_a_mock(side, has_spec, monkeypatch):
    kind = mock.AsyncMock if side.for_asyncio else mock.MagicMock
    client = mock.MagicMock(spec=side.client_class) if has_spec else mock.MagicMock()
    client.set = kind(return_value=True)
    for script in ("release", "extend", "reacquire"):  # the library's class keeps those of its first client
        monkeypatch.setattr(f"{side.package}.lock.Lock.lua_{script}", None)
    lock = side.ours(client, "name", 5)
    monkeypatch.setattr(type(lock.inner), "lua_release", kind(return_value=1))
    with lock:
        client.set.assert_called_once_with("name", lock.local.token, nx=True, px=5000)
    lock.inner.lua_release.assert_called_once()


def test_a_stub(side):
    class Stub:
        def register_script(self, text):
            return None

        def set(self, *arguments, **options):
            return asyncio.sleep(0, False) if side.for_asyncio else False

    assert side.ours(Stub(), "name", 5).acquire(blocking=False) is False


@pytest.mark.parametrize("when", ["before the lock is made", "after it"])
@pytest.mark.parametrize("target", ["execute_command", "set", "class", "lambda", "pool", "connection"])
def test_a_patched_client_reaches_no_server(side, valkey, target, when):
    client = side.connect(valkey)
    early = side.ours(client, "name", 50)
    with early:
        pass

    fail = mock.Mock(side_effect=redis.ConnectionError("patched"))
    owner, name, new = {
        "class": (side.client_class, "execute_command", fail),
        "lambda": (side.client_class, "set", lambda *arguments, **options: fail()),
        "pool": (client.connection_pool, "get_connection", fail),
        "connection": (side.module.Connection, "send_packed_command", fail),
    }.get(target, (client, target, fail))
    with mock.patch.object(owner, name, new), pytest.raises(redis.ConnectionError, match="patched"):
        (early if when == "after it" else side.ours(client, "name", 50)).acquire()
    assert not raw(valkey, "EXISTS", "name")
    with early:
        assert raw(valkey, "EXISTS", "name")


def test_a_pipeline(side, valkey):
    pipe = side.connect(valkey).pipeline()
    with side.ours(pipe, "name", 5):
        assert not raw(valkey, "EXISTS", "name")
    assert side.do(pipe.execute()) == [True, 1]


def test_a_key_that_is_flushed_or_freed_by_the_program_is_free(side, valkey):
    lock = side.ours(side.connect(valkey), "name", 50)
    for command in (("FLUSHDB",), ("DEL", "name"), ("DEL", "name")):
        assert lock.acquire(blocking=False, token="own")
        raw(valkey, *command)


def test_keywords_and_the_token_of_redis_py(side, valkey):
    client = side.connect(valkey)
    for kind in (side.lock_class(), (redbolt.asyncio if side.for_asyncio else redbolt).Lock):
        with Blocking(kind(redis=client, name="name", timeout=50, thread_local=False), side.do) as lock:
            assert lock.local.token == raw(valkey, "GET", "name")
        assert lock.local.token is None
