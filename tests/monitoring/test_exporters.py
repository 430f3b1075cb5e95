"""Metrics for Prometheus and OpenTelemetry, and the dashboard."""

from __future__ import annotations

import re

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import CollectorRegistry

import redbolt
import redbolt.opentelemetry
import redbolt.prometheus
from redbolt import monitoring
from redbolt.local import LocalNode
from tests.support.docs import ROOT


def test_prometheus_exports_lock_metrics(engine_kind: str, valkey: LocalNode) -> None:
    registry = CollectorRegistry()
    stop = redbolt.prometheus.export(registry)
    lock = redbolt.Lock(valkey.url, "order:17", 10, engine=engine_kind)
    with lock:
        assert not redbolt.Lock(valkey.url, "order:17", 10, engine=engine_kind).acquire(blocking=False)
    labels = {"lock": "order:*", "type": "Lock"}
    assert registry.get_sample_value("redbolt_wait_seconds_count", labels) == 1
    assert registry.get_sample_value("redbolt_hold_seconds_count", labels) == 1
    assert registry.get_sample_value("redbolt_refused_total", labels) == 1
    assert registry.get_sample_value("redbolt_lost_total", labels) == 0  # exported before the first loss
    stop()
    assert list(registry.collect()) == []
    redbolt.prometheus.export(registry)()  # a second export causes no name clash


def test_default_grouping_limits_the_number_of_metric_labels(
    engine_kind: str, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Lock names may come from user input, so the number of labels must be bounded."""
    monkeypatch.setattr(monitoring, "_MAX_GROUPS", 3)
    registry, own = CollectorRegistry(), CollectorRegistry()
    stops = [redbolt.prometheus.export(registry), redbolt.prometheus.export(own, lambda name: name)]
    for name in ("alice", "bob", 'c"\n', "dave", "eve", "bob"):
        with redbolt.Lock(valkey.url, name, 10, engine=engine_kind):
            pass
    found = {
        where: {
            sample.labels["lock"]: sample.value
            for metric in where.collect()
            for sample in metric.samples
            if sample.name == "redbolt_hold_seconds_count"
        }
        for where in (registry, own)
    }
    assert found[registry] == {"alice": 1, "bob": 2, 'c"\n': 1, "...": 2}
    assert len(found[own]) == 5
    for stop in stops * 2:  # stopping twice is harmless
        stop()


def test_dashboard_queries_only_exported_metrics() -> None:
    registry = CollectorRegistry()
    stop = redbolt.prometheus.export(registry)
    exported = {
        metric.name + suffix
        for metric in registry.collect()
        for suffix in (["_count", "_bucket"] if metric.type == "histogram" else ["_total"])
    }
    stop()  # observers are process-wide, and would affect later tests
    queried = set(re.findall(r"\bredbolt_\w+", (ROOT / "examples" / "grafana.json").read_text()))
    assert len(queried) == 9
    assert queried <= exported


def test_opentelemetry_exports_lock_metrics(engine_kind: str, valkey: LocalNode) -> None:
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    stop = redbolt.opentelemetry.export(provider)
    with redbolt.Lock(valkey.url, "order:17", 10, engine=engine_kind):
        pass
    stop()
    found = {
        metric.name: metric.data.data_points[0]
        for resource in reader.get_metrics_data().resource_metrics
        for scope in resource.scope_metrics
        for metric in scope.metrics
    }
    assert dict(found["redbolt.wait"].attributes) == {"lock": "order:*", "type": "Lock"}
    assert found["redbolt.hold"].count == 1
    assert found["redbolt.lost"].value == 0  # exported before the first loss
    provider.shutdown()
