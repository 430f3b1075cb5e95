"""The rules for optional features. `LockType.features` and `Deployment.features` say which locks
have them.
"""

from contextlib import suppress

import pytest
from redis.exceptions import LockNotOwnedError

import redbolt
from redbolt import LockLost, LockNotOwned, NodesUnavailable
from tests.support.clients import SLACK, eventually
from tests.system.conformance.cases import rule
from tests.system.conformance.entry_styles import GUARDS
from tests.system.conformance.scenario import TIMEOUT, wait_for_entry
from tests.system.conformance.servers import wake_sql_renewal
from tests.system.conformance.test_conformance import SHORT_WAIT, is_loss, snapshot_held_by_other_client


def members(lock):
    return getattr(lock, "locks", [lock])


def lose_all_locks(scenario, clock):
    scenario.servers.erase()
    clock(scenario.servers.notices_loss_after)
    wake_sql_renewal()


# ---- re-entry ----


@rule(features={"re-entry"})
def test_holder_can_reenter_and_only_its_last_release_frees_the_lock(scenario):
    for entry in scenario.object_entries:
        hold, other = scenario.enter(*entry), scenario.lock(scenario.name)
        assert hold.do(lambda lock: lock.acquire(blocking=False)), hold
        assert hold.do(lambda _, other=other: other.acquire(blocking=False)), hold
        for release in (hold.lock.release, other.release):
            hold.do(lambda _, release=release: release())
            assert not scenario.is_free(), hold
        assert hold.leave() is None
        assert all(hold.held), hold
        assert scenario.is_free(), hold


@rule(applies_to=lambda lock_type: lock_type.holders == 1, lacks={"re-entry"})
def test_non_reentrant_lock_refuses_reentry_and_stays_held(scenario):
    for entry in scenario.object_entries:
        hold = scenario.enter(*entry)
        assert hold.do(lambda lock: lock.acquire(blocking=False)) is False, hold
        assert hold.do(lambda _: scenario.lock(scenario.name).acquire(blocking=False)) is False, hold
        assert not scenario.is_free(), hold
        assert hold.leave() is None
        assert scenario.is_free(), hold


# ---- extend ----


def leases_to_extend(scenario):
    """Yield once with the default lease, if that can expire, and once with a fixed lease."""
    if "renewal" in scenario.type.features:
        yield
    scenario.use(timeout=30)
    yield


def assert_remaining_time(scenario, hold, seconds):
    """Check the remaining time on the holder and on the servers, wherever each exposes it."""
    if hasattr(hold.lock, "left"):
        assert seconds * 0.99 - TIMEOUT < hold.do(lambda lock: lock.left()) <= seconds, hold
    if "keys" in scenario.capabilities:
        assert seconds - TIMEOUT < scenario.servers.lifetime(scenario.name) <= seconds + 1, hold


@rule(features={"extend"})
def test_extend_adds_to_the_lease_or_replaces_it(scenario):
    for _ in leases_to_extend(scenario):
        for entry in scenario.object_entries:
            hold = scenario.enter(*entry)
            assert hold.do(lambda lock: lock.extend(100)), hold
            assert_remaining_time(scenario, hold, 130)
            assert hold.do(lambda lock: lock.extend(200, replace_ttl=True)), hold
            assert_remaining_time(scenario, hold, 200)
            assert hold.leave() is None
            assert scenario.is_free(), hold


@rule("keys", features={"extend"})
def test_extend_revives_no_lost_lease_and_leaves_the_next_holder_alone(scenario):
    held_snapshot = snapshot_held_by_other_client(scenario)
    for _ in leases_to_extend(scenario):
        for entry in scenario.object_entries:
            hold = scenario.enter(*entry)
            scenario.servers.restore(held_snapshot)
            with pytest.raises((LockLost, LockNotOwnedError)):
                hold.do(lambda lock: lock.extend(1000))
            assert scenario.servers.lifetime(scenario.name) < 100, hold
            assert is_loss(scenario, hold.leave()), hold
            scenario.servers.erase()


# ---- guard ----


