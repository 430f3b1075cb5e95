"""ReentrantLock: re-entry, release and queries."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial

import pytest

from redbolt import LockLost, LockNotOwned, ReentrantLock
from redbolt.local import LocalNode
from tests.locks.redis.types.reentrant.helpers import OPERATIONS, LockServer, Subscriber, owner_of
from tests.support.actors import Actors, each_api, each_api_and_loop
from tests.support.clients import LONG_NODE_TIMEOUT, HasAddress, eventually, raw
from tests.support.monitor import Monitor
from tests.support.requests import run_in_other_thread
from tests.support.scripted_node import ScriptedNode


@pytest.fixture
def subscriber(valkey: LocalNode, subscribe: Callable[[HasAddress, str], Subscriber]) -> Subscriber:
    """A subscriber to the channel of the lock "name"."""
    return subscribe(valkey, "redisson_lock__channel:{name}")


# ---- re-entry ----


@each_api_and_loop
def test_holder_can_reenter_through_another_lock_object(lock_server: LockServer) -> None:
    first, second = lock_server.lock(), lock_server.lock()
    first.acquire()
    assert second.held  # the hold belongs to the thread, so every lock object sees it
    second.acquire()
    assert (first.hold_count, second.hold_count) == (2, 2)
    assert lock_server.counts() == [2]
    assert owner_of(first) == owner_of(second)
    first.release()
    first.release()  # any object can release any hold of the thread
    assert (first.hold_count, second.hold_count) == (0, 0)
    assert lock_server.locks() == []
    with pytest.raises(LockNotOwned):
        second.release()


@each_api_and_loop
def test_nested_with_blocks_release_lock_only_at_outermost_exit(
    lock_server: LockServer, subscriber: Subscriber
) -> None:
    outer, inner = lock_server.lock(), lock_server.lock()
    with outer as entered:
        assert entered is outer
        with inner:
            with outer:
                assert lock_server.counts() == [3]
            assert lock_server.counts() == [2]
        assert subscriber.new_messages() == []
        assert lock_server.counts() == [1]
        assert outer.hold_count == 1
    assert subscriber.new_messages() == [b"0"]
    assert lock_server.locks() == []


@each_api
def test_exception_in_nested_with_block_releases_one_hold(lock_server: LockServer) -> None:
    lock = lock_server.lock()
    with lock:
        with pytest.raises(KeyError, match="own") as caught:
            with lock:
                raise KeyError("the body's own")
        assert not hasattr(caught.value, "__notes__")
        assert lock.hold_count == 1
        assert lock_server.counts() == [1]
    assert lock_server.locks() == []


@each_api
@pytest.mark.parametrize(("first", "second"), [(10, 60), (60, 10)])
def test_reentry_and_partial_release_reset_ttl_to_longest_active_timeout(
    lock_server: LockServer, first: float, second: float, clock: Callable[[float], None]
) -> None:
    """The lease is as long as the longest one that the open holds asked for."""
    longest = max(first, second)
    one, other = lock_server.lock(timeout=first), lock_server.lock(timeout=second)

    def assert_ttl(length: float) -> None:
        lock_server.assert_ttl(length - 4, length)
        assert length * 0.99 - 4 < one.left() <= length * 0.99 - 0.002
        assert one.left() == pytest.approx(other.left(), abs=0.5)

    one.acquire()
    assert_ttl(first)
    other.acquire()
    assert_ttl(longest)
    lock_server.ask("PEXPIRE", "name", 3000)
    clock(5)
    one.acquire()
    assert_ttl(longest)
    other.release()
    assert_ttl(first)
    lock_server.ask("PEXPIRE", "name", 3000)
    one.release()
    assert_ttl(first)
    one.release()
    assert lock_server.locks() == []


@each_api_and_loop
def test_other_threads_cannot_acquire_held_lock(lock_server: LockServer) -> None:
    lock = lock_server.lock()
    with lock:
        for other in (lock, lock_server.lock()):
            assert run_in_other_thread(lambda other=other: other.hold_count) == 0  # type: ignore[misc]
            assert run_in_other_thread(lambda other=other: other.held) is False  # type: ignore[misc]
            assert run_in_other_thread(lambda other=other: other.lease) is None  # type: ignore[misc]
            assert run_in_other_thread(lambda other=other: other.left()) == 0.0  # type: ignore[misc]
            assert run_in_other_thread(other.owned) is False
            assert run_in_other_thread(other.locked) is True
            assert run_in_other_thread(lambda other=other: other.acquire(blocking=False)) is False  # type: ignore[misc]
        assert lock_server.holders() == {owner_of(lock): b"1"}

    def whole_cycle() -> int:
        with lock, lock:
            return lock.hold_count

    assert run_in_other_thread(whole_cycle) == 2
    assert lock_server.locks() == []


def test_other_client_in_same_thread_cannot_acquire_or_release(lock_server: LockServer) -> None:
    lock, other_client_lock = lock_server.lock(), lock_server.other_client_lock()
    for holder, other in ((lock, other_client_lock), (other_client_lock, lock)):
        with holder:
            assert not other.held
            assert other.hold_count == 0
            assert other.acquire(blocking=False) is False
            with pytest.raises(LockNotOwned):
                other.release()
            assert lock_server.holders() == {owner_of(holder): b"1"}


def test_two_engines_exclude_each_other(valkey: LocalNode) -> None:
    native, pure = (
        ReentrantLock(valkey.url, "name", 10, engine=engine_kind) for engine_kind in ("native", "pure")
    )
    for holder, other in ((native, pure), (pure, native)):
        with holder:
            assert run_in_other_thread(partial(other.acquire, blocking=False)) is False


def test_lock_of_dead_thread_stays_held_until_key_expires(lock_server: LockServer) -> None:
    """No other thread is mistaken for the holder, not even one with the same thread id."""
    lock = lock_server.lock()
    seen: list[tuple[int, bool]] = []

    def body() -> None:
        seen.append((threading.get_ident(), lock.acquire(blocking=False)))

    while len(seen) < 2 or (seen[-1][0] != seen[0][0] and len(seen) < 100):
        thread = threading.Thread(target=body)
        thread.start()
        thread.join()
    assert [got for _, got in seen] == [True] + [False] * (len(seen) - 1)
    assert lock_server.counts() == [1]
    lock_server.ask("PEXPIRE", "name", 1)
    eventually(lambda: lock.acquire(blocking=False), 1, "the ended thread's lease has expired")
    assert lock_server.holders() == {owner_of(lock): b"1"}
    lock.release()


# ---- release ----


@each_api
@pytest.mark.parametrize("operation", OPERATIONS)
def test_release_or_extend_of_unheld_lock_raises_without_connecting(
    engine_kind: str, actors: Actors, operation: str
) -> None:
    with ScriptedNode() as node:
        lock = actors.classes.ReentrantLock(node.url, "name", engine=engine_kind)
        with pytest.raises(LockNotOwned, match="not held by this caller") as caught:
            OPERATIONS[operation](lock)
        assert type(caught.value) is LockNotOwned
        assert (lock.held, lock.left(), lock.hold_count, lock.lease) == (False, 0.0, 0, None)
        assert lock.owned() is False
        assert repr(lock).startswith("<ReentrantLock b'name' on ")
        assert node.peers == []  # no connection was opened


@each_api
@pytest.mark.parametrize("operation", OPERATIONS)
def test_release_or_extend_by_other_thread_raises_and_keeps_hold_count(
    lock_server: LockServer, monitor: Monitor, operation: str
) -> None:
    with lock_server.lock() as lock:
        with lock_server.lock():
            monitor.seen()
            for other in (lock, lock_server.lock()):
                with pytest.raises(LockNotOwned) as caught:
                    run_in_other_thread(lambda other=other: OPERATIONS[operation](other))  # type: ignore[misc]
                assert type(caught.value) is LockNotOwned
            assert [argv for argv in monitor.seen() if argv[0] != "DEL"] == []
            assert lock_server.counts() == [2]
            assert lock.hold_count == 2


def test_with_block_raises_lock_not_owned_after_manual_release(lock_server: LockServer) -> None:
    with pytest.raises(LockNotOwned):
        with lock_server.lock() as lock:
            lock.release()
    with pytest.raises(LockNotOwned):
        with lock:
            with lock:
                lock.release()
    assert lock_server.locks() == []


def test_partial_release_restarts_lease(lock_server: LockServer, clock: Callable[[float], None]) -> None:
    lock = lock_server.lock(timeout=5)
    lock.acquire()
    lock.acquire()
    clock(4)
    lock.release()
    clock(4)  # past the original expiry, but within the lease that the release restarted
    assert lock.held
    assert lock.hold_count == 1
    assert 0.5 < lock.left() <= 1
    clock(1)
    assert not lock.held
    assert lock.hold_count == 0
    assert lock.left() == 0.0


# ---- local state, and queries to the server ----


@each_api
def test_extend_and_reacquire_keep_hold_count(lock_server: LockServer) -> None:
    lock, other = lock_server.lock(timeout=10), lock_server.lock(timeout=20)
    lock.acquire()
    lock.acquire()
    assert lock.extend(30, replace_ttl=True) is True
    lock_server.assert_ttl(27, 30)
    assert lock_server.counts() == [2]
    assert 26 < lock.left() <= 30 * 0.99 - 0.002
    assert lock.extend(30) is True
    lock_server.assert_ttl(55, 60.01)
    assert lock_server.counts() == [2]
    assert lock.reacquire() is True
    lock_server.assert_ttl(8, 10)
    assert other.reacquire() is True  # uses the 20 s timeout of `other`
    lock_server.assert_ttl(18, 20)
    assert lock_server.counts() == [2]
    assert lock.hold_count == 2
    lock.release()
    assert lock_server.counts() == [1]
    lock.extend(5)
    assert lock_server.counts() == [1]
    lock.release()
    assert lock_server.locks() == []


def test_clock_drift_of_extended_lease_still_applies_after_reentry(lock_server: LockServer) -> None:
    """A change of the hold count restarts the lease with the remainder of the extension."""
    lock = lock_server.lock(timeout=10)
    lock.acquire()
    lock.extend(10_000, replace_ttl=True)
    lock.acquire()
    assert 9_800 < lock.left() < 9_900
    lock.release()
    assert 9_800 < lock.left() < 9_900
    lock.release()


@each_api
def test_locked_and_owned_reflect_server_state(any_server: LockServer) -> None:
    lock, other_client_lock = any_server.lock(), any_server.other_client_lock()
    assert not lock.locked()
    assert not lock.owned()
    with pytest.raises(LockLost), lock, lock:
        assert lock.locked()
        assert lock.owned()
        assert other_client_lock.locked()
        assert not other_client_lock.owned()
        any_server.ask("DEL", "name")
        assert lock.held  # `held` reads only local state
        assert not lock.locked()
        assert not lock.owned()
        any_server.ask("HSET", "name", "somebody else", 1)
        assert lock.locked()
        assert not lock.owned()
        assert not lock.held


@each_api
@pytest.mark.parametrize("operation", OPERATIONS)
def test_lock_is_lost_when_validity_expires_even_if_key_exists(
    lock_server: LockServer, operation: str, clock: Callable[[float], None]
) -> None:
    lock = lock_server.lock(timeout=10)
    lock.acquire()
    lock.acquire()
    assert 9 < lock.left() <= 10 - 0.1 - 0.002
    clock(9.9)
    assert not lock.held
    assert lock.hold_count == 0
    assert not lock.owned()
    assert lock_server.counts() == [2]
    if operation != "release":
        with pytest.raises(LockLost):
            OPERATIONS[operation](lock)
    with pytest.raises(LockLost):
        lock.release()  # a partial release of a lease that has ended
    eventually(lambda: lock_server.locks() == [], 1, "the remaining holds are deleted")
    assert lock.lost.is_set()
    with pytest.raises(LockLost):
        lock.release()
    assert lock.lease is None


@each_api
def test_with_block_raises_lock_lost_and_deletes_key_after_local_expiry(
    lock_server: LockServer, clock: Callable[[float], None]
) -> None:
    with pytest.raises(LockLost, match="was lost while its block ran: it ran out"):
        with lock_server.lock(timeout=5):
            clock(5)  # only the local clock moves: the key is still there, but the lease is over
    assert lock_server.locks() == []


@pytest.mark.heavy
def test_lost_leases_of_many_names_do_not_pile_up(engine_kind: str, valkey: LocalNode) -> None:
    def lose_locks() -> int:
        for number in range(300):
            lock = ReentrantLock(valkey.url, f"{number}", engine=engine_kind, node_timeout=LONG_NODE_TIMEOUT)
            with pytest.raises(LockLost), lock:
                leases = lock.lease._caller.reentrant
                raw(valkey, "DEL", lock.name)
                assert not lock.owned()
            assert lock.lost
        return len(leases)

    assert run_in_other_thread(lose_locks) < 150
