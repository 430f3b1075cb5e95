"""Tracing spans, the waiter gauge, and the events of the redis-py compatible locks."""

import asyncio
from contextlib import closing
from unittest import mock

import pytest
import redis
import sentry_sdk
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from prometheus_client import CollectorRegistry
from sentry_sdk.transport import Transport

import redbolt
import redbolt.asyncio
import redbolt.opentelemetry
import redbolt.prometheus
import redbolt.sql
from redbolt._base import events
from tests.compat.conftest import harness, library, mode  # noqa: F401
from tests.locks.sql.conftest import database  # noqa: F401
from tests.monitoring.test_monitoring import fresh_statistics  # noqa: F401
from tests.support.actors import each_api
from tests.support.clients import eventually, raw
from tests.support.databases import mariadb, postgresql  # noqa: F401
from tests.support.docs import blocks


class Traces:
    def __init__(self, **options):
        self._spans = InMemorySpanExporter()
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self._spans))
        self.tracer = provider.get_tracer("shop")
        self.close = redbolt.opentelemetry.trace(provider, **options)

    @property
    def spans(self):
        return [span for span in self._spans.get_finished_spans() if span.kind is SpanKind.CLIENT]

    def outcomes(self):
        return [
            (span.name, span.attributes["redbolt.outcome"], span.attributes.get("error.type"))
            for span in self.spans
        ]


@pytest.fixture
def traces():
    with closing(Traces()) as recorder:
        yield recorder


def test_acquire_span_is_a_child_of_the_callers_span(traces, valkey, engine_kind):
    async def in_task():
        with traces.tracer.start_as_current_span("task") as parent:
            async with redbolt.asyncio.Lock(valkey.url, "order:17", engine=engine_kind):
                return parent

    with traces.tracer.start_as_current_span("thread") as thread_span:
        with redbolt.Lock(f"{valkey.url}/2", "order:17", engine=engine_kind):
            pass
    parents = thread_span, asyncio.run(in_task())

    assert [span.parent.span_id for span in traces.spans] == [each.context.span_id for each in parents]
    span = traces.spans[0]
    assert (span.name, span.status.status_code) == ("acquire order:*", StatusCode.UNSET)
    assert span.attributes == {
        "db.system.name": "redis",
        "db.operation.name": "acquire",
        "db.namespace": "2",
        "server.address": valkey.host,
        "server.port": valkey.port,
        "redbolt.group": "order:*",
        "redbolt.type": "Lock",
        "redbolt.outcome": "acquired",
    }


@each_api
def test_refusals_losses_and_errors_are_in_the_trace_without_the_name(traces, actors, valkey):
    lock = actors.classes.Lock(valkey.url, "order:17", engine=actors.engine_kind)
    with pytest.raises(redbolt.LockLost), lock:
        raw(valkey, "SET", "order:17", "thief")
    assert not lock.acquire(blocking=False)
    valkey.kill()
    with pytest.raises(redbolt.NodesUnavailable):
        lock.acquire(blocking=False)

    assert traces.outcomes() == [
        ("acquire order:*", "acquired", None),
        ("release order:*", "lost", "LockLost"),
        ("acquire order:*", "refused", None),
        ("acquire order:*", "failed", "NodesUnavailable"),
    ]
    assert [span.status.is_ok for span in traces.spans] == [True, False, True, False]
    assert not any("order:17" in span.to_json() for span in traces.spans)


def test_cancelled_wait_is_traced_and_names_true_adds_the_lock_name(valkey, engine_kind):
    raw(valkey, "SET", "order:17", "taken")
    lock = redbolt.asyncio.Lock(valkey.url, "order:17", engine=engine_kind)

    async def main():
        await asyncio.wait_for(lock.acquire(), 0.05)

    with closing(Traces(names=True)) as traces, pytest.raises(TimeoutError):
        asyncio.run(main())
    assert traces.outcomes() == [("acquire order:*", "interrupted", "CancelledError")]
    assert traces.spans[0].attributes["redbolt.name"] == "order:17"
    assert (events.observers, events.span_observers, events.has_observers) == ((), (), False)


@each_api
def test_each_stock_or_limiter_call_creates_a_span(traces, actors, valkey):
    stock = actors.classes.Stock(valkey.url, engine=actors.engine_kind)
    with pytest.raises(redbolt.OutOfStock):
        stock.take({"chair": 1})
    assert actors.classes.RateLimiter(valkey.url, "user:7", "1/h", engine=actors.engine_kind).acquire()
    assert traces.outcomes() == [("take stock:*", "out_of_stock", "OutOfStock"), (mock.ANY, "done", None)]
    assert "user:7" not in traces.spans[1].to_json()


@each_api
@pytest.mark.parametrize("options", [{}, {"group": str}], ids=["default", "own group"])
def test_no_span_shows_the_key_of_a_limiter(actors, valkey, options):
    limiter = actors.classes.RateLimiter(valkey.url, "login:ann@shop", "1/h", engine=actors.engine_kind)
    with closing(Traces(**options)) as traces:
        limiter.acquire()
        limiter.peek()
        limiter.reset()
    assert [span.name for span in traces.spans] == [
        f"{call} RateLimiter" for call in ("acquire", "peek", "reset")
    ]
    assert not any("ann@" in span.to_json() for span in traces.spans)


