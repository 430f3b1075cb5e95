"""All hosts but one skip a job, so a skipped call is not counted as a refused lock."""

from contextlib import ExitStack

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import CollectorRegistry

import redbolt
import redbolt.opentelemetry
import redbolt.prometheus
from redbolt.monitoring import Stats
from tests.support.databases import postgresql  # noqa: F401


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def counted(cleanup):
    stats = Stats()
    cleanup.callback(redbolt.observe(stats.add))
    return stats


def test_skipped_call_is_counted_as_skipped(decorate_job, engine_kind, urls, counted):
    job = decorate_job(redbolt.once(urls, "report", "1h", engine=engine_kind, node_timeout=10), bool)

    assert [job(), job()] == [True, None]
    assert (counted.acquired, counted.skipped, counted.refused) == (1, 1, 0)


@pytest.mark.slow
def test_skipped_call_on_a_database_is_counted_as_skipped(postgresql, counted):  # noqa: F811
    job = redbolt.once(postgresql.url, "counted-report", "1h")(lambda: True)

    assert [job(), job()] == [True, None]
    assert (counted.acquired, counted.skipped, counted.refused) == (1, 1, 0)


def test_busy_lock_of_a_function_is_still_counted_as_refused(valkey, counted):
    function = redbolt.locked(valkey.url, "report", busy="skip", node_timeout=10)(lambda: True)

    with redbolt.Lock(valkey.url, "report", node_timeout=10):
        assert function() is None
    assert (counted.skipped, counted.refused) == (0, 1)


def test_exporters_count_skipped_calls(valkey, cleanup):
    registry, reader = CollectorRegistry(), InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    cleanup.callback(provider.shutdown)
    cleanup.callback(redbolt.prometheus.export(registry))
    cleanup.callback(redbolt.opentelemetry.export(provider))
    job = redbolt.once(valkey.url, "report", "1h", node_timeout=10)(lambda: True)

    assert [job(), job()] == [True, None]

    labels = {"lock": "report", "type": "JobLock"}
    assert registry.get_sample_value("redbolt_skipped_total", labels) == 1
    assert registry.get_sample_value("redbolt_refused_total", labels) == 0
    [scope] = reader.get_metrics_data().resource_metrics[0].scope_metrics
    points = {metric.name: metric.data.data_points[0] for metric in scope.metrics}
    assert (points["redbolt.skipped"].value, points["redbolt.refused"].value) == (1, 0)
