"""The cases (rows) of the instruction-count benchmark, each with its call and its reference row."""

from __future__ import annotations

import asyncio
import itertools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import redis

import redbolt
import redbolt.asyncio
from bench.harness import environments

CLIENT = "client"
SERVER = "server"
HOT_LOCK_NAME = "hot"
"""The name of the lock in the contended rows."""
SOLD_KEY = "sold"
TIMEOUT = 20
"""The request timeout in seconds. Under valgrind on a busy machine, the default would cause retries."""
CALLS_PER_LOOP_RUN = 10
"""The number of calls per event loop run, to amortize the cost of starting and stopping the loop."""

SCRIPT = """if tonumber(redis.call('get', KEYS[1])) < 1 then return -1 end
return redis.call('decrby', KEYS[1], ARGV[1])"""
SCRIPT_WITH_ID = """local before = redis.call('get', KEYS[2])
if before then return before end
if tonumber(redis.call('get', KEYS[1])) < tonumber(ARGV[1]) then return -1 end
local left = redis.call('decrby', KEYS[1], ARGV[1])
redis.call('set', KEYS[2], left, 'px', '86400000')
return left"""


def connect(url: str) -> redis.Redis:
    return redis.Redis.from_url(url, socket_timeout=TIMEOUT, socket_connect_timeout=TIMEOUT)


def enter_and_leave(lock: AbstractContextManager[Any]) -> None:
    with lock:
        pass


def add_one(tx: Any) -> None:
    tx[SOLD_KEY] = int(tx[SOLD_KEY] or 0) + 1


class Fixture:
    """The rows' shared fixtures: clients, items that never sell out, and unique names."""

    def __init__(self, url: str, *other_urls: str) -> None:
        self.url = url
        self.client = connect(url)
        self.clients = [self.client, *map(connect, other_urls)]
        self.names = map("name:{:06}".format, itertools.count())
        self.loop = asyncio.new_event_loop()

        self.decrement = self.client.register_script("return redis.call('decr', KEYS[1])")
        self.script = self.client.register_script(SCRIPT)
        self.script_with_id = self.client.register_script(SCRIPT_WITH_ID)

        self.stock = self.new_stock()
        self.logged_stock = self.new_stock(log="changes")
        self.task_stock = redbolt.asyncio.Stock(url, node_timeout=TIMEOUT)
        # Over so long a period, the limiter's state does not expire between two calls.
        self.limiter = redbolt.RateLimiter(self.client, "api", "10000/24h", node_timeout=TIMEOUT)

    def restock(self) -> None:
        """Replace the server's data, so that a row does not depend on those before it."""
        self.client.flushall()
        self.stock.add({"chair": 10**9, "ticket": 10**9})
        self.stock.reserve({"ticket": 1}, id="open", ttl=3600)

    def new_lock(self, kind: Any = redbolt.Lock, *arguments: Any, **options: Any) -> Any:
        """Return a lock with a new name."""
        return kind(self.client, next(self.names), *arguments, node_timeout=TIMEOUT, **options)

    def new_redlock(self) -> redbolt.RedLock:
        return redbolt.RedLock(self.clients, next(self.names), node_timeout=TIMEOUT)

    def enter_nested(self, **options: Any) -> None:
        """Acquire a new reentrant lock, re-enter it once, and release it."""
        lock = self.new_lock(redbolt.ReentrantLock, **options)
        with lock:
            enter_and_leave(lock)

    def new_stock(self, **options: Any) -> redbolt.Stock:
        return redbolt.Stock(self.client, node_timeout=TIMEOUT, **options)

    def redis_py_lock(self) -> Any:
        return self.client.lock(next(self.names), 30)

    def hot_lock(self) -> redbolt.Lock:
        return redbolt.Lock(self.client, HOT_LOCK_NAME, node_timeout=TIMEOUT)

    def hot_reentrant_lock(self) -> redbolt.ReentrantLock:
        return redbolt.ReentrantLock(self.client, HOT_LOCK_NAME, node_timeout=TIMEOUT)

    def hot_python_redis_lock(self) -> Any:
        import redis_lock

        return redis_lock.Lock(self.client, HOT_LOCK_NAME, expire=30)

    def sell_under_lock(self, lock: AbstractContextManager[Any]) -> None:
        with lock:
            self.client.set(SOLD_KEY, int(self.client.get(SOLD_KEY) or 0) + 1)

    def sell_in_transaction(self, lock: redbolt.Lock) -> None:
        with lock.transaction(SOLD_KEY) as tx:
            add_one(tx)

    def take(self, stock: Any, item: str = "chair") -> Any:
        return stock.take({item: 1}, id=next(self.names))

    def take_for_customer(self) -> None:
        order = next(self.names)
        self.stock.take({"chair": 1}, id=order, customer=order, limit=2)

    def take_sold_out(self) -> None:
        with suppress(redbolt.OutOfStock):
            self.take(self.stock, "lamp")

    def take_by_script_with_id(self) -> None:
        self.script_with_id(["stock:chair", f"redbolt_stock:{{stock:}}:{next(self.names)}"], [1])

    def reserve_and_confirm(self) -> None:
        order = next(self.names)
        self.stock.reserve({"ticket": 1}, id=order, ttl=3600)
        self.stock.confirm(order)

    async def lock_in_task(self) -> None:
        async with redbolt.asyncio.Lock(self.url, next(self.names), node_timeout=TIMEOUT):
            pass

    @asynccontextmanager
    async def wrapped_lock(self) -> AsyncIterator[None]:
        async with redbolt.asyncio.Lock(self.url, next(self.names), node_timeout=TIMEOUT):
            yield

    async def lock_in_wrapper(self) -> None:
        async with self.wrapped_lock():
            pass

    def in_task(self, call: Callable[[], Awaitable[object]]) -> None:
        async def repeat() -> None:
            for _ in range(CALLS_PER_LOOP_RUN):
                await call()

        self.loop.run_until_complete(repeat())


