"""Waiting for a ReentrantLock."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lock.reentrant.helpers import Spot
from tests.support.clients import SLACK, eventually


@pytest.mark.parametrize(("waiting", "more"), [("tracking", 1), ("channel", 0), ("polling", 2)])
def test_waiter_acquires_lock_only_after_final_release(
    spot: Spot, background: ThreadPoolExecutor, waiting: str, more: int
) -> None:
    """The holder has acquired it twice. The first release changes the key, but publishes nothing."""
    holder, waiter = spot.lock(), spot.lock(sleep=0.01, waiting=waiting)
    holder.acquire()
    holder.acquire()
    spot.ask("CONFIG", "RESETSTAT")

    def cycle() -> int:
        with waiter:
            return waiter.hold_count

    result = background.submit(cycle)
    eventually(spot.refusals, what="it was refused once")
    time.sleep(0.02)

    def asked() -> int:  # in the holder's process, a waiter checks the TTL after a change
        stats = spot.ask("INFO", "commandstats")
        return sum(int(stats.get(f"cmdstat_{name}", {}).get("calls", 0)) for name in ("evalsha", "pttl"))

    before = asked()
    holder.release()
    eventually(lambda: asked() > before + more, what="it asks again")
    assert not result.done()  # the holder still holds it once
    holder.release()
    assert result.result(5 * SLACK) == 1
