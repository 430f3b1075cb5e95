"""Smoke tests that ``redbolt doctor`` runs for the features other than `Lock` and `ReentrantLock`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import redis

import redbolt
from redbolt._locks.redis.operations.once import record_key

__all__ = ["check_features"]


def _check_lock(lock: Any) -> None:
    with lock:
        lock.extend(1)


def _check_read_write_lock(url: str, name: str) -> None:
    lock = redbolt.ReadWriteLock(url, name, 5, blocking_timeout=1)
    _check_lock(lock.read)
    _check_lock(lock.write)


def _check_transaction(url: str, name: str) -> None:
    with redbolt.Lock(url, name, 5, blocking_timeout=1).transaction(
        data := f"{{{name}}}:data"
    ) as transaction:
        del transaction[data]


def _check_stock(url: str, name: str) -> None:
    # The stock is empty, so the reservation fails. The only key that it leaves behind has a TTL.
    with suppress(redbolt.OutOfStock):
        redbolt.Stock(url, f"{{{name}}}:", keep=60).reserve({"article": 1}, id="order", ttl=1)


def _check_rate_limiter(url: str, name: str) -> None:
    limiter = redbolt.RateLimiter(url, name, "1/s")
    limiter.acquire(blocking=False)
    limiter.reset()


_CHECKS: Final[dict[str, Callable[[str, str], object]]] = {
    "FairLock": lambda url, name: _check_lock(redbolt.FairLock(url, name, 5, blocking_timeout=1)),
    "ReadWriteLock": _check_read_write_lock,
    "Semaphore": lambda url, name: _check_lock(
        redbolt.Semaphore(url, name, permits=1, timeout=5, blocking_timeout=1)
    ),
    "transactions": _check_transaction,
    "Stock": _check_stock,
    "RateLimiter": _check_rate_limiter,
    "once": lambda url, name: redbolt.once(url, name, every=1, at_most=2)(lambda: None)(),
}


def check_features(url: str, name: str, client: Any) -> dict[str, str]:
    """Test each feature with the lock name ``name``, and return the error of each one that fails.

    ``client`` is used to delete the keys that the tests leave behind.
    """
    record = record_key(name.encode())
    failures = {}
    for feature, check in _CHECKS.items():
        try:
            check(url, name)
        except (redbolt.RedboltError, ValueError) as error:
            failures[feature] = str(error)
        for key in name, record, record + b":last":
            with suppress(redis.RedisError):
                client.delete(key)
    return failures
