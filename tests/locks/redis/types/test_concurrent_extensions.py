"""Concurrent extensions and releases of one lease behave as if they ran sequentially."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt import LockNotOwned, NodesUnavailable
from redbolt._locks.redis.lease.lease import Lease, State
from redbolt._locks.redis.operations import extend as extending
from redbolt._locks.redis.operations import write_order
from redbolt.compat.redis_py import Lock as CompatLock
from tests.support.all_nodes import run_on_all
from tests.support.clients import SLACK, eventually, raw
from tests.support.signals import Interrupted, interrupt

NAME = "name"
TIMEOUT = 10 * SLACK


@pytest.fixture(autouse=True)
def no_writer_remains():
    yield
    assert writer_count() == 0


def writer_count():
    return sum(map(len, write_order._writer_lists))


def run_concurrently(*calls):
    """Start the calls at the same moment, and return the result or the type of error of each."""
    barrier = threading.Barrier(len(calls))

    def run(call):
        barrier.wait(TIMEOUT)
        try:
            return call()
        except redbolt.LockError as error:
            return type(error)

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(run, calls))


def shared_lock(url, engine_kind, api=redbolt, **options):
    options = {"timeout": 50, "node_timeout": TIMEOUT, **options}
    return api.Lock(url, NAME, thread_local=False, engine=engine_kind, **options)


def wait_for_ttl_above(server, seconds):
    eventually(lambda: raw(server, "PTTL", NAME) > seconds * 1000, what="the server has the extension")


def call_with_signal(handler, call, when):
    """Run ``call``, and interrupt it with the signal handler ``handler`` as soon as ``when()`` returns."""

    def send():
        when()
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handler)
    sender = threading.Thread(target=send)
    sender.start()
    try:
        return call()
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, before)


# ---- extensions with each other ----


@pytest.mark.parametrize("timeout", [50, None], ids=["fixed", "renewed"])
def test_five_concurrent_extensions_all_add_their_time(make, urls, valkeys, timeout):
    lock = make(urls, timeout=timeout)
    with lock:
        before = lock.lease.left()
        assert run_concurrently(*[lambda: lock.extend(100)] * 5) == [True] * 5
        assert before + 480 < lock.lease.left() < before + 501
        ttls = sorted(run_on_all(list(valkeys)[: len(urls)], "PTTL", NAME))
        assert ttls[len(ttls) // 2] > (before + 480) * 1000


def test_concurrent_reacquires_and_queries_all_succeed(make, urls):
    lock = make(urls)
    with lock:
        assert (
            run_concurrently(*[lambda: all(lock.reacquire() and lock.owned() for _ in range(20))] * 6)
            == [True] * 6
        )


@pytest.mark.parametrize("lock_type", ["FairLock", "FencedLock", "ReentrantLock"])
def test_helper_task_extensions_all_add_their_time_during_a_nested_acquire(valkey, engine_kind, lock_type):
    async def main():
        lock = getattr(redbolt.asyncio, lock_type)(valkey.url, NAME, timeout=50, engine=engine_kind)
        async with lock:
            helpers = asyncio.gather(*[lock.extend(100) for _ in range(5)])
            await asyncio.sleep(0)  # the first helper sends its request
            async with lock:
                assert await helpers == [True] * 5
                assert raw(valkey, "PTTL", NAME) > 530_000

    asyncio.run(main())


def test_concurrent_extensions_by_token_all_succeed(urls, engine_kind):
    locker = redbolt.Locker(urls, engine=engine_kind, node_timeout=TIMEOUT)
    token = locker.acquire(NAME, 50)
    assert (
        run_concurrently(*[lambda: all(locker.extend(NAME, token, 60) for _ in range(20))] * 6) == [True] * 6
    )
    assert locker.release(NAME, token)


def test_concurrent_compat_lock_extensions_all_add_their_time(valkey, forced_engine):
    with redis.Redis.from_url(valkey.url) as client, CompatLock(client, NAME, 50, thread_local=False) as lock:
        assert run_concurrently(*[lambda: all(lock.extend(10) for _ in range(20))] * 6) == [True] * 6
        assert 1_230_000 < raw(valkey, "PTTL", NAME) <= 1_250_000


GREENLET_PROGRAM = """
from gevent import monkey; monkey.patch_all()
import sys, gevent, redbolt
with redbolt.Lock(sys.argv[1], "name", timeout=50, thread_local=False, node_timeout=30) as lock:
    gevent.joinall([gevent.spawn(lock.extend, 100) for _ in range(5)], raise_error=True)
    assert lock.lease.left() > 530
