"""A process that acquires a lock in a loop yields to other processes, but still gets a lock that is free."""

import uuid
from functools import partial

import pytest

import redbolt
from redbolt._base.clock import now_ns
from redbolt._locks.redis.waiting.lock_registry import MAX_STREAKS, MIN_STREAK_ACQUISITIONS
from tests.support.clients import raw
from tests.support.deployments import command_calls
from tests.support.timing_checks import timing_check
from tests.support.waiters import Waiters


def complete_streak(lock, clock, seconds=0.1):
    """Acquire and release the lock repeatedly, until its next acquire must yield to other processes."""
    for _ in range(MIN_STREAK_ACQUISITIONS):
        with lock:
            clock(seconds)
    with timing_check():
        assert lock._wait_queue.yields_until_ns


@pytest.mark.timing
def test_looping_holder_checks_the_queue_once_per_streak(engine_kind, valkey, clock):
    name = uuid.uuid4().hex.encode()  # an earlier test's holds would count towards the streak
    lock = redbolt.Lock(valkey.url, name, 60, engine=engine_kind)
    complete_streak(lock, clock, 0.002)
    raw(valkey, "CONFIG", "RESETSTAT")
    for _ in range(MIN_STREAK_ACQUISITIONS - 1):
        with lock:
            with timing_check():
                assert raw(valkey, "KEYS", "*") == [name]
    with timing_check():
        assert command_calls(valkey, "ZRANGE") == 1


def test_yielding_does_not_make_a_waiter_time_out(engine_kind, valkey, clock):
    """The waiter with the timeout is second in the local queue, and its deadline is in the yield period."""
    new = partial(redbolt.Lock, valkey.url, "name", 600, engine=engine_kind)
    complete_streak(lock := new(), clock)
    lock._wait_queue.yields_until_ns = now_ns() + 100 * 10**9
    waiters = Waiters(new)
    waiters.join(0)
    waiters.join(1, blocking_timeout=20)
    clock(10)
    assert waiters.end() == [True, True]


def test_yielding_loop_acquires_a_free_lock_if_the_queue_node_is_unresponsive(engine_kind, valkeys, clock):
    lock = redbolt.RedLock([node.url for node in valkeys], "name", 60, node_timeout=1, engine=engine_kind)
    complete_streak(lock, clock, 0.002)
    silent = valkeys[lock._wait_queue.order[0]]
    silent.pause()
    try:
        assert lock.acquire(blocking_timeout=0.05)
        lock.release()
    finally:
        silent.resume()


def test_yielding_loop_acquires_a_free_lock_without_queue_permissions(engine_kind, valkey, clock):
    raw(valkey, "ACL", "SETUSER", "loop", "reset", "on", ">secret", "~name", "+@all")
    lock = redbolt.Lock(
        valkey.url.replace("//", "//loop:secret@"), "name", 60, waiting="queue", engine=engine_kind
    )
    complete_streak(lock, clock, 0.002)
    with lock:
        assert lock.owned()
    raw(valkey, "ACL", "DELUSER", "loop")


def test_holders_of_a_semaphore_that_overlap_do_not_yield(engine_kind, valkey, clock):
    one, other = (redbolt.Semaphore(valkey.url, "name", 9, timeout=60, engine=engine_kind) for _ in range(2))
    for _ in range(2 * MIN_STREAK_ACQUISITIONS):
        with one, other:
            clock(0.1)
    assert not one._wait_queue.yields_until_ns


@pytest.mark.slow
def test_streak_is_remembered_while_many_other_locks_are_used(engine_kind, valkey, clock):
    lock = redbolt.Lock(valkey.url, "name", 60, engine=engine_kind)
    for hold in range(MIN_STREAK_ACQUISITIONS):
        with lock:
            clock(0.002)
            for number in range(50):
                with redbolt.Lock(valkey.url, f"{hold}:{number}", 60, engine=engine_kind):
                    pass
    assert lock._wait_queue.yields_until_ns
    assert len(lock._lock_profile.registry.streaks) <= MAX_STREAKS
