"""Concurrent calls that set the same TTL share one write, unless it was sent before they began."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import redis
import redis.asyncio

import redbolt
import redbolt.asyncio
from redbolt import LockLost, LockNotOwned, NodesUnavailable
from redbolt._locks.redis.operations import by_key, ttl_write, write_order
from redbolt._locks.redis.operations import extend as extending
from redbolt._redis.engine.drivers import Request
from redbolt.compat import redis_py
from redbolt.compat.redis_py import _sender as compat_sender
from tests.locks.redis.types.test_concurrent_extensions import (
    NAME,
    TIMEOUT,
    no_writer_remains,  # noqa: F401
    shared_lock,
    wait_for_ttl_above,
)
from tests.support.clients import eventually, raw

CALLS = 400


@pytest.fixture
def writes(monkeypatch):
    """The extensions that are sent to the servers. Each takes one round trip."""
    requests = []

    def record(*fields):
        requests.append(Request(*fields))
        return requests[-1]

    monkeypatch.setattr(ttl_write, "request_from", lambda fields: record(*fields))
    monkeypatch.setattr(by_key, "Request", record)
    monkeypatch.setattr(compat_sender, "Request", record)
    return requests


def ttl_of(server):
    return raw(server, "PTTL", NAME) / 1000


def waiting_call_count():
    return sum(1 + len(writer._followers) for writers in write_order._writer_lists for writer in writers)


async def start(*calls):
    """Start a task for each call, and let each run until it has to wait."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    await asyncio.sleep(0)
    return tasks


async def outcomes_of(tasks):
    results = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), TIMEOUT)
    return [type(result) if isinstance(result, BaseException) else result for result in results]


@pytest.fixture(params=["redbolt", "compat"])
def holding(request, valkey, forced_engine):
    """An async context manager that holds a lock with a fixed lease of 50 seconds."""

    @asynccontextmanager
    async def hold():
        async with redis.asyncio.Redis.from_url(valkey.url) as client:
            lock_class = redbolt.asyncio.Lock if request.param == "redbolt" else redis_py.AsyncLock
            async with lock_class(client, NAME, timeout=50, thread_local=False) as lock:
                yield lock

    return hold


def test_tasks_that_reacquire_together_need_two_writes(valkey, writes, holding):
    async def main():
        async with holding() as lock:
            assert await asyncio.gather(*[lock.reacquire() for _ in range(CALLS)]) == [True] * CALLS
            assert len(writes) == 2

    asyncio.run(main())


@pytest.mark.parametrize("lock_type", ["FairLock", "FencedLock", "ReentrantLock"])
@pytest.mark.parametrize("timeout", [50, None], ids=["fixed", "renewed"])
def test_helper_tasks_share_a_write_with_each_lock_type(valkey, writes, engine_kind, lock_type, timeout):
    async def main():
        lock = getattr(redbolt.asyncio, lock_type)(valkey.url, NAME, timeout=timeout, engine=engine_kind)
        async with lock:
            assert all(await asyncio.gather(*[lock.extend(500, replace_ttl=True) for _ in range(CALLS)]))
            assert len(writes) == 2
            assert 400 < lock.lease.left() <= 500

    asyncio.run(main())


@pytest.mark.parametrize("api", ["redbolt", "compat"])
def test_threads_share_a_write_that_is_sent_after_they_began(
    valkey, writes, proxy, forced_engine, background, api
):
    lock_class = redbolt.Lock if api == "redbolt" else redis_py.Lock
    with (
        redis.Redis.from_url(proxy.url, socket_timeout=TIMEOUT) as client,
        lock_class(client, NAME, timeout=50, thread_local=False) as lock,
    ):
        lock.reacquire()
        proxy.hold("down")
        calls = [background.submit(lock.extend, 500, replace_ttl=True)]
        wait_for_ttl_above(valkey, 400)
        raw(valkey, "PEXPIRE", NAME, 50_000)
        writes.clear()

        for count in range(2, 5):
            calls.append(background.submit(lock.extend, 500, replace_ttl=True))
            eventually(lambda count=count: waiting_call_count() == count)
        proxy.clear_faults()
        assert all(call.result(TIMEOUT) for call in calls)
        assert len(writes) == 1
        assert ttl_of(valkey) > 400