@pytest.mark.parametrize("names", [False, True])
def test_limiters_do_not_count_toward_the_span_group_limit(valkey, monkeypatch, names):
    monkeypatch.setattr("redbolt.monitoring._MAX_GROUPS", 1)
    with closing(Traces(names=names)) as traces:
        with redbolt.RateLimiter(valkey.url, "login:ann", "1/h"), redbolt.Lock(valkey.url, "order:17"):
            pass
    assert [span.name for span in traces.spans] == ["acquire RateLimiter", "acquire order:*"]
    assert ("login:ann" in traces.spans[0].to_json()) == names


def test_custom_grouping_applies_to_limiter_spans_with_names_true(valkey):
    with closing(Traces(names=True, group=lambda name: name.partition(":")[0])) as traces:
        redbolt.RateLimiter(valkey.url, "login:ann", "1/h").acquire()
    assert traces.outcomes() == [("acquire login", "done", None)]


@pytest.mark.gate
@pytest.mark.usefixtures("fresh_statistics")
def test_sql_lock_reports_spans_and_the_waiter_count(traces, database, background):  # noqa: F811
    redbolt.stats()
    with redbolt.sql.Lock(database.url, "job"):
        waiting = background.submit(
            lambda: redbolt.sql.Lock(database.url, "job").acquire(blocking_timeout=20)
        )
        eventually(lambda: redbolt.stats().waiting == 1)
    assert waiting.result()
    assert redbolt.stats().waiting == 0
    assert {span.attributes["db.system.name"] for span in traces.spans} == {database.kind}


@pytest.mark.usefixtures("fresh_statistics")
@pytest.mark.parametrize("sender", ["engine", "client"])
def test_the_locks_of_redis_py_are_counted_and_traced(traces, harness, valkey, background, sender):  # noqa: F811
    redbolt.stats()
    client = harness.connect(valkey)
    if sender == "client":
        client.get = mock.Mock()
    lock = harness.redbolt_lock(client, "order:17", 50, 0.02, blocking_timeout=10, thread_local=False)
    raw(valkey, "SET", "order:17", "taken")
    assert not lock.acquire(blocking=False)
    waiting = background.submit(lock.acquire)
    eventually(lambda: redbolt.stats().groups["order:*"].waiting == 1)
    raw(valkey, "DEL", "order:17")
    assert waiting.result()
    lock.release()
    with pytest.raises(redis.exceptions.LockNotOwnedError), lock:
        raw(valkey, "DEL", "order:17")
    valkey.kill()
    with pytest.raises(redis.ConnectionError):
        lock.acquire()

    now = redbolt.stats()
    assert (now.acquired, now.refused, now.released, now.lost, now.failed, now.waiting) == (2, 1, 1, 1, 1, 0)
    assert [outcome for _, outcome, _ in traces.outcomes()] == [
        "refused",
        "acquired",
        "acquired",
        "lost",
        "failed",
    ]


@each_api
@pytest.mark.usefixtures("fresh_statistics")
@pytest.mark.parametrize("kind", ["Lock", "FairLock"])
def test_a_gauge_shows_the_waiters(actors, valkey, background, kind):
    registry, reader = CollectorRegistry(), InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    stops = [redbolt.prometheus.export(registry), redbolt.opentelemetry.export(provider)]
    redbolt.stats()

    def gauges():
        [scope] = reader.get_metrics_data().resource_metrics[0].scope_metrics
        points = [each.data.data_points[0].value for each in scope.metrics if each.name == "redbolt.waiting"]
        exported = registry.get_sample_value("redbolt_waiting", {"lock": "order:*", "type": kind})
        return redbolt.stats().waiting, exported, *points

    def pass_through():
        with getattr(actors.classes, kind)(valkey.url, "order:17", engine=actors.engine_kind):
            pass

    with getattr(redbolt, kind)(valkey.url, "order:17", engine=actors.engine_kind):
        waiting = [background.submit(pass_through) for _ in range(2)]
        eventually(lambda: gauges() == (2, 2, 2))
    for each in waiting:
        each.result()
    assert gauges() == (0, 0, 0)
    for stop in stops:
        stop()


def test_sentry_recipe_records_lock_events_as_child_spans(valkey, engine_kind, monkeypatch):
    monkeypatch.setattr(events, "observers", ())  # the recipe never unregisters its observer
    monkeypatch.setattr(events, "has_observers", False)
    [recipe] = [block for block in blocks("docs/monitoring.md") if "sentry_sdk" in block.code]
    exec(recipe.code, {})

    sent = []
    client = sentry_sdk.Client(
        transport=type("Nowhere", (Transport,), {"capture_envelope": lambda self, envelope: None}),
        default_integrations=False,
        traces_sample_rate=1,
        before_send_span=lambda span, hint: sent.append(span) or span,
    )
    monkeypatch.setattr(client.span_batcher, "add", lambda span: None)  # the batcher would start a thread
    with sentry_sdk.new_scope() as scope:
        scope.set_client(client)
        with sentry_sdk.start_span(name="buy") as request, pytest.raises(redbolt.LockLost):
            with redbolt.Lock(valkey.url, "order:17", engine=engine_kind):
                raw(valkey, "DEL", "order:17")
    client.close()
    children = [span["name"] for span in sent if span.get("parent_span_id") == request.span_id]
    assert children == ["lock acquired order:*", "lock lost order:*"]
