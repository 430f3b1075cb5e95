"""Metrics of all locks, stocks and rate limiters for Prometheus. Needs the extra ``prometheus``.

import redbolt.prometheus

redbolt.prometheus.export()
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache

from redbolt._base.events import WaitChange
from redbolt._base.extras import missing_extra
from redbolt.monitoring import (
    BOUNDS,
    OUTCOMES,
    Call,
    Event,
    _subscribe,
    group_of,
    label_for,
    observe,
    observe_calls,
)

try:
    from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram
except ModuleNotFoundError as error:
    raise missing_extra(__name__, "prometheus_client", "prometheus-client") from error

__all__ = ["export"]

_LOCK_LABELS = ("lock", "type")


def export(
    registry: CollectorRegistry = REGISTRY, group: Callable[[str], str] = group_of
) -> Callable[[], None]:
    """Start exporting metrics for all locks, stocks and rate limiters of this process.

    Jobs and idempotent functions appear as locks. A job has the type ``JobLock``, and a call that it skips
    counts as skipped. The labels of ``redbolt_calls_total`` and ``redbolt_call_seconds`` never contain an
    item, an id, a prefix or the name of a limiter.

    Args:
        registry: where the metrics are registered. Default: the global registry.
        group: derives the label ``lock`` from the name of a lock. Keep the number of distinct values small.
            Default: `redbolt.monitoring.group_of`, which maps ``order:17`` to ``order:*``. After 200 distinct
            values, further groups are reported as "...".

    Returns:
        A function that stops the export and removes the metrics.
    """
    metrics = _Metrics(registry)
    label = label_for(group)
    record_event = _lock_observer(metrics, label)
    record_call = _call_observer(metrics)
    stop = observe(record_event)
    stop_calls = observe_calls(record_call)
    stop_waits = _subscribe("wait_observers", _wait_observer(metrics, label))

    def end() -> None:
        stop()
        stop_calls()
        stop_waits()
        metrics.unregister()

    return end


class _Metrics:
    """Creates metrics in a registry, and remembers them so that they can be removed."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._registry = registry
        self._created: list[Counter | Gauge | Histogram] = []

    def counter(self, name: str, text: str, labels: tuple[str, ...] = _LOCK_LABELS) -> Counter:
        metric = Counter(f"redbolt_{name}", text, labels, registry=self._registry)
        self._created.append(metric)
        return metric

    def gauge(self, name: str, text: str) -> Gauge:
        metric = Gauge(
            f"redbolt_{name}", text, _LOCK_LABELS, registry=self._registry, multiprocess_mode="livesum"
        )
        self._created.append(metric)
        return metric

    def histogram(self, name: str, text: str, labels: tuple[str, ...] = _LOCK_LABELS) -> Histogram:
        metric = Histogram(f"redbolt_{name}_seconds", text, labels, buckets=BOUNDS, registry=self._registry)
        self._created.append(metric)
        return metric

    def unregister(self) -> None:
        for metric in self._created:
            with suppress(KeyError):  # the metric was already unregistered
                self._registry.unregister(metric)


def _lock_observer(metrics: _Metrics, label: Callable[[str], str]) -> Callable[[Event], None]:
    """Create the metrics of locks, and return the function that records an event in them."""
    counters = {
        "refused": metrics.counter("refused", "Attempts that gave up because somebody else held the lock"),
        "skipped": metrics.counter("skipped", "Calls of a job that was running elsewhere, or not due"),
        "lost": metrics.counter("lost", "Locks that were lost while they were held"),
        "failed": metrics.counter("failed", "Calls that found too few servers"),
    }
    renewed = metrics.counter("renewed", "Lease renewals, counted when the lease ends")
    faults = metrics.counter("node_faults", "How often a server could not answer", ("node",))
    waited = metrics.histogram("wait", "How long callers have waited for a lock that they got")
    held = metrics.histogram("hold", "How long locks were held")

    @cache
    def series(*values: str) -> tuple[Histogram, Histogram]:
        # Start each counter at 0, because Prometheus' increase() misses the event that creates a series.
        for counted in (*counters.values(), renewed):
            counted.labels(*values)
        return waited.labels(*values), held.labels(*values)

    def record_event(event: Event) -> None:
        what, name, kind, seconds, renewals, nodes, _ = event
        name = label(name)
        waits, holds = series(name, kind)
        if what == "acquired":
            waits.observe(seconds)
        elif (what == "released" or what == "lost") and seconds:
            holds.observe(seconds)
            if renewals:
                renewed.labels(name, kind).inc(renewals)
        if what in counters:
            counters[what].labels(name, kind).inc()
        for node in nodes:
            faults.labels(node).inc()

    return record_event


def _wait_observer(metrics: _Metrics, label: Callable[[str], str]) -> Callable[[WaitChange], None]:
    """Create the gauge of waiters, and return the function that updates it."""
    waiting = metrics.gauge("waiting", "Callers that are waiting for a lock now")
    return lambda wait: waiting.labels(label(wait.name), wait.type).inc(wait.change)


def _call_observer(metrics: _Metrics) -> Callable[[Call], None]:
    """Create the metrics of stocks and rate limiters, and return the function that records a call."""
    calls = metrics.counter("calls", "Calls of stocks and rate limiters", ("type", "method", "outcome"))
    durations = metrics.histogram(
        "call", "How long calls of stocks and rate limiters took", ("type", "method")
    )

    @cache
    def call_series(kind: str, method: str) -> tuple[dict[str, Counter], Histogram]:
        # Start each outcome's counter at 0; see `series` in `_lock_observer`.
        outcomes: dict[str, Counter] = {outcome: calls.labels(kind, method, outcome) for outcome in OUTCOMES}
        return outcomes, durations.labels(kind, method)

    def record_call(call: Call) -> None:
        outcomes, seconds = call_series(call.type, call.method)
        outcomes[call.outcome].inc()
        seconds.observe(call.seconds)

    return record_call
