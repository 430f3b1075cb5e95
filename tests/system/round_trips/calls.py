"""For each Redis row of the table in ``docs/round-trips.md``, a function that makes its calls."""

import redbolt
from redbolt._locks.redis.operations import unconfirmed
from tests.support.clients import eventually

from .worker import LEASE, new_name

CALLS = {}
INSTALLED_ROW = "`with` on a lock of redis-py after `install()`"
QUORUM_ROW = "`with` on a `RedLock` or `ReentrantRedLock`"
UNCONFIRMED_ROW = "`with` on a `Lock` with `confirm_release=False`"


def calls_on(server):
    """The rows that apply to a kind of server."""
    unsupported = {"sentinel": [QUORUM_ROW], "cluster": [QUORUM_ROW]}.get(server, [])
    return {text: calls for text, calls in CALLS.items() if text not in unsupported}


def row(text):
    return lambda function: CALLS.setdefault(text, function)


@row("`with` on a `Lock`")
def plain_lock(worker):
    worker.count_block(worker.lock())


@row(UNCONFIRMED_ROW)
def unconfirmed_release(worker):
    worker.count_block(worker.lock(confirm_release=False))
    eventually(lambda: not unconfirmed._state.pending, 20)  # await the release's reply before the clock jumps


@row("`with` on a `ReentrantLock`, `FencedLock`, `FairLock`, `ReadWriteLock` or `Semaphore`")
def other_types(worker):
    for kind in "ReentrantLock", "FencedLock", "FairLock":
        worker.count_block(worker.lock(kind))
    worker.count_block(worker.lock("ReadWriteLock").read)
    worker.count_block(worker.lock("ReadWriteLock").write)
    worker.count_block(worker.lock("Semaphore", permits=2))


@row("a nested `with` on Redis")
def nested(worker, **options):
    lock = worker.lock("ReentrantLock", **options)
    worker.do(lock.acquire)
    worker.count_block(lock)
    worker.do(lock.release)


@row("a nested `with`, with `confirm_reentry=False`")
def nested_locally(worker):
    nested(worker, confirm_reentry=False)


@row(QUORUM_ROW)
def quorum(worker):
    worker.count_block(worker.lock("RedLock"))
    worker.count_block(worker.lock("ReentrantRedLock"))


@row("`with` on a `MultiLock` of up to six `Lock` objects in one slot")
def multi_lock(worker):
    worker.count_block(worker.module.MultiLock(*(worker.lock() for _ in range(6))))


@row(INSTALLED_ROW)
def installed(worker):
    lock = worker.client.lock(new_name(), timeout=LEASE)
    worker.count_block(lock)
    assert redbolt.engine(lock).name == worker.engine_kind, redbolt.engine(lock)


@row("`acquire`, `extend`, `reacquire`, `owned`, `locked` or `release` of a `Lock`")
def methods(worker):
    lock = worker.lock()
    for call in lock.acquire, lambda: lock.extend(10), lock.reacquire, lock.owned, lock.locked:
        assert worker.count(call)
    worker.count(lock.release)


@row("an `acquire(blocking=False)` that another process's lock refuses")
def refused(worker):
    name = new_name()
    # A latch creates the key without a local lease, so the lock looks held by another process.
    worker.do(lambda: worker.make("CountDownLatch", name).set_count(1))
    assert not worker.count(worker.make("Lock", name).acquire, blocking=False)


@row("`held` or `left`")
def local_state(worker):
    lock = worker.lock()
    worker.do(lock.acquire)
    assert worker.count(lambda: lock.held and lock.left())
    worker.do(lock.release)


@row("a call of a `Locker`")
def locker(worker):
    locker = worker.make("Locker")
    name = new_name()
    token = worker.count(locker.acquire, name, LEASE)
    assert worker.count(locker.extend, name, token, LEASE)
    assert worker.count(locker.release, name, token)


@row("`with` on `resume(token)`")
def resumed(worker):
    first = worker.lock()
    assert worker.do(lambda: first.acquire(token="passed on"))
    worker.count_block(worker.make("Lock", first.name, LEASE).resume("passed on"))


@row("a call of a `PlainSemaphore` or `CountDownLatch`")
def counters(worker):
    seats = worker.make("PlainSemaphore", new_name())
    latch = worker.make("CountDownLatch", new_name())
    for call in seats.set_permits, seats.acquire, seats.release, latch.set_count:
        assert worker.count(call, 1)
    for call in seats.available, latch.count, latch.count_down, latch.wait:
        worker.count(call)


@row("`take`, `reserve`, `confirm` and most other calls of a `Stock`")
def stock(worker):
    stock = worker.make("Stock", prefix=new_name())
    for call in stock.set, stock.add, stock.adjust, stock.take:
        worker.count(call, {"chair": 5})
    worker.count(stock.reserve, {"chair": 2}, id="order", ttl=LEASE)
    worker.count(stock.change, "order", {"chair": 3})
    worker.count(stock.extend, "order", LEASE)
    worker.count(stock.available, "chair")
    worker.count(stock.counts, ["chair"])
    worker.count(stock.confirm, "order")
    worker.count(stock.refund, "order", {"chair": 1}, id="return")
    worker.count(stock.order, "order")
    worker.count(stock.reset_limits)


@row("`cancel` or `release` of a `Stock`'s order, or a `change` that drops an article")
def stock_returns(worker):
    stock = worker.make("Stock", prefix=new_name())
    worker.do(lambda: stock.add({"chair": 2, "lamp": 1}))
    worker.do(lambda: stock.take({"chair": 1}, id="sold"))
    worker.do(lambda: stock.reserve({"chair": 1, "lamp": 1}, id="reserved", ttl=LEASE))
    assert worker.count(stock.change, "reserved", {"chair": 1})
    assert worker.count(stock.release, "reserved")
    assert worker.count(stock.cancel, "sold")


@row("a call of a `RateLimiter`")
def limiter(worker):
    limiter = worker.make("RateLimiter", new_name(), "1/day")
    assert worker.count(limiter.acquire)
    assert not worker.count(limiter.acquire, blocking=False)
    worker.count(limiter.peek)
    worker.count(limiter.reset)


@row("`transaction` or `update`, including its reads and writes")
def transaction(worker):
    key = new_name()

    def increment(tx):
        tx[key] = int(tx.get(key, 0)) + 1

    worker.count_block(worker.lock().transaction(key), increment)
    worker.count(worker.lock().update, increment, key)


@row("a function with `@locked`")
def locked(worker):
    assert worker.count(worker.decorated("locked", timeout=LEASE))


@row("a job with `@once` that runs")
def job_runs(worker):
    assert worker.count(worker.decorated("once", every="365d", timeout=LEASE))


@row("a job with `@once` that is skipped")
def job_is_skipped(worker):
    job = worker.decorated("once", every="365d", timeout=LEASE)
    assert worker.do(job)
    assert not worker.count(job)


@row("a function with `@idempotent` that runs")
def first_result(worker):
    assert worker.count(worker.decorated("idempotent", keep="1d", timeout=LEASE))


@row("a function with `@idempotent` whose result is stored")
def stored_result(worker):
    function = worker.decorated("idempotent", keep="1d", timeout=LEASE)
    worker.do(function)
    assert worker.count(function)
