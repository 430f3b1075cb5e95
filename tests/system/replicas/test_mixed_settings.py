"""Lock objects with different ``replicas`` have different engines, but still share a lock."""

import pickle
from itertools import permutations

import pytest

import redbolt
from redbolt._locks.redis.base.attributes import remade
from tests.system.replicas.calls import LEASE, module_of, write_in_transaction

pytestmark = pytest.mark.heavy

each_pair = pytest.mark.parametrize(("first", "second"), list(permutations([None, 0, 1], 2)))


@pytest.fixture
def lock_with(new, replica):
    def lock_with(replicas, lock_type="Lock", **options):
        return new(lock_type, "name", LEASE, replicas=replicas, replica_timeout=10, **options)

    return lock_with


@each_pair
def test_reentrant_lock_is_entered_again_with_other_replicas(primary, lock_with, first, second):
    with lock_with(first, "ReentrantLock") as outer:
        inner = lock_with(second, "ReentrantLock")
        assert inner.acquire(blocking=False)
        assert primary.ask("HVALS", "name") == [b"2"]
        inner.release()
        assert outer.hold_count == 1
    assert not primary.ask("EXISTS", "name")


@pytest.mark.parametrize(("first", "second"), [(None, 0), (1, 0), (0, 1)])
def test_nested_call_waits_for_the_replicas_of_the_lease_and_for_required_ones(
    primary, replica, lock_with, first, second
):
    inner = lock_with(second, "ReentrantLock")
    with lock_with(first, "ReentrantLock"):
        with primary.expect_wait(replica):
            assert inner.acquire(blocking=False)
        inner.release()


@each_pair
def test_adopted_lease_is_extended_and_released(primary, replica, lock_with, actors, first, second):
    giver = lock_with(first)
    taker = lock_with(second)
    assert giver.acquire()
    taker.adopt(actors.do(giver.lease.hand_over))

    waits = first != 0 or second == 1
    with primary.expect_wait(replica) if waits else primary.expect_no_wait():
        assert taker.extend(LEASE)
    assert primary.ask("PTTL", "name") > LEASE * 1000
    taker.release()
    assert not primary.ask("EXISTS", "name")


@each_pair
def test_waiting_for_the_callers_own_lock_is_a_deadlock(lock_with, first, second):
    with lock_with(first, renew=True), pytest.raises(redbolt.LockError, match="deadlock"):
        lock_with(second).acquire()


@each_pair
def test_upgrade_of_a_read_lock_is_a_deadlock(primary, replica, actors, first, second):
    reader, writer = (
        module_of(actors).ReadWriteLock(primary.url, "name", LEASE, replicas=each, replica_timeout=10)
        for each in (first, second)
    )
    assert actors.do(reader.read.acquire)
    with pytest.raises(redbolt.LockError, match="deadlock"):
        actors.do(lambda: writer.write.acquire(blocking_timeout=5))
    actors.do(reader.read.release)


def expecting(primary, replica, replicas):
    return primary.expect_no_wait() if replicas == 0 else primary.expect_wait(replica)


@pytest.mark.parametrize("replicas", [None, 0, 1])
def test_pickled_lock_keeps_its_replicas(primary, replica, actors, replicas):
    original = module_of(actors).Lock(primary.url, "name", LEASE, replicas=replicas, replica_timeout=10)
    lock = pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(original))))
    with expecting(primary, replica, replicas):
        assert actors.do(lock.acquire)
    actors.do(lock.release)


@pytest.mark.parametrize("replicas", [None, 0])
def test_pickled_locker_keeps_its_replicas(primary, replica, actors, replicas):
    locker = pickle.loads(pickle.dumps(module_of(actors).Locker(primary.url, replicas=replicas)))
    with expecting(primary, replica, replicas):
        assert actors.do(lambda: locker.acquire("name", LEASE))


def test_lock_from_a_pickle_of_an_earlier_release_waits_for_replicas(primary, replica, actors):
    """Up to 0.12, ``replicas=0`` was the default, so each pickle has it."""
    lock_type = module_of(actors).Lock
    arguments = dict(lock_type(primary.url, "name", LEASE)._init_arguments(), replicas=0)
    lock = remade(lock_type, arguments, {})
    with primary.expect_wait(replica):
        assert actors.do(lock.acquire)
    actors.do(lock.release)


def test_locker_from_a_pickle_of_an_earlier_release_waits_for_replicas(primary, replica, actors):
    locker = module_of(actors).Locker(primary.url, replicas=0)
    del locker._replicas
    locker = pickle.loads(pickle.dumps(locker))
    with primary.expect_wait(replica):
        assert actors.do(lambda: locker.acquire("name", LEASE))


@pytest.mark.parametrize(("first", "second"), [(None, 0), (0, None)])
def test_transaction_refuses_locks_with_different_replicas(primary, actors, first, second):
    module = module_of(actors)
    locks = module.Lock(primary.url, "a", replicas=first), module.Lock(primary.url, "b", replicas=second)
    with pytest.raises(ValueError, match="same settings for replicas"):
        write_in_transaction(actors, module.MultiLock(*locks))
    assert not primary.ask("EXISTS", "counter")
