"""A held Lock or RedLock: queries, release, extend, reacquire and `with`."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

import redbolt
import redbolt.retry
from redbolt import LockError, LockLost, LockNotOwned, LockTimeout, NodesUnavailable, ReleaseUnconfirmed
from redbolt.local import LocalNode
from tests.lock.plain.helpers import Place
from tests.support.actors import Actors, each_way, each_way_and_loop
from tests.support.clients import BRIEF, SLACK, eventually
from tests.support.faults import paused
from tests.support.proxy import FaultProxy
from tests.support.scripted import ScriptedNode
from tests.support.time_checks import check_of_time

# ---- local state, and queries ----


@each_way
def test_new_lock_is_not_held_and_opens_no_connection(engine_kind: str, actors: Actors) -> None:
    with ScriptedNode() as node:
        lock = actors.classes.Lock(node.url, "name", engine=engine_kind)
        assert not lock.held
        assert lock.left() == 0.0
        assert lock.lease is None
        assert lock.owned() is False
        with pytest.raises(LockNotOwned, match="not held by this caller"):
            lock.release()
        with pytest.raises(LockNotOwned, match="not held by this caller"):
            lock.extend(1)
        with pytest.raises(LockNotOwned, match="not held by this caller"):
            lock.reacquire()
        assert node.peers == []  # not even a connection


def test_lease_exposes_key_token_and_length(place: Place) -> None:
    with place.lock("orders", timeout=10, prefix="p:") as lock:
        lease = lock.lease
        assert isinstance(lease, redbolt.Lease)
        assert lease.key == b"p:orders"
        assert lease.length_ms == 10_000
        assert place.token(lock) == lease.token
        assert lease.held
        assert lease.token.decode() not in repr(lease)
    assert lock.lease is None
    assert not lease.held


@each_way
def test_locked_reports_whether_any_client_holds_the_lock(any_place: Place) -> None:
    lock, other = any_place.lock(), any_place.lock()
    assert lock.locked() is False
    lock.acquire()
    assert lock.locked() is True
    assert other.locked() is True
    lock.release()
    assert other.locked() is False


@each_way
def test_owned_is_true_only_while_servers_store_callers_token(any_place: Place) -> None:
    lock = any_place.lock()
    assert lock.owned() is False
    lock.acquire()
    token = any_place.token(lock)
    assert lock.owned() is True
    assert any_place.lock().owned() is False
    for foreign in (token + b"x", token[:-1], b"", b"x" * 100_000):  # similar, empty and very long tokens
        any_place.ask("SET", "name", foreign)
        assert lock.owned() is False
    any_place.ask("DEL", "name")
    assert lock.owned() is False
    any_place.ask("LPUSH", "name", "x")
    assert lock.owned() is False


@each_way
def test_owned_is_false_after_lease_expires(place: Place, clock: Callable[[float], None]) -> None:
    lock = place.lock()
    lock.acquire()
    clock(10)
    assert lock.owned() is False


@each_way
def test_repr_shows_lock_name_and_nodes(place: Place) -> None:
    text = repr(place.lock("a name"))
    assert text.startswith(f"<{'Lock' if len(place.nodes) == 1 else 'RedLock'} b'a name' on ")
    for node in place.nodes:
        assert f"127.0.0.1:{node.port}" in text


# ---- release ----


@each_way
def test_releasing_a_deleted_key_raises_lock_lost(any_place: Place) -> None:
    lock = any_place.lock()
    lock.acquire()
    any_place.token(lock)
    any_place.ask("DEL", "name")
    with pytest.raises(LockLost):
        lock.release()
    assert not lock.held
    with pytest.raises(LockNotOwned) as caught:
        lock.release()
    assert type(caught.value) is LockNotOwned  # not LockLost: the loss was already reported


def test_release_does_not_delete_another_clients_token(any_place: Place) -> None:
    lock = any_place.lock()
    lock.acquire()
    any_place.token(lock)
    any_place.ask("SET", "name", "somebody else's", "PX", 60_000)
    with pytest.raises(LockLost):
        lock.release()
    any_place.key_is(b"somebody else's")
    any_place.ttl_is(50, 60)


@pytest.mark.timing
def test_acquire_succeeds_after_unconfirmed_release(place: Place) -> None:
    lock = place.lock(node_timeout=BRIEF)
    lock.acquire()
    with paused(*place.nodes):
        with pytest.raises(ReleaseUnconfirmed):
            lock.release()
    with check_of_time():
        assert lock.acquire(sleep=0.01, blocking_timeout=2 * SLACK) is True
    assert lock.owned()
    lock.release()
    place.key_is(None)


# ---- extend and reacquire ----


@each_way
def test_extend_adds_to_remaining_ttl(any_place: Place, clock: Callable[[float], None]) -> None:
    lock = any_place.lock(timeout=100)
    lock.acquire()
    token = any_place.token(lock)
    acquired_ns = lock.lease.started_ns
    clock(40)
    assert lock.extend(50) is True
    used_ms = (lock.lease.started_ns - acquired_ns) / 1e6
    any_place.ttl_is(105, 110.001)
    assert 105 < lock.left() <= 110 * 0.99 - 0.001
    assert any_place.token(lock) == token
    assert 150_000 - used_ms - 1 <= lock.lease.length_ms <= 110_001


@each_way
def test_reacquire_resets_ttl_to_full_lease(any_place: Place, clock: Callable[[float], None]) -> None:
    with any_place.lock(timeout=100) as lock:
        token = any_place.token(lock)
        any_place.ask("PEXPIRE", "name", 40_000)
        clock(60)
        assert lock.left() < 40
        assert lock.reacquire() is True
        any_place.ttl_is(95, 100)
        assert 95 < lock.left() <= 99
        assert any_place.token(lock) == token


@each_way
def test_extending_expired_lease_raises_lock_lost(place: Place, clock: Callable[[float], None]) -> None:
    lock = place.lock(timeout=2)
    lock.acquire()
    place.token(lock)
    clock(2)  # only the local clock moves: the key is still there
    for verb in (lock.reacquire, lambda: lock.extend(60), lambda: lock.extend(60, replace_ttl=True)):
        with pytest.raises(LockLost):
            verb()
        assert not lock.held
        assert lock.left() == 0.0
    place.ttl_is(-0.002, 2)


@pytest.mark.parametrize(("seconds", "least", "most"), [(2, 1.5, 2), (60, 9, 10)])
def test_shorter_of_old_and_new_validity_applies_while_extend_is_in_flight(
    engine_kind: str,
    valkey: LocalNode,
    background: ThreadPoolExecutor,
    seconds: float,
    least: float,
    most: float,
) -> None:
    with FaultProxy(valkey) as proxy:
        lock = redbolt.Lock(proxy.url, "name", 10, thread_local=False, engine=engine_kind)
        lock.acquire()
        up = proxy.bytes_up
        proxy.hold("down")
        extending = background.submit(lock.extend, seconds, True)
        eventually(lambda: proxy.bytes_up > up, what="the command is under way")
        assert least < lock.left() <= most
        proxy.heal()
        assert extending.result(2 * SLACK) is True
        assert seconds * 0.9 < lock.left() <= seconds
        lock.release()
        redbolt.close()


# ---- with ----

REFUSED = "timed out waiting for lock 'name'"
LOSSES = {"deleted": "lost", "ran out": "lost", "released": "not held by this caller"}


def lose(place: Place, lock: redbolt.Lock, how: str, clock: Callable[[float], None]) -> None:
    place.token(lock)
    if how == "deleted":
        place.ask("DEL", "name")
    elif how == "ran out":
        clock(11)
    else:
        lock.release()


@each_way_and_loop
def test_with_block_acquires_on_entry_and_releases_on_exit(place: Place) -> None:
    lock = place.lock()
    with lock as entered:
        assert entered is lock
        assert lock.held
        place.token(lock)
    assert not lock.held
    place.key_is(None)


@each_way
def test_with_block_raises_lock_timeout_if_key_is_taken(place: Place) -> None:
    with place.lock() as lock:
        token = place.token(lock)
        for other in (place.lock(blocking_timeout=0.05), place.lock(blocking=False)):
            with pytest.raises(LockTimeout, match=f"^{REFUSED}, held by somebody else: ") as caught, other:
                pytest.fail("this block must not run")
            assert caught.value.lock_name == "name"
        place.key_is(token)
    place.ask("RPUSH", "list", "data")
    with pytest.raises(LockTimeout, match="its key holds a list"), place.lock("list", blocking=False):
        pytest.fail("this block must not run")


def test_with_block_raises_nodes_unavailable_without_quorum(place: Place) -> None:
    for node in place.nodes:
        node.kill()
    with pytest.raises(NodesUnavailable):
        with place.lock(blocking=False):
            pytest.fail("this block must not run")


@each_way
@pytest.mark.parametrize("raise_on_release_error", [True, False])
@pytest.mark.parametrize("how", LOSSES)
def test_exception_in_with_block_takes_precedence_over_release_error(
    place: Place, clock, how: str, raise_on_release_error: bool
) -> None:
    with pytest.raises(KeyError, match="own") as caught:
        with place.lock(raise_on_release_error=raise_on_release_error) as lock:
            lose(place, lock, how, clock)
            raise KeyError("the body's own")
    (note,) = caught.value.__notes__
    assert note.startswith("and the lock was not released cleanly: ")
    assert LOSSES[how] in note


@each_way
def test_with_block_raises_lock_lost_if_lease_expired_or_key_was_deleted(
    place: Place, clock: Callable[[float], None]
) -> None:
    lock = place.lock(timeout=5)
    with pytest.raises(LockLost, match="was lost while its block ran: it ran out"):
        with lock:
            place.token(lock)
            clock(5)  # only the local clock moves: the key is still there, but the lease is over
    place.key_is(None)
    with pytest.raises(LockLost, match="lost before it was released: its token is gone from the servers"):
        with lock:
            place.token(lock)
            place.ask("DEL", "name")


@each_way
@pytest.mark.parametrize("how", LOSSES)
def test_release_error_is_logged_if_raise_on_release_error_is_false(
    place: Place, clock, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.WARNING, "redbolt"):
        with place.lock(raise_on_release_error=False):
            pass
        assert caplog.records == []
        with place.lock(raise_on_release_error=False) as lock:
            lose(place, lock, how, clock)
    (record,) = [one for one in caplog.records if one.name != "redbolt.lost"]
    assert (record.name, record.levelno) == ("redbolt", logging.WARNING)
    assert "was not released cleanly" in record.getMessage()
    assert "'name'" in record.getMessage()
    assert LOSSES[how] in record.getMessage()


@each_way
def test_nested_with_block_raises_and_keeps_lock_held(place: Place) -> None:
    with place.lock() as lock:
        token = place.token(lock)
        with pytest.raises(LockError, match="this caller already holds"):
            with lock:
                pytest.fail("this block must not run")
        assert lock.held
        assert place.token(lock) == token
