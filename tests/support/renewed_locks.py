"""Locks whose leases are renewed, and helpers that check the renewals."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import redbolt.asyncio
from redbolt._locks.redis.lease.lease import Lease

from .all_nodes import run_on_all
from .clients import SLACK, eventually
from .deployments import NAME, Deployment
from .leases import wait_for_replies
from .timing_checks import timing_check
from .waiters import AnyLock

__all__ = [
    "NODE_TIMEOUT",
    "ControlLock",
    "control_locks",
    "has_full_ttl",
    "key_ttls_ms",
    "lease_of",
    "make_renewed_lock",
    "renewal_count",
    "shorten_ttl",
    "wait_for_all_nodes",
    "wait_for_renewal",
]

NODE_TIMEOUT = 2.0 * SLACK
"""The node timeout in seconds, long enough for a slow machine."""


def make_renewed_lock(deployment: Deployment, timeout: float | None = None, **options: Any) -> AnyLock:
    """A lock whose lease is renewed; the default lease is 30 seconds."""
    options = {"renew": True, "node_timeout": NODE_TIMEOUT, **options}
    return deployment.lock(timeout=timeout, **options)  # type: ignore[arg-type]


def lease_of(lock: AnyLock | redbolt.asyncio.Lock | redbolt.asyncio.ReentrantLock) -> Lease:
    """The caller's lease."""
    lease = lock.lease
    assert lease is not None
    return lease


def wait_for_all_nodes(lock: AnyLock) -> None:
    """Wait for nodes that are slower than the quorum. A clock jump would otherwise mark them unresponsive."""
    wait_for_replies(lock._lock_engine, lease_of(lock).value)


def renewal_count(lock: AnyLock | Lease) -> int:
    """The number of renewals of a lease."""
    renewal = (lock if isinstance(lock, Lease) else lease_of(lock)).renewal
    assert renewal is not None
    return renewal.renewed


def wait_for_renewal(lock: AnyLock | Lease, number: int) -> None:
    """Wait until the renewal with this number has succeeded and no renewal is in progress."""
    eventually(lambda: renewal_count(lock) >= number, what=f"renewal number {number}")
    renewal = (lock if isinstance(lock, Lease) else lease_of(lock)).renewal
    assert renewal is not None
    eventually(lambda: not renewal.busy)


def shorten_ttl(deployment: Deployment, name: str = NAME, ttl_ms: int = 12_000) -> None:
    """Shorten the TTL of the keys to match the library's moved clock; the servers' clock cannot be moved."""
    found = run_on_all(deployment.servers, "PEXPIRE", name, ttl_ms)
    assert sum(found) > len(found) // 2


def key_ttls_ms(deployment: Deployment, name: str = NAME) -> list[int]:
    return run_on_all(deployment.servers, "PTTL", name)


def has_full_ttl(deployment: Deployment, name: str = NAME, lease: float = 30) -> bool:
    """Check that the key has its full TTL again on a quorum. A node to which the watchdog is still connecting
    may miss a renewal.
    """
    found = sorted(key_ttls_ms(deployment, name))
    assert found[-1] <= lease * 1000
    with timing_check():
        assert found[len(found) // 2] > (lease - 1 * SLACK) * 1000, found
    return True


class ControlLock:
    """A renewed lock that shows when the watchdog has run. Its renewal is due at the same time as that of a
    lock that must not be renewed.
    """

    def __init__(self, deployment: Deployment, timeout: float | None = None) -> None:
        self.lock = make_renewed_lock(deployment, timeout, name="witness")
        self._seen = 0
        assert self.lock.acquire()

    def wait_until_renewed(self) -> None:
        """Wait until the lock was renewed. Other renewals that were due at that time have started by then."""
        self._seen += 1
        wait_for_renewal(self.lock, self._seen)

    def close(self) -> None:
        self.lock.release()


@contextmanager
def control_locks(deployment: Deployment) -> Iterator[Callable[..., ControlLock]]:
    """Yield a function ``make(timeout)`` that makes a `ControlLock`; release them all after the block."""
    created: list[ControlLock] = []

    def make(timeout: float | None = None) -> ControlLock:
        created.append(ControlLock(deployment, timeout))
        return created[-1]

    yield make
    for control in created:
        control.close()
