"""Each feature with small and large inputs, beside the code that a user of redis-py would write instead."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

from bench.features.interfaces import Awaiting, Interface, Steps
from bench.harness import environments
from bench.harness.patching import INSTALLED
from bench.peers.worker import RATE_LIMIT
from bench.switch.request_rows import LEASE
from bench.usage.callers import Call
from bench.usage.sales import INITIAL_STOCK

__all__ = ["LOCK", "Case", "Cases", "Group"]

LOCK = "Lock"
CART_SIZE = 50
MANY = 100_000
CALLERS = 32
DAY = 86_400
SMALL_RESULT = {"charge": "ch_17", "cents": 4200}
RESULTS = {
    "a small result": SMALL_RESULT,
    "a 100 KB text": "<p>Your order has been shipped.</p>\n" * 2_800,
    "a 100 KB list": [{"item": f"article-{n}", "cents": 100 + n, "in stock": True} for n in range(1_750)],
}
CART_SCRIPT = """
local before = redis.call('get', KEYS[1])
if before then return cjson.decode(before) end
for i = 2, #KEYS do
  if redis.call('get', KEYS[i]) - ARGV[i - 1] < 0 then return redis.error_reply('sold out') end
end
local left = {}
for i = 2, #KEYS do left[i - 1] = redis.call('decrby', KEYS[i], ARGV[i - 1]) end
redis.call('set', KEYS[1], cjson.encode(left), 'ex', 86400)
return left
"""
"""Sells a whole cart or nothing, and a repeated order only once."""


class Group(NamedTuple):
    """Rows of redbolt, by name, and the peer's call with which they are compared."""

    peer: Call
    rows: Mapping[str, Call]
    callers: int = 1
    is_on_one_server: bool = True


class Case(NamedTuple):
    """A group's name for ``--rows``, and the function that prepares its data and returns it."""

    name: str
    prepare: Callable[[], Group]


