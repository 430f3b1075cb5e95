"""A ReentrantLock that is lost or unlocked by force."""

from __future__ import annotations

import logging
from collections.abc import Callable

import pytest

from redbolt import LockLost, LockNotOwned, ReentrantLock
from tests.lock.reentrant.helpers import VERBS, Ear, Spot, owner_of
from tests.support.actors import each_way, each_way_and_loop
from tests.support.clients import SLACK, HasAddress, eventually
from tests.support.requests import elsewhere
from tests.support.time_checks import check_of_time
from tests.support.waiters import Holder, Stay, Waiters

# ---- a lost lock ----


def _remove(spot: Spot) -> None:
    spot.ask("DEL", "name")


def _flush(spot: Spot) -> None:
    spot.ask("FLUSHALL")


def _force(spot: Spot) -> None:
    assert spot.stranger().force_unlock() is True


def _force_in_a_thread(spot: Spot) -> None:
    assert elsewhere(spot.lock().force_unlock) is True


def _expire(spot: Spot) -> None:
    spot.ask("PEXPIRE", "name", 1)
    eventually(lambda: spot.ask("EXISTS", "name") == 0)


def _pass_on(spot: Spot) -> None:
    spot.ask("DEL", "name")
    spot.ask("HSET", "name", "somebody else", 3)
    spot.ask("PEXPIRE", "name", 60_000)


def _overwrite(spot: Spot) -> None:
    spot.ask("SET", "name", "data", "PX", 60_000)


LOSSES: dict[str, Callable[[Spot], None]] = {
    "removed": _remove,
    "flushed": _flush,
    "forced by another client": _force,
    "forced by another thread": _force_in_a_thread,
    "expired": _expire,
    "passed on": _pass_on,
    "overwritten": _overwrite,
}
TAKEN = ("passed on", "overwritten")


def is_untouched(spot: Spot, how: str) -> bool:
    """Whether the data of the other client is unchanged."""
    if how == "passed on":
        return spot.holders() == {b"somebody else": b"3"} and spot.ask("PTTL", "name") > 40_000
    if how == "overwritten":
        return bool(spot.ask("GET", "name") == b"data" and spot.ask("PTTL", "name") > 40_000)
    return spot.locks() == []


@pytest.fixture(params=LOSSES)
def how(request: pytest.FixtureRequest) -> str:
    """How the lock is lost."""
    name: str = request.param
    return name


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("count", [1, 2])
def test_release_or_extend_of_lost_lock_raises_lock_lost(
    any_spot: Spot, how: str, verb: str, count: int
) -> None:
    lock = any_spot.lock()
    for _ in range(count):
        lock.acquire()
    LOSSES[how](any_spot)
    assert lock.hold_count == count  # this does not ask the server
    with pytest.raises(LockLost):
        VERBS[verb](lock)
    assert not lock.held
    assert lock.hold_count == 0
    assert not lock.owned()
    if verb == "release":
        assert lock.lease is None
        with pytest.raises(LockNotOwned) as caught:
            lock.release()
        assert type(caught.value) is LockNotOwned
    else:
        with pytest.raises(LockLost):
            lock.release()
    assert any_spot.lock("other").acquire(blocking=False)  # the cleanup after the loss is done
    any_spot.ask("DEL", "other")
    assert is_untouched(any_spot, how)


@each_way
def test_acquire_after_loss_starts_new_lease_instead_of_reentering(any_spot: Spot, how: str) -> None:
    lock, other = any_spot.lock(timeout=10), any_spot.lock(timeout=60)
    lock.acquire()
    lock.acquire()
    before = owner_of(lock)
    LOSSES[how](any_spot)
    if how in TAKEN:
        assert other.acquire(blocking=False) is False
        assert (lock.held, lock.lease, lock.hold_count) == (False, None, 0)
        assert is_untouched(any_spot, how)
        return
    assert other.acquire(blocking=False) is True
    assert (lock.hold_count, other.hold_count) == (1, 1)
    assert owner_of(lock) != before
    assert any_spot.holders() == {owner_of(lock): b"1"}
    any_spot.lives(50, 60)
    assert 50 < lock.left() <= 60
    lock.release()
    assert any_spot.locks() == []