@dataclass(frozen=True)
class Row:
    """One typical application call to measure.

    Attributes:
        side: whose instructions are counted, `CLIENT` or `SERVER`.
        peer: the title of the reference row on the same side; this row's count is divided by that row's. None
            for a row that is not redbolt's, which has no share and is not checked.
        calls: how many calls one `run` makes.
        contender_lock: in a contended row, the method of `Fixture` that makes the lock of the other
            processes.
        package: the name of the requirements file in bench/pins, if the row needs another library.
    """

    side: str
    title: str
    run: Callable[[Fixture], object]
    peer: str | None = None
    calls: int = 1
    contender_lock: Callable[[Fixture], Any] | None = None
    package: str | None = None

    @property
    def name(self) -> str:
        return f"{self.side}: {self.title}"

    @property
    def peer_name(self) -> str | None:
        return None if self.peer is None else f"{self.side}: {self.peer}"

    @property
    def contended(self) -> bool:
        return self.contender_lock is not None

    def add_package(self) -> None:
        """Make the row's package importable, installing it if needed. The redis-py version is unchanged."""
        if self.package:
            sys.path.append(environments.site_packages(self.package))


def _with_block(make: Callable[[Fixture], Any]) -> Callable[[Fixture], None]:
    return lambda fixture: enter_and_leave(make(fixture))


def _three_locks(fixture: Fixture) -> redbolt.MultiLock:
    return redbolt.MultiLock(fixture.new_lock(), fixture.new_lock(), fixture.new_lock())


_LOCK_PEER = "redis-py lock"
_SALE_PEER = "redis-py sale"
_SCRIPT_PEER = "redis-py script"

