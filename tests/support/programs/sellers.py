"""Forked workers or threads that contend for one lock. This program also runs on earlier releases."""

import gc
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis

import redbolt
from tests.support.clients import eventually
from tests.support.programs import main


def _new_lock(lock_type, urls, client):
    if lock_type == "redis-py":
        return client.lock("name", 30, sleep=0.005)
    if lock_type == "RedLock":
        return redbolt.RedLock(urls, "name", node_timeout=2)
    if lock_type == "WriteLock":
        return redbolt.ReadWriteLock(urls[0], "name").write
    if lock_type == "Semaphore":
        return redbolt.Semaphore(urls[0], "name", permits=1)
    if lock_type == "PlainSemaphore":
        return redbolt.PlainSemaphore(urls[0], "name")
    return getattr(redbolt, lock_type if lock_type[0].isupper() else "Lock")(urls[0], "name")


def _sell(lock_type, urls, client):
    """Count a sale with a read-modify-write that two holders would corrupt, and log the seller."""

    def sale(tx):
        tx["sold"] = int(tx["sold"] or 0) + 1
        tx.run("RPUSH", "sellers", os.getpid())

    lock = _new_lock(lock_type, urls, client)
    if lock_type == "update":
        lock.update(sale, "sold")
    elif lock_type == "transaction":
        with lock.transaction("sold") as tx:
            sale(tx)
    else:
        with lock:
            client.set("sold", int(client.get("sold") or 0) + 1)
            client.rpush("sellers", os.getpid())


def sell(lock_type, urls, workers, sales=10**9):
    """Each worker makes ``sales`` sales, but stops after a minute or when standard input is closed."""
    os.set_blocking(0, False)
    gc.freeze()  # speeds up the workers' exit, which runs a garbage collection
    until = time.monotonic() + 60
    for _ in range(workers):
        if os.fork() == 0:
            client = redis.Redis.from_url(urls[0])
            for _ in range(sales):
                _sell(lock_type, urls, client)
                if sys.stdin.buffer.read() == b"" or time.monotonic() > until:
                    break
            return
    assert not any(os.wait()[1] for _ in range(workers))


def sell_in_threads(url, threads, hold, sales=10**9):
    """Like `sell`, but in threads whose sales take ``hold`` seconds each. The test must hold the lock at the
    start: the program prints "waiting" once all threads are queued.
    """
    os.set_blocking(0, False)
    until = time.monotonic() + 60
    client = redis.Redis.from_url(url)
    locks = [redbolt.Lock(url, "name", blocking_timeout=60, node_timeout=2) for _ in range(threads)]

    def work(lock):
        for _ in range(sales):
            with lock:
                sold = int(client.get("sold") or 0)
                time.sleep(hold)  # the work under the lock
                client.set("sold", sold + 1)
                client.rpush("sellers", os.getpid())
            if sys.stdin.buffer.read() == b"" or time.monotonic() > until:
                break

    with ThreadPoolExecutor(threads) as pool:
        results = pool.map(work, locks)
        eventually(lambda: len(locks[0]._wait_queue.waiters) == threads, 20, "all threads wait")
        print("waiting", flush=True)
        list(results)


if __name__ == "__main__":
    main(globals())