class Cases:
    """The cases for one interface, on empty servers."""

    def __init__(self, interface: Interface, urls: Sequence[str]) -> None:
        self._interface, self._api, self._urls = interface, interface.api, urls
        self._client = interface.client(urls[0])
        self._peer_lock = partial(self._client.lock, timeout=LEASE)

    def __iter__(self) -> Iterator[Case]:
        yield Case("lock types", self._lock_types)
        yield Case("lock objects", self._many_lock_objects)
        yield Case("lock callers", self._many_callers)
        yield Case("RedLock", self._redlock)
        for size in 3, CART_SIZE:
            yield Case("MultiLock", partial(self._multi_lock, size))
        for size in 1, CART_SIZE:
            yield Case("transaction", partial(self._transaction, size))
        yield Case("Stock", partial(self._stock, "one item", 1, 1))
        yield Case("Stock", partial(self._stock, f"one item, {CALLERS} callers", 1, 1, CALLERS))
        yield Case("Stock", partial(self._stock, f"{CART_SIZE} of {MANY:,} items", CART_SIZE, MANY))
        yield Case("RateLimiter", self._limiter)
        yield Case("once", self._due_job)
        yield Case("once", self._skipped_job)
        for label, result in RESULTS.items():
            yield Case("idempotent", partial(self._idempotent, label, result, is_repeated=False))
            yield Case("idempotent", partial(self._idempotent, label, result, is_repeated=True))

    def _steps(self, steps: Callable[[int], Steps]) -> Call:
        run = self._interface.run
        return lambda number: run(steps(number))

    def _block(self, make: Callable[[str], Any]) -> Call:
        """Return a call that runs an empty block on a new lock with a new name."""
        block = self._interface.block
        return lambda number: block(make(f"order:{number}"))

    def _holding_all(self, locks: Sequence[Any]) -> Steps:
        for lock in locks:
            yield lock.acquire()
        for lock in locks:
            yield lock.release()

    def _lock_types(self) -> Group:
        api, client = self._api, self._client
        locker = api.Locker(client)

        def by_token(number: int) -> Steps:
            token = yield locker.acquire(f"order:{number}", timeout=LEASE)
            yield locker.release(f"order:{number}", token)

        types: dict[str, Callable[[str], Any]] = {
            INSTALLED: self._peer_lock,
            LOCK: partial(api.Lock, client),
            "ReentrantLock": partial(api.ReentrantLock, client),
            "FairLock": partial(api.FairLock, client),
            "FencedLock": partial(api.FencedLock, client),
            "ReadWriteLock.read": lambda name: api.ReadWriteLock(client, name).read,
            "ReadWriteLock.write": lambda name: api.ReadWriteLock(client, name).write,
            "Semaphore": lambda name: api.Semaphore(client, name, 10),
        }
        rows = {name: self._block(make) for name, make in types.items()}
        return Group(self._block(self._peer_lock), rows | {"Locker": self._steps(by_token)})

    def _many_lock_objects(self) -> Group:
        block = self._interface.block

        def in_rotation(make: Callable[[str], Any]) -> Call:
            locks = [make(f"article:{number}") for number in range(MANY)]
            return lambda number: block(locks[number % MANY])

        ours = in_rotation(partial(self._api.Lock, self._client))
        return Group(in_rotation(self._peer_lock), {f"Lock, one of {MANY:,} kept objects": ours})

    def _many_callers(self) -> Group:
        ours = self._block(partial(self._api.Lock, self._client))
        return Group(self._block(self._peer_lock), {f"Lock, {CALLERS} callers with own names": ours}, CALLERS)

    def _redlock(self) -> Group:
        clients = [self._interface.client(url) for url in self._urls]

        def peer(number: int) -> Steps:
            return self._holding_all([client.lock(f"order:{number}", timeout=LEASE) for client in clients])

        rows = {
            f"{name} on {len(clients)} servers": self._block(partial(getattr(self._api, name), clients))
            for name in ("RedLock", "ReentrantRedLock")
        }
        return Group(self._steps(peer), rows, is_on_one_server=False)

    def _multi_lock(self, size: int) -> Group:
        servers = self._api.connect(self._client)

        def names(order: object) -> list[str]:
            return [f"{order}:{position}" for position in range(size)]

        peer = self._steps(lambda number: self._holding_all([*map(self._peer_lock, names(number))]))
        ours = self._block(lambda order: servers.multi_lock(*names(order)))
        return Group(peer, {f"MultiLock of {size}": ours})

    def _transaction(self, size: int) -> Group:
        client, block = self._client, self._interface.block
        lock = partial(self._api.Lock, client, "counts")
        keys = [f"count:{position}" for position in range(size)]

        def peer(number: int) -> Steps:
            held = self._peer_lock("counts")
            yield held.acquire()
            counts = yield client.mget(keys)
            yield client.mset({key: int(count or 0) + 1 for key, count in zip(keys, counts, strict=True)})
            yield held.release()

        def increment(tx: Any) -> None:
            for key in keys:
                tx[key] = int(tx.get(key, 0)) + 1

        label = "one key" if size == 1 else f"{size} keys"
        rows: dict[str, Call] = {
            f"transaction, {label}": lambda number: block(lock().transaction(*keys), increment),
            f"update, {label}": lambda number: lock().update(increment, *keys),
        }
        return Group(self._steps(peer), rows)

    def _stock(self, label: str, cart_size: int, items: int, callers: int = 1) -> Group:
        client, stock = self._client, self._api.Stock(self._client)
        script = client.register_script(CART_SCRIPT)

        def fill() -> Steps:
            for first in range(0, items, 500):
                counts = dict.fromkeys(map("item-{}".format, range(first, first + 500)), INITIAL_STOCK)
                yield stock.add(counts)
                yield client.mset(counts)

        def cart(number: int) -> dict[str, int]:
            return {f"item-{(number * cart_size + position) % items}": 1 for position in range(cart_size)}

        def peer(number: int) -> object:
            bought = cart(number)
            return script([f"sold:{number}", *bought], [*bought.values()])

        self._interface.set_up(fill())
        rows: dict[str, Call] = {f"Stock.take, {label}": lambda n: stock.take(cart(n), id=f"order-{n}")}
        return Group(peer, rows, callers)

    def _limiter(self) -> Group:
        sys.path.append(environments.site_packages("limits"))
        limit = import_module("limits").RateLimitItemPerSecond(RATE_LIMIT)
        if isinstance(self._interface, Awaiting):
            limits = import_module("limits.aio")
            storage = limits.storage.RedisStorage(f"async+{self._urls[0]}", implementation="redispy")
        else:
            limits = import_module("limits")
            storage = limits.storage.RedisStorage(self._urls[0])
        theirs = limits.strategies.MovingWindowRateLimiter(storage)
        ours = self._api.RateLimiter(self._client, "sms", (RATE_LIMIT, 1), blocking=False)
        return Group(lambda number: theirs.hit(limit, "sms"), {"RateLimiter": lambda number: ours.acquire()})

    def _run_once(self, name: str, result: object) -> Steps:
        """Store a result under redis-py's lock, unless there is one."""
        client = self._client
        if stored := (yield client.get(f"result:{name}")):
            json.loads(stored)
            return
        lock = self._peer_lock(name)
        yield lock.acquire()
        if not (yield client.get(f"result:{name}")):
            yield client.set(f"result:{name}", json.dumps(result), ex=DAY)
        yield lock.release()

    def _due_job(self) -> Group:
        job = self._api.once(self._client, "job:{number}", every="1d")(self._interface.returning(None))
        return Group(self._steps(lambda number: self._run_once(f"job:{number}", True)), {"once, due": job})

    def _skipped_job(self) -> Group:
        job = self._api.once(self._client, "report", every="1d")(self._interface.returning(None))
        return Group(self._steps(lambda number: self._run_once("daily", True)), {"once, skipped": job})

    def _idempotent(self, label: str, result: object, is_repeated: bool) -> Group:
        pay = self._api.idempotent(self._client, "pay:{number}")(self._interface.returning(result))
        if is_repeated:
            peer = self._steps(lambda number: self._run_once("charge", result))
            return Group(peer, {f"idempotent, {label}, repeated": lambda number: pay(0)})
        peer = self._steps(lambda number: self._run_once(f"charge:{number}", result))
        return Group(peer, {f"idempotent, {label}, first call": pay})
