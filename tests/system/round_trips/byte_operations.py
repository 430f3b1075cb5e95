"""The operations whose bytes are limited, by subject. Each gets a `Sender`, and is repeated on one name."""

import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import redbolt
import redbolt.compat
from redbolt.compat import redis_py
from tests.locks.redis.waiting.crowd_costs.callers import HOLD
from tests.support.clients import eventually

from .worker import LEASE, Worker, new_name

NAME = "{shop}:item"
CROWD = 4  # processes
PATIENCE = 60  # seconds
WAIT = 0.015  # seconds until a waiter times out
RENEWED_LEASE = 30  # seconds
QUORUM_LOCKS = ("RedLock", "ReentrantRedLock")
REENTRANT_LOCKS = ("ReentrantLock", "ReentrantRedLock")
REDIS_PY_LOCKS = ("install", "compat")
LOCKS = (
    *("Lock", "FencedLock", "ReentrantLock", "FairLock", "read-lock", "write-lock", "Semaphore", "MultiLock"),
    *QUORUM_LOCKS,
    *REDIS_PY_LOCKS,
)


class Operation(NamedTuple):
    """One operation, and the situation in which it is measured.

    Attributes:
        waits: whether it may wait for another process, and poll meanwhile.
        is_taken: whether a process whose traffic is not counted holds the lock throughout.
    """

    call: Callable
    processes: int = 1
    waits: bool = False
    is_taken: bool = False


class Sender(Worker):
    """A worker that uses one subject. ``index`` is the number of its process."""

    def __init__(self, actors, urls, clock, subject, index):
        super().__init__(actors, None, urls, clock)
        self.subject = subject
        self.index = index
        self.move_clock = clock
        if subject == "install":
            redbolt.compat.install()

    def count(self, call, *arguments, **options):
        return self.do(partial(call, *arguments, **options))

    def new_lock(self, timeout=LEASE, **options):
        match self.subject:
            case "install":
                return self.client.lock(NAME, timeout, **options)
            case "compat":
                kind = redis_py.AsyncLock if self.is_task else redis_py.Lock
                return kind(self.client, NAME, timeout, **options)
            case "read-lock" | "write-lock":
                both = self.make("ReadWriteLock", NAME, timeout, **options)
                return both.read if self.subject == "read-lock" and self.index == 0 else both.write
            case "Semaphore":
                return self.make("Semaphore", NAME, 1, timeout, **options)
            case "MultiLock":
                return self.module.MultiLock(
                    *(self.make("Lock", NAME + end, timeout, **options) for end in "ab")
                )
            case kind:
                return self.make(kind, NAME, timeout, **options)


def hold(sender, step=lambda sender, lock: None, **options):
    lock = sender.new_lock(**options)
    assert sender.count(lock.acquire)
    step(sender, lock)
    sender.count(lock.release)


def holding(step, **options):
    return Operation(partial(hold, step=step, **options))


def work(*_):
    time.sleep(HOLD)


def in_crowd(call):
    """Each process does other work between its calls, so that the lock passes to another one."""

    def call_and_work(sender):
        call(sender)
        work()

    return Operation(call_and_work, CROWD, waits=True)


def nest(sender, lock):
    assert sender.count(lock.acquire)
    sender.count(lock.release)


def await_renewal(sender, lock):
    sender.move_clock(RENEWED_LEASE / 3 + 1)
    eventually(lambda: sender.count(lock.left) > RENEWED_LEASE * 2 / 3, PATIENCE)


def refused(lock_options=None, **options):
    def call(sender):
        assert not sender.count(sender.new_lock(**lock_options or {}).acquire, **options)

    return Operation(call, waits="blocking_timeout" in options, is_taken=True)


