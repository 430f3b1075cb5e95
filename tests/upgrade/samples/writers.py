"""What a release stores for the samples: ``python -m tests.upgrade.samples.writers URL FUNCTION ...``.

The process then waits to be killed, so that it releases nothing. `since` marks the first release that can run
a function.
"""

import signal
import sys
import threading
from contextlib import suppress
from importlib import import_module

import redis

import redbolt

HOUR = 3600
ANN = {"customer": "ann", "limit": 5}
PATIENT = {"node_timeout": 10}
ON_REDIS = {}
"""The first release of each function that writes to Redis, by name."""

_held = []  # a collected lock may be released


def since(release):
    def register(function):
        ON_REDIS[function.__name__] = release
        return function

    return register


def hold(lock, **options):
    assert lock.acquire(**options)
    _held.append(lock)


@since("0.1.0-1")
def locks(url):
    hold(redbolt.Lock(url, "plain", HOUR, **PATIENT), token="handed on")
    hold(redbolt.Lock(url, "labelled", HOUR, **PATIENT))
    reentrant = redbolt.ReentrantLock(url, "reentrant", HOUR, **PATIENT)
    hold(reentrant)
    hold(reentrant)


@since("0.1.0-2")
def other_locks(url):
    hold(redbolt.FairLock(url, "fair", HOUR, **PATIENT))
    hold(redbolt.ReadWriteLock(url, "read", HOUR, **PATIENT).read)
    hold(redbolt.ReadWriteLock(url, "written", HOUR, **PATIENT).write)
    hold(redbolt.Semaphore(url, "permits", 2, HOUR, **PATIENT))
    redbolt.CountDownLatch(url, "latch", **PATIENT).set_count(3)
    redbolt.PlainSemaphore(url, "plain permits", **PATIENT).set_permits(1)


def fenced_locks(url):
    return redbolt.Lock(url, "fence", fence=True, **PATIENT), redbolt.FencedLock(url, "fenced", **PATIENT)


@since("0.1.0-2")
def fences(url):
    for lock in fenced_locks(url):
        with lock:
            redis.from_url(url).hset("last fences", lock.name, lock.fence)


@since("0.1.0-2")
def interval_job(url):
    assert redbolt.once(url, "daily", "24h", **PATIENT)(lambda: True)()


@since("0.1.0-3")
def cron_job(url):
    assert redbolt.once(url, "yearly", cron="@yearly", tz="UTC", **PATIENT)(lambda: True)()


@since("0.1.0-3")
def waiter(url):
    redis.from_url(url).set("queued", "token", ex=HOUR)
    threading.Thread(target=redbolt.Lock(url, "queued", **PATIENT).acquire).start()


@since("0.11.0")
def redis_py_waiter(url):
    import_module("redbolt.compat").install()
    import_module("redbolt.compat.redis_py._turns").Crowd.until_ns = 1 << 62  # every key counts as crowded
    client = redis.from_url(url)
    client.set("crowded", "token", ex=HOUR)
    threading.Thread(target=client.lock("crowded").acquire).start()


@since("0.1.0-3")
def results(url):
    import_module("tests.upgrade.samples.payments").pay_with_each(url, "old")


@since("0.1.0-4")
def stock(url):
    shop = redbolt.Stock(url, log="changes", **PATIENT)
    shop.add({"chair": 10}, id="delivery")
    shop.take({"chair": 1}, id="sold", **ANN)
    shop.reserve({"chair": 3}, id="held", **ANN)


@since("0.2.0")
def corrected_stock(url):
    shop = redbolt.Stock(url, "corrected:", **PATIENT)
    shop.set({"chair": 10, "lamp": 10}, id="recount")
    shop.take({"chair": 3}, id="sold", **ANN)
    shop.refund("sold", {"chair": 1}, id="return")
    shop.reserve({"lamp": 1}, id="held", **ANN)
    shop.change("held", {"lamp": 4})


@since("0.3.0")
def adjusted_stock(url):
    shop = redbolt.Stock(url, "adjusted:", **PATIENT)
    shop.add({"chair": 10})
    shop.adjust({"chair": -2}, id="broken")


