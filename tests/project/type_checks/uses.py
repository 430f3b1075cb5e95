"""Right and wrong uses of the public API, for `make test-types`. Nothing here is run.

Each wrong use has an ignore comment. mypy and pyright both fail on a comment that suppresses nothing.
"""

from datetime import datetime, timedelta
from typing import Any, Literal, assert_type

import redis
import redis.asyncio
import valkey
from glide import GlideClientConfiguration
from kazoo.client import KazooClient

import redbolt
import redbolt.asyncio as aio
from redbolt import Field, Member, Transaction, sql, zookeeper

URL = "redis://a"
DURATION = timedelta(seconds=5)


def job(order: int) -> str:
    return str(order)


async def task(order: int) -> str:
    return str(order)


def read_bytes(tx: Transaction[bytes]) -> bytes:
    return tx["k"] or b""


def read_either(tx: Transaction) -> int:
    return int(tx["k"] or 0)


def clients(
    sync: redis.Redis | redis.RedisCluster | valkey.Valkey | redbolt.Node | GlideClientConfiguration,
    for_tasks: redis.asyncio.Redis | redis.asyncio.RedisCluster,
    kazoo: KazooClient,
    pool: redis.ConnectionPool,
) -> None:
    redbolt.Lock(sync, "a")
    redbolt.RedLock([sync, URL], "a")
    redbolt.locked(lambda: sync, "a")
    aio.Lock(for_tasks, "a")
    redbolt.leader(kazoo, "a", path="/a")
    redbolt.once(kazoo, "a", "1h")
    redbolt.Lock(None, "a")  # type: ignore[arg-type]
    redbolt.Lock(pool, "a")  # type: ignore[arg-type]
    redbolt.Lock([URL], "a")  # type: ignore[arg-type]


def constructors() -> None:
    redbolt.Lock(URL, "a", DURATION, blocking_timeout=DURATION, engine="pure").acquire(blocking_timeout=2)
    redbolt.Semaphore(URL, "a", 3, blocking=False, max_hold=DURATION)
    redbolt.ReadWriteLock(URL, "a", DURATION, 0.1, False, prefix="shop:")
    redbolt.Locker(URL, node_timeout=DURATION).acquire("a", DURATION, retry_delay=DURATION)
    assert_type(redbolt.Retry(3, DURATION).delay, float)
    redbolt.Redlock([URL], "a")  # type: ignore[attr-defined]
    aio.Redlock([URL], "a")  # type: ignore[attr-defined]
    redbolt.Lock(URL, "a", blocking_timout=2)  # type: ignore[call-arg]
    redbolt.Lock(URL, "a", b"5s")  # type: ignore[arg-type]
    redbolt.Lock(URL, "a", engine="fast")  # type: ignore[arg-type]
    redbolt.Lock(URL, "a", waiting="pubsub")  # type: ignore[arg-type]
    redbolt.Lock(URL, "a").acquire(timeout=2)  # type: ignore[call-arg]
    redbolt.RedLock([URL], "a", ttl=2)  # type: ignore[call-arg]
    redbolt.Semaphore(URL, "a", 3, blocking="no")  # type: ignore[arg-type]
    redbolt.ReadWriteLock(URL, "a", b"5s")  # type: ignore[arg-type]
    aio.ReadWriteLock(URL, "a", ttl=2)  # type: ignore[call-arg]
    redbolt.MultiLock(aio.Lock(URL, "a"))  # type: ignore[arg-type]
    zookeeper.Lock(URL, "a", renew=True)  # type: ignore[call-arg]


def factories() -> None:
    servers = redbolt.connect(URL, prefix="shop:", timeout=DURATION)
    assert_type(servers.lock("a", DURATION, fence=True), redbolt.Lock)
    assert_type(aio.connect(URL).semaphore("a", 3, expire_idle=True), aio.Semaphore)
    assert_type(aio.connect(URL).lock("a"), aio.Lock)
    assert_type(servers.multi_lock("a", "b", blocking_timeout=DURATION), redbolt.MultiLock)
    assert_type(servers.red_lock("a", quorum=2), redbolt.RedLock)
    redbolt.leader(URL, "a", timeout=DURATION, renew=True, fence=True)
    redbolt.connect(URL, prefx="shop:")  # type: ignore[call-arg]
    servers.lock("a", ttl=2)  # type: ignore[call-arg]
    servers.lock("a", quorum=2)  # type: ignore[call-arg]
    servers.count_down_latch("a", renew=True)  # type: ignore[call-arg]
    aio.connect(URL).fair_lock("a", fence=True)  # type: ignore[call-arg]
    redbolt.leader(URL, "a", ttl=2)  # type: ignore[call-arg]
    assert_type(zookeeper.connect(URL).semaphore("a", 2), zookeeper.Semaphore)
    zookeeper.connect(URL).lock("a", renew=True)  # type: ignore[call-arg]
    aio.leader(URL, "a", renew="yes")  # type: ignore[arg-type]


