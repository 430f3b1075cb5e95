"""Metrics count rate limiter calls, and their cardinality does not grow with the number of limiter names."""

import pickle
from collections import Counter
from contextlib import suppress

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import CollectorRegistry

import redbolt
import redbolt.opentelemetry
import redbolt.prometheus
from redbolt import RateLimiter, monitoring
from redbolt._base import events
from tests.support.clients import raw

LETTERS = str.maketrans("0123456789", "abcdefghij")


class Exporters:
    """Statistics, Prometheus and OpenTelemetry side by side."""

    def __init__(self):
        self.registry = CollectorRegistry()
        self.reader = InMemoryMetricReader()
        self.provider = MeterProvider([self.reader], shutdown_on_exit=False)

        redbolt.stats()
        redbolt.prometheus.export(self.registry)
        redbolt.opentelemetry.export(self.provider)

    def samples(self):
        return [sample for metric in self.registry.collect() for sample in metric.samples]

    def points(self):
        [resource] = self.reader.get_metrics_data().resource_metrics
        [scope] = resource.scope_metrics
        return [point for metric in scope.metrics for point in metric.data.data_points]

    def outcomes(self):
        """Return the outcomes of ``acquire``, as counted by each of the three exporters."""
        prometheus = [
            (item.labels, item.value) for item in self.samples() if item.name == "redbolt_calls_total"
        ]
        telemetry = [(item.attributes, item.value) for item in self.points() if "outcome" in item.attributes]
        exported = [
            +Counter({labels["outcome"]: value for labels, value in series if labels["method"] == "acquire"})
            for series in (prometheus, telemetry)
        ]
        return [redbolt.stats().calls["RateLimiter.acquire"].outcomes, *exported]


@pytest.fixture
def exporters(monkeypatch):
    monkeypatch.setattr(monitoring, "_collectors", [])
    monkeypatch.setattr(events, "observers", ())
    monkeypatch.setattr(events, "wait_observers", ())
    monkeypatch.setattr(events, "call_observers", ())
    monkeypatch.setattr(events, "has_observers", False)

    exporters = Exporters()
    yield exporters
    exporters.provider.shutdown()


def test_grants_waits_refusals_and_faults_are_counted(valkey, exporters):
    hourly = RateLimiter(valkey.url, "sms", "1/h", blocking=False, node_timeout=5)
    assert hourly.acquire()
    assert not hourly.acquire()

    raw(valkey, "SET", "taken", "data")
    with pytest.raises(redbolt.SetupError):
        RateLimiter(valkey.url, "taken", "1/h", node_timeout=5).acquire()
    assert exporters.outcomes() == [{"done": 1, "rate_limited": 1, "failed": 1}] * 3

    # Make several calls so that at least one waits: on a slow machine, the period may pass between two.
    quick = RateLimiter(valkey.url, "mail", "1/50ms", node_timeout=5)
    for _ in range(5):
        assert quick.acquire()
    counted, *exported = exporters.outcomes()
    assert counted["waited"] >= 1
    assert counted["done"] + counted["waited"] == 6
    assert exported == [counted] * 2


def test_peek_and_reset_are_counted_separately_from_acquire(valkey, exporters):
    limiter = RateLimiter(valkey.url, "sms", "1/h", node_timeout=5)
    assert limiter.acquire()
    assert not limiter.peek()
    limiter.reset()

    counted = {method: calls.outcomes for method, calls in redbolt.stats().calls.items()}
    assert counted == {f"RateLimiter.{method}": {"done": 1} for method in ("acquire", "peek", "reset")}


@pytest.mark.slow
def test_ten_thousand_names_add_no_series_and_no_warnings(valkey, exporters, caplog):
    def serve(numbers):
        for number in numbers:
            name = f"api:{number}".translate(LETTERS)  # no digits: metrics already group numbered names
            limiter = RateLimiter(valkey.url, name, "1/h", blocking=False, node_timeout=5)
            assert limiter.acquire()
            if number % 10 == 0:
                assert not limiter.acquire()
                raw(valkey, "SET", name, "data")
                with suppress(redbolt.SetupError):
                    limiter.acquire()

    def sizes():
        return (
            len(exporters.samples()),
            len(exporters.points()),
            len(redbolt.stats().groups),
            len(caplog.records),
        )

    serve(range(1))
    first_sizes = sizes()
    serve(range(1, 10_000))

    assert sizes() == first_sizes
    assert b"api:" not in pickle.dumps(redbolt.stats())
    assert exporters.outcomes() == [{"done": 10_000, "rate_limited": 1000, "failed": 1000}] * 3
