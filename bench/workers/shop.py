"""What a worker process does: it sells one article, with a new lock object for each sale."""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NamedTuple
from urllib.parse import unquote

import redis

import redbolt
from bench.usage.sales import SCRIPT, deduct

__all__ = ["LUA", "OURS", "PEER", "REDIS_PY", "Sale", "Shop"]

OURS = "transaction", "update", "Lock", "ReentrantLock", "RedLock"
REDIS_PY, PEER, LUA = "redis-py lock", "python-redis-lock", "Lua script, no lock"
LEASE = 30  # seconds, for the peers: redbolt's default


class Sale(NamedTuple):
    """Which process has sold a piece, how many were left, and when, by the monotonic clock."""

    pid: int
    left: int
    at: float


@dataclass
class Shop:
    """The ways to sell; also a WSGI application that takes the name of one as its query.

    Attributes:
        urls: the servers. Only RedLock uses more than the first.
        stock: the key of the stock.
        options: for the locks of redbolt.
        packages: the folder that has python-redis-lock. It uses the same redis-py as the other rows.
    """

    urls: list[str]
    stock: str
    options: dict[str, Any]
    packages: str = ""

    @cached_property
    def sellers(self) -> dict[str, Callable[[], int]]:
        """For each row, a function that sells one piece and returns how many are left."""
        clients = [redis.Redis.from_url(url) for url in self.urls]
        client: Any = clients[0]
        stock, name, sell = self.stock, f"{self.stock}:lock", partial(deduct, self.stock)
        lock = partial(redbolt.Lock, client, name, **self.options)

        def transaction() -> int:
            with lock().transaction(stock) as tx:
                return sell(tx)

        def under(new_lock: Callable[[], Any]) -> int:
            with new_lock():
                return sell(client)

        locks: dict[str, Callable[[], Any]] = {
            "Lock": lock,
            "ReentrantLock": partial(redbolt.ReentrantLock, client, f"{name}:reentrant", **self.options),
            "RedLock": partial(redbolt.RedLock, clients, f"{name}:quorum", **self.options),
            REDIS_PY: partial(client.lock, name, LEASE),
        }
        if self.packages:
            sys.path.append(self.packages)
            locks[PEER] = partial(importlib.import_module("redis_lock").Lock, client, name, expire=LEASE)
        return {
            "transaction": transaction,
            "update": lambda: lock().update(sell, stock),
            LUA: partial(client.register_script(SCRIPT), [stock]),
            **{row: partial(under, new_lock) for row, new_lock in locks.items()},
        }

    def sell(self, row: str, until: float) -> list[tuple[int, int, float]]:
        """Sell in the way of a row until this time, and at least once. Return the fields of each `Sale`."""
        pid, sell = os.getpid(), self.sellers[row]
        sales = [(pid, sell(), time.monotonic())]
        while sales[-1][2] < until:
            sales.append((pid, sell(), time.monotonic()))
        return sales

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        body = b"%d %d" % (os.getpid(), self.sellers[unquote(environ["QUERY_STRING"])]())
        start_response("200 OK", [("Content-Length", str(len(body)))])
        return [body]