async def decorators() -> None:
    assert_type(redbolt.locked(URL, "a", blocking_timeout=DURATION)(job)(1), str)
    assert_type(redbolt.locked(URL, "a", lock_class=redbolt.Semaphore, permits=3)(job)(1), str)
    assert_type(redbolt.locked(URL, "a", busy="skip")(job)(1), str | None)
    assert_type(await redbolt.locked(URL, "a", busy="skip", otherwise=DURATION)(task)(1), str | timedelta)
    assert_type(redbolt.once(URL, "a", "1h", prefix="shop:")(job)(1), str | None)
    assert_type(await redbolt.idempotent(URL, "a", timeout=DURATION)(task)(1), str)
    redbolt.locked(URL, "a")(job)("1")  # type: ignore[arg-type]
    redbolt.locked(URL, "a", busy="ignore")  # type: ignore[call-overload]
    redbolt.locked(URL, "a", ttl=2)  # type: ignore[call-overload]
    redbolt.once(URL, "a", "1h", fence=True)  # type: ignore[call-overload]
    redbolt.idempotent(URL, "a", ttl=2)  # type: ignore[call-arg]
    redbolt.forget_result(URL, "a", prefx="shop:")  # type: ignore[call-arg]


def transactions(lock: redbolt.Lock | redbolt.MultiLock, decode: bool) -> None:
    with lock.transaction("k") as tx:
        assert_type(tx["k"], bytes | None)
        assert_type(tx[Member("k", 1)], bool)
        assert_type(tx.get("k"), bytes | None)
        assert_type(tx.get("k", 0), bytes | int)
        assert_type(Member("k", 1) in tx, bool)
        assert_type(tx.fetch(Field("k", "f")), bytes | None)
        assert_type(tx.fetch("k", "l"), list[Any])
        int(tx["k"])  # type: ignore[arg-type]
        tx["k"] = None  # type: ignore[assignment]
    assert_type(lock.transaction("k", decode=True)["k"], str | None)
    assert_type(lock.transaction("k", decode=decode)["k"], bytes | str | None)
    assert_type(lock.update(read_bytes, "k"), bytes)
    assert_type(lock.update(read_either, "k", decode=True), int)
    lock.update(read_bytes, "k", decode=True)  # type: ignore[arg-type]


async def tasks(lock: aio.Lock) -> None:
    async with lock.transaction("k", decode=True) as tx:
        assert_type(tx["k"], str | None)
        assert_type(await tx.fetch("k"), str | None)
    assert_type(await aio.MultiLock(lock).update(read_bytes, "k"), bytes)
    await lock.acquire(timeout=2)  # type: ignore[call-arg]
    lock.release()  # type: ignore[unused-coroutine]


async def stock_and_connections() -> None:
    servers = redbolt.connect(URL)
    redbolt.Lock(servers, "a", "5s")
    redbolt.RedLock(servers, "a")
    assert_type(servers.stock().take({"chair": 1}, id=17), dict[str, int])
    assert_type(await aio.Stock(servers, replicas=1).reserve({7: 1}, id="a"), dict[int, int])
    assert_type(servers.rate_limiter("sms", "10/s").acquire().retry_after, float)
    redbolt.Stock(URL).reserve({"chair": 1})  # type: ignore[call-arg]

    @servers.locked("order:{order}")
    def ship(order: int) -> str:
        return str(order)

    assert_type(ship(1), str)
    assert_type(servers.leader("a").leads, bool)


def stock_changes_and_reads(stock: redbolt.Stock) -> None:
    assert_type(stock.release(17), bool)
    assert_type(stock.change("a", {7: 1}), dict[int, int])
    assert_type(stock.refund("a", {"chair": 1}, id="return"), dict[str, int])
    assert_type(stock.set({"chair": 0}), dict[str, int])
    assert_type(stock.counts(range(3)), dict[int, redbolt.Count])
    assert_type(stock.counts(["chair"])["chair"].reserved, int)
    assert_type(stock.order("a"), redbolt.Order | None)
    for order in stock.reservations("chair"):
        assert_type(order.state, Literal["reserved", "sold", "expired", "cancelled"])
        assert_type(order.until, datetime | None)
    stock.reset_limits()
    stock.refund("a", {"chair": 1}, "return")  # type: ignore[call-arg]
    stock.change({"chair": 1}, {"chair": 1})  # type: ignore[arg-type]
    stock.set({"chair": "3"})  # type: ignore[dict-item]


async def stock_for_tasks(stock: aio.Stock) -> None:
    assert_type(await stock.release(17), bool)
    assert_type(await stock.change("a", {7: 1}), dict[int, int])
    assert_type(await stock.refund("a", {"chair": 1}), dict[str, int])
    assert_type(await stock.set({"chair": 0}, id="recount"), dict[str, int])
    assert_type(await stock.counts(["chair"]), dict[str, aio.Count])
    assert_type(await stock.order("a"), aio.Order | None)
    assert_type(await stock.reservations("chair"), list[redbolt.Order])
    stock.reset_limits()  # type: ignore[unused-coroutine]


def factory_for_a_database(url: str) -> None:
    assert_type(sql.connect(url).lock("order"), sql.Lock)