@pytest.mark.timing
@pytest.mark.parametrize("outer", ["silent", "has on_lost", "handed over"])
@pytest.mark.parametrize("renew", [True, False])
def test_on_lost_is_called_once_per_holding_lock_object(spot: Spot, outer: str, renew: bool) -> None:
    """Once for each object by which the lock is held, however often that is."""
    told: list[str] = []

    def lock(name: str) -> ReentrantLock:
        return spot.lock(timeout=0.5 * SLACK, renew=renew, on_lost=lambda *_: told.append(name))

    first = spot.lock(timeout=0.5 * SLACK) if outer == "silent" else lock("1")
    second, third = lock("2"), lock("3")
    with check_of_time(LockLost):
        first.acquire()
        if outer == "handed over":
            second.acquire()
            assert first.lease is not None
            lease = first.lease.hand_over()
            first = lock("4")
            first.adopt(lease)
        with third:  # has been released when the lock is lost
            pass
        for inner in (second, second, first):
            inner.acquire()
    with check_of_time():
        assert not told

    spot.ask("DEL", "name")
    expected = {"silent": ["2"], "has on_lost": ["1", "2"], "handed over": ["2", "4"]}[outer]
    eventually(lambda: sorted(told) == expected)
    with check_of_time():
        assert first.lost.wait(SLACK)
    assert sorted(told) == expected


@each_way
def test_nested_with_blocks_raise_lock_lost_if_key_is_deleted(spot: Spot) -> None:
    lock = spot.lock()
    with pytest.raises(LockLost):
        with lock:
            spot.ask("DEL", "name")
            with lock:  # a new lease
                assert lock.hold_count == 1
                assert spot.counts() == [1]
            assert spot.locks() == []
    with pytest.raises(LockLost) as caught:
        with lock:
            with lock:
                spot.ask("DEL", "name")
    (note,) = caught.value.__notes__
    assert "lost" in note
    assert (lock.held, lock.lease) == (False, None)


def test_loss_is_logged_if_raise_on_release_error_is_false(
    spot: Spot, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "redbolt"):
        with spot.lock(raise_on_release_error=False) as lock:
            with lock:
                pass
            assert caplog.records == []
            spot.ask("DEL", "name")
    (record,) = [one for one in caplog.records if one.name != "redbolt.lost"]
    assert "'name'" in record.getMessage()
    assert "lost" in record.getMessage()


def test_exception_in_with_block_takes_precedence_over_release_error(spot: Spot) -> None:
    with pytest.raises(KeyError, match="own") as caught:
        with spot.lock() as lock:
            with lock:
                spot.ask("DEL", "name")
                raise KeyError("the body's own")
    first, second = caught.value.__notes__
    assert "lost" in first
    assert "lost" in second


def test_expired_holder_cannot_acquire_until_key_is_gone(spot: Spot, clock: Callable[[float], None]) -> None:
    lock = spot.lock(timeout=5)
    lock.acquire()
    before = owner_of(lock)
    clock(5)  # only the local clock moves
    assert lock.acquire(blocking=False) is False
    assert spot.holders() == {before: b"1"}
    spot.ask("DEL", "name")
    assert lock.acquire(blocking=False) is True
    assert lock.hold_count == 1
    assert owner_of(lock) != before
    lock.release()


# ---- force_unlock ----


@each_way_and_loop
def test_force_unlock_deletes_key_and_publishes_unlock_message(
    any_spot: Spot, listen: Callable[[HasAddress, str], Ear]
) -> None:
    ear = listen(any_spot.node, "redisson_lock__channel:{name}")
    lock, stranger = any_spot.lock(), any_spot.stranger()
    assert stranger.force_unlock() is False
    assert ear.heard() == []
    with pytest.raises(LockNotOwned):
        with lock, lock:
            assert stranger.force_unlock() is True
            assert ear.heard() == [b"0"]
            assert any_spot.locks() == []
            assert stranger.acquire(blocking=False)
    assert any_spot.holders() == {owner_of(stranger): b"1"}
    stranger.release()
    assert ear.heard() == [b"0"]
    any_spot.ask("HSET", "name", "a", 1, "b", 2)
    assert lock.force_unlock() is True
    assert ear.heard() == [b"0"]


@each_way_and_loop
def test_force_unlock_wakes_waiter_in_same_process(spot: Spot) -> None:
    holder, line, stay = Holder(spot.lock()), Waiters(lambda: spot.lock(sleep=60)), Stay()
    line.join(0, inside=stay)
    assert spot.lock().force_unlock() is True
    stay.inside()
    with pytest.raises(LockLost):
        holder.let_go().result()
    stay.leave()
    assert line.end() == [True]


@each_way
@pytest.mark.parametrize("gone", [False, True])
def test_force_unlock_by_holder_clears_its_lease_and_hold_count(spot: Spot, gone: bool) -> None:
    lock = spot.lock()
    lock.acquire()
    lock.acquire()
    lease = lock.lease
    assert lease is not None
    if gone:
        spot.ask("DEL", "name")
    assert spot.lock().force_unlock() is not gone
    assert (lock.held, lock.hold_count, lock.lease, lock.left()) == (False, 0, None, 0.0)
    assert not lease.held
    with pytest.raises(LockNotOwned):
        lock.release()
    assert lock.acquire(blocking=False)
    assert spot.counts() == [1]
    lock.release()