@rule(features={"guard"}, callers=["tasks"])
def test_a_guard_holds_the_lock_for_its_block(scenario):
    for style in GUARDS:
        for error in (None, KeyError("raised in the block")):
            hold = scenario.enter(style, True)
            assert not scenario.is_free(), hold
            assert hold.leave(error) is error
            assert scenario.is_free(), hold


@rule("keys", features={"guard"}, callers=["tasks"])
def test_a_guard_cancels_its_block_when_the_lock_is_lost(scenario, clock):
    holds = scenario.enter_in_parallel(GUARDS)
    lose_all_locks(scenario, clock)
    for hold in holds:
        assert isinstance(hold.ended.result(TIMEOUT), LockLost), hold


# ---- hand_over ----


@rule(features={"hand_over"})
def test_a_lease_that_is_handed_over_outlives_its_holder_and_is_adopted(scenario, clock):
    first, second = scenario.reused_lock, scenario.lock(scenario.name)
    with scenario.caller() as giver:
        assert giver.do(first.acquire)
        lease = giver.do(lambda: first.lease.hand_over())
        assert not giver.do(lambda: first.held)
        with pytest.raises(LockNotOwned):
            giver.do(first.release)
    assert not scenario.is_free()
    scenario.servers.wait_for_writes()
    clock(11)
    eventually(lambda: lease.left() > 20, what="the lease is renewed")
    with scenario.caller() as taker:
        taker.do(lambda: second.adopt(lease))
        assert taker.do(lambda: second.held)
        assert not scenario.is_free()
        taker.do(second.release)
    assert scenario.is_free()


# ---- on_lost and max_hold ----


@rule("keys", features={"on_lost"})
def test_on_lost_is_called_once_for_a_loss_and_not_for_a_release(scenario, clock):
    calls = []
    scenario.use(on_lost=lambda lease, reason: calls.append((lease.key, reason)))
    for style in scenario.styles:
        assert scenario.enter(style, True).leave() is None
    holds = scenario.enter_in_parallel(scenario.styles)
    expected = len(holds) * len(members(scenario.reused_lock))
    assert calls == []
    lose_all_locks(scenario, clock)
    eventually(lambda: len(calls) >= expected, what="on_lost is called for each holder inside its block")
    for hold in holds:
        assert isinstance(hold.leave(), LockLost), hold
    assert len(calls) == len(dict(calls)) == expected
    assert all(reason for _, reason in calls)


def ask_holders(holds, call):
    return [hold.do(call) for hold in holds if hold.lock is not None]


def is_found_lost(lock):
    return all(member.lease._found_lost for member in members(lock))


def assert_lost_and_freed(scenario, holds):
    def are_free():
        with suppress(NodesUnavailable):  # a jump of the clock times out a request that is under way
            return all(scenario.is_free(hold.name) for hold in holds)

    for hold in holds:
        assert isinstance(hold.leave(), LockLost), hold
    eventually(are_free)


@rule(features={"max_hold", "renewal"})
def test_a_lease_is_renewed_until_max_hold_and_then_lost(scenario, clock):
    """Without max_hold, the renewal after 11 seconds would keep the lease for almost 41 seconds."""
    scenario.use(max_hold=38)
    holds = scenario.enter_in_parallel(scenario.styles)
    scenario.servers.wait_for_writes()
    clock(11)
    wake_sql_renewal()
    eventually(lambda: min(ask_holders(holds, lambda lock: lock.left())) > 20, what="the lease is renewed")
    scenario.servers.wait_for_writes()
    clock(27)
    assert not any(ask_holders(holds, lambda lock: lock.held))
    # The servers' clock has not moved, so a `release` would succeed until the watchdog has ended the lease.
    if "redis" in scenario.capabilities:
        eventually(
            lambda: all(ask_holders(holds, is_found_lost)), what="the watchdog has marked the lease as lost"
        )
    assert_lost_and_freed(scenario, holds)


