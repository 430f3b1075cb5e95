"""What an operation does if its write has waited for replicas; see `redbolt._redis.protocol.replicas`.

1. If the primary is replaced before its replicas have confirmed a write, the write is tried once more.
2. A fixed lease is restarted if its grant has waited long for a missing replica.
3. A lease keeps the engine, and so the replicas, of the lock object that acquired it. If another object
   requires a number of replicas, its own writes are repeated through its own engine.
"""

from __future__ import annotations

from redbolt._base.clock import now_ns
from redbolt._base.log import warn_once
from redbolt._locks.redis.lease.lease import Lease
from redbolt._locks.redis.operations.lock_protocols import RedisLock
from redbolt._redis.clients.replicated_node import has_required_replicas, replicas_of
from redbolt._redis.engine import Engine
from redbolt._redis.protocol.quorum import FAULT, NOT_CONFIRMED, NOT_REPLICATED
from redbolt._redis.protocol.replicas import STALLED_GRANT_NS

__all__ = [
    "has_stalled",
    "is_unreplicated",
    "needs_own_replicas",
    "warn_if_renewals_are_unconfirmed",
]


def is_unreplicated(vote: int, text: str) -> bool:
    """Return whether a node has executed the write, but too few of its replicas have confirmed it."""
    return vote == FAULT and text.startswith((NOT_CONFIRMED, NOT_REPLICATED))


def has_stalled(engine: Engine, started_ns: int) -> bool:
    """Return whether a grant that began at this time is worth restarting."""
    if now_ns() - started_ns < STALLED_GRANT_NS or engine.replica_missed_ns() < started_ns:
        return False
    replicas = replicas_of(engine.nodes[0])
    return replicas is not None and not replicas.fsync  # with fsync, a restart would take as long again


def needs_own_replicas(engine: Engine, other: Engine) -> bool:
    """Return whether ``engine`` requires replicas that ``other`` does not wait for."""
    node = engine.nodes[0]
    return has_required_replicas(node) and replicas_of(node) != replicas_of(other.nodes[0])


def warn_if_renewals_are_unconfirmed(lock: RedisLock, lease: Lease) -> None:
    """Warn if a lock that requires replicas renews a lease whose engine waits for none."""
    if has_required_replicas(lock._lock_engine.nodes[0]) and replicas_of(lease._engine.nodes[0]) is None:
        warn_once(
            "a lock with replicas= has taken on a lease that was acquired without replicas, so no replica"
            " confirms its renewals: give both locks the same replicas="
        )
