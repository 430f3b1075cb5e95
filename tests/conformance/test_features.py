"""The rules for what only some locks offer. `LockType.features` and `Deployment.features` say which."""

from contextlib import suppress

import pytest
from redis.exceptions import LockNotOwnedError

from redbolt import LockLost, LockNotOwned, NodesUnavailable
from tests.conformance.cases import rule
from tests.conformance.scene import LIMIT, inside
from tests.conformance.test_conformance import MOMENT, as_another_client_holds_it, is_loss
from tests.conformance.ways import GUARDS
from tests.support.clients import SLACK, eventually


def members(lock):
    return getattr(lock, "locks", [lock])


def lose_all(scene, clock):
    scene.servers.erase()
    clock(scene.servers.notices_loss_after)


# ---- re-entry ----


@rule(features={"re-entry"})
def test_a_holder_enters_again_and_its_last_release_frees_the_lock(scene):
    for entry in scene.object_entries:
        visit, other = scene.enter(*entry), scene.lock(scene.name)
        assert visit.do(lambda lock: lock.acquire(blocking=False)), visit
        assert visit.do(lambda _, other=other: other.acquire(blocking=False)), visit
        for release in (visit.lock.release, other.release):
            visit.do(lambda _, release=release: release())
            assert not scene.is_free(), visit
        assert visit.leave() is None
        assert all(visit.held), visit
        assert scene.is_free(), visit


@rule(fits=lambda lock_type: lock_type.holders == 1, lacks={"re-entry"})
def test_a_holder_that_may_not_enter_again_is_refused_and_keeps_the_lock(scene):
    for entry in scene.object_entries:
        visit = scene.enter(*entry)
        assert visit.do(lambda lock: lock.acquire(blocking=False)) is False, visit
        assert visit.do(lambda _: scene.lock(scene.name).acquire(blocking=False)) is False, visit
        assert not scene.is_free(), visit
        assert visit.leave() is None
        assert scene.is_free(), visit


# ---- extend ----


def leases_to_extend(scene):
    """Let the scene use its default lease, if that has an end, and then a fixed one."""
    if "renewal" in scene.type.features:
        yield
    scene.use(timeout=30)
    yield


def assert_lasts(scene, visit, seconds):
    """The holder and the servers agree on the lease, as far as each of them tells it."""
    if hasattr(visit.lock, "left"):
        assert seconds * 0.99 - LIMIT < visit.do(lambda lock: lock.left()) <= seconds, visit
    if "keys" in scene.offers:
        assert seconds - LIMIT < scene.servers.lifetime(scene.name) <= seconds + 1, visit


@rule(features={"extend"})
def test_extend_adds_to_the_lease_or_replaces_it(scene):
    for _ in leases_to_extend(scene):
        for entry in scene.object_entries:
            visit = scene.enter(*entry)
            assert visit.do(lambda lock: lock.extend(100)), visit
            assert_lasts(scene, visit, 130)
            assert visit.do(lambda lock: lock.extend(200, replace_ttl=True)), visit
            assert_lasts(scene, visit, 200)
            assert visit.leave() is None
            assert scene.is_free(), visit


@rule("keys", features={"extend"})
def test_extend_revives_no_lost_lease_and_leaves_the_next_holder_alone(scene):
    taken = as_another_client_holds_it(scene)
    for _ in leases_to_extend(scene):
        for entry in scene.object_entries:
            visit = scene.enter(*entry)
            scene.servers.restore(taken)
            with pytest.raises((LockLost, LockNotOwnedError)):
                visit.do(lambda lock: lock.extend(1000))
            assert scene.servers.lifetime(scene.name) < 100, visit
            assert is_loss(scene, visit.leave()), visit
            scene.servers.erase()


# ---- guard ----


@rule(features={"guard"}, callers=["tasks"])
def test_a_guard_holds_the_lock_for_its_block(scene):
    for way in GUARDS:
        for error in (None, KeyError("raised in the block")):
            visit = scene.enter(way, True)
            assert not scene.is_free(), visit
            assert visit.leave(error) is error
            assert scene.is_free(), visit


@rule("keys", features={"guard"}, callers=["tasks"])
def test_a_guard_cancels_its_block_when_the_lock_is_lost(scene, clock):
    visits = scene.enter_side_by_side(GUARDS)
    lose_all(scene, clock)
    for visit in visits:
        assert isinstance(visit.ended.result(LIMIT), LockLost), visit


# ---- hand_over ----


@rule(features={"hand_over"})
def test_a_lease_that_is_handed_over_outlives_its_holder_and_is_adopted(scene, clock):
    first, second = scene.kept_lock, scene.lock(scene.name)
    with scene.caller() as giver:
        assert giver.do(first.acquire)
        lease = giver.do(lambda: first.lease.hand_over())
        assert not giver.do(lambda: first.held)
        with pytest.raises(LockNotOwned):
            giver.do(first.release)
    assert not scene.is_free()
    scene.servers.wait_for_writes()
    clock(11)
    eventually(lambda: lease.left() > 20, what="it is renewed")
    with scene.caller() as taker:
        taker.do(lambda: second.adopt(lease))
        assert taker.do(lambda: second.held)
        assert not scene.is_free()
        taker.do(second.release)
    assert scene.is_free()