# A contended row is compared with an uncontended reference row, so that only one of the two instruction
# counts varies between runs.
_ROWS = [
    Row(CLIENT, _LOCK_PEER, _with_block(Fixture.redis_py_lock)),
    Row(CLIENT, "Lock", _with_block(Fixture.new_lock), _LOCK_PEER),
    Row(CLIENT, "Lock, pure", _with_block(lambda fixture: fixture.new_lock(engine="pure")), _LOCK_PEER),
    Row(CLIENT, "Lock, fence", _with_block(lambda fixture: fixture.new_lock(fence=True)), _LOCK_PEER),
    Row(
        CLIENT,
        "ReentrantLock",
        _with_block(lambda fixture: fixture.new_lock(redbolt.ReentrantLock)),
        _LOCK_PEER,
    ),
    Row(CLIENT, "nested block", Fixture.enter_nested, _LOCK_PEER),
    Row(
        CLIENT,
        "nested block, unconfirmed",
        lambda fixture: fixture.enter_nested(confirm_reentry=False),
        _LOCK_PEER,
    ),
    Row(CLIENT, "RedLock", _with_block(Fixture.new_redlock), _LOCK_PEER),
    Row(
        CLIENT,
        "read lock",
        _with_block(lambda fixture: fixture.new_lock(redbolt.ReadWriteLock).read),
        _LOCK_PEER,
    ),
    Row(
        CLIENT, "Semaphore", _with_block(lambda fixture: fixture.new_lock(redbolt.Semaphore, 10)), _LOCK_PEER
    ),
    Row(CLIENT, "MultiLock of three", _with_block(_three_locks), _LOCK_PEER),
    Row(
        CLIENT,
        "Lock, task",
        lambda fixture: fixture.in_task(fixture.lock_in_task),
        _LOCK_PEER,
        CALLS_PER_LOOP_RUN,
    ),
    Row(
        CLIENT,
        "Lock, asynccontextmanager",
        lambda fixture: fixture.in_task(fixture.lock_in_wrapper),
        _LOCK_PEER,
        CALLS_PER_LOOP_RUN,
    ),
    Row(CLIENT, _SALE_PEER, lambda fixture: fixture.sell_under_lock(fixture.redis_py_lock())),
    Row(CLIENT, "transaction", lambda fixture: fixture.sell_in_transaction(fixture.new_lock()), _SALE_PEER),
    Row(CLIENT, "update", lambda fixture: fixture.new_lock().update(add_one, SOLD_KEY), _SALE_PEER),
    Row(CLIENT, _SCRIPT_PEER, lambda fixture: fixture.decrement(["other"])),
    Row(CLIENT, "take", lambda fixture: fixture.take(fixture.stock), _SCRIPT_PEER),
    Row(CLIENT, "take, new Stock", lambda fixture: fixture.take(fixture.new_stock()), _SCRIPT_PEER),
    Row(
        CLIENT,
        "take, task",
        lambda fixture: fixture.in_task(lambda: fixture.take(fixture.task_stock)),
        _SCRIPT_PEER,
        CALLS_PER_LOOP_RUN,
    ),
    Row(
        CLIENT,
        "RateLimiter, new name",
        lambda fixture: fixture.new_lock(redbolt.RateLimiter, "5/s").acquire(),
        _SCRIPT_PEER,
    ),
    Row(CLIENT, "hot Lock", _with_block(Fixture.hot_lock), _LOCK_PEER, contender_lock=Fixture.hot_lock),
    Row(
        CLIENT,
        "hot ReentrantLock",
        _with_block(Fixture.hot_reentrant_lock),
        _LOCK_PEER,
        contender_lock=Fixture.hot_reentrant_lock,
    ),
    Row(
        CLIENT,
        "hot transaction",
        lambda fixture: fixture.sell_in_transaction(fixture.hot_lock()),
        _SALE_PEER,
        contender_lock=Fixture.hot_lock,
    ),
    Row(
        CLIENT,
        "hot python-redis-lock",
        _with_block(Fixture.hot_python_redis_lock),
        contender_lock=Fixture.hot_python_redis_lock,
        package="python-redis-lock",
    ),
    Row(SERVER, "GET", lambda fixture: fixture.client.get("stock:chair")),
    Row(SERVER, _LOCK_PEER, _with_block(Fixture.redis_py_lock)),
    Row(SERVER, "Lock", _with_block(Fixture.new_lock), _LOCK_PEER),
    Row(SERVER, "script", lambda fixture: fixture.script(["stock:chair"], [1])),
    Row(SERVER, "script with an id", Fixture.take_by_script_with_id),
    Row(SERVER, "take", lambda fixture: fixture.take(fixture.stock), "script"),
    Row(SERVER, "take, log", lambda fixture: fixture.take(fixture.logged_stock), "script"),
    Row(SERVER, "take, customer", Fixture.take_for_customer, "script"),
    Row(SERVER, "take beside a reservation", lambda fixture: fixture.take(fixture.stock, "ticket"), "script"),
    Row(SERVER, "sold out", Fixture.take_sold_out, "script"),
    Row(SERVER, "reserve and confirm", Fixture.reserve_and_confirm, "script"),
    Row(SERVER, "RateLimiter", lambda fixture: fixture.limiter.acquire(), "script"),
    Row(
        SERVER,
        "hot Lock, with a GET and a SET",
        lambda fixture: fixture.sell_under_lock(fixture.hot_lock()),
        _LOCK_PEER,
        contender_lock=Fixture.hot_lock,
    ),
]
ROWS = {row.name: row for row in _ROWS}


def with_peers(rows: list[Row]) -> list[Row]:
    """Return these rows and their peers, in the order of the table."""
    names = {row.name for row in rows} | {row.peer_name for row in rows}
    return [row for row in _ROWS if row.name in names]
