"""What a worker process does: it sells one item, with a new lock object for each sale or with no lock."""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import count
from typing import Any, NamedTuple
from urllib.parse import unquote

import redis
from redis.exceptions import LockError

import redbolt
from bench.harness.patching import INSTALLED, patch_process
from bench.harness.replication import wait_for_replica, waiting_client
from bench.usage.sales import SCRIPT, deduct

__all__ = [
    "LUA",
    "LUA_WITH_ID",
    "LUA_WITH_WAIT",
    "PEER",
    "REDBOLT_ROWS",
    "REDIS_PY",
    "REDIS_PY_WITH_WAIT",
    "REDLOCK_PY",
    "RESERVE",
    "TAKE",
    "Hold",
    "Sale",
    "Shop",
]

TAKE, RESERVE = "Stock.take", "Stock.reserve and confirm"
REDBOLT_ROWS = "transaction", "update", "Lock", "ReentrantLock", "RedLock", TAKE, RESERVE, INSTALLED
REDIS_PY, PEER, LUA = "redis-py lock", "python-redis-lock", "Lua script, no lock"
LUA_WITH_ID = "Lua script with an order id"
LUA_WITH_WAIT = "script + WAIT"
REDIS_PY_WITH_WAIT = "redis-py + WAIT"
REDLOCK_PY = "redlock-py"
LEASE = 30  # the other libraries' lease in seconds, equal to redbolt's default
THINK_TIME = 0.002  # seconds
SCRIPT_WITH_ID = """
local before = redis.call('get', KEYS[2])
if before then return tonumber(before) end
if tonumber(redis.call('get', KEYS[1])) < tonumber(ARGV[1]) then return redis.error_reply('sold out') end
local left = redis.call('decrby', KEYS[1], ARGV[1])
redis.call('set', KEYS[2], left, 'px', '86400000')
return left
"""
"""A like-for-like alternative to `redbolt.Stock.take`: it also deduplicates orders by id for a day."""


class Sale(NamedTuple):
    """One attempt to sell.

    Attributes:
        pid: the selling process.
        left: the remaining stock, or None if the wait for the lock has timed out.
        at: the monotonic time of its end.
        wait: the seconds that it waited for the lock, or None if the row has no plain ``with`` block.
    """

    pid: int
    left: int | None
    at: float
    wait: float | None = None


class Hold(NamedTuple):
    """When a buyer asked for the lock, entered the block and left it, by the monotonic clock."""

    requested: float
    entered: float
    exited: float


@contextmanager
def _redlock_py(manager: Any, name: str) -> Iterator[None]:
    """Hold a redlock-py lock. `lock` gives up after three attempts, with its default backoff after each."""
    while not (held := manager.lock(name, LEASE * 1000)):
        pass
    try:
        yield
    finally:
        manager.unlock(held)


