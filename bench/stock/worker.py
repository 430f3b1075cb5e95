"""A worker process of ``python -m bench stock``: its threads or tasks sell until the stock is empty."""

from __future__ import annotations

import asyncio
import gc
import sys
from dataclasses import dataclass, field
from time import monotonic_ns, sleep
from typing import Any

from bench.harness import aio_lock_adapters, lock_adapters
from bench.peers import Process
from bench.usage.callers import Caller, TaskCallers, ThreadCallers
from bench.usage.sales import SoldOut, deduct
from bench.workers.pools import REPLY_TIMEOUT

__all__ = ["ContenderGroup", "ContenderStats", "NodeJsContenderGroup"]


@dataclass
class ContenderStats:
    """What one contender has measured.

    Attributes:
        sold_ns: the time of each sale, by the monotonic clock.
        wait_ns: how long each sale has waited for the lock, including failed attempts.
        gave_up: acquires that ended without the lock.
        unreleased: releases that failed, and transactions that were not confirmed.
        requested_ns: when the contender began to wait for the lock.
        entered_ns: when the contender got the lock; 0 while it waits.
    """

    sold_ns: list[int] = field(default_factory=list)
    wait_ns: list[int] = field(default_factory=list)
    gave_up: int = 0
    unreleased: int = 0
    requested_ns: int = 0
    entered_ns: int = 0

    def add_sale(self) -> None:
        self.sold_ns.append(monotonic_ns())
        self.wait_ns.append(self.entered_ns - self.requested_ns)


def _prepend_import_path(packages: str) -> None:
    """Give this folder priority for imports, so that the peer also gets its pinned redis-py version."""
    sys.path.insert(0, packages)
    for name in [name for name in sys.modules if name.partition(".")[0] == "redis"]:
        del sys.modules[name]


