"""A renewal lasts only as long as its holder. Covers signals and dropped locks."""

import asyncio
import gc
import signal
import sys
import threading
from contextlib import ExitStack, suppress

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt._locks.holders.callers import calling_thread
from redbolt.compat.redis_py import Lock as CompatLock
from tests.support.clients import eventually, raw
from tests.support.programs import finish, program
from tests.support.proxy import FaultProxy

pytestmark = pytest.mark.usefixtures("forced_engine")


@pytest.mark.slow
@pytest.mark.gate
def test_signals_at_random_moments_leave_no_lease_renewed(valkey, engine_kind):
    with program("signals_in_blocks", "run", url=valkey.url, engine_kind=engine_kind, times=1500) as process:
        assert finish(process, 120).strip() == "[]"


def test_dropping_a_bound_exit_outside_a_with_statement_releases_nothing(valkey):
    def enter(manager):
        protocol = manager.__exit__, manager.__enter__
        protocol[1]()

    lock = redbolt.ReentrantLock(valkey.url, "name")
    enter(lock)
    assert lock.held
    with lock:
        assert hasattr(lock, "__exit__")
        with ExitStack() as stack:
            stack.enter_context(lock)
        assert lock.hold_count == 2
    lock.__exit__(None, None, None)
    assert not raw(valkey, "EXISTS", "name")


@pytest.mark.parametrize("kind", [redbolt.Lock, redbolt.ReentrantLock, CompatLock])
def test_signal_handler_can_release_during_an_extension(valkey, kind):
    outcomes = []

    def handler(number, frame):
        proxy.clear_faults()
        lock.release()
        outcomes.append(raw(valkey, "EXISTS", "name"))

    def interrupt():
        eventually(lambda: raw(valkey, "PTTL", "name") > 100_000)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    with FaultProxy(valkey) as proxy, redis.Redis.from_url(proxy.url) as client:
        lock = kind(client, "name", timeout=50)
        assert lock.acquire()
        lock.extend(1)
        proxy.hold("down")
        before = signal.signal(signal.SIGUSR1, handler)
        sender = threading.Thread(target=interrupt)
        sender.start()
        try:
            with suppress(redbolt.LockNotOwned):
                lock.extend(500)
        finally:
            sender.join()
            signal.signal(signal.SIGUSR1, before)
    assert outcomes == [0]
    assert not getattr(lock, "held", False)


def in_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


@pytest.mark.parametrize("in_cycle", [False, True])
def test_warning_for_a_dropped_lock_names_the_acquire_call_site(valkey, caplog, in_cycle):
    lock = redbolt.Lock(valkey.url, "scheduler")
    lock.itself = lock if in_cycle else None
    line = lock.acquire() and sys._getframe().f_lineno
    del lock
    gc.collect()
    [message] = caplog.messages
    assert f"'scheduler', acquired at test_holder_lifetime.py:{line}, was not released" in message


@pytest.mark.parametrize("kind", [redbolt.Lock, redbolt.ReentrantLock])
def test_thread_that_exits_while_holding_a_lock_logs_one_warning(valkey, caplog, kind):
    lock = kind(valkey.url, "job")
    in_thread(lambda: lock.acquire())
    eventually(lambda: caplog.messages)
    lock = None
    gc.collect()
    [message] = caplog.messages
    assert "'job', acquired at " in message
    assert "test_holder_lifetime.py:" in message


def test_task_that_ends_while_holding_a_lock_logs_a_warning(valkey, caplog):
    async def take():
        await lock.acquire()

    lock = redbolt.asyncio.Lock(valkey.url, "job")
    asyncio.run(take())
    [message] = caplog.messages
    assert "the task that holds it has ended" in message


def test_no_warning_follows_a_release_a_fixed_lease_or_a_hand_over(valkey, caplog):
    redbolt.Lock(valkey.url, "fixed", 50).acquire()
    lock, adopter, offers = redbolt.Lock(valkey.url, "name"), redbolt.Lock(valkey.url, "name"), []
    lock.acquire()
    lock.release()
    in_thread(lambda: lock.acquire() and offers.append(lock.lease.hand_over()))
    adopter.adopt(offers.pop())
    adopter.release()
    lock = adopter = None
    gc.collect()
    assert caplog.messages == []


def test_expired_reentrant_leases_do_not_accumulate_in_the_thread(valkey):
    with redbolt.ReentrantLock(valkey.url, "held") as held:
        for number in range(200):
            lock = redbolt.ReentrantLock(valkey.url, f"message:{number}", timeout=50)
            assert lock.acquire()
            lock.lease._shorten(1)
        assert len(calling_thread().reentrant) < 100
        assert held.held


@pytest.mark.slow
def test_sync_acquire_overtakes_a_waiting_task_of_the_same_loop(valkey):
    async def wait():
        async with redbolt.asyncio.Lock(valkey.url, "name"):
            pass

    async def main():
        raw(valkey, "SET", "name", "another process")
        task = asyncio.create_task(wait())
        lock = redbolt.Lock(valkey.url, "name", blocking_timeout=15)
        await asyncio.to_thread(eventually, lambda: lock._wait_queue.waiters)
        raw(valkey, "PEXPIRE", "name", 100)
        with lock:
            pass
        await task

    asyncio.run(main())
