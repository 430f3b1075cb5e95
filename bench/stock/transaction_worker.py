"""One process of contenders that sell by redbolt's transactions, for ``python -m bench stock``.

``python -m bench.stock.transaction_worker threads`` does what `bench.stock.worker` does and uses the same
protocol, ``... tasks`` does what `bench.stock.aio_worker` does. All contenders of the process use one lock
object. A sale is made when its transaction has ended, so that it is confirmed.
"""

from __future__ import annotations

import sys
import time
from typing import Any, Protocol

from bench.harness.contenders import Library
from bench.stock import aio_worker as aio_stock_worker
from bench.stock import worker as stock_worker
from bench.stock.worker import Market, Tally

__all__ = ["contend", "contend_as_task"]


class Shelf(Protocol):
    """Knows the key of the stock."""

    key: str


class _Sales:
    """Keeps the tally of one contender. ``begun_ns`` is 0 until the current transaction has the lock."""

    def __init__(self, library: Library[Any], market: Market) -> None:
        self.tally = Tally()
        self.begun_ns = 0
        self._library = library
        self._market = market
        self._asked_ns = time.monotonic_ns()

    def open(self) -> bool:
        """Whether the contender goes on."""
        self.begun_ns = 0
        return self._market.open() and len(self.tally.sold_ns) < self._market.most

    def add(self, left: int) -> None:
        """Note that a transaction has ended that found this much stock."""
        if left > 0:
            self.tally.sold_ns.append(time.monotonic_ns())
            self.tally.wait_ns.append(self.begun_ns - self._asked_ns)
        else:
            self._market.closed.set()
        self._asked_ns = time.monotonic_ns()

    def fail(self, error: Exception) -> None:
        """Note that a transaction did not get the lock, or was not confirmed; raise any other error."""
        if self.begun_ns and isinstance(error, self._library.unreleased):
            self.tally.unreleased += 1
        elif not self.begun_ns and isinstance(error, self._library.unavailable):
            self.tally.gave_up += 1
        else:
            raise error


def contend(lock: Any, library: Library[Any], shelf: Shelf, market: Market) -> Tally:
    """`bench.stock.worker.contend` with a transaction for each sale."""
    sales, stock, clock = _Sales(library, market), shelf.key, time.monotonic_ns
    while sales.open():
        try:
            with lock.transaction(stock) as tx:
                sales.begun_ns = clock()
                left = int(tx[stock])
                if left > 0:
                    tx[stock] = left - 1
        except Exception as error:
            sales.fail(error)
        else:
            sales.add(left)
    return sales.tally


async def contend_as_task(lock: Any, library: Library[Any], shelf: Shelf, market: Market) -> Tally:
    """`contend` as a task."""
    sales, stock, clock = _Sales(library, market), shelf.key, time.monotonic_ns
    while sales.open():
        try:
            async with lock.transaction(stock) as tx:
                sales.begun_ns = clock()
                left = int(tx[stock])
                if left > 0:
                    tx[stock] = left - 1
        except Exception as error:
            sales.fail(error)
        else:
            sales.add(left)
    return sales.tally


if __name__ == "__main__":
    if sys.argv[1:] == ["tasks"]:
        aio_stock_worker.main(contend_as_task)
    elif sys.argv[1:] == ["threads"]:
        stock_worker.main(contend)
    else:
        sys.exit("usage: python -m bench.stock.transaction_worker threads|tasks")
