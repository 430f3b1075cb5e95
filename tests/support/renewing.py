"""Locks whose leases are renewed, and helpers that check the renewals."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import redbolt.asyncio
from redbolt.lease import Lease

from .all_nodes import ask_all
from .clients import SLACK, eventually
from .leases import settled
from .time_checks import check_of_time
from .waiters import AnyLock
from .waiting import NAME, Deployment

__all__ = [
    "LIMIT",
    "Witness",
    "age",
    "all_answered",
    "count",
    "is_young",
    "lease_of",
    "lives",
    "once_more",
    "renewed",
    "witnesses",
]

LIMIT = 2.0 * SLACK
"""Time limit per node in seconds, for tests in which a slow machine must not matter."""


def renewed(deployment: Deployment, timeout: float | None = None, **options: Any) -> AnyLock:
    """A lock whose lease is renewed; the default lease is 30 seconds."""
    options = {"renew": True, "node_timeout": LIMIT, **options}
    return deployment.lock(timeout=timeout, **options)  # type: ignore[arg-type]


def lease_of(lock: AnyLock | redbolt.asyncio.Lock | redbolt.asyncio.ReentrantLock) -> Lease:
    """The caller's lease."""
    lease = lock.lease
    assert lease is not None
    return lease


def all_answered(lock: AnyLock) -> None:
    """Wait for nodes that are slower than the quorum: after a jump of the clock they would be left out."""
    settled(lock._lock_engine, lease_of(lock).value)


def count(lock: AnyLock | Lease) -> int:
    """The number of renewals of a lease."""
    renewal = (lock if isinstance(lock, Lease) else lease_of(lock)).renewal
    assert renewal is not None
    return renewal.renewed


def once_more(lock: AnyLock | Lease, then: int) -> None:
    """Wait until the renewal with this number has succeeded and no renewal is in progress."""
    eventually(lambda: count(lock) >= then, what=f"renewal number {then}")
    renewal = (lock if isinstance(lock, Lease) else lease_of(lock)).renewal
    assert renewal is not None
    eventually(lambda: not renewal.busy)


def age(deployment: Deployment, name: str = NAME, ttl_ms: int = 12_000) -> None:
    """Shorten the TTL of the keys to match the library's moved clock; the servers' clock cannot be moved."""
    found = ask_all(deployment.servers, "PEXPIRE", name, ttl_ms)
    assert sum(found) > len(found) // 2


def lives(deployment: Deployment, name: str = NAME) -> list[int]:
    return ask_all(deployment.servers, "PTTL", name)


def is_young(deployment: Deployment, name: str = NAME, lease: float = 30) -> bool:
    """Check that the key has its full TTL again on a quorum. A node to which the watchdog is still connecting
    may miss a renewal.
    """
    found = sorted(lives(deployment, name))
    assert found[-1] <= lease * 1000
    with check_of_time():
        assert found[len(found) // 2] > (lease - 1 * SLACK) * 1000, found
    return True


class Witness:
    """A renewed lock that shows when the watchdog has run. Its renewal is due at the same time as that of a
    lock that must not be renewed.
    """

    def __init__(self, deployment: Deployment, timeout: float | None = None) -> None:
        self.lock = renewed(deployment, timeout, name="witness")
        self._seen = 0
        assert self.lock.acquire()

    def sees_a_renewal(self) -> None:
        """Wait until the lock was renewed. Other renewals that were due at that time have started by then."""
        self._seen += 1
        once_more(self.lock, self._seen)

    def close(self) -> None:
        self.lock.release()


@contextmanager
def witnesses(deployment: Deployment) -> Iterator[Callable[..., Witness]]:
    """Yield a function ``make(timeout)`` that makes a `Witness`; release them all after the block."""
    made: list[Witness] = []

    def make(timeout: float | None = None) -> Witness:
        made.append(Witness(deployment, timeout))
        return made[-1]

    yield make
    for one in made:
        one.close()
