"""Validates the options of a lock and of an acquire call, and stores them in named tuples."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from redbolt._base import process
from redbolt._base.arguments import (
    Seconds,
    as_seconds,
    check_bool,
    check_callback,
    check_drift,
    check_handoffs,
    check_quorum,
    lease_ms,
    milliseconds,
    seconds,
)
from redbolt._base.clock import NEVER
from redbolt._base.retry import Retry
from redbolt._locks.redis.lease.holds import Terms
from redbolt._locks.redis.lease.loss_notifier import OnLost
from redbolt._locks.redis.waiting.key_watch import WAIT_METHODS
from redbolt._locks.redis.waiting.turn_limits import MAX_HANDOFFS
from redbolt._redis.clients.node import Node
from redbolt._redis.clients.valkey_errors import Errors, errors_for
from redbolt._redis.protocol.quorum import drift_ns
from redbolt._redis.protocol.replicas import ReplicaOptions
from redbolt._redis.protocol.timeouts import EncodedTimeout, adaptive_timeout_ns

__all__ = [
    "DRIFT_FACTOR",
    "MAX_HANDOFFS",
    "NEVER",
    "REDLOCK_NODE_TIMEOUT",
    "AcquireOptions",
    "DefaultTimeout",
    "LockOptions",
    "check_node_timeout",
    "check_on_lost",
    "check_retry",
    "default_node_timeout",
    "merge_lock_options",
    "multi_lock_wait_options",
    "polling_retry",
]


class DefaultTimeout(float):
    """Marks a ``node_timeout`` as a default value, which is used as the lower bound of an adaptive timeout.

    Do not rename this class: pickles refer to it by name.
    """


DRIFT_FACTOR: Final = 0.01
# The default timeout in seconds for the remaining servers of a RedLock, once a quorum has replied.
REDLOCK_NODE_TIMEOUT: Final = DefaultTimeout(0.05)
_DEFAULT_LEASE: Final = 30.0
_DEFAULT_NODE_TIMEOUT: Final = DefaultTimeout(1.0)
# The upper bound of an adaptive server timeout.
_MAX_TIMEOUT_MS: Final = 1000
# A higher bound for connections that need extra round trips: TLS, redis-py's handshake or primary discovery.
_MAX_SLOW_CONNECT_TIMEOUT_MS: Final = 3000
# Defaults of `connect` that apply only to stocks, semaphores or reentrant locks.
_TYPE_SPECIFIC_OPTIONS: Final = frozenset(
    ("keep", "log", "lock", "fail_on_data_loss", "expire_idle", "confirm_reentry")
)


def default_node_timeout(node: Node) -> float:
    """Return the default ``node_timeout`` in seconds for a lock on a single server."""
    return min(node.socket_timeout or _DEFAULT_NODE_TIMEOUT, _DEFAULT_NODE_TIMEOUT)


def check_node_timeout(timeout: Seconds, nodes: tuple[Node, ...], length_ms: int = NEVER) -> int:
    """Validate ``node_timeout``, and return it in the engine's encoding.

    An explicit timeout is fixed. A default timeout adapts to the latency, up to one second. For connections
    that need extra round trips, the maximum is a quarter of the lease, clamped to 1 to 3 seconds.
    """
    min_ms = milliseconds(timeout, "node_timeout")
    if not isinstance(timeout, DefaultTimeout):
        return min_ms * 1_000_000
    max_ms = (
        _MAX_SLOW_CONNECT_TIMEOUT_MS
        if any(node.dialer or node.discovery for node in nodes)
        else _MAX_TIMEOUT_MS
    )
    return adaptive_timeout_ns(min_ms, max(_MAX_TIMEOUT_MS, min(max_ms, length_ms // 4)))


def polling_retry(sleep: float, count: int | None = None) -> Retry:
    """Return a retry policy with uniformly random delays of up to ``sleep`` seconds."""
    return Retry(count, sleep, backoff=1.0, max_delay=max(sleep, 1e-9))


def check_retry(retry: Any, sleep: float) -> Retry:
    """Validate and return a retry policy. For None, return a policy with delays of up to ``sleep``."""
    if retry is None:
        return polling_retry(sleep)
    if not isinstance(retry, Retry):
        raise TypeError(f"retry must be a redbolt.Retry or None, not {type(retry).__name__}")
    return retry


def check_on_lost(on_lost: OnLost, blocks_threads: bool) -> OnLost:
    """Validate and return the ``on_lost`` callback."""
    check_callback(on_lost, blocks_threads)
    _reject_subinterpreter()
    return on_lost


def _reject_subinterpreter() -> None:
    if process.is_subinterpreter():
        raise RuntimeError(
            "leases cannot be renewed or watched in a sub-interpreter. Run the application in the main"
            " interpreter: with mod_wsgi, set `WSGIApplicationGroup %{GLOBAL}`, and with uWSGI,"
            " `--single-interpreter`. Or give a timeout, and leave out renew=True and on_lost"
        )


def _lease_length_ms(timeout: Seconds | None, hold_ns: int, drift_factor: float) -> int:
    """Return the lease duration in milliseconds, which must not exceed ``max_hold``."""
    if timeout is None and hold_ns < _DEFAULT_LEASE * 1e9:
        return lease_ms(hold_ns / 1e9, drift_factor, "max_hold")

    length_ms = lease_ms(_DEFAULT_LEASE if timeout is None else timeout, drift_factor)
    if hold_ns < length_ms * 1_000_000:
        raise ValueError(
            f"max_hold must not be shorter than a lease, {length_ms / 1000:.13g} s: shorten the timeout, or"
            " leave it out"
        )
    return length_ms


def merge_lock_options(
    defaults: Mapping[str, Any], timeout: Seconds | None, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Merge a lock's ``timeout`` and ``options`` into the `connect` defaults, overriding those defaults."""
    own = {} if timeout is None else {"timeout": timeout}
    if not _TYPE_SPECIFIC_OPTIONS.isdisjoint(defaults):
        defaults = {name: value for name, value in defaults.items() if name not in _TYPE_SPECIFIC_OPTIONS}
    return {**defaults, **own, **options}


