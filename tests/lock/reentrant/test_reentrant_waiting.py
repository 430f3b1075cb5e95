"""Waiting for a ReentrantLock."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redbolt import LockTimeout, Retry
from tests.lock.reentrant.helpers import Spot, owner_of
from tests.support.actors import each_way
from tests.support.clients import SLACK, eventually
from tests.support.monitor import Monitor

E = 0.5 * SLACK
"""How late a thread may be scheduled."""


@pytest.mark.parametrize(("waiting", "more"), [("tracking", 1), ("channel", 0), ("polling", 2)])
def test_a_waiter_acquires_the_lock_after_the_last_release(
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


@pytest.mark.parametrize("retry", [None, Retry(delay=0.01), Retry(count=500, delay=0.02, backoff=1.5)])
def test_a_waiter_acquires_the_lock_when_the_lease_of_a_dead_holder_expires(
    spot: Spot, retry: Retry | None
) -> None:
    spot.ask("HSET", "name", "somebody who is gone", 3)
    spot.ask("PEXPIRE", "name", 150)
    with spot.lock(sleep=0.02, retry=retry, blocking_timeout=10 * SLACK) as lock:
        assert spot.holders() == {owner_of(lock): b"1"}


def test_the_number_of_tries_is_bounded(spot: Spot, monitor: Monitor) -> None:
    with spot.stranger():
        monitor.seen()
        assert spot.lock(retry=Retry(count=4, delay=0)).acquire() is False
        assert [argv[0] for argv in monitor.seen()].count(".EXISTS") == 4


@each_way
@pytest.mark.timing
@pytest.mark.parametrize("inside", [False, True])
def test_blocking_timeout_bounds_the_wait(spot: Spot, inside: bool) -> None:
    with spot.stranger() as stranger:
        lock = spot.lock(sleep=0.03, blocking_timeout=0.1)
        started = time.monotonic()
        if inside:
            with pytest.raises(LockTimeout, match="somebody else holds it"):
                with lock:
                    pytest.fail("this block must not run")
        else:
            assert lock.acquire() is False
        assert 0.1 <= time.monotonic() - started < 0.1 + E
        assert spot.holders() == {owner_of(stranger): b"1"}


@each_way
@pytest.mark.timing
def test_an_acquire_that_does_not_wait(spot: Spot) -> None:
    with spot.stranger():
        started = time.monotonic()
        assert spot.lock().acquire(blocking=False) is False
        assert spot.lock(blocking=False).acquire() is False
        assert spot.lock().acquire(blocking_timeout=0) is False
        assert time.monotonic() - started < E


def test_of_many_threads_one_is_inside(spot: Spot) -> None:
    inside: list[int] = []
    crowds: list[int] = []

    def come_and_go(number: int) -> None:
        lock = spot.lock(sleep=0.001) if number % 2 else spot.stranger(sleep=0.001)
        for _ in range(10):
            with lock, lock:
                inside.append(number)
                with lock:
                    crowds.append(len(inside))
                inside.remove(number)

    with ThreadPoolExecutor(4) as pool:
        for done in [pool.submit(come_and_go, number) for number in range(4)]:
            done.result(60 * SLACK)
    assert crowds == [1] * 40
    assert spot.locks() == []
