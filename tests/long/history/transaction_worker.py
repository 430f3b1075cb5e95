"""One process that sells from a stock in transactions, from threads, tasks or both.

Each sale decrements the stock, increments a number, and writes its own name and that of the previous sale
into an entry for the new number. The outcome is logged to a file at once, so that it is known even if the
process is killed. The process also has a plain Redis client, which reads under the lock, adds to the stock
without the lock, and writes offers that expire.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import redbolt
import redbolt.asyncio
from redbolt import LockError, ReleaseUnconfirmed
from tests.long.history.mutants import HISTORY_MUTANTS
from tests.system.simulation.mutants import mutated

__all__ = [
    "LAST",
    "LATE",
    "LIST",
    "LOCK",
    "NUMBER",
    "OFFER",
    "OUTCOME_LOG",
    "STOCK",
    "STOP_FILE",
    "SUPPLIED",
    "Sale",
    "TransactionWorker",
    "entry_key",
    "main",
]

NUMBER, LAST, LIST = "number", "last", "list"
STOCK, SUPPLIED, OFFER = "stock", "supplied", "offer"
LOCK, LATE = "ledger", "late"
OUTCOME_LOG, STOP_FILE = "told", "end"  # file names; sales stop once the second file exists
KEYS = NUMBER, LAST, STOCK, OFFER
LEASE = 0.5
MEAN_INTERVAL = 0.002  # seconds between the transactions of a caller, on average
ACTION_WEIGHTS = {"assign": 20, "run": 6, "write to a list": 1, "fail to run": 1, "raise": 3}
"""The actions of a sale, with their weights. The last three do not commit."""


class _SaleError(Exception):
    """Raised by a sale, with the number and the name that the sale has read."""


def entry_key(number: int | str) -> str:
    """The key of the entry for a number."""
    return f"entry:{number}"


class Sale:
    """The code of one transaction.

    Attributes:
        seconds: how long its block takes: sometimes longer than the lease.
        cancel_after: after how many seconds a task cancels it; None: never.
        is_cancelled_late: whether a task cancels it as soon as its code has run.
        on_run: called when its code runs.
        tx, number: the transaction of its last run, and the number that this has written.
        outcome: the outcome reported to its caller; see
            `tests.long.history.transaction_checks.ReportedOutcome`.
    """

    tx: Any = None
    number = 0
    outcome = "begun"

    def __init__(self, rng: random.Random, name: str, forms: dict[str, int]) -> None:
        self.name = name
        (self.form,) = rng.choices(list(forms), list(forms.values()))
        (self.action,) = rng.choices(list(ACTION_WEIGHTS), list(ACTION_WEIGHTS.values()))
        chance = rng.random()
        self.seconds = rng.uniform(0.5, 1.5) * LEASE if chance < 0.02 else 0.001 if chance < 0.2 else 0
        self.cancel_after = rng.uniform(0, 0.01) if rng.random() < 0.2 else None
        self.is_cancelled_late = rng.random() < 0.1
        self.on_run: Callable[[], object] = lambda: None

    def __call__(self, tx: Any) -> int:
        self.tx, name = tx, self.name
        self.on_run()
        number, last, stock = int(tx[NUMBER] or 0) + 1, (tx[LAST] or b"").decode(), int(tx[STOCK] or 0)
        if self.action == "run":
            tx.run("INCR", NUMBER)
            tx.run("DECR", STOCK)
            tx.run("SET", LAST, name)
        else:
            tx[NUMBER], tx[STOCK], tx[LAST] = number, stock - 1, name
        tx[entry_key(number)] = f"{name} {last}"
        if tx[OFFER] is not None:
            tx[OFFER] = name
        if self.action == "write to a list":
            tx[LIST] = name
        elif self.action == "fail to run":
            tx.run("APPEND", LIST, name)
        if self.action == "raise" or stock < 1:
            raise _SaleError(number - 1, last)
        self.number = number
        return number


class TransactionWorker:
    """One process; ``settings`` come from `tests.long.history.transactions`."""

    forms = (("update", 12), ("block", 6), ("plain block", 1))
    """The locking styles that a sale can use, with their weights."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self.settings = settings
        self.name: str = settings["name"]
        self.folder = Path(settings["folder"])
        self.log = os.open(self.folder / OUTCOME_LOG, os.O_WRONLY | os.O_APPEND)
        self.client = redis.Redis.from_url(settings["node"], socket_timeout=0.1, retry=Retry(NoBackoff(), 0))

    def should_continue(self) -> bool:
        return not (self.folder / STOP_FILE).exists()

    def locks(self, lock_class: Callable[..., Any]) -> Iterator[Any]:
        """The lock for each sale of a caller."""
        url, engine_kind, renew = (self.settings[name] for name in ("url", "engine_kind", "renew"))
        return itertools.repeat(
            lock_class(url, LOCK, LEASE, engine=engine_kind, renew=renew, node_timeout=0.1)
        )

    def sales(self, caller: str) -> Iterator[Sale]:
        rng, sequence = random.Random(f"{self.name} {caller}"), 0
        while self.should_continue():
            sequence += 1
            yield Sale(rng, f"{self.name}.{caller}.{sequence}", dict(self.forms))

    # ---- the log ----

    def log_outcome(self, name: str, outcome: str, number: int = 0, last: str = "") -> None:
        os.write(self.log, f"{name} {outcome} {number} {last}\n".encode())

    def set_outcome(self, sale: Sale, outcome: str, number: int = 0, last: str = "") -> None:
        sale.outcome = outcome
        self.log_outcome(sale.name, outcome, number, last)

    @contextlib.contextmanager
    def logging_outcome(self, sale: Sale) -> Iterator[None]:
        """Log the outcome of the sale that runs in this block."""
        self.log_outcome(sale.name, "begun")
        try:
            yield
        except _SaleError as error:
            self.set_outcome(sale, "raised", *error.args)
        except (ReleaseUnconfirmed, asyncio.CancelledError) as error:
            if isinstance(error, asyncio.CancelledError):
                self.log_outcome(f"{sale.name}.cancel", "cancelled" if sale.tx is None else "cancelled-late")
            self.set_outcome(sale, "refused" if sale.tx is None else "unconfirmed")
        except LockError:
            self.set_outcome(sale, "refused")
        else:
            self.set_outcome(sale, "written" if sale.number else "read", sale.number)

    def log_was_written(self, sale: Sale, was_written: bool) -> None:
        """Log the result of ``was_written``. It resolves an unconfirmed outcome, and must agree with any
        other.
        """
        if sale.outcome == "unconfirmed":
            self.set_outcome(sale, "written" if was_written else "refused", sale.number)
        elif was_written != (sale.outcome == "written"):
            self.log_outcome(f"{sale.name}.answer", "contradicted")

    # ---- the application's own client ----

    def get(self, key: str) -> bytes | None:
        """The value of a key; None if there is none, or the server does not answer."""
        with contextlib.suppress(redis.RedisError):
            return self.client.get(key)
        return None

    def check_exclusive(self, sale: Sale, lease: Any, last: bytes | None) -> None:
        """Check that no other sale has committed after ``last`` while the lease is valid."""
        if last is not None and self.get(LAST) not in (last, None) and lease.held:
            self.log_outcome(f"{sale.name}.check", "overtaken")

    def restock(self) -> None:
        """Add to the stock and make offers, without the lock."""
        while self.should_continue():
            with contextlib.suppress(redis.RedisError), self.client.pipeline() as pipeline:
                pipeline.incrby(STOCK, 10).incrby(SUPPLIED, 10).set(OFFER, "new", px=10, nx=True).execute()
            time.sleep(random.uniform(0, 0.2))

    # ---- callers ----

    def work(self, caller: str) -> None:
        for sale, lock in zip(self.sales(caller), self.locks(redbolt.Lock), strict=False):
            with self.logging_outcome(sale):
                if sale.form == "update":
                    sale.number = lock.update(partial(self.update, sale), KEYS)
                else:
                    with (
                        lock.transaction(KEYS) if sale.form == "block" else lock as held,
                        self.block(sale, lock, held),
                    ):
                        time.sleep(sale.seconds)
            if sale.tx is not None:
                with contextlib.suppress(ReleaseUnconfirmed):
                    self.log_was_written(sale, sale.tx.was_written())
            time.sleep(random.uniform(0, 2 * MEAN_INTERVAL))

    async def work_in_task(self, caller: str) -> None:
        loop = asyncio.get_running_loop()
        for sale, lock in zip(self.sales(caller), self.locks(redbolt.asyncio.Lock), strict=False):
            with self.logging_outcome(sale):
                task = asyncio.create_task(self.sell_in_task(sale, lock))
                if sale.cancel_after is not None:
                    loop.call_later(sale.cancel_after, task.cancel)
                if sale.is_cancelled_late:
                    sale.on_run = partial(loop.call_soon_threadsafe, task.cancel)
                await task
            if sale.tx is not None:
                with contextlib.suppress(ReleaseUnconfirmed):
                    self.log_was_written(sale, await sale.tx.was_written())
            await asyncio.sleep(random.uniform(0, 2 * MEAN_INTERVAL))

    async def sell_in_task(self, sale: Sale, lock: Any) -> None:
        if sale.form == "update":
            sale.number = await lock.update(partial(self.update, sale), KEYS)
            return
        async with lock.transaction(KEYS) if sale.form == "block" else lock as held:
            with self.block(sale, lock, held):
                if sale.seconds:
                    await asyncio.sleep(sale.seconds)

    def update(self, sale: Sale, tx: Any) -> int:
        """The callback passed to ``update``."""
        return sale(tx)

    @contextlib.contextmanager
    def block(self, sale: Sale, lock: Any, held: Any) -> Iterator[None]:
        """Wrap the sleep inside a ``with`` block: check exclusion afterwards, then make the sale.

        A plain block only reads, because nothing would stop its write after the lease has expired.
        """
        is_plain = sale.form == "plain block"
        lease, last = (lock.lease, self.get(LAST)) if is_plain else (held.lease, held[LAST])
        yield
        self.check_exclusive(sale, lease, last)
        if not is_plain and not lease.held and self.get(LOCK) not in (lease.token, None):
            # The sale has not read this key, so only the lost lock can stop the commit.
            held[LATE] = sale.name
        elif not is_plain:
            sale(held)

    async def run_tasks(self) -> None:
        await asyncio.gather(*[self.work_in_task(f"task.{index}") for index in range(self.settings["tasks"])])
        await redbolt.asyncio.close()

    def jobs(self) -> list[Callable[[], object]]:
        """The functions that run alongside the tasks, each in its own thread."""
        return [
            self.restock,
            *[partial(self.work, f"thread.{index}") for index in range(self.settings["threads"])],
        ]

    def run(self) -> None:
        threads = [threading.Thread(target=job) for job in self.jobs()]
        for thread in threads:
            thread.start()
        asyncio.run(self.run_tasks())
        for thread in threads:
            thread.join()
        redbolt.close()


def main(worker_class: type[TransactionWorker]) -> None:
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # an unreachable server is expected
    settings = json.loads(sys.argv[1])
    with mutated(settings["mutant"], HISTORY_MUTANTS):
        worker_class(settings).run()


if __name__ == "__main__":
    main(TransactionWorker)
