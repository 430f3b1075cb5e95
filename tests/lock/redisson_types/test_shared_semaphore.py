"""With ``thread_local=False``, each release of a semaphore frees exactly one permit."""

import asyncio
from contextlib import suppress

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt._operations import steps
from tests.support.clients import LONG_NODE_TIMEOUT, eventually
from tests.support.shared_permits import (  # noqa: F401
    PERMITS,
    assert_all_released,
    block_calls,
    check_forked_child_releases_only_its_own_permits,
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
def test_unconfirmed_release_is_repeated_before_another_permit_is_freed(actors, proxy, is_in_block):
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

    for free in range(PERMITS - 2, PERMITS + 1):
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