def test_extensions_by_token_share_a_write_for_each_ttl(valkey, writes, engine_kind):
    async def main():
        locker = redbolt.asyncio.Locker(valkey.url, engine=engine_kind, node_timeout=TIMEOUT)
        token = await locker.acquire(NAME, 50)
        assert all(
            await asyncio.gather(*[locker.extend(NAME, token, ttl) for ttl in [100] + [900, 300] * 50])
        )
        assert len(writes) == 3
        assert await locker.release(NAME, token)
        assert not any(await asyncio.gather(*[locker.extend(NAME, token, 100) for _ in range(5)]))

    asyncio.run(main())


def test_each_ttl_gets_a_write_of_its_own(valkey, writes, holding):
    async def main():
        async with holding() as lock:
            calls = [lock.extend(seconds, replace_ttl=True) for seconds in [100] + [900, 300] * 50]
            assert all(await asyncio.gather(*calls))
            assert len(writes) == 3
            assert 200 < ttl_of(valkey) <= 300

    asyncio.run(main())


def test_additive_extensions_between_reacquires_all_count(valkey, writes, holding):
    async def main():
        async with holding() as lock:
            calls = [call for _ in range(5) for call in (lock.reacquire(), lock.extend(100))]
            assert all(await asyncio.gather(lock.reacquire(), *calls))
            assert len(writes) == 2 + 5
            assert 500 < ttl_of(valkey) < 551

    asyncio.run(main())


def test_equal_tokens_on_different_servers_share_no_write(valkeys, forced_engine):
    async def main():
        async with (
            redis.asyncio.Redis.from_url(valkeys[0].url) as first,
            redis.asyncio.Redis.from_url(valkeys[1].url) as second,
        ):
            locks = [redis_py.AsyncLock(client, NAME, 50, thread_local=False) for client in (first, second)]
            for lock in locks:
                assert await lock.acquire(token="token")
            await asyncio.gather(*[locks[index].extend(500, replace_ttl=True) for index in (0, 0, 1)])

    asyncio.run(main())
    assert ttl_of(valkeys[1]) > 400


def test_extension_served_by_a_reacquire_outlasts_a_shorter_nested_acquire(valkey, engine_kind):
    async def main():
        outer, inner = (
            redbolt.asyncio.ReentrantLock(valkey.url, NAME, timeout=timeout, engine=engine_kind)
            for timeout in (500, 20)
        )
        async with outer:
            await asyncio.gather(outer.reacquire(), outer.reacquire(), outer.extend(500, replace_ttl=True))
            async with inner:
                assert ttl_of(valkey) > 400

    asyncio.run(main())


def test_work_for_each_call_does_not_grow_with_the_number_of_calls(valkey, engine_kind, monkeypatch):
    inspected = []
    skip_stuck = write_order.Writer._skip_stuck

    def count(writer, ahead, until_ns):
        inspected.append(len(ahead))
        return skip_stuck(writer, ahead, until_ns)

    async def main():
        async with shared_lock(valkey.url, engine_kind, redbolt.asyncio) as lock:
            await asyncio.gather(*[lock.reacquire() for _ in range(CALLS)])

    monkeypatch.setattr(write_order.Writer, "_skip_stuck", count)
    asyncio.run(main())
    assert sum(inspected) <= 4 * CALLS


# ---- a shared write that does not succeed ----


