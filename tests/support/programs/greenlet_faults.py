"""Programs that run under gevent or eventlet, monkey-patched at startup, while the test injects server
faults.
"""

from __future__ import annotations

import itertools
import select
import ssl
import sys
import threading
import time
from contextlib import suppress

import redbolt
from redbolt._base import process
from redbolt._base.background import BackgroundThread, ForegroundThread, shared_rlock
from redbolt._base.pipe import Pipe
from tests.support.clients import SLACK, eventually
from tests.support.programs import main

LEASE = 4 * SLACK


def holds(url: str, key: str, is_blocked: bool) -> bool:
    """Hold a lock until an input line arrives, and return whether it is still owned. Meanwhile either all
    greenlets are blocked, or twenty of them use other locks.
    """
    is_over = False
    tls_classes = ssl.SSLContext, ssl.SSLSocket

    def work(worker: int) -> None:
        for number in itertools.count():
            with suppress(redbolt.LockError), redbolt.Lock(url, f"{{{key}}}:{worker}:{number}"):
                if is_over:
                    return
            time.sleep(0.02)

    with redbolt.Lock(url, key, LEASE, renew=True) as lock:
        workers = [threading.Thread(target=work, args=[each]) for each in range(0 if is_blocked else 20)]
        for worker in workers:
            worker.start()
        print("holding", flush=True)
        if not is_blocked:
            select.select([sys.stdin], [], [])
        sys.stdin.readline()  # not monkey-patched, so this call blocks all greenlets
        is_over = True
        for worker in workers:
            worker.join()  # an error goes to standard error, which fails the test
        is_kept = lock.owned()
    redbolt.close()
    # eventlet swaps these classes during each TLS connect, which is not safe in parallel real threads.
    is_eventlet_with_real_threads = process.patcher_of("socket") == "eventlet" and not process.patched_by()
    uses_ssl_module = url.startswith("rediss:") and redbolt.engine(lock).name == "pure"
    if not (is_eventlet_with_real_threads and uses_ssl_module):
        assert (ssl.SSLContext, ssl.SSLSocket) == tls_classes
    return is_kept


def starts_from_background() -> bool:
    """Whether a `ForegroundThread` runs in the application's thread, though a `BackgroundThread` has started
    it.
    """
    threads: list[int] = []
    foreground = ForegroundThread(lambda: threads.append(threading.get_native_id()), "foreground")
    BackgroundThread(foreground.start, "background").start()
    eventually(lambda: threads)
    return threads == [threading.get_native_id()]


def wakes_without_switching() -> bool:
    """Whether using a wake-up pipe avoids switching to other greenlets."""
    pipe, has_run = Pipe(), threading.Event()
    pipe.open()
    ForegroundThread(has_run.set, "other").start()
    for _ in range(5):
        pipe.wake()
        pipe.drain()
    return not has_run.is_set()


def shares_a_mutex() -> bool:
    """Whether a mutex excludes background and foreground threads even if its holder switches greenlets."""
    mutex, count = shared_rlock(), 0

    def add() -> None:
        nonlocal count
        for _ in range(10):
            with mutex:
                with mutex:
                    before = count
                time.sleep(0.001)
                count = before + 1

    threads = [kind(add, "adder") for kind in (BackgroundThread, ForegroundThread) * 2]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20 * SLACK)
    return count == 40


if __name__ == "__main__":
    main(
        {
            each.__name__: each
            for each in (holds, starts_from_background, wakes_without_switching, shares_a_mutex)
        }
    )
