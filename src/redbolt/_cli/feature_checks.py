"""Smoke tests that ``redbolt doctor`` runs for the features other than `Lock` and `ReentrantLock`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import redis

import redbolt
from redbolt._operations.once import record_key

__all__ = ["check_features"]


def _hold(lock: Any) -> None:
    with lock:
        lock.extend(1)


def _read_and_write(url: str, name: str) -> None:
    lock = redbolt.ReadWriteLock(url, name, 5, blocking_timeout=1)
    _hold(lock.read)
    _hold(lock.write)


def _commit(url: str, name: str) -> None:
    with redbolt.Lock(url, name, 5, blocking_timeout=1).transaction(
        data := f"{{{name}}}:data"
    ) as transaction:
        del transaction[data]


def _reserve(url: str, name: str) -> None:
    # The stock is empty, so the reservation fails. The only key that it leaves behind has a TTL.
    with suppress(redbolt.OutOfStock):
        redbolt.Stock(url, f"{{{name}}}:", keep=60).reserve({"article": 1}, id="order", ttl=1)


def _limit(url: str, name: str) -> None:
    limiter = redbolt.RateLimiter(url, name, "1/s")
    limiter.acquire(blocking=False)
    limiter.reset()


_CHECKS: Final[dict[str, Callable[[str, str], object]]] = {
    "FairLock": lambda url, name: _hold(redbolt.FairLock(url, name, 5, blocking_timeout=1)),
    "ReadWriteLock": _read_and_write,
    "Semaphore": lambda url, name: _hold(
        redbolt.Semaphore(url, name, permits=1, timeout=5, blocking_timeout=1)
    ),
    "transactions": _commit,
    "Stock": _reserve,
    "RateLimiter": _limit,
    "once": lambda url, name: redbolt.once(url, name, every=1, at_most=2)(lambda: None)(),
}


def check_features(url: str, name: str, client: Any) -> list[str]:
    """Test each feature with the lock name ``name``, and return a message for each failure.

    ``client`` is used to delete the keys that the tests leave behind.
    """
    record = record_key(name.encode())
    found = []
    for what, check in _CHECKS.items():
        try:
            check(url, name)
        except (redbolt.RedboltError, ValueError) as error:
            found.append(f"{what} cannot be used: {error}")
        for key in name, record, record + b":last":
            with suppress(redis.RedisError):
                client.delete(key)
    return found
