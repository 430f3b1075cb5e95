"""One process that sells from a stock in transactions, from several threads or tasks.

Each sale takes one from the stock, adds one to a number, and writes its own name and that of the one before
into an entry for the new number. What its caller is told goes to a file at once, so that it is known even if
the process is killed. The process also has a client of its own: it reads under the lock, adds to the stock
without the lock, and makes offers that expire.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import redbolt
import redbolt.asyncio
from redbolt import LockError, ReleaseUnconfirmed
from tests.history.mistakes import MISTAKES
from tests.simulation.mutants import mutated

__all__ = [
    "LAST",
    "LATE",
    "LIST",
    "LOCK",
    "NUMBER",
    "OFFER",
    "STOCK",
    "SUPPLIED",
    "Clerk",
    "entry_key",
    "main",
]

NUMBER, LAST, LIST = "number", "last", "list"
STOCK, SUPPLIED, OFFER = "stock", "supplied", "offer"
LOCK, LATE = "ledger", "late"
KEYS = NUMBER, LAST, STOCK, OFFER
LEASE = 0.5
PAUSE = 0.002  # seconds between the transactions of a caller, on average
FORMS = {"update": 12, "block": 6, "plain block": 1}
WAYS = {"assign": 20, "run": 6, "write to a list": 1, "fail to run": 1, "raise": 3}
"""What a sale does, and how often. The last three are refused."""


class _Raised(Exception):
    """What a sale raises, with the number and the name that it has read."""


def entry_key(number: int | str) -> str:
    """The key of the entry for a number."""
    return f"entry:{number}"


class Sale:
    """The code of one transaction.

    Attributes:
        seconds: how long its block takes: sometimes longer than the lease.
        patience: after how many seconds a task cancels it; None: never.
        tx, number: the transaction of its last run, and the number that this has written.
        is_open: whether its caller has not been told the outcome.
    """

    tx: Any = None
    number = 0
    is_open = False

    def __init__(self, rng: random.Random, name: str) -> None:
        self.name = name
        (self.form,) = rng.choices(list(FORMS), list(FORMS.values()))
        (self.api,) = rng.choices(list(WAYS), list(WAYS.values()))
        chance = rng.random()
        self.seconds = rng.uniform(0.5, 1.5) * LEASE if chance < 0.02 else 0.001 if chance < 0.2 else 0
        self.patience = rng.uniform(0, 0.01) if rng.random() < 0.2 else None

    def __call__(self, tx: Any) -> int:
        self.tx, name = tx, self.name
        number, last, stock = int(tx[NUMBER] or 0) + 1, (tx[LAST] or b"").decode(), int(tx[STOCK] or 0)
        if self.api == "run":
            tx.run("INCR", NUMBER)
            tx.run("DECR", STOCK)
            tx.run("SET", LAST, name)
        else:
            tx[NUMBER], tx[STOCK], tx[LAST] = number, stock - 1, name
        tx[entry_key(number)] = f"{name} {last}"
        if tx[OFFER] is not None:
            tx[OFFER] = name
        if self.api == "write to a list":
            tx[LIST] = name
        elif self.api == "fail to run":
            tx.run("APPEND", LIST, name)
        if self.api == "raise" or stock < 1:
            raise _Raised(number - 1, last)
        self.number = number
        return number


class Clerk:
    """One process; ``settings`` come from `tests.history.books`."""

    callers = 4
    has_default_lease = False

    def __init__(self, settings: dict[str, Any]) -> None:
        self.name: str = settings["name"]
        self.end: str = settings["end"]  # a file: there are no more transactions once it exists
        self.log = os.open(settings["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        make = redbolt.asyncio.Lock if settings["api"] == "tasks" else redbolt.Lock
        options = {"timeout": LEASE, "renew": settings["renew"], "node_timeout": 0.1}
        options = {} if self.has_default_lease else options
        self.lock: Any = make(settings["url"], LOCK, engine=settings["engine_kind"], **options)
        self.client = redis.Redis.from_url(settings["url"], socket_timeout=0.1, retry=Retry(NoBackoff(), 0))

    def tell(self, name: str, what: str, number: int = 0, last: str = "") -> None:
        os.write(self.log, f"{name} {what} {number} {last}\n".encode())

    def sales(self, caller: int) -> Iterator[Sale]:
        rng, turn = random.Random(f"{self.name} {caller}"), 0
        while not os.path.exists(self.end):
            turn += 1
            yield Sale(rng, f"{self.name}.{caller}.{turn}")

    @contextlib.contextmanager
    def telling(self, sale: Sale) -> Iterator[None]:
        """Tell the outcome of the sale in this block."""
        self.tell(sale.name, "begun")
        try:
            yield
        except _Raised as error:
            self.tell(sale.name, "raised", *error.args)
        except (ReleaseUnconfirmed, TimeoutError):
            sale.is_open = sale.tx is not None
            self.tell(sale.name, "unconfirmed" if sale.is_open else "refused")
        except LockError:
            self.tell(sale.name, "refused")
        else:
            self.tell(sale.name, "written" if sale.number else "read", sale.number)

    # ---- the application's own client ----

    def get(self, key: str) -> bytes | None:
        """The value of a key; None if there is none, or the server does not answer."""
        with contextlib.suppress(redis.RedisError):
            return self.client.get(key)
        return None

    def check_alone(self, sale: Sale, lease: Any, last: bytes | None) -> None:
        """While the lease is valid, no sale may follow the one that was ``last`` when it began."""
        if last is not None and self.get(LAST) not in (last, None) and lease.held:
            self.tell(f"{sale.name}.check", "overtaken")

    def supply(self) -> None:
        """Add to the stock and make offers, without the lock."""
        while not os.path.exists(self.end):
            with contextlib.suppress(redis.RedisError), self.client.pipeline() as atomic:
                atomic.incrby(STOCK, 10).incrby(SUPPLIED, 10).set(OFFER, "new", px=10, nx=True).execute()
            time.sleep(random.uniform(0, 0.2))

    # ---- callers ----

    def work(self, caller: int) -> None:
        lock = self.lock
        for sale in self.sales(caller):
            with self.telling(sale):
                if sale.form == "update":
                    sale.number = lock.update(sale, KEYS)
                else:
                    with (
                        lock.transaction(KEYS) if sale.form == "block" else lock as held,
                        self.block(sale, held),
                    ):
                        time.sleep(sale.seconds)
            if sale.is_open:
                with contextlib.suppress(ReleaseUnconfirmed):
                    self.tell(sale.name, "written" if sale.tx.was_written() else "refused", sale.number)
            time.sleep(random.uniform(0, 2 * PAUSE))

    async def work_in_task(self, caller: int) -> None:
        for sale in self.sales(caller):
            with self.telling(sale):
                await asyncio.wait_for(self.sell_in_task(sale), sale.patience)
            if sale.is_open:
                with contextlib.suppress(ReleaseUnconfirmed):
                    self.tell(sale.name, "written" if await sale.tx.was_written() else "refused", sale.number)
            await asyncio.sleep(random.uniform(0, 2 * PAUSE))

    async def sell_in_task(self, sale: Sale) -> None:
        if sale.form == "update":
            sale.number = await self.lock.update(sale, KEYS)
            return
        async with self.lock.transaction(KEYS) if sale.form == "block" else self.lock as held:
            with self.block(sale, held):
                if sale.seconds:
                    await asyncio.sleep(sale.seconds)

    @contextlib.contextmanager
    def block(self, sale: Sale, held: Any) -> Iterator[None]:
        """What a block does around its pause. A plain block only reads: nothing would stop a late write."""
        is_plain = sale.form == "plain block"
        lease, last = (self.lock.lease, self.get(LAST)) if is_plain else (held.lease, held[LAST])
        yield
        self.check_alone(sale, lease, last)
        if not is_plain and not lease.held and self.get(LOCK) not in (lease.token, None):
            held[LATE] = sale.name  # it has not read this key, so only the lost lock can stop the commit
        elif not is_plain:
            sale(held)

    async def run_tasks(self) -> None:
        await asyncio.gather(*[self.work_in_task(caller) for caller in range(self.callers)])
        await redbolt.asyncio.close()

    def run(self) -> None:
        threading.Thread(target=self.supply).start()
        if isinstance(self.lock, redbolt.asyncio.Lock):
            asyncio.run(self.run_tasks())
        else:
            threads = [threading.Thread(target=self.work, args=(caller,)) for caller in range(self.callers)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        redbolt.close()


def main(kind: type[Clerk]) -> None:
    logging.getLogger("redbolt").setLevel(logging.ERROR)  # an unreachable server is expected
    given = json.loads(sys.argv[1])
    with mutated(given["mistake"], MISTAKES):
        kind(given).run()


if __name__ == "__main__":
    main(Clerk)