"""


@pytest.mark.slow
def test_concurrent_greenlet_extensions_all_add_their_time(valkey):
    pytest.importorskip("gevent")
    subprocess.run([sys.executable, "-c", GREENLET_PROGRAM, valkey.url], check=True, timeout=6 * TIMEOUT)


# ---- extensions and releases ----


@pytest.mark.parametrize("has_waiter", [False, True])
def test_release_during_concurrent_extensions_succeeds_and_reports_no_loss(make, urls, has_waiter):
    lock, other = make(urls), make(urls)

    def keep_extending():
        while lock.reacquire():
            pass

    def wait():
        with other:
            pass

    for _ in range(10):
        assert lock.acquire()
        lease = lock.lease
        outcomes = run_concurrently(
            *[keep_extending] * 3, lambda: lock.reacquire() and lock.release(), *[wait] * has_waiter
        )
        assert outcomes == [LockNotOwned] * 3 + [None] * (1 + has_waiter)
        assert not lease.lost


def test_extension_does_not_delete_the_token_once_a_release_has_begun(valkey, proxy, engine_kind, background):
    lock = shared_lock(proxy.url, engine_kind)
    assert lock.acquire()
    lock.reacquire()
    lease = lock.lease
    proxy.hold("down")
    extension = background.submit(lock.extend, 100)
    wait_for_ttl_above(valkey, 100)
    assert lease._begin_release()  # simulate a thread that is paused just before it sends its delete
    proxy.clear_faults()
    assert type(extension.exception(TIMEOUT)) is LockNotOwned
    eventually(lambda: not lease._engine.pending(lease.value))
    lease._cancel_release()
    lock.release()


def test_a_release_during_an_extension_does_not_hand_off(valkey, proxy, engine_kind, background, monkeypatch):
    lock, other = shared_lock(proxy.url, engine_kind), shared_lock(proxy.url, engine_kind)
    assert lock.acquire()
    lock.reacquire()
    lease = lock.lease
    waiter = background.submit(other.acquire)
    eventually(lambda: lock._wait_queue.waiters)
    hand_offs = []
    real = redbolt._locks.redis.operations.release.hand_off
    monkeypatch.setattr(
        "redbolt._locks.redis.operations.release.hand_off",
        lambda *arguments: hand_offs.append(1) or real(*arguments),
    )

    proxy.hold("down")
    extension = background.submit(lock.extend, 100)
    wait_for_ttl_above(valkey, 100)
    release = background.submit(lock.release)
    eventually(lambda: raw(valkey, "GET", NAME) != lease.value)
    proxy.clear_faults()
    release.result(TIMEOUT)
    assert type(extension.exception(TIMEOUT)) is LockNotOwned
    assert waiter.result(TIMEOUT)
    other.release()
    assert not hand_offs


def test_lease_released_just_after_an_extend_reply_stays_released(valkey, engine_kind, monkeypatch):
    lock = shared_lock(valkey.url, engine_kind)
    assert lock.acquire()
    lease, renew = lock.lease, Lease._renew
    monkeypatch.setattr(Lease, "_renew", lambda *arguments: lock.release() or renew(*arguments))
    lock.extend(1)
    assert lease.state is State.RELEASED


def test_the_second_of_two_releases_raises_lock_not_owned(valkey, proxy, engine_kind, background):
    lock = shared_lock(proxy.url, engine_kind)
    assert lock.acquire()
    lease = lock.lease
    proxy.hold("down")
    first = background.submit(lock.release)
    eventually(lambda: not raw(valkey, "EXISTS", NAME))
    # This caller has looked up the lease just before the first release removed it from the lock.
    second = background.submit(lock._lock_steps.release_lease, lock, lease)
    eventually(second.running)
    proxy.clear_faults()
    first.result(TIMEOUT)
    assert type(second.exception(TIMEOUT)) is LockNotOwned
    assert lock.lease is None


def test_a_resume_waits_for_an_extension_by_the_previous_holder(valkey, proxy, engine_kind, background):
    lock, next_holder = shared_lock(proxy.url, engine_kind), shared_lock(proxy.url, engine_kind)
    assert lock.acquire()
    lock.reacquire()
    proxy.hold("down")
    extension = background.submit(lock.extend, 100)
    wait_for_ttl_above(valkey, 100)

    def resume():
        with next_holder.resume(lock.lease.token):
            pass

    resumed = background.submit(resume)
    eventually(lambda: writer_count() == 2 or resumed.done())
    proxy.clear_faults()
    assert extension.result(TIMEOUT)
    resumed.result(TIMEOUT)


# ---- extensions that do not end normally ----


def test_interrupted_extension_unblocks_the_next_extension(valkey, proxy, engine_kind, background):
    lock = shared_lock(proxy.url, engine_kind)
    waiting = []

    def start_next():
        wait_for_ttl_above(valkey, 100)
        waiting.append(background.submit(lock.extend, 1000))
        eventually(lambda: writer_count() == 2)

    with lock:
        lock.reacquire()
        proxy.hold("down")
        with pytest.raises(Interrupted):
            call_with_signal(interrupt, lambda: lock.extend(100), start_next)
        proxy.clear_faults()
        assert waiting[0].result(TIMEOUT)
        wait_for_ttl_above(valkey, 1000)


def test_extend_in_a_signal_handler_does_not_wait_for_the_interrupted_extension(valkey, proxy, engine_kind):
    lock = shared_lock(proxy.url, engine_kind, node_timeout=6 * TIMEOUT)

    def handler(number, frame):
        proxy.clear_faults()
        with pytest.raises(NodesUnavailable):
            lock.extend(20, replace_ttl=True)

    with lock:
        lock.reacquire()
        proxy.hold("down")
        assert call_with_signal(handler, lambda: lock.extend(100), lambda: wait_for_ttl_above(valkey, 100))
        assert lock.lease.left() <= 20  # either extension may have run last, so the shorter counts


def test_outer_extension_keeps_the_shorter_validity_of_a_nested_extension(valkey, engine_kind, monkeypatch):
    lock = shared_lock(valkey.url, engine_kind)
    is_confirmed = extending._is_confirmed

    def extend_first(*arguments):
        """Act as a signal handler that runs just after the reply."""
        monkeypatch.setattr(extending, "_is_confirmed", is_confirmed)
        lock.extend(20, replace_ttl=True)
        return is_confirmed(*arguments)

    with lock:
        monkeypatch.setattr(extending, "_is_confirmed", extend_first)
        assert lock.extend(100)
        left = lock.lease.left()
        assert 100_000 < raw(valkey, "PTTL", NAME) <= 120_001
        assert left <= 20


def test_cancelled_extensions_unblock_the_next_extension(valkey, proxy, engine_kind):
    async def main():
        async with shared_lock(proxy.url, engine_kind, redbolt.asyncio) as lock:
            proxy.hold("down")
            sent, waiting, last = [asyncio.create_task(lock.extend(seconds)) for seconds in (100, 10, 1000)]
            await asyncio.to_thread(wait_for_ttl_above, valkey, 100)
            waiting.cancel()
            sent.cancel()
            proxy.clear_faults()
            assert await asyncio.wait_for(last, TIMEOUT)
            assert raw(valkey, "PTTL", NAME) > 1_000_000

    asyncio.run(main())


def test_extension_is_retried_after_a_cancelled_extension_on_another_loop(valkey, proxy, engine_kind):
    async def main():
        async with shared_lock(proxy.url, engine_kind, redbolt.asyncio) as lock:
            await lock.reacquire()
            proxy.hold("down")
            sent = asyncio.create_task(lock.extend(100))
            await asyncio.to_thread(wait_for_ttl_above, valkey, 100)
            sent.cancel()
            other = asyncio.create_task(asyncio.to_thread(lambda: asyncio.run(lock.extend(1000))))
            await asyncio.to_thread(wait_for_ttl_above, valkey, 1000)
            proxy.clear_faults()
            assert await asyncio.wait_for(other, TIMEOUT)

    asyncio.run(main())


@pytest.mark.parametrize("end", ["stopped", "closed", "destroyed"])
def test_a_task_that_cannot_continue_does_not_block_the_next_extension(valkey, engine_kind, monkeypatch, end):
    lock = shared_lock(valkey.url, engine_kind, redbolt.asyncio, node_timeout=6 * TIMEOUT)
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda loop, context: None)
    assert loop.run_until_complete(lock.acquire())

    def hang(*arguments):
        loop.stop()
        yield write_order.Sleep(write_order.NEVER)

    with monkeypatch.context() as patch:
        patch.setattr(extending, "_set_ttl", hang)
        task = loop.create_task(lock.extend(10))
        loop.run_forever()
    if end != "stopped":
        loop.close()
    if end == "destroyed":
        task = None
        gc.collect()

    async def main():
        assert await asyncio.wait_for(lock.extend(100), TIMEOUT)
        await lock.release()

    asyncio.run(main())
    loop.close()
    del task
    gc.collect()


def test_hung_extension_blocks_the_next_only_until_it_times_out(valkey, engine_kind, clock, monkeypatch):
    async def main():
        async with shared_lock(valkey.url, engine_kind, redbolt.asyncio, timeout=100 * TIMEOUT) as lock:
            with monkeypatch.context() as patch:
                patch.setattr(extending, "_set_ttl", lambda *_: iter([write_order.Sleep(write_order.NEVER)]))
                hanging, waiting = [asyncio.create_task(lock.extend(10)) for _ in range(2)]
                await asyncio.sleep(0)
            assert writer_count() == 2
            clock(2 * TIMEOUT + 1)
            assert await asyncio.wait_for(waiting, TIMEOUT)
            hanging.cancel()
            await asyncio.wait([hanging])

    asyncio.run(main())


def test_a_sync_call_in_a_loop_does_not_wait_for_a_task_of_that_loop(valkey, engine_kind, monkeypatch):
    async def main():
        async with shared_lock(valkey.url, engine_kind, redbolt.asyncio, node_timeout=100 * TIMEOUT) as lock:
            monkeypatch.setattr(
                extending, "_set_ttl", lambda *_: iter([write_order.Sleep(write_order.NEVER)])
            )
            task = asyncio.create_task(lock.extend(10))
            await asyncio.sleep(0)
            assert writer_count() == 1
            assert redbolt.Locker(valkey.url, engine=engine_kind).extend(NAME, lock.lease.token, 100)
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_wait_for_an_extension_of_its_parent(valkey, proxy, engine_kind, background):
    lock = shared_lock(proxy.url, engine_kind, node_timeout=6 * TIMEOUT)
    with lock:
        lock.reacquire()
        token = lock.lease.token
        proxy.hold("down")
        extension = background.submit(lock.extend, 100)
        wait_for_ttl_above(valkey, 100)
        if not (child := os.fork()):
            try:
                redbolt.Locker(valkey.url, engine=engine_kind).extend(NAME, token, 1000)
            finally:
                os._exit(0)
        try:
            wait_for_ttl_above(valkey, 900)
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            proxy.clear_faults()
        assert extension.result(TIMEOUT)


def test_multi_lock_batch_release_backs_off_if_a_member_is_already_being_released(valkey, engine_kind):
    locks = [redbolt.Lock(valkey.url, name, thread_local=False, engine=engine_kind) for name in "ab"]
    multi_lock = redbolt.MultiLock(*locks)
    assert multi_lock.acquire()
    pairs = [(lock, lock.lease) for lock in locks]
    other_lock, other_lease = pairs[1]
    assert other_lock._lock_steps.begin_release(other_lock, other_lease, other_lock._lock_engine)

    assert not redbolt._locks.redis.types.multi._release_atomically(pairs)
    assert other_lock.lease is None
    locks[0].release()
