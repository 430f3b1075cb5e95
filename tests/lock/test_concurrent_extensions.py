"""Concurrent extensions and releases of one lease behave as if they ran in some order."""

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
from redbolt._operations import extend as extending
from redbolt._operations import write_order
from redbolt.compat.redis_py import Lock as CompatLock
from redbolt.lease import Lease, State
from tests.support.all_nodes import ask_all
from tests.support.clients import SLACK, eventually, raw
from tests.support.signals import Interrupted, interrupt

NAME = "name"
WAIT = 10 * SLACK


@pytest.fixture(autouse=True)
def no_writer_remains():
    yield
    assert writers() == 0


def writers():
    return sum(map(len, write_order._writer_lists))


def together(*calls):
    """Start the calls at the same moment, and return the result or the type of error of each."""
    barrier = threading.Barrier(len(calls))

    def run(call):
        barrier.wait(WAIT)
        try:
            return call()
        except redbolt.LockError as error:
            return type(error)

    with ThreadPoolExecutor(len(calls)) as pool:
        return list(pool.map(run, calls))


def shared(url, engine_kind, api=redbolt, **options):
    options = {"timeout": 50, "node_timeout": WAIT, **options}
    return api.Lock(url, NAME, thread_local=False, engine=engine_kind, **options)


def until_executed(server, seconds):
    eventually(lambda: raw(server, "PTTL", NAME) > seconds * 1000, what="the server has the extension")


