"""Metrics and traces of all locks, stocks and rate limiters. Needs the extra ``opentelemetry``.

import redbolt.opentelemetry

redbolt.opentelemetry.export()
redbolt.opentelemetry.trace()
"""

from __future__ import annotations

import time
from collections.abc import Callable
from inspect import signature
from typing import Any

import redbolt
from redbolt._base.events import Span, WaitChange
from redbolt._base.extras import missing_extra
from redbolt._tools.spans import attributes_of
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
    from opentelemetry.metrics import Meter, MeterProvider, get_meter_provider
    from opentelemetry.trace import SpanKind, StatusCode, TracerProvider, get_tracer_provider
except ModuleNotFoundError as error:
    raise missing_extra(__name__, "opentelemetry", "opentelemetry-api") from error

__all__ = ["export", "trace"]


def export(
    provider: MeterProvider | None = None, group: Callable[[str], str] = group_of
) -> Callable[[], None]:
    """Start exporting metrics for all locks, stocks and rate limiters of this process.

    Before OpenTelemetry 1.30, a library cannot suggest histogram buckets, so configure them with a view.

    Args:
        provider: the meter provider. None (the default): the global one.
        group: derives the attribute ``lock`` from the name of a lock. Keep the number of distinct values
            small. Default: `redbolt.monitoring.group_of`, which maps ``order:17`` to ``order:*``. After 200
            distinct values, further groups are reported as "...".

    Returns:
        A function that stops the reporting.
    """
    meter = (provider or get_meter_provider()).get_meter("redbolt", redbolt.__version__)
    buckets: dict[str, Any] = {"explicit_bucket_boundaries_advisory": list(BOUNDS)}
    if not buckets.keys() <= signature(meter.create_histogram).parameters.keys():
        buckets = {}

    label = label_for(group)
    record_event = _lock_observer(meter, buckets, label)
    record_call = _call_observer(meter, buckets)
    stop = observe(record_event)
    stop_calls = observe_calls(record_call)
    stop_waits = _subscribe("wait_observers", _wait_observer(meter, label))

    def end() -> None:
        stop()
        stop_calls()
        stop_waits()

    return end


def trace(
    provider: TracerProvider | None = None, group: Callable[[str], str] = group_of, *, names: bool = False
) -> Callable[[], None]:
    """Start creating a span for each acquire, and for each call of a `Stock` or a `RateLimiter`.

    A span is a child of the caller's current span. A release gets a span only if it fails or finds the lock
    lost.

    The span of such a release covers the time for which the lock was held. A rate limiter's key often
    identifies a user, so its span is named ``acquire RateLimiter``. Spans have these attributes:

    - ``db.system.name``: ``redis``, ``postgresql``, ``mysql`` or ``zookeeper``.
    - ``db.operation.name``: ``acquire``, ``release``, or a method such as ``take``.
    - ``server.address``, ``server.port``, ``db.namespace``: for a lock on one Redis server. Behind Sentinel
      and in a cluster, the address and the port are left out.
    - ``redbolt.group``, ``redbolt.type``: the same as the labels ``lock`` and ``type`` of the metrics.
    - ``redbolt.outcome``: the outcome of the event or the call; ``interrupted`` for a cancelled acquire.
    - ``error.type``: the class of the exception, such as ``LockLost``.
    - ``redbolt.name``: the whole name, only with ``trace(names=True)``. That also adds the messages of
      errors. A span never contains a token.

    Args:
        provider: the tracer provider. None (the default): the global one.
        group: derives the attribute ``redbolt.group`` from the name of a lock, as for `export`. The group
            of a rate limiter is the name of its class, unless you pass both a function and ``names=True``.
        names: True adds the full lock name, and error messages, which contain the name. Default False.

    Returns:
        A function that stops the tracing.
    """
    tracer = (provider or get_tracer_provider()).get_tracer("redbolt", redbolt.__version__)
    label = label_for(group)
    groups_private_names = names and group is not group_of

    def record_span(call: Span) -> None:
        if call.outcome == "released":
            return
        ended_ns = time.time_ns()
        hides_name = call.is_name_private and not groups_private_names
        attributes = attributes_of(call, call.type if hides_name else label(call.name), names)
        title = f"{call.operation} {attributes['redbolt.group']}"
        began_ns = ended_ns - int(call.seconds * 1e9)

        span = tracer.start_span(title, kind=SpanKind.CLIENT, attributes=attributes, start_time=began_ns)
        if "error.type" in attributes:
            span.set_status(StatusCode.ERROR, str(call.error) if names and call.error else None)
        span.end(ended_ns)

    stop_spans = _subscribe("span_observers", record_span)
    # Register a no-op observer, because locks time their calls only while an observer is registered.
    stop = observe(lambda event: None)

    def end() -> None:
        stop()
        stop_spans()

    return end