# ---- on_lost and max_hold ----


@rule("keys", features={"on_lost"})
def test_on_lost_is_called_once_for_a_loss_and_not_for_a_release(scene, clock):
    calls = []
    scene.use(on_lost=lambda lease, reason: calls.append((lease.key, reason)))
    for way in scene.ways:
        assert scene.enter(way, True).leave() is None
    visits = scene.enter_side_by_side(scene.ways)
    expected = len(visits) * len(members(scene.kept_lock))
    assert calls == []
    lose_all(scene, clock)
    eventually(lambda: len(calls) >= expected, what="each holder is told inside its block")
    for visit in visits:
        assert isinstance(visit.leave(), LockLost), visit
    assert len(calls) == len(dict(calls)) == expected
    assert all(reason for _, reason in calls)


def ask_holders(visits, call):
    return [visit.do(call) for visit in visits if visit.lock is not None]


def is_found_lost(lock):
    return all(member.lease.found_lost for member in members(lock))


def assert_lost_and_freed(scene, visits):
    def are_free():
        with suppress(NodesUnavailable):  # a jump of the clock times out a request that is under way
            return all(scene.is_free(visit.name) for visit in visits)

    for visit in visits:
        assert isinstance(visit.leave(), LockLost), visit
    eventually(are_free)


@rule(features={"max_hold", "renewal"})
def test_a_lease_is_renewed_until_max_hold_and_then_lost(scene, clock):
    """Without the option, the renewal after 11 seconds would keep it for almost 41."""
    scene.use(max_hold=38)
    visits = scene.enter_side_by_side(scene.ways)
    scene.servers.wait_for_writes()
    clock(11)
    eventually(lambda: min(ask_holders(visits, lambda lock: lock.left())) > 20, what="it is renewed")
    scene.servers.wait_for_writes()
    clock(27)
    assert not any(ask_holders(visits, lambda lock: lock.held))
    # The servers' clock has not moved, so a `release` would succeed until the watchdog has ended the lease.
    if "redis" in scene.offers:
        eventually(lambda: all(ask_holders(visits, is_found_lost)), what="the watchdog has ended it")
    assert_lost_and_freed(scene, visits)


@rule(features={"max_hold", "renewal"})
def test_max_hold_may_be_shorter_than_the_default_lease(scene, clock):
    scene.use(max_hold=20)
    visits = scene.enter_side_by_side(scene.ways)
    scene.servers.wait_for_writes()
    assert all(0 < left <= 20 for left in ask_holders(visits, lambda lock: lock.left()))
    clock(20)
    assert not any(ask_holders(visits, lambda lock: lock.held))
    if "redis" in scene.offers:
        eventually(lambda: all(ask_holders(visits, is_found_lost)), what="the watchdog has ended it")
    assert_lost_and_freed(scene, visits)


@rule(features={"max_hold"}, lacks={"renewal"})
def test_a_lock_of_a_session_is_lost_after_max_hold(scene):
    """The time is real, since a jump of the clock would disturb the session."""
    scene.use(max_hold=0.5 * SLACK)
    visits = scene.enter_side_by_side(scene.ways)
    eventually(lambda: not any(ask_holders(visits, lambda lock: lock.held)))
    assert_lost_and_freed(scene, visits)


# ---- fences ----


def use_fences(scene):
    if "fence=True" in scene.type.features:
        scene.use(fence=True)


def leave_with_fences(visit):
    fences = visit.do(lambda lock: [member.fence for member in members(lock)])
    assert visit.leave() is None
    return fences


def assert_rising(fences):
    for of_one_lock in zip(*fences, strict=True):
        assert list(of_one_lock) == sorted(set(of_one_lock))


@rule(features={"fence"})
def test_fences_rise_from_holder_to_holder(scene):
    use_fences(scene)
    fences = [leave_with_fences(scene.enter(*entry)) for entry in scene.object_entries]
    if scene.type.holders == 1:  # among several holders, a test cannot tell who entered first
        with scene.rivals():
            waiters = [scene.start(*entry) for entry in scene.object_entries]
            assert not inside(waiters, MOMENT)
        while waiters:
            [holder] = inside(waiters)
            fences.append(leave_with_fences(holder))
            waiters.remove(holder)
    assert_rising(fences)


@rule("keys", features={"fence"})
def test_fences_rise_after_the_servers_have_lost_their_data(scene):
    use_fences(scene)
    fences = []
    for entry in scene.object_entries:
        fences.append(leave_with_fences(scene.enter(*entry)))
        scene.servers.erase()
    assert_rising(fences)