def handling_sigusr1(handler, call, when):
    """Make a call, during which ``handler`` runs as soon as ``when()`` has returned."""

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
def test_each_of_five_concurrent_extensions_counts(make, urls, valkeys, timeout):
    lock = make(urls, timeout=timeout)
    with lock:
        before = lock.lease.left()
        assert together(*[lambda: lock.extend(100)] * 5) == [True] * 5
        assert before + 480 < lock.lease.left() < before + 501
        ttls = sorted(ask_all(list(valkeys)[: len(urls)], "PTTL", NAME))
        assert ttls[len(ttls) // 2] > (before + 480) * 1000


def test_concurrent_reacquires_and_queries_all_succeed(make, urls):
    lock = make(urls)
    with lock:
        assert (
            together(*[lambda: all(lock.reacquire() and lock.owned() for _ in range(20))] * 6) == [True] * 6
        )


@pytest.mark.parametrize("lock_type", ["FairLock", "FencedLock", "ReentrantLock"])
def test_each_extension_by_a_helper_task_counts_during_a_nested_acquire(valkey, engine_kind, lock_type):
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
    locker = redbolt.Locker(urls, engine=engine_kind, node_timeout=WAIT)
    token = locker.acquire(NAME, 50)
    assert together(*[lambda: all(locker.extend(NAME, token, 60) for _ in range(20))] * 6) == [True] * 6
    assert locker.release(NAME, token)


def test_each_concurrent_extension_of_a_compat_lock_counts(valkey, forced_engine):
    with redis.Redis.from_url(valkey.url) as client, CompatLock(client, NAME, 50, thread_local=False) as lock:
        assert together(*[lambda: all(lock.extend(10) for _ in range(20))] * 6) == [True] * 6
        assert 1_230_000 < raw(valkey, "PTTL", NAME) <= 1_250_000


GREENLETS = """
from gevent import monkey; monkey.patch_all()
import sys, gevent, redbolt
with redbolt.Lock(sys.argv[1], "name", timeout=50, thread_local=False, node_timeout=30) as lock:
    gevent.joinall([gevent.spawn(lock.extend, 100) for _ in range(5)], raise_error=True)
    assert lock.lease.left() > 530
"""


@pytest.mark.slow
def test_each_extension_by_a_greenlet_counts(valkey):
    pytest.importorskip("gevent")
    subprocess.run([sys.executable, "-c", GREENLETS, valkey.url], check=True, timeout=6 * WAIT)


# ---- extensions and releases ----


@pytest.mark.parametrize("has_waiter", [False, True])
def test_a_release_among_extensions_succeeds_and_reports_no_loss(make, urls, has_waiter):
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
        outcomes = together(
            *[keep_extending] * 3, lambda: lock.reacquire() and lock.release(), *[wait] * has_waiter
        )
        assert outcomes == [LockNotOwned] * 3 + [None] * (1 + has_waiter)
        assert not lease.lost


def test_an_extension_leaves_the_token_to_a_release_that_has_begun(valkey, proxy, engine_kind, background):
    lock = shared(proxy.url, engine_kind)
    assert lock.acquire()
    lock.reacquire()
    lease = lock.lease
    proxy.hold("down")
    extension = background.submit(lock.extend, 100)
    until_executed(valkey, 100)
    assert lease.begin_release()  # a releasing thread is paused before it sends its delete
    proxy.heal()
    assert type(extension.exception(WAIT)) is LockNotOwned
    eventually(lambda: not lease._engine.pending(lease.value))
    lease._cancel_release()
    lock.release()


def test_a_release_during_an_extension_does_not_hand_off(valkey, proxy, engine_kind, background, monkeypatch):
    lock, other = shared(proxy.url, engine_kind), shared(proxy.url, engine_kind)
    assert lock.acquire()
    lock.reacquire()
    lease = lock.lease
    waiter = background.submit(other.acquire)
    eventually(lambda: lock._wait_queue.waiters)
    hand_offs = []
    real = redbolt._operations.release.hand_off
    monkeypatch.setattr(
        "redbolt._operations.release.hand_off", lambda *given: hand_offs.append(1) or real(*given)
    )

    proxy.hold("down")
    extension = background.submit(lock.extend, 100)
    until_executed(valkey, 100)
    release = background.submit(lock.release)
    eventually(lambda: raw(valkey, "GET", NAME) != lease.value)
    proxy.heal()
    release.result(WAIT)
    assert type(extension.exception(WAIT)) is LockNotOwned
    assert waiter.result(WAIT)
    other.release()
    assert not hand_offs


def test_a_lease_that_is_released_just_after_the_reply_stays_released(valkey, engine_kind, monkeypatch):
    lock = shared(valkey.url, engine_kind)
    assert lock.acquire()
    lease, renew = lock.lease, Lease.renew
    monkeypatch.setattr(Lease, "renew", lambda *given: lock.release() or renew(*given))
    lock.extend(1)
    assert lease.state is State.RELEASED


def test_the_second_of_two_releases_raises_lock_not_owned(valkey, proxy, engine_kind, background):
    lock = shared(proxy.url, engine_kind)
    assert lock.acquire()
    lease = lock.lease
    proxy.hold("down")
    first = background.submit(lock.release)
    eventually(lambda: not raw(valkey, "EXISTS", NAME))
    # This caller has looked up the lease just before the first release removed it from the lock.
    second = background.submit(lock._lock_steps.release_lease, lock, lease)
    eventually(second.running)
    proxy.heal()
    first.result(WAIT)
    assert type(second.exception(WAIT)) is LockNotOwned
    assert lock.lease is None


def test_a_resume_waits_for_an_extension_by_the_previous_holder(valkey, proxy, engine_kind, background):
    lock, heir = shared(proxy.url, engine_kind), shared(proxy.url, engine_kind)
    assert lock.acquire()
    lock.reacquire()
    proxy.hold("down")
    extension = background.submit(lock.extend, 100)
    until_executed(valkey, 100)

    def resume():
        with heir.resume(lock.lease.token):
            pass

    resumed = background.submit(resume)
    eventually(lambda: writers() == 2 or resumed.done())
    proxy.heal()
    assert extension.result(WAIT)
    resumed.result(WAIT)


# ---- extensions that do not end normally ----


def test_an_interrupted_extension_lets_the_next_one_continue(valkey, proxy, engine_kind, background):
    lock = shared(proxy.url, engine_kind)
    waiting = []

    def start_next():
        until_executed(valkey, 100)
        waiting.append(background.submit(lock.extend, 1000))
        eventually(lambda: writers() == 2)

    with lock:
        lock.reacquire()
        proxy.hold("down")
        with pytest.raises(Interrupted):
            handling_sigusr1(interrupt, lambda: lock.extend(100), start_next)
        proxy.heal()
        assert waiting[0].result(WAIT)
        until_executed(valkey, 1000)


def test_a_handler_that_extends_during_an_extension_does_not_wait(valkey, proxy, engine_kind):
    lock = shared(proxy.url, engine_kind, node_timeout=6 * WAIT)

    def handler(number, frame):
        proxy.heal()
        with pytest.raises(NodesUnavailable):
            lock.extend(20, replace_ttl=True)

    with lock:
        lock.reacquire()
        proxy.hold("down")
        assert handling_sigusr1(handler, lambda: lock.extend(100), lambda: until_executed(valkey, 100))
        assert lock.lease.left() <= 20  # either write may be the last


def test_an_extension_inside_another_is_not_overwritten(valkey, engine_kind, monkeypatch):
    lock = shared(valkey.url, engine_kind)
    is_confirmed = extending._is_confirmed

    def extend_first(*given):
        """Act as a signal handler that runs just after the reply."""
        monkeypatch.setattr(extending, "_is_confirmed", is_confirmed)
        lock.extend(20, replace_ttl=True)
        return is_confirmed(*given)

    with lock:
        monkeypatch.setattr(extending, "_is_confirmed", extend_first)
        assert lock.extend(100)
        left = lock.lease.left()
        assert 100_000 < raw(valkey, "PTTL", NAME) <= 120_001
        assert left <= 20


def test_cancelled_extensions_let_the_next_one_continue(valkey, proxy, engine_kind):
    async def main():
        async with shared(proxy.url, engine_kind, redbolt.asyncio) as lock:
            proxy.hold("down")
            sent, waiting, last = [asyncio.create_task(lock.extend(seconds)) for seconds in (100, 10, 1000)]
            await asyncio.to_thread(until_executed, valkey, 100)
            waiting.cancel()
            sent.cancel()
            proxy.heal()
            assert await asyncio.wait_for(last, WAIT)
            assert raw(valkey, "PTTL", NAME) > 1_000_000

    asyncio.run(main())


def test_an_extension_is_repeated_behind_a_cancelled_one_of_another_loop(valkey, proxy, engine_kind):
    async def main():
        async with shared(proxy.url, engine_kind, redbolt.asyncio) as lock:
            await lock.reacquire()
            proxy.hold("down")
            sent = asyncio.create_task(lock.extend(100))
            await asyncio.to_thread(until_executed, valkey, 100)
            sent.cancel()
            other = asyncio.create_task(asyncio.to_thread(lambda: asyncio.run(lock.extend(1000))))
            await asyncio.to_thread(until_executed, valkey, 1000)
            proxy.heal()
            assert await asyncio.wait_for(other, WAIT)

    asyncio.run(main())


@pytest.mark.parametrize("end", ["stopped", "closed", "destroyed"])
def test_a_task_that_cannot_continue_does_not_block_the_next_extension(valkey, engine_kind, monkeypatch, end):
    lock = shared(valkey.url, engine_kind, redbolt.asyncio, node_timeout=6 * WAIT)
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda loop, context: None)
    assert loop.run_until_complete(lock.acquire())

    def hang(*given):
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
        assert await asyncio.wait_for(lock.extend(100), WAIT)
        await lock.release()

    asyncio.run(main())
    loop.close()
    del task
    gc.collect()