def _wait_observer(meter: Meter, label: Callable[[str], str]) -> Callable[[WaitChange], None]:
    """Create the gauge of waiters, and return the function that updates it."""
    waiting = meter.create_up_down_counter("redbolt.waiting", "1", "Callers that are waiting for a lock now")
    return lambda wait: waiting.add(wait.change, {"lock": label(wait.name), "type": wait.type})


def _lock_observer(
    meter: Meter, buckets: dict[str, Any], label: Callable[[str], str]
) -> Callable[[Event], None]:
    """Create the instruments for locks, and return the function that records an event in them."""
    counters = {
        "refused": meter.create_counter(
            "redbolt.refused", "1", "Attempts that gave up because somebody else held the lock"
        ),
        "skipped": meter.create_counter(
            "redbolt.skipped", "1", "Calls of a job that was running elsewhere, or not due"
        ),
        "lost": meter.create_counter("redbolt.lost", "1", "Locks that were lost while they were held"),
        "failed": meter.create_counter("redbolt.failed", "1", "Calls that found too few servers"),
    }
    renewed = meter.create_counter("redbolt.renewed", "1", "Lease renewals, counted when the lease ends")
    faults = meter.create_counter("redbolt.node.faults", "1", "How often a server could not answer")
    waited = meter.create_histogram(
        "redbolt.wait", "s", "How long callers have waited for a lock that they got", **buckets
    )
    held = meter.create_histogram("redbolt.hold", "s", "How long locks were held", **buckets)
    seen: set[tuple[str, str]] = set()

    def record_event(event: Event) -> None:
        key = label(event.name), event.type
        values = {"lock": key[0], "type": key[1]}
        if key not in seen:
            # Start each counter at 0, because an increase is only visible in a series that already exists.
            seen.add(key)
            for counter in (*counters.values(), renewed):
                counter.add(0, values)
        if event.what in counters:
            counters[event.what].add(1, values)
        if event.what == "acquired":
            waited.record(event.seconds, values)
        elif event.what in ("released", "lost") and event.seconds:
            held.record(event.seconds, values)
            if event.renewals:
                renewed.add(event.renewals, values)
        for node in event.faults:
            faults.add(1, {"node": node})

    return record_event


def _call_observer(meter: Meter, buckets: dict[str, Any]) -> Callable[[Call], None]:
    """Create the instruments for stocks and rate limiters, and return the function that records a call."""
    calls = meter.create_counter("redbolt.calls", "1", "Calls of stocks and rate limiters")
    durations = meter.create_histogram(
        "redbolt.call", "s", "How long calls of stocks and rate limiters took", **buckets
    )
    seen_methods: set[tuple[str, str]] = set()

    def record_call(call: Call) -> None:
        values = {"type": call.type, "method": call.method}
        if (call.type, call.method) not in seen_methods:
            seen_methods.add((call.type, call.method))
            for outcome in OUTCOMES:
                calls.add(0, values | {"outcome": outcome})

        calls.add(1, values | {"outcome": call.outcome})
        durations.record(call.seconds, values)

    return record_call
