"""The rows that run in this process. Each creates one client and one lock object, and reuses them."""

from __future__ import annotations

import threading
from array import array
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import cast

import redis
from redis.utils import HIREDIS_AVAILABLE

import redbolt
from bench.harness.runner import LEASE, LEASE_MS, LockLike, Row, Slice, cycles, run_slice
from redbolt.compat import redis_py

__all__ = ["MULTI_LOCK_SIZE", "LockRow", "RedboltRow", "RedisPyRow", "RedlockPyRow", "ThreadedRow"]


class LockRow:
    """A row that repeatedly acquires and releases one lock object."""

    def __init__(self, name: str, lock: LockLike) -> None:
        self.name = name
        self._lock = lock

    def run(self, seconds: float, limit: int) -> Slice:
        return cycles(self._lock, seconds, limit)

    def close(self) -> None:
        pass


class RedboltRow(LockRow):
    """A row that measures a redbolt lock on the given engine. Only RedLock types use several servers."""

    factories: Mapping[str, Callable[[Sequence[str], str, str], LockLike]] = {
        "Lock": lambda urls, key, engine: redbolt.Lock(urls[0], key, LEASE, engine=engine),
        "RedLock": lambda urls, key, engine: redbolt.RedLock(urls, key, LEASE, engine=engine),
        "ReentrantLock": lambda urls, key, engine: redbolt.ReentrantLock(urls[0], key, LEASE, engine=engine),
        "compat Lock": lambda urls, key, engine: redis_py.Lock(
            redis.Redis.from_url(urls[0]), key, LEASE, engine=engine
        ),
    }

    def __init__(self, lock_type: str, urls: Sequence[str], key: str, engine: str) -> None:
        make = self.factories.get(lock_type) or EXTRA_LOCK_FACTORIES[lock_type]
        super().__init__(self.title(lock_type, engine), make(urls, key, engine))

    @staticmethod
    def title(lock_type: str, engine: str) -> str:
        return f"redbolt {lock_type}, {engine}"


def _semaphore(urls: Sequence[str], key: str, engine: str) -> LockLike:
    semaphore = redbolt.PlainSemaphore(urls[0], key, engine=engine)
    semaphore.set_permits(1)
    return cast(LockLike, semaphore)


class _Latch:
    """Adapts `CountDownLatch` to the lock interface: acquire sets the count to 1, and release counts down."""

    def __init__(self, urls: Sequence[str], key: str, engine: str) -> None:
        self._latch = redbolt.CountDownLatch(urls[0], key, engine=engine)

    def acquire(self, *, blocking: bool) -> bool:
        return self._latch.set_count(1)

    def release(self) -> None:
        self._latch.count_down()


MULTI_LOCK_SIZE = 3  # the number of locks in the measured MultiLock
EXTRA_LOCK_FACTORIES: Mapping[str, Callable[[Sequence[str], str, str], LockLike]] = {
    "ReadWriteLock, read": lambda urls, key, engine: (
        redbolt.ReadWriteLock(urls[0], key, LEASE, engine=engine).read
    ),
    "ReadWriteLock, write": lambda urls, key, engine: (
        redbolt.ReadWriteLock(urls[0], key, LEASE, engine=engine).write
    ),
    "FairLock": lambda urls, key, engine: redbolt.FairLock(urls[0], key, LEASE, engine=engine),
    "FencedLock": lambda urls, key, engine: redbolt.FencedLock(urls[0], key, LEASE, engine=engine),
    "Semaphore": lambda urls, key, engine: redbolt.Semaphore(urls[0], key, 1, LEASE, engine=engine),
    "PlainSemaphore": _semaphore,
    "CountDownLatch": _Latch,
    f"MultiLock of {MULTI_LOCK_SIZE}": lambda urls, key, engine: redbolt.MultiLock(
        *(redbolt.Lock(urls[0], f"{key}{number}", LEASE, engine=engine) for number in range(MULTI_LOCK_SIZE))
    ),
    "ReentrantRedLock": lambda urls, key, engine: redbolt.ReentrantRedLock(urls, key, LEASE, engine=engine),
}
"""Lock factories for `python -m bench --types`."""


class RedisPyRow(LockRow):
    """redis-py's own Lock."""

    title = f"redis-py Lock, {'hiredis' if HIREDIS_AVAILABLE else 'without hiredis'}"

    def __init__(self, client: redis.Redis, key: str) -> None:
        self._client = client
        super().__init__(self.title, client.lock(key, timeout=LEASE))

    def close(self) -> None:
        self._client.close()


class RedlockPyRow(LockRow):
    """redlock-py (the module `redlock`)."""

    title = "redlock-py"

    def __init__(self, urls: Sequence[str], key: str) -> None:
        super().__init__(self.title, _RedlockPyAdapter(urls, key))


class _RedlockPyAdapter:
    def __init__(self, urls: Sequence[str], key: str) -> None:
        from redlock import Redlock

        self._manager = Redlock(list(urls))
        self._key = key

    def acquire(self, *, blocking: bool) -> bool:
        self._held = self._manager.lock(self._key, LEASE_MS)
        return self._held is not False

    def release(self) -> None:
        self._manager.unlock(self._held)


class ThreadedRow:
    """Runs several rows concurrently, each in its own thread. The threads are reused until `close`."""

    def __init__(self, rows: Sequence[Row]) -> None:
        self.name = rows[0].name
        self._rows = rows
        self._pool = ThreadPoolExecutor(len(rows))
        self._start = threading.Barrier(len(rows))

    def run(self, seconds: float, limit: int) -> Slice:
        def run_row(row: Row) -> Slice:
            self._start.wait(10)
            return run_slice(row, seconds, limit)

        slices = list(self._pool.map(run_row, self._rows))
        took_ns = array("q")
        for each in slices:
            took_ns.extend(each.took_ns)
        causes = [each.cause for each in slices if each.cause]
        return Slice(
            took_ns,
            sum(each.rate for each in slices),
            sum(each.failed for each in slices),
            "".join(causes[:1]),
        )

    def close(self) -> None:
        self._pool.shutdown()
        for row in self._rows:
            row.close()