@dataclass
class ContenderGroup:
    """The contenders of one process.

    Attributes:
        library: a name in ``LIBRARIES`` of `bench.harness.lock_adapters`, or of
            `bench.harness.aio_lock_adapters`.
        options: the library's options. With ``loop`` the contenders are tasks, and with ``transactions`` they
            sell in transactions. ``packages`` is the folder in which a peer is installed.
        urls: the nodes of the lock; the stock is on the first.
        key: the key of the lock, and the prefix of the keys for warming up.
        stock: the key of the stock.
        size: the number of threads or tasks.
        max_sales: the maximum number of sales of one contender.
    """

    library: str
    options: dict[str, Any]
    urls: list[str]
    key: str
    stock: str
    size: int
    max_sales: int

    def prepare(self) -> dict[str, str]:
        """Open the connections and create the locks. If the library is unusable, return the reason."""
        if packages := self.options.get("packages"):
            _prepend_import_path(packages)
        try:
            self._callers = self._start_tasks() if "loop" in self.options else self._start_threads()
        except (ImportError, lock_adapters.Unsupported) as error:
            return {"missing": str(error)}
        self._locks: list[Any] = []
        self._callers.run(0, 1)
        gc.collect()
        gc.disable()
        return {}

    def sell(self, start_ns: int, end_ns: int) -> dict[str, Any]:
        """Sell from ``start_ns`` until ``end_ns`` at the latest.

        Return each contender's `ContenderStats`, the report notes, and the wait queue's attempt and grant
        counts.
        """
        all_stats = [ContenderStats(requested_ns=start_ns) for _ in self._locks]
        self._unassigned, self._end_ns = [*zip(self._locks, all_stats, strict=True)], end_ns
        self._callers.call = self._contend_async if "loop" in self.options else self._contend
        sleep(max(0, start_ns - monotonic_ns()) / 1e9)
        self._callers.run(0, 1)
        queue = getattr(self._locks[0], "_wait_queue", None)  # same-name locks share one wait queue
        counts = {name: getattr(queue, name, 0) for name in ("tries", "grants")}
        return {"tallies": all_stats, "notes": self._library.notes, **counts}

    def _start_threads(self) -> Caller:
        import redis  # imported late, because a peer may pin its own version

        library = self._library = lock_adapters.LIBRARIES[self.library](self.urls, self.options)
        self._client: Any = redis.Redis.from_url(self.urls[0], max_connections=self.size)

        def warm_up(number: int) -> None:
            lock_adapters.warm_up(library.lock(f"{self.key}:{number}"), library)
            self._client.get(self.stock)
            self._locks.append(library.lock(self.key))

        return ThreadCallers(self.key, warm_up, self.size)

    def _start_tasks(self) -> Caller:
        import redis.asyncio

        loop = asyncio.Runner(loop_factory=aio_lock_adapters.loop_factory(self.options["loop"]))
        library = self._library = aio_lock_adapters.LIBRARIES[self.library](self.urls, self.options)
        self._client = redis.asyncio.Redis.from_url(self.urls[0], max_connections=self.size)

        async def warm_up(number: int) -> None:
            await aio_lock_adapters.warm_up(library.lock(f"{self.key}:{number}"), library)
            await self._client.get(self.stock)
            self._locks.append(library.lock(self.key))

        return TaskCallers(self.key, warm_up, self.size, loop)

    def _contend(self, number: int) -> None:
        (lock, stats), stock = self._unassigned.pop(), self.stock
        while self._should_continue(stats):
            try:
                if self.options.get("transactions"):
                    with lock.transaction(stock) as tx:
                        stats.entered_ns = monotonic_ns()
                        deduct(stock, tx)
                    stats.add_sale()
                elif lock.acquire():
                    try:
                        stats.entered_ns = monotonic_ns()
                        deduct(stock, self._client)
                        stats.add_sale()
                    finally:
                        lock.release()
                else:
                    stats.gave_up += 1
            except Exception as error:
                self._record_error(stats, error)

    async def _contend_async(self, number: int) -> None:
        (lock, stats), stock = self._unassigned.pop(), self.stock
        while self._should_continue(stats):
            try:
                if self.options.get("transactions"):
                    async with lock.transaction(stock) as tx:
                        stats.entered_ns = monotonic_ns()
                        deduct(stock, tx)
                    stats.add_sale()
                elif await lock.acquire(blocking=True):
                    try:
                        stats.entered_ns = monotonic_ns()
                        await self._client.set(stock, deduct(stock, {stock: await self._client.get(stock)}))
                        stats.add_sale()
                    finally:
                        await lock.release()
                else:
                    stats.gave_up += 1
            except Exception as error:
                self._record_error(stats, error)

    def _should_continue(self, stats: ContenderStats) -> bool:
        now_ns = monotonic_ns()
        if stats.entered_ns:
            stats.requested_ns, stats.entered_ns = now_ns, 0
        return now_ns < self._end_ns and len(stats.sold_ns) < self.max_sales

    def _record_error(self, stats: ContenderStats, error: Exception) -> None:
        """Count a failed acquire or release. Stop all contenders on `SoldOut` or an unexpected error."""
        if stats.entered_ns and isinstance(error, self._library.release_errors):
            stats.unreleased += 1
        elif not stats.entered_ns and isinstance(error, self._library.acquire_errors):
            stats.gave_up += 1
        else:
            self._end_ns = 0
            if not isinstance(error, SoldOut):
                raise error


class NodeJsContenderGroup(ContenderGroup):
    """Runs the contenders in Node.js. ``options["program"]`` holds the command line and environment."""

    def prepare(self) -> dict[str, str]:
        command, env = self.options["program"]
        job = {name: getattr(self, name) for name in ("key", "stock", "size", "max_sales")}
        self._process = Process(self.library, command, self.urls, env, **job)
        return {}

    def sell(self, start_ns: int, end_ns: int) -> dict[str, Any]:
        # Send strings, because the values may exceed the precision of JavaScript numbers.
        self._process.send({"start_ns": str(start_ns), "end_ns": str(end_ns)})
        all_stats = self._process.receive((end_ns - monotonic_ns()) / 1e9 + REPLY_TIMEOUT)
        return {
            "tallies": [ContenderStats(**stats) for stats in all_stats],
            "notes": (),
            "tries": 0,
            "grants": 0,
        }
