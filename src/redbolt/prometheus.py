"""Metrics of all locks, stocks and rate limiters for Prometheus. Needs the extra ``prometheus``.

import redbolt.prometheus

redbolt.prometheus.export()
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache

from redbolt._base.extras import missing_extra
from redbolt.monitoring import BOUNDS, OUTCOMES, Call, Event, group_of, label_for, observe, observe_calls

try:
    from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram
except ModuleNotFoundError as error:
    raise missing_extra(__name__, "prometheus_client", "prometheus-client") from error

__all__ = ["export"]


def export(
    registry: CollectorRegistry = REGISTRY, group: Callable[[str], str] = group_of
) -> Callable[[], None]:
    """Start exporting metrics for all locks, stocks and rate limiters of this process.

    Args:
        registry: where the metrics are registered. Default: the global registry.
        group: derives the label ``lock`` from the name of a lock. Keep the number of its values small.
            Default: `redbolt.monitoring.group_of`, which maps ``order:17`` to ``order:*``, with "..." for all
            others after the first 200 values.

    Returns:
        A function that stops the export and removes the metrics.
    """
    labels = ("lock", "type")

    def counter(name: str, text: str, labels: tuple[str, ...] = labels) -> Counter:
        return Counter(f"redbolt_{name}", text, labels, registry=registry)

    def times(name: str, text: str, labels: tuple[str, ...] = labels) -> Histogram:
        return Histogram(f"redbolt_{name}_seconds", text, labels, buckets=BOUNDS, registry=registry)

    counters = {
        "refused": counter("refused", "Locks that somebody else had for as long as the caller has waited"),
        "lost": counter("lost", "Locks that were lost while they were held"),
        "failed": counter("failed", "Calls that found too few servers"),
    }
    renewed = counter("renewed", "Renewals of leases that have ended")
    faults = counter("node_faults", "How often a server could not answer", ("node",))
    waited = times("wait", "How long callers have waited for a lock that they got")
    held = times("hold", "How long locks were held")
    calls = counter("calls", "Calls of stocks and rate limiters", ("type", "method", "outcome"))
    durations = times("call", "How long calls of stocks and rate limiters took", ("type", "method"))
    label = label_for(group)

    @cache
    def series(*values: str) -> tuple[Histogram, Histogram]:
        # Prometheus' increase() misses the first loss if the series begins with it, so each begins at 0.
        for counted in (*counters.values(), renewed):
            counted.labels(*values)
        return waited.labels(*values), held.labels(*values)

    def note(event: Event) -> None:
        what, name, kind, seconds, renewals, nodes, _ = event
        name = label(name)
        waits, holds = series(name, kind)
        if what == "acquired":
            waits.observe(seconds)
        elif what == "released" or what == "lost":
            holds.observe(seconds)
            if renewals:
                renewed.labels(name, kind).inc(renewals)
        if what in counters:
            counters[what].labels(name, kind).inc()
        for node in nodes:
            faults.labels(node).inc()

    @cache
    def call_series(kind: str, method: str) -> tuple[dict[str, Counter], Histogram]:
        # Each outcome begins at 0, as in `series`.
        outcomes: dict[str, Counter] = {outcome: calls.labels(kind, method, outcome) for outcome in OUTCOMES}
        return outcomes, durations.labels(kind, method)

    def note_call(call: Call) -> None:
        outcomes, seconds = call_series(call.type, call.method)
        outcomes[call.outcome].inc()
        seconds.observe(call.seconds)

    stop = observe(note)
    stop_calls = observe_calls(note_call)

    def end() -> None:
        stop()
        stop_calls()
        for metric in (*counters.values(), renewed, faults, waited, held, calls, durations):
            with suppress(KeyError):  # it was removed before
                registry.unregister(metric)

    return end
