"""With ``thread_local=False``, each release of a ZooKeeper semaphore frees exactly one permit."""

import uuid

import pytest

from redbolt import LockLost, zookeeper
from redbolt._locks.sessions import lock_algorithms
from tests.support.shared_permits import (  # noqa: F401
    PERMITS,
    assert_all_released,
    block_calls,
    check_forked_child_releases_only_its_own_permits,
    test_block_does_not_free_a_further_permit_that_its_body_acquired,
    test_block_whose_body_released_its_permit_frees_no_other_permit,
    test_blocks_free_their_own_permits_in_any_order_and_from_any_caller,
    test_release_leaves_the_permit_of_an_exiting_block_alone,
    test_release_leaves_the_permit_of_an_opening_block_alone,
    test_release_leaves_the_permit_of_another_callers_block_alone,
    test_simultaneous_releases_free_different_permits,
)

pytestmark = pytest.mark.peers


@pytest.fixture
def semaphore(callers):
    return callers.lock("Semaphore", PERMITS, name=uuid.uuid4().hex, timeout=20, thread_local=False)


@pytest.fixture
def start_of_release():
    return lock_algorithms, "_decrement_claim"


@pytest.fixture
def start_of_block():
    return lock_algorithms, "Block"


def test_lost_permit_is_reported_once_and_the_other_permit_can_be_released(callers, semaphore, admin_client):
    producer, worker = callers.new(), callers.new()
    assert producer.do(semaphore.acquire)
    (node,) = admin_client.get_children(semaphore._folder)
    assert producer.do(semaphore.acquire)
    admin_client.delete(f"{semaphore._folder}/{node}")

    with pytest.raises(LockLost):
        worker.do(semaphore.release)
    worker.do(semaphore.release)
    assert_all_released(worker, semaphore)


def test_any_caller_sees_the_permit_of_a_block(callers, semaphore):
    holder, other = callers.new(), callers.new()
    enter, leave = block_calls(semaphore)
    holder.do(enter)
    assert other.do(lambda: semaphore.held)
    holder.do(leave)
    assert not other.do(lambda: semaphore.held)


def test_forked_child_releases_only_its_own_permits(zookeepers):
    check_forked_child_releases_only_its_own_permits(
        zookeeper.Semaphore(zookeepers.url, uuid.uuid4().hex, PERMITS, thread_local=False)
    )
    zookeeper.close()