def run_with_shared_write_in_flight(proxy, engine_kind, monkeypatch, check):
    """Call ``check(lock, tasks)`` once the first of ten tasks sends a write for all. The proxy holds it."""
    set_ttl = extending._set_ttl

    async def main():
        is_sent = asyncio.Event()

        def hold_write(*arguments):
            monkeypatch.setattr(extending, "_set_ttl", set_ttl)
            proxy.hold("up")
            is_sent.set()
            return set_ttl(*arguments)

        lock = shared_lock(proxy.url, engine_kind, redbolt.asyncio)
        assert await lock.acquire()
        earlier, *tasks = await start(
            lock.reacquire(), *[lock.extend(500, replace_ttl=True) for _ in range(10)]
        )
        monkeypatch.setattr(extending, "_set_ttl", hold_write)
        assert await earlier
        await is_sent.wait()
        await check(lock, tasks)

    asyncio.run(main())


def test_failed_write_fails_the_calls_that_share_it(valkey, writes, proxy, engine_kind, monkeypatch):
    async def check(lock, tasks):
        await asyncio.to_thread(eventually, lambda: len(writes) == 2)
        proxy.reset_connections()
        proxy.clear_faults()
        assert await outcomes_of(tasks) == [NodesUnavailable] * 10
        assert len(writes) == 2
        assert len({id(task.exception()) for task in tasks}) == 10
        assert await lock.reacquire()
        await lock.release()

    run_with_shared_write_in_flight(proxy, engine_kind, monkeypatch, check)


def test_refused_write_tells_every_call_of_the_loss(valkey, proxy, engine_kind, monkeypatch):
    async def check(lock, tasks):
        raw(valkey, "DEL", NAME)
        proxy.clear_faults()
        assert await outcomes_of(tasks) == [LockLost] * 10
        assert not lock.held

    run_with_shared_write_in_flight(proxy, engine_kind, monkeypatch, check)


def test_release_during_a_shared_write_fails_every_call(valkey, proxy, engine_kind, monkeypatch):
    async def check(lock, tasks):
        [release] = await start(lock.release())
        proxy.clear_faults()
        assert await outcomes_of([release, *tasks]) == [None] + [LockNotOwned] * 10

    run_with_shared_write_in_flight(proxy, engine_kind, monkeypatch, check)


@pytest.mark.every_case
@pytest.mark.parametrize(("cancelled", "write_count"), [(0, 4), (5, 2)], ids=["sender", "other"])
def test_cancelled_call_does_not_fail_the_others(
    valkey, writes, proxy, engine_kind, monkeypatch, cancelled, write_count
):
    async def check(lock, tasks):
        tasks[cancelled].cancel()
        await asyncio.wait([tasks.pop(cancelled)])
        proxy.clear_faults()
        assert await outcomes_of(tasks) == [True] * 9
        assert len(writes) == write_count
        assert 400 < lock.lease.left() <= ttl_of(valkey) + 1
        await lock.release()

    run_with_shared_write_in_flight(proxy, engine_kind, monkeypatch, check)


def test_call_does_not_wait_for_a_write_of_a_stopped_loop(valkey, engine_kind, monkeypatch):
    lock = shared_lock(valkey.url, engine_kind, redbolt.asyncio, node_timeout=6 * TIMEOUT)
    loop = asyncio.new_event_loop()
    assert loop.run_until_complete(lock.acquire())

    async def start_two():
        return await start(*[lock.extend(500, replace_ttl=True) for _ in range(2)])

    async def main():
        assert await asyncio.wait_for(lock.extend(500, replace_ttl=True), TIMEOUT)
        assert ttl_of(valkey) > 400
        await lock.release()

    with monkeypatch.context() as patch:
        patch.setattr(extending, "_set_ttl", lambda *_: iter([write_order.Sleep(write_order.NEVER)]))
        stopped = loop.run_until_complete(start_two())
    asyncio.run(main())
    for task in stopped:
        task.cancel()
    loop.run_until_complete(asyncio.wait(stopped))
    loop.close()