def test_an_extension_that_hangs_is_skipped_after_its_timeouts(valkey, engine_kind, clock, monkeypatch):
    async def main():
        async with shared(valkey.url, engine_kind, redbolt.asyncio, timeout=100 * WAIT) as lock:
            with monkeypatch.context() as patch:
                patch.setattr(extending, "_set_ttl", lambda *_: iter([write_order.Sleep(write_order.NEVER)]))
                hanging, waiting = [asyncio.create_task(lock.extend(10)) for _ in range(2)]
                await asyncio.sleep(0)
            assert writers() == 2
            clock(2 * WAIT + 1)
            assert await asyncio.wait_for(waiting, WAIT)
            hanging.cancel()
            await asyncio.wait([hanging])

    asyncio.run(main())


def test_a_sync_call_in_a_loop_does_not_wait_for_a_task_of_that_loop(valkey, engine_kind, monkeypatch):
    async def main():
        async with shared(valkey.url, engine_kind, redbolt.asyncio, node_timeout=100 * WAIT) as lock:
            monkeypatch.setattr(
                extending, "_set_ttl", lambda *_: iter([write_order.Sleep(write_order.NEVER)])
            )
            task = asyncio.create_task(lock.extend(10))
            await asyncio.sleep(0)
            assert writers() == 1
            assert redbolt.Locker(valkey.url, engine=engine_kind).extend(NAME, lock.lease.token, 100)
            task.cancel()
            await asyncio.wait([task])

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_wait_for_an_extension_of_its_parent(valkey, proxy, engine_kind, background):
    lock = shared(proxy.url, engine_kind, node_timeout=6 * WAIT)
    with lock:
        lock.reacquire()
        token = lock.lease.token
        proxy.hold("down")
        extension = background.submit(lock.extend, 100)
        until_executed(valkey, 100)
        if not (child := os.fork()):
            try:
                redbolt.Locker(valkey.url, engine=engine_kind).extend(NAME, token, 1000)
            finally:
                os._exit(0)
        try:
            until_executed(valkey, 900)
        finally:
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            proxy.heal()
        assert extension.result(WAIT)


def test_a_multi_lock_leaves_a_lease_to_the_thread_that_has_begun_its_release(valkey, engine_kind):
    locks = [redbolt.Lock(valkey.url, name, thread_local=False, engine=engine_kind) for name in "ab"]
    both = redbolt.MultiLock(*locks)
    assert both.acquire()
    pairs = [(lock, lock.lease) for lock in locks]
    other_lock, other_lease = pairs[1]
    assert other_lock._lock_steps.begin_release(other_lock, other_lease, other_lock._lock_engine)

    assert not redbolt.multi._release_atomically(pairs)
    assert other_lock.lease is None
    locks[0].release()
