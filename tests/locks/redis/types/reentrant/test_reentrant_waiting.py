"""Waiting for a ReentrantLock."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.locks.redis.types.reentrant.helpers import LockServer
from tests.support.clients import SLACK, eventually


@pytest.mark.parametrize(("waiting", "extra_queries"), [("tracking", 1), ("channel", 0), ("polling", 2)])
def test_waiter_acquires_lock_only_after_final_release(
    lock_server: LockServer, background: ThreadPoolExecutor, waiting: str, extra_queries: int
) -> None:
    """The holder has acquired the lock twice. The first release changes the key, but publishes nothing."""
    holder, waiter = lock_server.lock(), lock_server.lock(sleep=0.01, waiting=waiting)
    holder.acquire()
    holder.acquire()
    lock_server.ask("CONFIG", "RESETSTAT")

    def cycle() -> int:
        with waiter:
            return waiter.hold_count

    result = background.submit(cycle)
    eventually(lock_server.refusals, what="the waiter's attempt was refused")
    time.sleep(0.02)

    def query_count() -> int:  # includes PTTL, which a local waiter sends after the key changes
        stats = lock_server.ask("INFO", "commandstats")
        return sum(int(stats.get(f"cmdstat_{name}", {}).get("calls", 0)) for name in ("evalsha", "pttl"))

    before = query_count()
    holder.release()
    eventually(lambda: query_count() > before + extra_queries, what="the waiter has queried the server again")
    assert not result.done()  # one of the two holds remains
    holder.release()
    assert result.result(5 * SLACK) == 1
