"""``lost.wait()`` is woken by what it waits for, and does not look from time to time."""

from __future__ import annotations

import asyncio
import threading
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt._base.clock import NEVER
from redbolt._engine.contract import GONE
from tests.support.clients import SLACK, eventually
from tests.support.requests import InBackground

HOUR = 3600


@pytest.fixture(autouse=True)
def without_periodic_checks(monkeypatch):
    monkeypatch.setattr("redbolt.lease._POLL_INTERVAL_NS", HOUR * 10**9)


@pytest.fixture
def options(engine_kind):
    return {"timeout": HOUR, "renew": True, "node_timeout": 5 * SLACK, "engine": engine_kind}


@pytest.fixture
def lock(valkey, options):
    """A lock that this thread holds."""
    held = redbolt.Lock(valkey.url, "name", **options)
    held.acquire()
    return held


def waiting_for_loss(lease, monkeypatch):
    """A thread in ``lost.wait()`` that has made its last check before it sleeps."""
    has_checked = threading.Event()
    ends_before = type(lease).ends_before

    def check(self, until_ns):
        result = ends_before(self, until_ns)
        has_checked.set()
        return result

    monkeypatch.setattr(type(lease), "ends_before", check)
    waiter = InBackground(lease.lost.wait)
    assert has_checked.wait(10 * SLACK)
    return waiter


def test_a_loss_wakes_all_threads(lock, monkeypatch):
    waiters = [waiting_for_loss(lock.lease, monkeypatch) for _ in range(3)]

    lock.lease.renewal.lose(GONE)  # as the watchdog does, which does not know the lease

    assert [waiter.result() for waiter in waiters] == [True] * 3


def test_a_callback_that_blocks_delays_no_thread(valkey, options, monkeypatch):
    may_end = threading.Event()
    lock = redbolt.Lock(valkey.url, "name", on_lost=lambda lease, reason: may_end.wait(60 * SLACK), **options)
    lock.acquire()
    waiter = waiting_for_loss(lock.lease, monkeypatch)

    lock.lease.renewal.lose(GONE)

    try:
        assert waiter.result() is True
    finally:
        may_end.set()


def test_a_release_wakes_a_thread(lock, monkeypatch):
    waiter = waiting_for_loss(lock.lease, monkeypatch)

    lock.release()

    assert waiter.result() is False


def test_a_thread_is_woken_when_the_renewal_goes_to_a_successor(lock, monkeypatch):
    lease = lock.lease
    successor = lease.successor(lease.owner)
    waiter = waiting_for_loss(lease, monkeypatch)

    lease.pass_on()

    assert waiter.result() is False
    assert successor.held
    successor.end()


def test_a_moved_clock_ends_a_wait_with_a_timeout(lock, clock):
    waiter = InBackground(partial(lock.lost.wait, 60))

    eventually(lambda: clock(10) or not waiter.is_alive())

    assert waiter.result() is False


def test_a_stopped_renewal_does_not_let_a_thread_sleep(lock):
    renewal = lock.lease.renewal
    assert renewal.wait(NEVER, lambda: True) is True

    renewal.stop()

    assert renewal.wait(NEVER, lambda: False) is False


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_loss_wakes_a_task(valkey, options, is_adopted):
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
