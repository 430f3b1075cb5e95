"""With ``thread_local=False``, each release of a semaphore frees exactly one permit."""

import asyncio
import threading
from contextlib import suppress
from functools import partial

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt._locks.holders import permits as permit_choice
from redbolt._locks.redis.operations import leases, steps
from tests.support.clients import LONG_NODE_TIMEOUT, eventually
from tests.support.shared_permits import (  # noqa: F401
    PERMITS,
    WAIT,
    assert_all_released,
    block_calls,
    check_forked_child_releases_only_its_own_permits,
    paused_at,
    test_block_does_not_free_a_further_permit_that_its_body_acquired,
    test_block_whose_body_released_its_permit_frees_no_other_permit,
    test_blocks_free_their_own_permits_in_any_order_and_from_any_caller,
    test_release_leaves_the_permit_of_an_exiting_block_alone,
    test_release_leaves_the_permit_of_an_opening_block_alone,
    test_release_leaves_the_permit_of_another_callers_block_alone,
    test_simultaneous_releases_free_different_permits,
)


@pytest.fixture
def callers(actors):
    return actors


@pytest.fixture
def semaphore(actors):
    return actors.lock("Semaphore", 60, permits=PERMITS, thread_local=False)


@pytest.fixture
def start_of_release(semaphore):
    vars(semaphore)["_lock_steps"] = steps  # the Cython implementation cannot be paused
    return steps, "begin_release"


@pytest.fixture
def start_of_block(semaphore):
    vars(semaphore)["_lock_steps"] = steps
    return steps, "begin_block"


@pytest.mark.parametrize("paused_call", ["acquire", "release"])
def test_permit_acquired_during_another_call_is_remembered(actors, semaphore, monkeypatch, paused_call):
    class Permits(dict):
        """A dict whose methods can be patched."""

    def permits_mutex():
        is_done_or_blocked.set()
        return permit_choice.permits_mutex()

    vars(semaphore).update(_lock_steps=steps, _own_leases=Permits())
    slow, fast, is_done_or_blocked = actors.new(), actors.new(), threading.Event()
    assert slow.do(semaphore.acquire)

    place = (leases, "store_lease") if paused_call == "acquire" else (Permits, "pop")
    with paused_at(*place, partial(slow.start, getattr(semaphore, paused_call))):
        monkeypatch.setattr(leases, "permits_mutex", permits_mutex, raising=False)
        acquiring = fast.start(semaphore.acquire)
        acquiring.add_done_callback(lambda _: is_done_or_blocked.set())
        assert is_done_or_blocked.wait(WAIT)
    assert acquiring.result(WAIT)

    for _ in range(3 if paused_call == "acquire" else 1):
        fast.do(semaphore.release)
    assert_all_released(fast, semaphore)


def test_acquire_succeeds_if_a_worker_releases_its_permit_before_it_returns(actors, semaphore):
    vars(semaphore)["_lock_steps"] = steps
    slow, producer, worker = actors.new(), actors.new(), actors.new()
    assert slow.do(semaphore.acquire)

    acquire = partial(semaphore.acquire, blocking=False)
    with paused_at(steps, "is_held", partial(slow.start, acquire)) as acquiring:
        assert producer.do(semaphore.acquire)
        for _ in range(2):
            worker.do(semaphore.release)
    assert acquiring.result()
    worker.do(semaphore.release)
    assert_all_released(worker, semaphore)


@pytest.mark.parametrize("is_noticed", [False, True])
def test_lost_permit_is_reported_once_and_the_other_permit_can_be_released(actors, semaphore, is_noticed):
    producer = actors.new()
    assert all(producer.do(semaphore.acquire) for _ in range(2))
    token = producer.do(lambda: semaphore.lease.token)
    assert actors.ask("ZREM", "{name}:timeout", bytes.fromhex(token.decode())) == 1
    actors.ask("INCR", "name")
    if is_noticed:
        with pytest.raises(LockLost):
            producer.do(semaphore.reacquire)

    with pytest.raises(LockLost):
        producer.do(semaphore.release)
    producer.do(semaphore.release)
    assert_all_released(producer, semaphore)


