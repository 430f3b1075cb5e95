"""Limits how often a lease extension checks for servers that lost the key.
`redbolt._locks.redis.operations.restore` then rewrites the key.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.engine.drivers import LockSpec, Sender
from redbolt._redis.engine.registry import on_close
from redbolt._redis.protocol.timeouts import max_timeout_ns

__all__ = ["can_await_all", "claim_lease_restore", "claim_restore", "return_restore_claim"]

_RESTORE_INTERVAL_NS: Final = 1_000_000_000


@lru_cache(maxsize=4096)
def _next_restore_ns(key: bytes, token: bytes) -> list[int]:
    """Return a mutable one-item list with the earliest time at which the token may be restored again. The
    time is cached here because `Locker` has no lease object to store it in.
    """
    return [0]


def claim_restore(key: bytes, token: bytes) -> bool:
    """Return whether the token may be restored now. The result is True at most once a second per token."""
    now = now_ns()
    cell = _next_restore_ns(key, token)
    if now < cell[0]:
        return False
    cell[0] = now + _RESTORE_INTERVAL_NS
    return True


def claim_lease_restore(engine: Sender, spec: LockSpec, lease: Lease) -> bool:
    """Return whether a lease's next extension should ask every server for the token, and restore it."""
    if spec.quorum == len(engine.nodes):
        return False
    available = ~engine.unavailable() & ((1 << len(engine.nodes)) - 1)
    # If only a quorum is available, a successful extension means that no available node lacks the token.
    if available.bit_count() <= spec.quorum:
        return False

    was_just_written = (
        now_ns() < lease.acquired_ns + _RESTORE_INTERVAL_NS and not available & ~lease._maybe_written
    )
    return not was_just_written and claim_restore(lease.key, lease.value)


def return_restore_claim(lease: Lease) -> None:
    """Let the next extension restore the token, because the one that claimed the restore has failed."""
    _next_restore_ns(lease.key, lease.value)[0] = 0


def can_await_all(spec: LockSpec, validity_ns: int) -> bool:
    """Return whether a request can afford to wait for all servers, that is, whether the node timeout is at
    most half of the remaining validity.
    """
    return max_timeout_ns(spec.node_timeout_ns) <= validity_ns // 2


on_close(_next_restore_ns.cache_clear)