def multi_lock_wait_options(
    defaults: Mapping[str, Any], blocking: bool | None, blocking_timeout: Seconds | None
) -> dict[str, Any]:
    """Return a multi-lock's blocking options: the given values, falling back to the `connect` defaults."""
    options = {name: defaults[name] for name in ("blocking", "blocking_timeout") if name in defaults}
    arguments = {"blocking": blocking, "blocking_timeout": blocking_timeout}
    return options | {name: value for name, value in arguments.items() if value is not None}


class AcquireOptions(NamedTuple):
    """The options of one acquire: the retry policy, whether to wait, the timeout in seconds, and the caller's
    own token.
    """

    retry: Retry
    blocking: bool
    timeout: float | None
    token: bytes | None


class LockOptions(NamedTuple):
    """The settings of a lock.

    Attributes:
        terms: the lease duration, and whether the lease is renewed.
        drift_factor: the maximum clock drift, as a fraction of the lease.
        quorum: how many servers must agree.
        node_timeout_ns: how long a server may take to answer; see `redbolt._redis.protocol.timeouts`.
        thread_local: whether a lease belongs to the thread or task that acquired it.
        local_queue: whether the waiters of the process share one queue.
        max_handoffs: the maximum number of consecutive hand-offs between waiters in this process.
        waiting: the waiting method to force; None selects the best one that the servers support.
        fence: whether each lease gets a fencing token.
        replicas: the replicas that must confirm a write, or None.
        errors: the exception classes that the lock raises.
        confirm_release: whether a release waits for its reply.
        confirm_reentry: whether every nested acquire and release is sent to the server.
    """

    terms: Terms
    drift_factor: float
    quorum: int
    node_timeout_ns: EncodedTimeout
    thread_local: bool
    local_queue: bool
    max_handoffs: int
    waiting: str | None
    fence: bool
    replicas: ReplicaOptions | None
    errors: Errors
    confirm_release: bool
    confirm_reentry: bool

    @classmethod
    def check(
        cls, arguments: Mapping[str, Any], nodes: tuple[Node, ...], drift_factor: float = DRIFT_FACTOR
    ) -> LockOptions:
        """Validate a lock constructor's arguments, and return them as `LockOptions`.

        Raises:
            ValueError, TypeError: an argument is not valid; the message names it.
        """
        timeout: Seconds | None = arguments["timeout"]
        timeout = None if timeout is None else as_seconds(timeout, "timeout")
        waiting = arguments["waiting"]
        if waiting is not None and waiting not in WAIT_METHODS:
            raise ValueError(f"waiting must be None or one of {', '.join(WAIT_METHODS)}, not {waiting!r}")
        renew = arguments["renew"]
        max_hold = arguments["max_hold"]
        renewed = timeout is None if renew is None else check_bool(renew, "renew")
        hold_ns = NEVER if max_hold is None else milliseconds(max_hold, "max_hold") * 1_000_000
        if max_hold is not None and not renewed:
            raise ValueError(
                "max_hold is for leases that are renewed, but this lock's lease is not renewed: pass"
                " renew=True, or leave out max_hold"
            )
        if renewed:
            _reject_subinterpreter()
        drift_factor = check_drift(drift_factor)
        length_ms = _lease_length_ms(timeout, hold_ns, drift_factor)
        quorum = check_quorum(arguments.get("quorum"), len(nodes))
        node_timeout = arguments["node_timeout"]
        if node_timeout is None and "quorum" not in arguments:
            node_timeout = default_node_timeout(nodes[0])
        node_timeout_ns = check_node_timeout(node_timeout, nodes, length_ms)
        grace = arguments["restart_grace"]
        if grace is not None and seconds(grace, "restart_grace") * 1000 < length_ms:
            raise ValueError(f"restart_grace must not be shorter than a lease, {length_ms / 1000:.13g} s")
        fence = check_bool(arguments["fence"], "fence")
        handoffs = check_handoffs(arguments["max_handoffs"])
        replicas = ReplicaOptions.check(arguments, len(nodes))
        if replicas is not None:
            node_timeout_ns += replicas.added_timeout_ns
        return cls(
            terms=Terms(length_ms, drift_ns(length_ms, drift_factor), renewed, hold_ns),
            drift_factor=drift_factor,
            quorum=quorum,
            node_timeout_ns=node_timeout_ns,
            thread_local=check_bool(arguments["thread_local"], "thread_local"),
            local_queue=check_bool(arguments["local_queue"], "local_queue"),
            # A hand-off gives no fencing token. And a release must not fail for want of the next holder's
            # replicas.
            max_handoffs=0 if fence or arguments["replicas"] else handoffs,
            waiting=waiting,
            fence=fence,
            replicas=replicas,
            errors=errors_for(nodes),
            confirm_release=check_bool(arguments["confirm_release"], "confirm_release"),
            confirm_reentry=check_bool(arguments["confirm_reentry"], "confirm_reentry"),
        )
