"""Forks the workers, which sell, lock, commit and run jobs, and keep a journal.

The first line of input has the set-up, as JSON. The workers end when the input is closed.
Each call is written once, as a coroutine, which suspends only in a task.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import multiprocessing
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.process import BaseProcess
from typing import Any

import redbolt.asyncio
from tests.system.failovers.losses import journal
from tests.system.failovers.losses.journal import EXTENDED_LEASE, LONG_LEASE, TAG, Entry
from tests.system.failovers.losses.plans import WORKERS
from tests.system.recovery.calls import entered, maybe_await, run_sync

LEASE = 3  # seconds; a failover may lose a release, and the others then wait this long
RENEWED_LEASE = 1  # seconds; shorter than the time for which a replaced primary accepts renewals
WAIT = 4
FORK = multiprocessing.get_context("fork")


class Worker:
    def __init__(self, engine: str, api: str, setup: dict[str, Any]) -> None:
        self.name = f"{engine}/{api}"
        self.url, self.pause, self.seed = setup["url"], setup["pause"], setup["seed"]
        self.is_async = api == "tasks"
        self.api = redbolt.asyncio if self.is_async else redbolt
        self.options = {"engine": engine, **setup["options"]}
        self.stock = self.api.Stock(self.url, prefix=journal.STOCK, **self.options, **setup["stock_options"])
        self.has_ended = threading.Event()
        self._errors: set[tuple[str, type]] = set()
        self._journal = os.open(setup["journal"], os.O_WRONLY | os.O_APPEND)

    def run(self) -> None:
        # Two callers of one process hand a lock off, and share a commit.
        calls = [self.sell, self.update, self.hold_hot] * 2
        calls += [self.keep_lock, self.keep_fence, self.commit, self.run_once, self.run_idempotent]
        calls += [self.hold_fenced, self.hold_renewed]
        callers = list(itertools.starmap(self._repeat, enumerate(calls)))

        async def run_tasks() -> None:
            await asyncio.gather(*callers)

        with ThreadPoolExecutor(len(callers)) as threads:
            if self.is_async:
                futures = [threads.submit(asyncio.run, run_tasks())]
            else:
                futures = [threads.submit(run_sync, caller) for caller in callers]
            os.read(0, 1)  # multiprocessing has replaced `sys.stdin`
            self.has_ended.set()
        for future in futures:
            future.result()

    async def _repeat(self, number: int, call: Callable[..., Any]) -> None:
        rng = random.Random(f"{self.seed} {self.name} {number}")
        for count in itertools.takewhile(lambda _: not self.has_ended.is_set(), itertools.count()):
            await self.attempt(call, f"{number}:{count}")
            await self._sleep(rng.uniform(0, 2 * self.pause))

    async def attempt(self, call: Callable[..., Any], label: str) -> None:
        """Make one call. No other call of a worker with this name may have the same ``label``."""
        name = f"{TAG}:{self.name}:{label}"
        try:
            await call(name, partial(self._report, name, time.monotonic_ns()))
        except redbolt.LockError as error:  # it promises nothing
            self._log_first(call.__name__, error)
        except Exception:
            logging.exception("%s has crashed", call.__name__)
            raise

    def _report(self, name: str, began: int, kind: str, result: Any = None) -> None:
        entry = Entry(kind, self.name, name, began, time.monotonic_ns(), result)
        os.write(self._journal, json.dumps(entry).encode() + b"\n")

    def _log_first(self, call: str, error: Exception) -> None:
        if (call, type(error)) not in self._errors:
            self._errors.add((call, type(error)))
            logging.info("%s: %r", call, error)

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds) if self.is_async else time.sleep(seconds)

    def _lock(self, name: str, **options: Any) -> Any:
        return self.api.Lock(self.url, name, blocking_timeout=WAIT, **options, **self.options)

    async def sell(self, name: str, report: Callable[..., None]) -> None:
        """Report how many units are left. The order is repeated until its outcome is known."""
        while True:
            try:
                left = await maybe_await(self.stock.take({journal.ARTICLE: 1}, id=name))
            except (redbolt.OutcomeUnknown, redbolt.NodesUnavailable) as error:
                self._log_first("sell", error)
                await self._sleep(self.pause)
            else:
                report("sale", left[journal.ARTICLE])
                return

    async def keep_lock(self, name: str, report: Callable[..., None]) -> None:
        """Report the token of a lock that is never released, and then its extension."""
        lock = self._lock(name, timeout=LONG_LEASE)
        if await maybe_await(lock.acquire(blocking=False)):
            report("lock", os.fsdecode(lock.local.token))
            await self._sleep(self.pause)
            await maybe_await(lock.extend(EXTENDED_LEASE, replace_ttl=True))
            report("extension")

    async def keep_fence(self, name: str, report: Callable[..., None]) -> None:
        lock = self._lock(name, timeout=LONG_LEASE, fence=True)
        if await maybe_await(lock.acquire(blocking=False)):
            report("fence", lock.fence)

    async def run_once(self, name: str, report: Callable[..., None]) -> None:
        decorate = redbolt.once(self.url, lambda: name, every="1h", **self.options)
        if await maybe_await(decorate(self._job(name))()):
            report("once")

    async def run_idempotent(self, name: str, report: Callable[..., None]) -> None:
        decorate = redbolt.idempotent(self.url, lambda: name, **self.options)
        report("idempotent", await maybe_await(decorate(self._job(name))()))

    def _job(self, result: str) -> Callable[[], Any]:
        async def job() -> str:
            return result

        return job if self.is_async else lambda: result

    async def commit(self, name: str, report: Callable[..., None]) -> None:
        """Report a ledger of this worker, and the line that has this name."""
        ledger = f"ledger:{TAG}:{self.name}"
        async with entered(self._lock(f"lock:{ledger}", timeout=LEASE).transaction(f"{ledger}:length")) as tx:
            line = self._append(tx, ledger, name)
        report("transaction", (ledger, line))

    async def update(self, name: str, report: Callable[..., None]) -> None:
        """The same for a ledger of all workers."""
        ledger = f"ledger:{TAG}"
        lock = self._lock(f"lock:{ledger}", timeout=LEASE)
        line = await maybe_await(lock.update(lambda tx: self._append(tx, ledger, name), f"{ledger}:length"))
        report("update", (ledger, line))

    @staticmethod
    def _append(tx: Any, ledger: str, name: str) -> int:
        line = int(tx.get(f"{ledger}:length", 0))
        tx[f"{ledger}:length"] = line + 1
        tx.run("RPUSH", ledger, name)
        return line

    async def hold_fenced(self, name: str, report: Callable[..., None]) -> None:
        lock = self._lock(journal.FENCED, timeout=LEASE, fence=True)
        await self._hold("fenced lock", lock, 0.002, report)

    async def hold_hot(self, name: str, report: Callable[..., None]) -> None:
        await self._hold("hot lock", self._lock(f"lock:{TAG}:hot", timeout=LEASE), 0.002, report)

    async def hold_renewed(self, name: str, report: Callable[..., None]) -> None:
        lock = self._lock(f"lock:{TAG}:renewed", timeout=RENEWED_LEASE, renew=True)
        await self._hold("renewed lease", lock, 1.5 * RENEWED_LEASE, report)

    async def _hold(self, kind: str, lock: Any, seconds: float, report: Callable[..., None]) -> None:
        """Report from when to when ``left()`` has promised the lock, and the fence."""
        if not await maybe_await(lock.acquire()):
            return
        start = promised = time.monotonic_ns()
        fence = lock.fence if kind == "fenced lock" else None
        while (now := time.monotonic_ns()) < start + seconds * 1e9 and (left := lock.left()):
            promised = now + int(left * 1e9)
            if self.has_ended.is_set():
                break
            await self._sleep(min(seconds, 0.02))
        report(kind, (start, min(promised, time.monotonic_ns()), fence))
        await maybe_await(lock.release())


def start_logging(name: str, setup: dict[str, Any]) -> None:
    def add_time(record: logging.LogRecord) -> bool:
        record.seconds = time.monotonic() - setup["origin"]
        return True

    logging.basicConfig(format=f"%(seconds)6.2f {name}: %(message)s", level=logging.INFO, force=True)
    logging.root.handlers[0].addFilter(add_time)


def exit_code(workers: Sequence[BaseProcess]) -> int:
    """Wait for these processes, and return 1 if one of them has failed."""
    for worker in workers:
        worker.join()
    return int(any(worker.exitcode for worker in workers))


def work(engine: str, api: str, setup: dict[str, Any]) -> None:
    worker = Worker(engine, api, setup)
    start_logging(worker.name, setup)
    worker.run()


def main() -> int:
    setup = json.loads(sys.stdin.readline())
    workers = [FORK.Process(target=work, args=(engine, api, setup)) for engine, api in WORKERS]
    for worker in workers:
        worker.start()
    return exit_code(workers)


if __name__ == "__main__":
    sys.exit(main())
