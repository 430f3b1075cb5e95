"""Adaptive node timeouts: without a ``node_timeout``, the timeout follows the measured request latency.

A timeout is passed to an engine as one integer in nanoseconds. A fixed timeout is a whole number of
milliseconds. An adaptive timeout is encoded as its lower bound, plus one nanosecond for each millisecond by
which it may grow. The engine computes a fixed timeout from it when a request begins. The Cython
implementation is in `_core/timeouts.pxi`.

The computed timeout applies only to nodes that the lock can do without: nodes that have not replied when a
quorum has, and all nodes of a request if an available majority remains outside that request. All other nodes
get the longer timeout from `quorum_timeout_ns`.
"""

from __future__ import annotations

from typing import Final

__all__ = [
    "EncodedTimeout",
    "adaptive_timeout_ns",
    "health_check_timeout_ns",
    "max_timeout_ns",
    "quorum_timeout_ns",
    "remaining_timeout_ns",
    "request_timeout_ns",
    "smoothed_latency_ns",
]

type EncodedTimeout = int
"""A node timeout that may be adaptive, and so is not a plain duration: 50_000_950 means "50 ms, and up to
950 ms more". `max_timeout_ns` and `request_timeout_ns` turn it into a duration.
"""

_MS: Final = 1_000_000
_MAX_HEADROOM_MS: Final = 3000
# The timeout for nodes that the quorum needs. It outlasts a TCP retransmission or a brief process pause.
_QUORUM_TIMEOUT_NS: Final = 1000 * _MS
# The round trips to allow on an open connection, where a command may need several fallback variants.
_ROUND_TRIPS_CONNECTED: Final = 5
# The round trips to allow when connecting, including the idle-connection check, TCP, TLS and authentication.
_ROUND_TRIPS_CONNECTING: Final = 12


def adaptive_timeout_ns(min_ms: int, max_ms: int) -> EncodedTimeout:
    """Encode an adaptive timeout. It is fixed at ``min_ms`` unless ``max_ms`` is greater."""
    return min_ms * _MS + min(max(0, max_ms - min_ms), _MAX_HEADROOM_MS)


def max_timeout_ns(timeout_ns: EncodedTimeout) -> int:
    """Return the longest duration to which an encoded timeout can grow."""
    min_ms, headroom_ms = divmod(timeout_ns, _MS)
    return (min_ms + headroom_ms) * _MS if min_ms and headroom_ms <= _MAX_HEADROOM_MS else timeout_ns


def remaining_timeout_ns(timeout_ns: EncodedTimeout, spent_ns: int) -> EncodedTimeout:
    """Return the remaining timeout for the next request of the same call. The minimum is 1 ms."""
    max_ms = max(1, (max_timeout_ns(timeout_ns) - spent_ns) // _MS)
    return adaptive_timeout_ns(min(timeout_ns // _MS or 1, max_ms), max_ms)


def request_timeout_ns(timeout_ns: EncodedTimeout, latency_ns: int, connected: bool) -> int:
    """Compute the timeout for one request from the recent latency.

    Args:
        timeout_ns: a fixed or an adaptive timeout.
        latency_ns: how long recent requests took; 0 if there was none.
        connected: True if the connections are open and need no health check.
    """
    max_ns = max_timeout_ns(timeout_ns)
    if max_ns == timeout_ns or not latency_ns:
        return max_ns
    # DNS lookups and certificate checks take time even if the round-trip time is low.
    wanted_ns = (
        _ROUND_TRIPS_CONNECTED * latency_ns
        if connected
        else max_ns // 4 + _ROUND_TRIPS_CONNECTING * latency_ns
    )
    return min(max(timeout_ns, wanted_ns), max_ns) // _MS * _MS


def quorum_timeout_ns(timeout_ns: EncodedTimeout, current_ns: int) -> int:
    """Return the longer timeout that applies until a quorum has replied. ``current_ns`` is from
    `request_timeout_ns`.
    """
    return max(current_ns, min(max_timeout_ns(timeout_ns), _QUORUM_TIMEOUT_NS))


def health_check_timeout_ns(timeout_ns: int) -> int:
    """Return the timeout for an optional step: the health check of an idle connection, or a DNS lookup for a
    host whose last address is known.
    """
    return min(max(timeout_ns // 4, 10 * _MS), 250 * _MS)


def smoothed_latency_ns(latency_ns: int, sample_ns: int) -> int:
    """Update the latency estimate with a new sample. The estimate rises immediately and falls gradually."""
    return max(sample_ns, (3 * latency_ns + sample_ns) // 4)
