"""``lost.wait()`` is woken by events and does not depend on polling."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.clock import NEVER
from redbolt._redis.engine.contract import GONE
from tests.support.clients import SLACK, eventually
from tests.support.requests import InBackground

HOUR = 3600


@pytest.fixture(autouse=True)
def without_periodic_checks(monkeypatch):
    monkeypatch.setattr("redbolt._locks.redis.lease.loss._POLL_INTERVAL_NS", HOUR * 10**9)


@pytest.fixture
def options(engine_kind):
    return {"timeout": HOUR, "renew": True, "node_timeout": 5 * SLACK, "engine": engine_kind}


@pytest.fixture
def lock(valkey, options):
    """A lock that this thread holds."""
    held = redbolt.Lock(valkey.url, "name", **options)
    held.acquire()
    return held


def start_loss_waiter(lease, monkeypatch):
    """Start a thread in ``lost.wait()``, and return once the thread is about to block."""
    has_checked = threading.Event()
    ends_before = type(lease)._ends_before

    def check(self, until_ns):
        result = ends_before(self, until_ns)
        has_checked.set()
        return result

    monkeypatch.setattr(type(lease), "_ends_before", check)
    waiter = InBackground(lease.lost.wait)
    assert has_checked.wait(10 * SLACK)
    return waiter


def test_lease_loss_wakes_all_threads_in_lost_wait(lock, monkeypatch):
    waiters = [start_loss_waiter(lock.lease, monkeypatch) for _ in range(3)]

    lock.lease.renewal.lose(GONE)  # reports the loss as the watchdog does, bypassing the Lease object

    assert [waiter.result() for waiter in waiters] == [True] * 3


def test_blocking_on_lost_callback_does_not_delay_lost_wait(valkey, options, monkeypatch):
    may_end = threading.Event()
    lock = redbolt.Lock(valkey.url, "name", on_lost=lambda lease, reason: may_end.wait(60 * SLACK), **options)
    lock.acquire()
    waiter = start_loss_waiter(lock.lease, monkeypatch)

    lock.lease.renewal.lose(GONE)

    try:
        assert waiter.result() is True
    finally:
        may_end.set()


def test_release_wakes_a_thread_in_lost_wait(lock, monkeypatch):
    waiter = start_loss_waiter(lock.lease, monkeypatch)

    lock.release()

    assert waiter.result() is False


def test_lost_wait_times_out_when_the_clock_is_advanced(lock, clock):
    waiter = InBackground(partial(lock.lost.wait, 60))

    eventually(lambda: clock(10) or not waiter.is_alive())

    assert waiter.result() is False


def test_waiting_on_a_stopped_renewal_returns_immediately(lock):
    renewal = lock.lease.renewal
    assert renewal.wait(NEVER, lambda: True) is True

    renewal.stop()

    assert renewal.wait(NEVER, lambda: False) is False


@pytest.mark.parametrize("is_adopted", [False, True])
def test_lease_loss_wakes_a_task_in_lost_wait(valkey, options, is_adopted):
    async def main():
        lock = redbolt.asyncio.Lock(valkey.url, "name", **options)
        other = redbolt.asyncio.Lock(valkey.url, "name", **options)
        await lock.acquire()
        lease = lock.lease
        waiter = asyncio.ensure_future(lock.lost.wait())
        await asyncio.sleep(0)
        if is_adopted:
            other.adopt(lease.hand_over())

        lease.renewal.lose(GONE)

        assert await asyncio.wait_for(waiter, 10 * SLACK) is True

    asyncio.run(main())
