"""Every lock type and way of waiting on Redis, with a bound on what a crowd may cost."""

import math
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import redbolt
import redbolt.compat
from tests.locks.redis.waiting.crowd_costs.callers import HOLD, TIMEOUT

MANY_ATTEMPTS = 1_000_000


class Bound(NamedTuple):
    """What a crowd may cost.

    Attributes:
        per_acquire: the requests that one more process may add to each acquire of the fleet.
        per_second: the requests that one more caller may send in each second, such as polls.
        races_after: the seconds of waiting after which a waiter races at each release.
        connections: the new connections for each acquire, in a fleet of any size. The default is above
            zero, because a process may first need a connection after the warm-up.
    """

    reason: str
    per_acquire: float
    per_second: float
    races_after: float = math.inf
    connections: float = 0.25


# The cost does not grow with the crowd. If a release woke all processes, each would add about two requests.
QUEUED = Bound("a release wakes one process; the others only refresh their queue entries", 0.2, 4)
TAKES_TURNS = Bound("a release wakes one process; the others only poll", 0.2, 12, races_after=0.9)

# The exceptions, whose cost grows with the crowd.
POLLS = Bound("every waiter polls, at random intervals of at most `sleep`", 0.2, 25)
RETRIES = Bound("locking by key and token watches nothing, and polls at its retry delay", 0.2, 25)
BACKS_OFF = Bound("without the queue's permissions, a backoff leaves some racing", 0.8, 12, races_after=0.9)
COUNTS_ATTEMPTS = Bound("a call with a limited number of attempts stays out of the queue", 2.5, 20)
OPTS_OUT = Bound("the user has chosen a way of waiting without the queue", 2.5, 4)
SEVERAL_PERMITS = Bound("the queue does not serve requests for several permits", 2.5, 4)
READERS = Bound("a writer's release wakes all readers, but most of them then get the lock", 0.5, 4)
LATCH = Bound("each count-down wakes all waiters", 2.5, 4)
CHANNEL = Bound(
    "a release reaches all subscribers, and each disconnects after its wait", 2.5, 4, connections=1.25
)


class Row(NamedTuple):
    """One way in which processes contend.

    Attributes:
        covers: the public names, methods and values of ``waiting`` that the row tests, separated by spaces.
        call: acquires, holds and releases once. It gets a `Caller`, and returns an awaitable for a task.
        prepare: gets the URL of the server, before the processes are forked.
        callers: the number of threads, greenlets or tasks in each process.
        servers: the number of servers that each lock uses.
        has_channels: whether the user has channel permissions.
    """

    covers: str
    call: Callable
    bound: Bound = QUEUED
    prepare: Callable = lambda url: None
    servers: int = 1
    callers: int = 1
    has_channels: bool = True
    apis: tuple[str, ...] = ("threads", "tasks")


def block(kind, *arguments, **options):
    return lambda caller: caller.within(caller.new(kind, *arguments, **options))


def write_lock(caller):
    return caller.within(caller.new("ReadWriteLock").write)


def read_or_write_lock(caller):
    lock = caller.new("ReadWriteLock")
    return caller.within(lock.read if caller.index % 4 else lock.write)


def permits(count):
    def call(caller):
        semaphore = caller.new("PlainSemaphore")
        return caller.between(partial(semaphore.acquire, count), lambda _: semaphore.release(count))

    return call


def set_permits(count):
    return lambda url: redbolt.PlainSemaphore(url, "name", node_timeout=TIMEOUT).set_permits(count)


def latch(caller):
    """One caller counts down, which stands for an acquire. The others wait to the end."""
    latch = caller.new("CountDownLatch")
    return latch.wait() if caller.index else latch.count_down()


def set_count(url):
    redbolt.CountDownLatch(url, "name", node_timeout=TIMEOUT).set_count(MANY_ATTEMPTS)


def multi_lock(caller):
    own = caller.locks.Lock(caller.urls[0], f"own:{caller.index}", node_timeout=TIMEOUT)
    return caller.locks.MultiLock(caller.new("Lock"), own)


def locker(**options):
    def call(caller):
        locker = caller.locks.Locker(caller.urls, node_timeout=TIMEOUT)
        return caller.between(partial(locker.acquire, "name", **options), partial(locker.release, "name"))

    return call


def manager(caller):
    manager = caller.locks.RedLock(caller.urls, retry_count=MANY_ATTEMPTS, node_timeout=TIMEOUT)
    return caller.between(
        partial(manager.lock, "name", 1000 * TIMEOUT), lambda grant: manager.unlock("name", grant["token"])
    )


def decorated(caller):
    return caller.locks.locked(caller.urls[0], "name", node_timeout=TIMEOUT)(caller.hold)()


def job(decorator, **options):
    """Each name is used for eight calls, or more if they overlap. Only one of them runs the function."""

    def call(caller):
        name = f"job:{caller.progress.acquires() // 8}"
        decorate = getattr(caller.locks, decorator)(caller.urls[0], name, node_timeout=TIMEOUT, **options)
        return decorate(caller.hold)()

    return call