def lock_operations(subject):
    # A lock of redis-py does not wait at all if its `sleep` is longer than the timeout.
    polling = {"sleep": WAIT / 3} if subject in REDIS_PY_LOCKS else {}
    operations = {
        "acquire": Operation(hold),
        "extend": holding(lambda sender, lock: sender.count(lock.extend, 5)),
        "shorten": holding(lambda sender, lock: sender.count(lock.extend, LEASE / 2, replace_ttl=True)),
        "locked": holding(lambda sender, lock: sender.count(lock.locked)),
        "refused": refused(blocking=False),
        "timeout": refused(polling, blocking_timeout=WAIT),
        "crowd": in_crowd(partial(hold, step=work)),
    }
    if subject not in REDIS_PY_LOCKS:
        operations["renewal"] = holding(await_renewal, timeout=RENEWED_LEASE, renew=True)
        operations["unconfirmed"] = Operation(partial(hold, confirm_release=False))
    if subject in (*REENTRANT_LOCKS, "FencedLock", "FairLock"):
        operations["nested"] = holding(nest)
    if subject == "Lock":
        operations["queued"] = refused({"waiting": "queue"}, blocking_timeout=WAIT)
    if subject == "Semaphore":
        operations["expire_idle"] = Operation(partial(hold, expire_idle=True))
    return operations


def transaction(sender, body=lambda tx: tx.set(NAME + ":sold", int(tx.get(NAME + ":sold", 0)) + 1)):
    sender.count_block(sender.make("Lock", NAME, LEASE).transaction(NAME + ":sold"), body)


def stock(*steps):
    """Add an article, and then take the ``steps`` with a new order."""

    def call(sender):
        made, order = sender.make("Stock", prefix=NAME), new_name()
        sender.count(made.add, {"chair": 2})
        for step in steps:
            sender.count(step, made, order)

    return call


def take(stock, order):
    return stock.take({"chair": 1}, id=order)


def reserve(stock, order):
    return stock.reserve({"chair": 1}, id=order, ttl=LEASE)


def limiter(limit, **options):
    return lambda sender: sender.count(sender.make("RateLimiter", NAME, limit).acquire, **options)


def job(decorator, name, **options):
    def call(sender):
        async def async_job():
            return True

        decorate = sender.make(decorator, name, timeout=LEASE, **options)
        sender.count(decorate(async_job if sender.is_task else lambda: True))

    return call


def job_operations(decorator, **options):
    return {
        "first": Operation(job(decorator, new_name, **options)),
        "repeated": Operation(job(decorator, "job", **options)),
        "crowd": in_crowd(job(decorator, "job", **options)),
    }


def plain_permit(sender):
    semaphore = sender.make("PlainSemaphore", NAME)
    sender.count(semaphore.set_permits, 1)
    assert sender.count(semaphore.acquire)
    work()
    sender.count(semaphore.release)


def latch(sender):
    made = sender.make("CountDownLatch", NAME)
    sender.count(made.set_count, 1)
    sender.count(made.count_down)
    assert sender.count(made.wait)


OPERATIONS = {
    **{subject: lock_operations(subject) for subject in LOCKS},
    "transaction": {
        "set": Operation(transaction),
        "run": Operation(partial(transaction, body=lambda tx: tx.run("INCR", NAME + ":sold"))),
        "crowd": in_crowd(partial(transaction, body=work)),
    },
    "Stock": {
        "take": Operation(stock(take)),
        "confirm": Operation(stock(reserve, lambda stock, order: stock.confirm(order))),
        "cancel": Operation(stock(reserve, lambda stock, order: stock.cancel(order))),
        "change": Operation(stock(reserve, lambda stock, order: stock.change(order, {"chair": 2}))),
        "refund": Operation(stock(take, lambda stock, order: stock.refund(order, {"chair": 1}))),
        "available": Operation(stock(lambda stock, _: stock.available("chair"))),
        "counts": Operation(stock(lambda stock, _: stock.counts(["chair", "lamp"]))),
        "order": Operation(stock(lambda stock, order: stock.order(order))),
        "reservations": Operation(stock(lambda stock, _: stock.reservations("chair"))),
        "crowd": in_crowd(stock(take)),
    },
    "RateLimiter": {
        "acquire": Operation(limiter((1_000_000, 1))),
        "refused": Operation(limiter("1/day", blocking=False)),
        "crowd": in_crowd(limiter((1, 2 * HOLD))),
    },
    "once": job_operations("once", every="365d"),
    "idempotent": job_operations("idempotent", keep="1d"),
    "PlainSemaphore": {"acquire": Operation(plain_permit), "crowd": in_crowd(plain_permit)},
    "CountDownLatch": {"count_down": Operation(latch)},
}
