"""A program that starts one waiter for a fair lock per input line."""

from __future__ import annotations

import sys
import threading

import redis

import redbolt
from tests.support.programs import main


def queue(url: str, engine_kind: str, limit: float) -> None:
    """For each input line, a thread acquires the lock and appends the line to the list ``order``."""
    client = redis.Redis.from_url(url)
    lock = redbolt.FairLock(url, "name", 10, engine=engine_kind, node_timeout=2)

    def work(line: str) -> None:
        if lock.acquire(blocking_timeout=limit):
            client.rpush("order", line)
            lock.release()

    threads = []
    print("ready", flush=True)
    for line in sys.stdin:
        threads.append(threading.Thread(target=work, args=(line.strip(),)))
        threads[-1].start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main({"queue": queue})
