"""A ReentrantLock that is lost or unlocked by force."""

from __future__ import annotations

import logging
from collections.abc import Callable

import pytest

from redbolt import LockLost, LockNotOwned, ReentrantLock
from tests.locks.redis.types.reentrant.helpers import OPERATIONS, LockServer, Subscriber, owner_of
from tests.support.actors import each_api, each_api_and_loop
from tests.support.clients import SLACK, HasAddress, eventually
from tests.support.requests import run_in_other_thread
from tests.support.timing_checks import timing_check
from tests.support.waiters import HeldSection, Holder, Waiters

# ---- a lost lock ----


def _remove(lock_server: LockServer) -> None:
    lock_server.ask("DEL", "name")


def _flush(lock_server: LockServer) -> None:
    lock_server.ask("FLUSHALL")


def _force(lock_server: LockServer) -> None:
    assert lock_server.other_client_lock().force_unlock() is True


def _force_in_a_thread(lock_server: LockServer) -> None:
    assert run_in_other_thread(lock_server.lock().force_unlock) is True


def _expire(lock_server: LockServer) -> None:
    lock_server.ask("PEXPIRE", "name", 1)
    eventually(lambda: lock_server.ask("EXISTS", "name") == 0)


def _give_to_other_holder(lock_server: LockServer) -> None:
    lock_server.ask("DEL", "name")
    lock_server.ask("HSET", "name", "somebody else", 3)
    lock_server.ask("PEXPIRE", "name", 60_000)


def _overwrite(lock_server: LockServer) -> None:
    lock_server.ask("SET", "name", "data", "PX", 60_000)


LOSSES: dict[str, Callable[[LockServer], None]] = {
    "removed": _remove,
    "flushed": _flush,
    "forced by another client": _force,
    "forced by another thread": _force_in_a_thread,
    "expired": _expire,
    "passed on": _give_to_other_holder,
    "overwritten": _overwrite,
}
KEY_REPLACED = ("passed on", "overwritten")


def is_untouched(lock_server: LockServer, loss: str) -> bool:
    """Whether the data of the other client is unchanged."""
    if loss == "passed on":
        return lock_server.holders() == {b"somebody else": b"3"} and lock_server.ask("PTTL", "name") > 40_000
    if loss == "overwritten":
        return bool(lock_server.ask("GET", "name") == b"data" and lock_server.ask("PTTL", "name") > 40_000)
    return lock_server.locks() == []


@pytest.fixture(params=LOSSES)
def loss(request: pytest.FixtureRequest) -> str:
    """How the lock is lost."""
    name: str = request.param
    return name


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("count", [1, 2])
def test_release_or_extend_of_lost_lock_raises_lock_lost(
    any_server: LockServer, loss: str, operation: str, count: int
) -> None:
    lock = any_server.lock()
    for _ in range(count):
        lock.acquire()
    LOSSES[loss](any_server)
    assert lock.hold_count == count  # `hold_count` reads only local state
    with pytest.raises(LockLost):
        OPERATIONS[operation](lock)
    assert not lock.held
    assert lock.hold_count == 0
    assert not lock.owned()
    if operation == "release":
        if count == 2:  # the outer hold learns of the loss too
            assert lock.lost
            with pytest.raises(LockLost):
                lock.release()
        assert lock.lease is None
        with pytest.raises(LockNotOwned) as caught:
            lock.release()
        assert type(caught.value) is LockNotOwned
    else:
        with pytest.raises(LockLost):
            lock.release()
    assert any_server.lock("other").acquire(blocking=False)  # this round trip waits for the loss's cleanup
    any_server.ask("DEL", "other")
    assert is_untouched(any_server, loss)


@each_api
def test_acquire_after_loss_starts_new_lease_instead_of_reentering(any_server: LockServer, loss: str) -> None:
    lock, other = any_server.lock(timeout=10), any_server.lock(timeout=60)
    lock.acquire()
    lock.acquire()
    before = owner_of(lock)
    LOSSES[loss](any_server)
    if loss in KEY_REPLACED:
        assert other.acquire(blocking=False) is False
        assert (lock.held, lock.lease, lock.hold_count) == (False, None, 0)
        assert is_untouched(any_server, loss)
        return
    assert other.acquire(blocking=False) is True
    assert (lock.hold_count, other.hold_count) == (1, 1)
    assert owner_of(lock) != before
    assert any_server.holders() == {owner_of(lock): b"1"}
    any_server.assert_ttl(50, 60)
    assert 50 < lock.left() <= 60
    lock.release()
    assert any_server.locks() == []


