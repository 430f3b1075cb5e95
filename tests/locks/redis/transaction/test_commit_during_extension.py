"""A transaction commits while another thread or task extends its lease."""

import asyncio

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockNotOwned
from tests.locks.redis.types.test_concurrent_extensions import NAME, TIMEOUT, shared_lock, wait_for_ttl_above
from tests.support.clients import eventually, raw
from tests.support.proxy import FaultProxy

each_lease = pytest.mark.parametrize("timeout", [50, None], ids=["fixed", "renewed"])


@pytest.fixture
def proxy(valkey):
    """Replaces this folder's fixture, which belongs to `data`."""
    with FaultProxy(valkey) as proxy:
        yield proxy
        redbolt.close()


@each_lease
def test_thread_commits_once_while_an_extension_awaits_its_reply(
    valkey, proxy, engine_kind, background, timeout
):
    lock = shared_lock(proxy.url, engine_kind, timeout=timeout)

    def end_fault_after_commit():
        try:
            eventually(lambda: raw(valkey, "EXISTS", "sold"))
        finally:
            proxy.clear_faults()

    with lock.transaction() as tx:
        lease = lock.lease
        lock.reacquire()
        proxy.hold("down")
        extension = background.submit(lock.extend, 100)
        wait_for_ttl_above(valkey, 100)
        commit_seen = background.submit(end_fault_after_commit)
        tx.run("INCR", "sold")

    commit_seen.result(TIMEOUT)
    assert type(extension.exception(TIMEOUT)) is LockNotOwned
    assert raw(valkey, "GET", "sold") == b"1"
    assert not raw(valkey, "EXISTS", NAME)
    assert not lease.lost


@each_lease
def test_task_commits_once_while_extensions_are_in_flight_and_waiting(valkey, engine_kind, timeout):
    async def main():
        lock = shared_lock(valkey.url, engine_kind, redbolt.asyncio, timeout=timeout)
        async with lock.transaction() as tx:
            lease = lock.lease
            calls = [lock.extend(100), lock.reacquire(), lock.reacquire(), lock.extend(100)]
            extensions = asyncio.gather(*calls, return_exceptions=True)
            await asyncio.sleep(0)  # the first extension sends its request
            tx.run("INCR", "sold")
        assert [type(outcome) for outcome in await extensions] == [LockNotOwned] * 4
        assert not lease.lost

    asyncio.run(main())
    assert raw(valkey, "GET", "sold") == b"1"
    assert not raw(valkey, "EXISTS", NAME)


@each_lease
def test_commits_that_race_with_extensions_and_a_waiter_all_count(valkey, engine_kind, background, timeout):
    lock, other = (shared_lock(valkey.url, engine_kind, timeout=timeout) for _ in range(2))

    def keep_extending():
        while lock.reacquire():
            pass

    def sell():
        with other.transaction("sold") as tx:
            tx["sold"] = int(tx["sold"] or 0) + 1

    for _ in range(20):
        with lock.transaction("sold") as tx:
            lease = lock.lease
            waiter = background.submit(sell)
            extensions = [background.submit(keep_extending) for _ in range(2)]
            lock.reacquire()
            tx["sold"] = int(tx["sold"] or 0) + 1
        assert [type(call.exception(TIMEOUT)) for call in extensions] == [LockNotOwned] * 2
        waiter.result(TIMEOUT)
        assert not lease.lost
    assert raw(valkey, "GET", "sold") == b"40"
