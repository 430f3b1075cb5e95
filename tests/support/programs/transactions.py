"""Programs with transactions: one forks inside a transaction, and one increments a shared counter."""

from __future__ import annotations

import threading
from typing import Any

from redbolt import Lock, LockNotOwned, LockTimeout
from tests.support.clients import raw
from tests.support.programs import main
from tests.support.programs.forks import child_result, fork


def fork_inside(url: str, engine_kind: str, local_queue: bool) -> list[Any]:
    """The parent keeps its transaction, and the child has none."""
    lock = Lock(url, "lock", 30, engine=engine_kind, local_queue=local_queue)

    def child() -> list[str]:
        outcomes = []
        try:
            tx.__exit__(None, None, None)
        except LockNotOwned as error:
            outcomes.append(str(error))
        try:
            with lock.transaction("key", blocking_timeout=0.05):
                outcomes.append("the child has the lock")
        except LockTimeout:
            outcomes.append("taken")
        with Lock(url, "another", 30, engine=engine_kind).transaction("other") as other:
            other["other"] = "child"
        return outcomes

    with lock.transaction("key") as tx:
        tx["key"] = "parent"
        outcomes = child_result(fork(child))
        before = raw(url, "GET", "key")
    return [outcomes, before is None, raw(url, "GET", "key").decode(), raw(url, "GET", "other").decode()]


def count(url: str, engine_kind: str, times: int) -> None:
    """Increment a counter in three threads: two use transactions, and one uses plain ``with`` blocks."""

    def by_transactions() -> None:
        lock = Lock(url, "lock", 30, engine=engine_kind)
        for _ in range(times):
            with lock.transaction("number") as tx:
                tx["number"] = int(tx["number"] or 0) + 1

    def by_blocks() -> None:
        lock = Lock(url, "lock", 30, engine=engine_kind)
        for _ in range(times):
            with lock:
                raw(url, "SET", "number", int(raw(url, "GET", "number") or 0) + 1)

    threads = [threading.Thread(target=work) for work in (by_transactions, by_transactions, by_blocks)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


if __name__ == "__main__":
    main({"fork_inside": fork_inside, "count": count})