@dataclass
class Shop:
    """The selling methods. It is also a WSGI application, whose query string names the method to use.

    Attributes:
        urls: the servers. Only RedLock and redlock-py use more than the first.
        stock: the stock's key. Everything up to and including the last colon is the `redbolt.Stock` prefix.
        options: keyword arguments for redbolt's objects.
        packages: the folder that has python-redis-lock. It uses the same redis-py as the other rows.
        threads: how many threads `hold_in_threads` runs.
        hold: how many seconds a sale sleeps in a plain ``with`` block.
        blocking_timeout: the timeout of `redbolt.Lock` and of redis-py's lock, in seconds.
        is_patched: whether the process calls ``install()``. Its only lock is then redis-py's.
    """

    urls: list[str]
    stock: str
    options: dict[str, Any]
    packages: str = ""
    threads: int = 1
    hold: float = 0.0
    blocking_timeout: float | None = None
    is_patched: bool = False

    @property
    def prefix(self) -> str:
        """The part of the stock's key before the item."""
        return self.stock[: self.stock.rindex(":") + 1]

    @property
    def order_prefix(self) -> str:
        """The prefix of the keys that `redbolt.Stock` and the script with an order id create."""
        return f"redbolt_stock:{{{self.prefix}}}:"

    def delete_orders(self, client: redis.Redis) -> None:
        """Delete the order records, which would otherwise stay for a day and slow down later rows."""
        if keys := [*client.scan_iter(f"{self.order_prefix}*", 10_000)]:
            client.delete(*keys)

    @cached_property
    def clients(self) -> list[Any]:
        """A redis-py client for each server."""
        return [redis.Redis.from_url(url) for url in self.urls]

    @cached_property
    def locks(self) -> dict[str, Callable[[], Any]]:
        """For each row that uses a plain ``with`` block, a function that creates its lock."""
        import redlock  # imported late: other benchmarks load redlock-ng, whose module has the same name

        clients = self.clients
        client = clients[0]
        name = f"{self.stock}:lock"
        timeout: dict[str, Any] = {"blocking_timeout": self.blocking_timeout} if self.blocking_timeout else {}
        if self.is_patched:
            patch_process(client, self.options.get("engine"))
            return {INSTALLED: partial(client.lock, f"{name}:patched", LEASE, **timeout)}

        locks: dict[str, Callable[[], Any]] = {
            "Lock": partial(redbolt.Lock, client, name, **timeout, **self.options),
            "ReentrantLock": partial(redbolt.ReentrantLock, client, f"{name}:reentrant", **self.options),
            "RedLock": partial(redbolt.RedLock, clients, f"{name}:quorum", **self.options),
            REDIS_PY: partial(client.lock, name, LEASE, **timeout),
            REDLOCK_PY: partial(_redlock_py, redlock.Redlock(clients), f"{name}:redlock-py"),
        }
        if self.packages:
            sys.path.append(self.packages)
            locks[PEER] = partial(importlib.import_module("redis_lock").Lock, client, name, expire=LEASE)
        return locks

    @cached_property
    def sellers(self) -> dict[str, Callable[[], int]]:
        """For each row outside `locks`, a function that sells one unit and returns how many are left."""
        client = self.clients[0]
        stock, sell = self.stock, partial(deduct, self.stock)
        lock = partial(redbolt.Lock, client, f"{stock}:lock", **self.options)
        inventory, item = redbolt.Stock(client, self.prefix, **self.options), stock.removeprefix(self.prefix)
        ids = map(f"{os.getpid()}-{{}}".format, count())
        script_with_id = client.register_script(SCRIPT_WITH_ID)
        script_orders = f"{self.order_prefix}script:"

        def reserve() -> int:
            left = inventory.reserve({item: 1}, id=(order := next(ids)))[item]
            inventory.confirm(order)
            return left

        def transaction() -> int:
            with lock().transaction(stock) as tx:
                return sell(tx)

        def script_with_wait() -> int:
            left: int = script_with_id([stock, script_orders + next(ids)], [1], client=self._waiting_client)
            wait_for_replica(self._waiting_client)
            return left

        return {
            "transaction": transaction,
            "update": lambda: lock().update(sell, stock),
            TAKE: lambda: inventory.take({item: 1}, id=next(ids))[item],
            RESERVE: reserve,
            LUA: partial(client.register_script(SCRIPT), [stock]),
            LUA_WITH_ID: lambda: script_with_id([stock, script_orders + next(ids)], [1]),
            LUA_WITH_WAIT: script_with_wait,
            REDIS_PY_WITH_WAIT: self._sell_under_lock_with_wait,
        }

    @cached_property
    def _waiting_client(self) -> Any:
        return waiting_client(self.urls[0])

    def _sell_under_lock_with_wait(self) -> int:
        client = self._waiting_client
        with client.lock(f"{self.stock}:lock", LEASE):
            left = deduct(self.stock, client)
            wait_for_replica(client)  # one WAIT confirms both the lock and the sale
        return left

    @cached_property
    def _pid(self) -> int:
        return os.getpid()

    def _sell_once(self, row: str) -> Sale:
        if row not in self.locks:
            return Sale(self._pid, self.sellers[row](), time.monotonic())

        requested = time.monotonic()
        try:
            with self.locks[row]():
                wait = time.monotonic() - requested
                left = deduct(self.stock, self.clients[0])
                if self.hold:
                    time.sleep(self.hold)
        except (redbolt.LockTimeout, LockError) as error:
            # redis-py has no class for a timeout, so only the message distinguishes it from other errors.
            if not isinstance(error, redbolt.LockTimeout) and "Unable to acquire" not in str(error):
                raise
            now = time.monotonic()
            return Sale(self._pid, None, now, now - requested)
        return Sale(self._pid, left, time.monotonic(), wait)

    def sell(self, row: str, deadline: float) -> list[Sale]:
        """Sell with a row's method until ``deadline``, and at least once."""
        sales = [self._sell_once(row)]
        while sales[-1].at < deadline:
            sales.append(self._sell_once(row))
        return sales

    def hold_in_threads(self, row: str, seconds: float, deadline: float) -> list[list[Hold]]:
        """Let each thread hold a row's lock for ``seconds`` at a time, until ``deadline`` and at least once.
        Return the holds of each thread.
        """
        new_lock = self.locks[row]

        def buy(_: int) -> list[Hold]:
            holds: list[Hold] = []
            while (requested := time.monotonic()) < deadline or not holds:
                with new_lock():
                    entered = time.monotonic()
                    time.sleep(seconds)
                    holds.append(Hold(requested, entered, time.monotonic()))
                time.sleep(THINK_TIME)
            return holds

        with ThreadPoolExecutor(self.threads) as pool:
            return list(pool.map(buy, range(self.threads)))

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        body = json.dumps(self._sell_once(unquote(environ["QUERY_STRING"]))).encode()
        start_response("200 OK", [("Content-Length", str(len(body)))])
        return [body]
