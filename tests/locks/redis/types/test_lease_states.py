"""The named states of a lease."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
from redbolt._locks.redis.lease.lease import State
from tests.support.clients import eventually


@pytest.fixture
def lock(engine_kind, valkey):
    return redbolt.Lock(valkey.url, "name", 30, engine=engine_kind)


def test_lease_state_follows_acquire_hand_over_adopt_and_release(lock):
    lock.acquire()
    lease = lock.lease
    assert lease.state is State.HELD
    assert lease.hand_over().state is State.OFFERED
    lock.adopt(lease)
    assert lease.state is State.HELD
    lock.release()
    assert lease.state is State.RELEASED


def test_an_expired_lease_is_lost(lock, clock):
    lock.acquire()
    lease = lock.lease
    clock(31)
    assert lease.state is State.LOST


@pytest.mark.slow
def test_unconfirmed_release_leaves_the_lease_in_state_releasing(lock, valkey):
    lock.acquire()
    lease = lock.lease
    valkey.kill()
    with pytest.raises(redbolt.ReleaseUnconfirmed):
        lock.release()
    assert lease.state is State.RELEASING


def test_release_to_a_waiter_leaves_the_lease_in_state_handed_off(lock):
    with ThreadPoolExecutor(1) as waiter, lock:
        lease = lock.lease
        waiter.submit(lambda: lock.acquire() and lock.release())
        eventually(lambda: lock._wait_queue.waiters)
    assert lease.state is State.HANDED_OFF
