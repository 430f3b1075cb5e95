"""Rules for lock objects of one name that have different options. `tests/locks/holder_model` has more."""

from contextlib import suppress
from functools import partial

import pytest

from redbolt import LockLost
from tests.support.clients import eventually
from tests.system.conformance.cases import rule
from tests.system.conformance.test_features import lose_all_locks


def lock_with(scenario, **options):
    scenario.use(**options)
    return scenario.reused_lock


@rule("keys", features={"re-entry", "extend"})
def test_outer_holder_sees_a_loss_that_a_nested_release_has_noticed(scenario):
    lock = scenario.reused_lock
    inner = lock_with(scenario, timeout=60)
    with scenario.caller() as holder:
        for each in (lock, lock, inner):
            assert holder.do(each.acquire)
        scenario.servers.erase()
        for each in (inner, lock, lock):
            assert holder.do(lambda: lock.lost.is_set()) is (each is lock)
            with pytest.raises(LockLost):
                holder.do(each.release)
        assert holder.do(lambda: lock.lease) is None

        assert holder.do(lock.acquire)
        assert holder.do(lambda: (lock.hold_count, lock.lost.is_set())) == (1, False)
        holder.do(lock.release)
    assert scenario.is_free()


@rule("keys", features={"re-entry", "on_lost"})
def test_loss_calls_on_lost_of_each_unreleased_acquire_once(scenario, clock):
    calls = []
    outer, released, inner = (
        lock_with(scenario, on_lost=lambda lease, reason, name=name: calls.append(name))
        for name in ("outer", "released", "inner")
    )
    with scenario.caller() as holder:
        for call in (outer.acquire, released.acquire, released.release, inner.acquire, inner.acquire):
            holder.do(call)
        lose_all_locks(scenario, clock)
        eventually(lambda: {"outer", "inner"} <= set(calls))
        for each in (inner, inner, outer):
            with pytest.raises(LockLost):
                holder.do(each.release)
    assert sorted(calls) == ["inner", "outer"]


@rule(features={"re-entry", "hand_over"})
def test_max_hold_of_the_giver_does_not_return_after_a_nested_acquire(scenario, clock):
    giver, adopter = lock_with(scenario, max_hold=35), lock_with(scenario, timeout=30)
    with scenario.caller() as holder:
        assert holder.do(giver.acquire)
        holder.do(lambda: adopter.adopt(giver.lease.hand_over()))
        for call in (adopter.acquire, adopter.release):
            holder.do(call)
        scenario.servers.wait_for_writes()
        clock(19)
        eventually(lambda: holder.do(adopter.left) > 20, what="the lease is renewed beyond 35 seconds")
        holder.do(adopter.release)


@rule("keys", features={"re-entry", "hand_over", "on_lost"})
@pytest.mark.parametrize("adopter_renews", [True, False])
def test_release_by_the_adopter_leaves_a_later_acquire_its_on_lost(scenario, clock, adopter_renews):
    calls = []
    giver = lock_with(scenario, on_lost=lambda lease, reason: calls.append(reason))
    adopter = lock_with(scenario, on_lost=None, timeout=60, renew=adopter_renews)
    with scenario.caller() as holder:
        assert holder.do(giver.acquire)
        holder.do(lambda: adopter.adopt(giver.lease.hand_over()))
        assert holder.do(giver.acquire)
        holder.do(adopter.release)
        lose_all_locks(scenario, clock)
        eventually(lambda: calls, what="on_lost is called")
        with pytest.raises(LockLost):
            holder.do(giver.release)


@rule(features={"re-entry", "hand_over"})
@pytest.mark.parametrize(
    ("releaser", "lease"), [("adopter", 600), ("giver", 600), ("inner", 60), ("earlier adopter", 60)]
)
def test_release_ends_an_adopted_acquire_only_through_its_own_locks(scenario, releaser, lease):
    """Through another lock, a release ends the latest acquire."""
    timeouts = {"giver": 60, "earlier adopter": 20, "adopter": 30, "inner": 600}
    locks = {name: lock_with(scenario, timeout=timeout) for name, timeout in timeouts.items()}
    with scenario.caller() as holder:
        assert holder.do(locks["giver"].acquire)
        holder.do(lambda: locks["earlier adopter"].adopt(locks["giver"].lease.hand_over()))
        holder.do(lambda: locks["adopter"].adopt(locks["earlier adopter"].lease.hand_over()))
        assert holder.do(locks["inner"].acquire)
        holder.do(locks[releaser].release)
        assert lease / 2 < holder.do(locks["inner"].left) <= lease
        holder.do(locks["inner"].release)
    assert scenario.is_free()


@rule("keys", features={"re-entry", "hand_over"})
def test_adopter_releases_its_own_acquire_before_an_adopted_one(scenario):
    outer = lock_with(scenario, timeout=60)
    inner = lock_with(scenario, timeout=600)
    with scenario.caller() as holder:
        assert holder.do(outer.acquire)
        assert holder.do(inner.acquire)
        holder.do(lambda: outer.adopt(outer.lease.hand_over()))
        holder.do(outer.release)
        assert holder.do(inner.left) > 300
        holder.do(inner.release)
    assert scenario.is_free()


@rule("keys", lambda lock_type: lock_type.class_name in ("Lock", "RedLock"))
@pytest.mark.parametrize("was_released", [True, False])
def test_shared_object_keeps_a_lost_lease_for_its_holder_only_until_the_release(scenario, was_released):
    lock = lock_with(scenario, thread_local=False)
    with scenario.caller() as first, scenario.caller() as second:
        assert first.do(lock.acquire)
        scenario.servers.erase()
        assert not first.do(lock.owned)
        if was_released:
            with pytest.raises(LockLost):
                first.do(lock.release)

        assert second.do(partial(lock.acquire, blocking=False))
        if not was_released and "redis" in scenario.capabilities:
            with pytest.raises(LockLost):
                first.do(lock.release)
            assert not scenario.is_free()
        first.do(lock.release)
    assert scenario.is_free()


@rule(
    "keys",
    lambda lock_type: lock_type.class_name == "ReentrantLock",
    features={"extend"},
    callers=["threads"],
)
def test_transaction_raises_lock_lost_after_the_release_of_a_lost_nested_hold(scenario):
    lock = scenario.reused_lock

    def lose_the_lock_in_a_nested_block():
        with lock.transaction(f"{{{lock.name}}}:data"), suppress(LockLost), lock:
            scenario.servers.erase()
            lock.reacquire()

    with pytest.raises(LockLost):
        lose_the_lock_in_a_nested_block()