@pytest.mark.parametrize("is_in_block", [False, True])
@pytest.mark.parametrize("retries", [False, True])
def test_unconfirmed_release_is_repeated_only_by_its_own_caller(actors, proxy, is_in_block, retries):
    def is_reachable():
        with suppress(NodesUnavailable):
            return worker.do(semaphore.available)

    module = redbolt if actors.api == "threads" else redbolt.asyncio
    semaphore = module.Semaphore(
        proxy.url,
        "name",
        PERMITS,
        thread_local=False,
        engine=actors.engine_kind,
        node_timeout=LONG_NODE_TIMEOUT,
    )
    first, producer, worker = actors.new(), actors.new(), actors.new()
    acquire, release = block_calls(semaphore) if is_in_block else (semaphore.acquire, semaphore.release)
    first.do(acquire)
    assert all(producer.do(semaphore.acquire) for _ in range(2))

    proxy.refuse()
    proxy.reset_connections()
    with pytest.raises(ReleaseUnconfirmed):
        first.do(release)
    proxy.accept()
    eventually(is_reachable)

    if retries:
        first.do(semaphore.release)
    eventually(lambda: worker.do(semaphore.available) == PERMITS - 2)
    for free in PERMITS - 1, PERMITS:
        worker.do(semaphore.release)
        assert worker.do(semaphore.available) == free
    assert_all_released(worker, semaphore)


def test_cancelled_release_is_repeated_before_another_permit_is_freed(engine_kind, proxy):
    async def main():
        semaphore = redbolt.asyncio.Semaphore(
            proxy.url, "name", PERMITS, thread_local=False, engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT
        )
        for _ in range(2):
            assert await semaphore.acquire()

        releasing = asyncio.create_task(semaphore.release())
        await asyncio.sleep(0)
        releasing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await releasing

        for free in (PERMITS - 1, PERMITS):
            await semaphore.release()
            assert await semaphore.available() == free
        await redbolt.asyncio.close()

    asyncio.run(main())


def test_forked_child_releases_only_its_own_permits(engine_kind, valkey):
    check_forked_child_releases_only_its_own_permits(
        redbolt.Semaphore(valkey.url, "name", PERMITS, thread_local=False, engine=engine_kind)
    )


@pytest.mark.parametrize("is_multi", [False, True])
def test_block_keeps_its_own_permit_if_another_is_acquired_before_it_opens(engine_kind, valkey, is_multi):
    async def main():
        base = redbolt.asyncio.MultiLock if is_multi else redbolt.asyncio.Semaphore

        class Overtaken(base):
            async def acquire(self, *arguments):
                is_acquired = await super().acquire(*arguments)
                may_overtake.set()
                await has_overtaken.wait()
                return is_acquired

        async def overtake():
            await may_overtake.wait()
            await redbolt.asyncio.Semaphore.acquire(semaphore)
            has_overtaken.set()
            await has_exited.wait()
            await semaphore.release()

        may_overtake, has_overtaken, has_exited = (asyncio.Event() for _ in range(3))
        other = asyncio.create_task(overtake())
        semaphore_class = redbolt.asyncio.Semaphore if is_multi else Overtaken
        semaphore = semaphore_class(valkey.url, "name", PERMITS, thread_local=False, engine=engine_kind)
        async with Overtaken([semaphore]) if is_multi else semaphore:
            assert await semaphore.available() == PERMITS - 2

        has_exited.set()
        await other
        assert await semaphore.available() == PERMITS
        await redbolt.asyncio.close()

    asyncio.run(main())


def test_release_does_not_examine_every_permit(engine_kind, valkey, monkeypatch):
    semaphore = redbolt.Semaphore(valkey.url, "name", 20, thread_local=False, engine=engine_kind)
    assert all(semaphore.acquire() for _ in range(20))
    examined, original = set(), permit_choice._awaits_release
    monkeypatch.setattr(
        permit_choice, "_awaits_release", lambda permit: examined.add(permit) or original(permit)
    )

    semaphore.release()
    assert len(examined) <= 2
    for _ in range(19):
        semaphore.release()