@since("0.13.0")
def stock_histories(url):
    """The keys of format version 9: one stock that was resumed, and one that is stopped."""
    client = redis.from_url(url)
    for prefix in "resumed:", "stopped:":
        shop = redbolt.Stock(url, prefix, **PATIENT)
        shop.add({"chair": 9})
        client.delete(*client.keys(f"*{{{prefix}}}:checks:*"))
        shop.add({"chair": 1})

    shop = redbolt.Stock(url, "resumed:", **PATIENT)
    assert shop.resume()
    shop.set({"chair": 10})


def stock_before_restart(url):
    """The keys of format version 10 begin here. The server then restarts from a snapshot."""
    redbolt.Stock(url, "doubted:", **PATIENT).add({"chair": 10})


def stocks_after_restart(url):
    with suppress(redbolt.SalesStopped):
        redbolt.Stock(url, "doubted:", **PATIENT).take({"chair": 1})

    redbolt.Stock(url, "volatile:", **PATIENT).add({"chair": 10})
    paused = redbolt.Stock(url, "paused:", **PATIENT)
    paused.add({"chair": 10})
    paused.pause()
    repair(redbolt.Stock(url, "repaired:", **PATIENT))

    with suppress(KeyboardInterrupt):
        redbolt.idempotent(url, "interrupted", **PATIENT)(lambda: signal.raise_signal(signal.SIGINT))()

    redis.from_url(url).config_set("appendonly", "yes")
    redbolt.Stock(url, "durable:", **PATIENT).add({"chair": 10})


def repair(stock):
    """Write each kind of repaired record. Six chairs are then available, and one lamp too many is sold."""
    stock.set({"chair": 10, "lamp": 2})
    stock.reserve({"lamp": 2}, id="paid")
    orders = [
        {"id": "sold", "state": "sold", "cart": {"chair": 3}, "refunds": {"return": {"chair": 1}}, **ANN},
        {"id": "held", "state": "reserved", "cart": {"chair": 2}, **ANN},
        {"id": "paid", "state": "sold", "cart": {"lamp": 2}},
        {"id": "oversold", "state": "sold", "cart": {"lamp": 1}},
        {"id": "dropped", "state": "reserved", "cart": {"lamp": 1}},
        {"id": "closed", "state": "cancelled", "cart": {"chair": 1}},
    ]
    stock.pause()
    stock.repair(orders, {"chair": 8, "lamp": -1}, deliveries={"delivery": {"chair": 10}})
    assert stock.resume()


@since("0.1.0-4")
def bookings(url):
    assert redbolt.RateLimiter(url, "sms", "5/h", **PATIENT).acquire(3)


@since("0.2.0")
def quotas(url):
    assert redbolt.RateLimiter(url, "llm", "9/h", quotas={"tokens": "5/h"}, **PATIENT).acquire(
        uses={"tokens": 4}
    )


def count_admitted(url, calls, *limits):
    limiter = redbolt.RateLimiter(url, "busy", *limits, quotas={"tokens": limits}, **PATIENT)
    return sum(bool(limiter.acquire(blocking=False, uses={"tokens": 1})) for _ in range(calls))


def early_bookings(url):
    assert count_admitted(url, 10, "9/min") == 9


@since("0.9.0")
def trimmed_bookings(url):
    assert count_admitted(url, 4, "9/min") == 4  # deletes the early bookings


def on_database(url):
    sql = import_module("redbolt.sql")
    hold(sql.Lock(url, "jöb", HOUR, prefix="shop:"))
    with sql.Lock(url, "released", HOUR):
        pass


def on_zookeeper(url):
    zookeeper = import_module("redbolt.zookeeper")
    hold(zookeeper.Lock(url, "plain.1"))
    hold(zookeeper.Semaphore(url, "permits", 2))
    hold(zookeeper.ReadWriteLock(url, "read").read)
    hold(zookeeper.ReadWriteLock(url, "written").write)


if __name__ == "__main__":
    for name in sys.argv[2:]:
        globals()[name](sys.argv[1])
    print("written", flush=True)
    signal.pause()