@rule(features={"max_hold", "renewal"})
def test_max_hold_may_be_shorter_than_the_default_lease(scenario, clock):
    scenario.use(max_hold=20)
    holds = scenario.enter_in_parallel(scenario.styles)
    scenario.servers.wait_for_writes()
    assert all(0 < left <= 20 for left in ask_holders(holds, lambda lock: lock.left()))
    clock(20)
    assert not any(ask_holders(holds, lambda lock: lock.held))
    if "redis" in scenario.capabilities:
        eventually(
            lambda: all(ask_holders(holds, is_found_lost)), what="the watchdog has marked the lease as lost"
        )
    assert_lost_and_freed(scenario, holds)


@rule(features={"max_hold"}, lacks={"renewal"})
def test_session_based_lock_is_lost_after_max_hold(scenario):
    """This test uses real time, since a clock jump would disturb the session."""
    scenario.use(max_hold=0.5 * SLACK)
    holds = scenario.enter_in_parallel(scenario.styles)
    eventually(lambda: not any(ask_holders(holds, lambda lock: lock.held)))
    assert_lost_and_freed(scenario, holds)


# ---- fences ----


def use_fences(scenario):
    if "fence=True" in scenario.type.features:
        scenario.use(fence=True)


def leave_with_fences(hold):
    fences = hold.do(lambda lock: [member.fence for member in members(lock)])
    assert hold.leave() is None
    return fences


def assert_rising(fences):
    for of_one_lock in zip(*fences, strict=True):
        assert list(of_one_lock) == sorted(set(of_one_lock))


@rule(features={"fence"})
def test_fences_rise_from_holder_to_holder(scenario):
    use_fences(scenario)
    fences = [leave_with_fences(scenario.enter(*entry)) for entry in scenario.object_entries]
    if scenario.type.holders == 1:  # among several holders, a test cannot tell who entered first
        with scenario.held_by_contenders():
            waiters = [scenario.start(*entry) for entry in scenario.object_entries]
            assert not wait_for_entry(waiters, SHORT_WAIT)
        while waiters:
            [holder] = wait_for_entry(waiters)
            fences.append(leave_with_fences(holder))
            waiters.remove(holder)
    assert_rising(fences)


@rule("keys", features={"fence"})
def test_fences_rise_after_the_servers_have_lost_their_data(scenario):
    use_fences(scenario)
    fences = []
    for entry in scenario.object_entries:
        fences.append(leave_with_fences(scenario.enter(*entry)))
        scenario.servers.erase()
    assert_rising(fences)


# ---- a loss that no release reports ----


@rule("keys", features={"on_lost"})
@pytest.mark.parametrize("releases", [False, True], ids=["skips its release", "releases"])
def test_loss_that_held_shows_is_logged_and_counted_once(scenario, clock, caplog, request, releases):
    lock, events = scenario.lock(scenario.name), []
    request.addfinalizer(redbolt.observe(lambda event: events.append(event.what)))
    with scenario.caller() as holder:
        assert holder.do(lock.acquire)
        assert holder.do(lambda: lock.held)
        lose_all_locks(scenario, clock)
        eventually(lambda: holder.do(lambda: all(each.lost for each in members(lock))))
        assert not holder.do(lambda: lock.held or lock.held)
        if releases:
            with pytest.raises(LockLost):
                holder.do(lock.release)

        logged = [record for record in caplog.records if record.name == "redbolt.lost"]
        assert len(logged) == events.count("lost") == len(members(lock))
        with suppress(LockNotOwned):
            holder.do(lock.release)


@rule("keys", features={"on_lost"})
def test_loss_that_an_observer_reads_from_held_is_counted_once(scenario, clock, request):
    lock, other, events = scenario.lock(scenario.name), scenario.lock(f"{scenario.name}+"), []
    request.addfinalizer(redbolt.observe(lambda event: events.append((event.what, lock.held))))
    with scenario.caller() as holder:
        assert holder.do(lock.acquire)
        lose_all_locks(scenario, clock)
        eventually(lambda: holder.do(lambda: all(each.lost for each in members(lock))))
        assert holder.do(other.acquire)
        holder.do(other.release)
        assert ("released", False) in events
        with pytest.raises(LockLost):
            holder.do(lock.release)
    assert events.count(("lost", False)) == len(members(lock))