@pytest.mark.timing
@pytest.mark.parametrize("outer", ["silent", "has on_lost", "handed over"])
@pytest.mark.parametrize("renew", [True, False])
def test_on_lost_is_called_once_per_holding_lock_object(
    lock_server: LockServer, outer: str, renew: bool
) -> None:
    """on_lost is called once for each lock object that holds the lock, regardless of its hold count."""
    losses: list[str] = []

    def lock(name: str) -> ReentrantLock:
        return lock_server.lock(timeout=0.5 * SLACK, renew=renew, on_lost=lambda *_: losses.append(name))

    first = lock_server.lock(timeout=0.5 * SLACK) if outer == "silent" else lock("1")
    second, third = lock("2"), lock("3")
    with timing_check(LockLost):
        first.acquire()
        if outer == "handed over":
            second.acquire()
            assert first.lease is not None
            lease = first.lease.hand_over()
            first = lock("4")
            first.adopt(lease)
        with third:  # this hold ends before the lock is lost
            pass
        for inner in (second, second, first):
            inner.acquire()
    with timing_check():
        assert not losses

    lock_server.ask("DEL", "name")
    expected = {"silent": ["2"], "has on_lost": ["1", "2"], "handed over": ["2", "4"]}[outer]
    eventually(lambda: sorted(losses) == expected)
    with timing_check():
        assert first.lost.wait(SLACK)
    assert sorted(losses) == expected


@each_api
def test_nested_with_blocks_raise_lock_lost_if_key_is_deleted(lock_server: LockServer) -> None:
    lock = lock_server.lock()
    with pytest.raises(LockLost):
        with lock:
            lock_server.ask("DEL", "name")
            with lock:  # the key is gone, so this starts a new lease instead of re-entering
                assert lock.hold_count == 1
                assert lock_server.counts() == [1]
            assert lock_server.locks() == []
    with pytest.raises(LockLost) as caught:
        with lock:
            with lock:
                lock_server.ask("DEL", "name")
    (note,) = caught.value.__notes__
    assert "lost" in note
    assert (lock.held, lock.lease) == (False, None)


def test_loss_is_logged_if_raise_on_release_error_is_false(
    lock_server: LockServer, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "redbolt"):
        with lock_server.lock(raise_on_release_error=False) as lock:
            with lock:
                pass
            assert caplog.records == []
            lock_server.ask("DEL", "name")
    (record,) = [one for one in caplog.records if one.name != "redbolt.lost"]
    assert "'name'" in record.getMessage()
    assert "lost" in record.getMessage()


def test_exception_in_with_block_takes_precedence_over_release_error(lock_server: LockServer) -> None:
    with pytest.raises(KeyError, match="own") as caught:
        with lock_server.lock() as lock:
            with lock:
                lock_server.ask("DEL", "name")
                raise KeyError("the body's own")
    first, second = caught.value.__notes__
    assert "lost" in first
    assert "lost" in second


def test_expired_holder_cannot_acquire_until_key_is_gone(
    lock_server: LockServer, clock: Callable[[float], None]
) -> None:
    lock = lock_server.lock(timeout=5)
    lock.acquire()
    before = owner_of(lock)
    clock(5)  # only the local clock moves
    assert lock.acquire(blocking=False) is False
    assert lock_server.holders() == {before: b"1"}
    lock_server.ask("DEL", "name")
    assert lock.acquire(blocking=False) is True
    assert lock.hold_count == 1
    assert owner_of(lock) != before
    lock.release()


# ---- force_unlock ----


@each_api_and_loop
def test_force_unlock_deletes_key_and_publishes_unlock_message(
    any_server: LockServer, subscribe: Callable[[HasAddress, str], Subscriber]
) -> None:
    subscriber = subscribe(any_server.node, "redisson_lock__channel:{name}")
    lock, other_client_lock = any_server.lock(), any_server.other_client_lock()
    assert other_client_lock.force_unlock() is False
    assert subscriber.new_messages() == []
    with pytest.raises(LockNotOwned):
        with lock, lock:
            assert other_client_lock.force_unlock() is True
            assert subscriber.new_messages() == [b"0"]
            assert any_server.locks() == []
            assert other_client_lock.acquire(blocking=False)
    assert any_server.holders() == {owner_of(other_client_lock): b"1"}
    other_client_lock.release()
    assert subscriber.new_messages() == [b"0"]
    any_server.ask("HSET", "name", "a", 1, "b", 2)
    assert lock.force_unlock() is True
    assert subscriber.new_messages() == [b"0"]


@each_api_and_loop
def test_force_unlock_wakes_waiter_in_same_process(lock_server: LockServer) -> None:
    holder, waiters, section = (
        Holder(lock_server.lock()),
        Waiters(lambda: lock_server.lock(sleep=60)),
        HeldSection(),
    )
    waiters.join(0, inside=section)
    assert lock_server.lock().force_unlock() is True
    section.inside()
    with pytest.raises(LockLost):
        holder.start_release().result()
    section.leave()
    assert waiters.end() == [True]


@each_api
@pytest.mark.parametrize("gone", [False, True])
def test_force_unlock_by_holder_clears_its_lease_and_hold_count(lock_server: LockServer, gone: bool) -> None:
    lock = lock_server.lock()
    lock.acquire()
    lock.acquire()
    lease = lock.lease
    assert lease is not None
    if gone:
        lock_server.ask("DEL", "name")
    assert lock_server.lock().force_unlock() is not gone
    assert (lock.held, lock.hold_count, lock.lease, lock.left()) == (False, 0, None, 0.0)
    assert not lease.held
    with pytest.raises(LockNotOwned):
        lock.release()
    assert lock.acquire(blocking=False)
    assert lock_server.counts() == [1]
    lock.release()