def forget_result(caller):
    """One caller in four runs the function, and the others wait for its lock to delete the result."""
    options = {"client": caller.urls[0], "name": "name", "node_timeout": TIMEOUT}
    if caller.index % 4 == 0:
        return caller.locks.idempotent(**options)(caller.hold)()
    return caller.locks.forget_result(**options)


def stock(caller):
    """One caller in four holds the item's lock, and the others wait for it to change the count."""
    if caller.index % 4 == 0:
        return caller.within(caller.new("Lock"))
    return caller.locks.Stock(caller.urls[0], lock="{article}", node_timeout=TIMEOUT).add({"name": 1})


def library_lock(caller):
    return caller.within(caller.client.lock("name", TIMEOUT))


def compat_lock(caller):
    return caller.within(caller.compat_class(caller.client, "name", TIMEOUT))


INSTALLED = Row(
    "install",
    library_lock,
    TAKES_TURNS,
    prepare=lambda url: redbolt.compat.install(),
    apis=("threads", "tasks", "greenlets"),
)

ROWS = {
    "Lock": Row("Lock acquire", block("Lock")),
    "Lock-3-callers": Row("Lock", block("Lock"), callers=3),
    "Lock-fence": Row("Lock", block("Lock", fence=True)),
    "Lock-timeout": Row("Lock", block("Lock", blocking_timeout=TIMEOUT)),
    "RedLock": Row("RedLock", block("RedLock"), servers=3),
    "ReentrantLock": Row("ReentrantLock", block("ReentrantLock")),
    "ReentrantRedLock": Row("ReentrantRedLock", block("ReentrantRedLock"), servers=3),
    "FairLock": Row("FairLock", block("FairLock")),
    "FairLock-3-callers": Row("FairLock", block("FairLock"), callers=3),
    "FencedLock": Row("FencedLock", block("FencedLock")),
    "write-lock": Row("ReadWriteLock", write_lock),
    "Semaphore": Row("Semaphore", block("Semaphore", 1)),
    "Semaphore-of-2": Row("Semaphore", block("Semaphore", 2)),
    "PlainSemaphore": Row("PlainSemaphore", permits(1), prepare=set_permits(1)),
    "MultiLock": Row("MultiLock", lambda caller: caller.within(multi_lock(caller))),
    "transaction": Row("transaction", lambda caller: caller.within(caller.new("Lock").transaction("count"))),
    "update": Row("update", lambda caller: caller.new("Lock").update(lambda _: time.sleep(HOLD), "count")),
    "MultiLock-transaction": Row(
        "MultiLock transaction", lambda caller: caller.within(multi_lock(caller).transaction("count"))
    ),
    "locked": Row("locked", decorated),
    "idempotent": Row("idempotent", job("idempotent")),
    "once": Row("once", job("once", every="1h", blocking_timeout=TIMEOUT)),
    "forget_result": Row("forget_result", forget_result),
    "leader": Row("leader", lambda caller: caller.lead(caller.new("leader"))),
    "RateLimiter": Row("RateLimiter", block("RateLimiter", (1, 2 * HOLD))),
    "Stock": Row("Stock", stock),
    "waiting-queue": Row("queue", block("Lock", waiting="queue")),
    "install": INSTALLED,
    "install-3-callers": INSTALLED._replace(callers=3),
    "compat": Row("redis_py.Lock redis_py.AsyncLock", compat_lock, TAKES_TURNS),
    # The exceptions.
    "waiting-polling": Row("polling", block("Lock", waiting="polling"), POLLS),
    "Locker-timeout": Row("Locker", locker(blocking_timeout=TIMEOUT), RETRIES),
    "Locker-retry-times": Row("Locker", locker(retry_times=MANY_ATTEMPTS), RETRIES),
    "RedLock-manager": Row("RedLock", manager, RETRIES, servers=3),
    "install-no-channels": INSTALLED._replace(bound=BACKS_OFF, has_channels=False),
    "Lock-no-channels": Row("Lock", block("Lock"), BACKS_OFF, has_channels=False),
    "Retry-count": Row("Retry", block("Lock", retry=redbolt.Retry(count=MANY_ATTEMPTS)), COUNTS_ATTEMPTS),
    "waiting-tracking": Row("tracking", block("Lock", waiting="tracking"), OPTS_OUT),
    "waiting-channel": Row("channel", block("ReentrantLock", waiting="channel"), CHANNEL),
    "no-local-queue": Row("Lock", block("Lock", local_queue=False), OPTS_OUT),
    "several-permits": Row("PlainSemaphore", permits(2), SEVERAL_PERMITS, prepare=set_permits(2)),
    "readers": Row("ReadWriteLock", read_or_write_lock, READERS),
    "latch": Row("CountDownLatch wait", latch, LATCH, prepare=set_count),
}
