"""What becomes of a lease whose thread or task has ended, or that is never released."""

import asyncio
import gc
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost, LockNotOwned, LockTimeout
from tests.support.clients import eventually, raw


def in_a_thread(call, *arguments):
    """Run the call in a new thread, and return its result after that thread has exited."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call, *arguments).result()


def is_renewed(lease):
    return lease.held and not lease._abandoned


def count_alive(references):
    gc.collect()
    return sum(reference() is not None for reference in references)


def test_multi_lock_release_completes_after_the_owning_task_has_ended(valkey):
    first, second = (redbolt.asyncio.Lock(valkey.url, f"n{timeout}", timeout) for timeout in (20, 30))
    multi = redbolt.asyncio.MultiLock(first, second)

    async def request():
        await multi.acquire()
        return [asyncio.create_task(multi.release())]

    async def main():
        await asyncio.gather(*await asyncio.create_task(request()))

    asyncio.run(main())
    assert not raw(valkey, "KEYS", "*")


def test_lock_still_counts_as_held_after_its_thread_exits(valkey):
    lock = redbolt.Lock(valkey.url, "name")
    lease = in_a_thread(lambda: lock.acquire() and lock.lease)
    eventually(lambda: not is_renewed(lease))
    with pytest.raises(LockNotOwned, match="held by another thread"):
        lock.release()
    with pytest.raises(TypeError, match="is held"):
        pickle.dumps(lock)


@pytest.mark.parametrize("thread_local", [True, False])
def test_leases_that_are_never_released_do_not_pile_up(valkey, thread_local):
    lock, leases = redbolt.Lock(valkey.url, "name", 10, thread_local=thread_local), []
    for _ in range(20):
        assert lock.acquire()
        leases.append(weakref.ref(lock.lease))
        lock.lease._shorten(1)
        raw(valkey, "DEL", "name")
    assert count_alive(leases) == 1


@pytest.mark.heavy
def test_the_lost_leases_of_ended_tasks_do_not_pile_up(valkey):
    lock, leases = redbolt.asyncio.Lock(valkey.url, "name"), []

    async def request():
        with suppress(LockLost):
            async with lock:
                leases.append(weakref.ref(lock.lease))
                raw(valkey, "DEL", "name")
                await lock.extend(5)

    async def main():
        for _ in range(150):
            await asyncio.create_task(request())

    asyncio.run(main())
    assert count_alive(leases) < 100


def test_lease_left_by_an_overridden_release_is_not_renewed_after_thread_exit(valkey):
    class NeverReleasedLock(redbolt.Lock):
        def release(self):
            pass

    def request():
        with lock:
            return lock.lease

    lock = NeverReleasedLock(valkey.url, "name")
    lease = in_a_thread(request)
    eventually(lambda: not is_renewed(lease))


def test_a_hold_of_an_ended_thread_is_renewed_until_its_block_ends(valkey):
    def dependency():
        with lock:
            lock.acquire()
            yield lock.lease

    lock, steps = redbolt.ReentrantLock(valkey.url, "name"), dependency()
    lease = in_a_thread(next, steps)
    assert is_renewed(lease)
    next(steps, None)
    assert not is_renewed(lease)


def test_a_late_release_of_a_multi_lock_leaves_the_next_holder_alone(valkey):
    multi = redbolt.MultiLock(redbolt.Lock(valkey.url, name, 10, thread_local=False) for name in "ab")
    assert multi.acquire()
    raw(valkey, "DEL", "a", "b")

    def next_holder():
        assert multi.acquire()
        multi.release()
        assert multi.acquire()

    for lock in multi.locks:
        lock.lease._shorten(1)
    in_a_thread(next_holder)
    with pytest.raises(LockLost):
        multi.release()
    assert raw(valkey, "EXISTS", "a", "b") == 2


def test_lock_is_held_when_an_update_function_is_retried(valkey):
    lock, held = redbolt.Lock(valkey.url, "name"), []

    def sell(tx):
        tx["stock"] = int(tx["stock"] or 0) - 1
        if not held:
            raw(valkey, "SET", "stock", 5)
        held.append(lock.held)

    lock.update(sell, "stock")
    assert held == [True, True]
    assert lock.lease is None


def test_a_transaction_that_times_out_leaves_another_lease_of_its_task_alone(valkey):
    async def main():
        lock = redbolt.asyncio.Lock(valkey.url, "name")
        raw(valkey, "SET", "name", "another holder")
        acquiring = asyncio.ensure_future(lock.acquire())
        while not lock._wait_queue.waiters:
            await asyncio.sleep(0.001)
        asyncio.get_running_loop().call_soon(raw, valkey, "DEL", "name")
        with pytest.raises(LockTimeout):
            async with lock.transaction(blocking_timeout=0.3):
                pass
        assert await acquiring
        assert await lock.owned()
        await lock.release()

    asyncio.run(main())
