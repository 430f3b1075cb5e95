"""RedLock on many nodes."""

from __future__ import annotations

import time

import pytest

import redbolt
import redbolt.retry
from redbolt import LockLost, NodesUnavailable
from redbolt.local import LocalNode, LocalNodes
from tests.lock.plain.helpers import E, Place
from tests.support.clients import raw
from tests.support.faults import paused
from tests.support.time_checks import check_of_time


@pytest.fixture
def five(engine_kind: str, valkeys: LocalNodes) -> Place:
    """Five servers, for tests of RedLock only."""
    return Place(list(valkeys), engine_kind)


def test_lock_works_with_two_of_five_nodes_down(five: Place) -> None:
    for node in five.nodes[:2]:
        node.kill()
    lock = five.lock()
    assert lock.acquire() is True
    assert lock.extend(5)
    assert lock.reacquire()
    assert lock.owned()
    assert lock.locked()
    lock.release()
    Place(five.nodes[2:], five.engine_kind).key_is(None)


@pytest.mark.parametrize(("dead", "granted"), [(1, True), (2, False)])
def test_quorum_of_four_tolerates_only_one_of_five_nodes_down(five: Place, dead: int, granted: bool) -> None:
    lock = five.lock(quorum=4)
    for node in five.nodes[:dead]:
        node.kill()
    if granted:
        assert lock.acquire() is True
        return
    with pytest.raises(NodesUnavailable, match="needs 4"):
        lock.acquire(blocking=False)


@pytest.mark.parametrize(("taken", "granted"), [(2, True), (3, False)])
def test_acquire_succeeds_only_if_majority_of_nodes_is_free(five: Place, taken: int, granted: bool) -> None:
    for node in five.nodes[:taken]:
        raw(node, "SET", "name", "somebody else's", "PX", 60_000)
    lock = five.lock()
    assert lock.locked() is not granted
    assert lock.acquire(blocking=False) is granted
    if granted:
        lock.release()
    Place(five.nodes[:taken], five.engine_kind).key_is(b"somebody else's")
    Place(five.nodes[taken:], five.engine_kind).key_is(None)


@pytest.mark.parametrize(("gone", "lost"), [(2, False), (3, True)])
def test_lock_is_lost_only_if_majority_of_nodes_lost_key(five: Place, gone: int, lost: bool) -> None:
    lock = five.lock()
    lock.acquire()
    five.token(lock)
    for node in five.nodes[:gone]:
        raw(node, "DEL", "name")
    assert lock.owned() is not lost
    if lost:
        with pytest.raises(LockLost):
            lock.extend(60)
        assert not lock.held
        five.key_is(None)  # the remaining tokens are deleted, too
    else:
        assert lock.extend(60)
        five.ttl_is(65, 70.1)
        lock.release()
        five.key_is(None)


def test_clock_drift_is_subtracted_from_validity(five: Place) -> None:
    lock = five.lock(timeout=10, clock_drift_factor=0.5)
    lock.acquire()
    assert 4.5 < lock.left() <= 5 - 0.002
    lock.extend(20, replace_ttl=True)
    assert 9.5 < lock.left() <= 10 - 0.002
    five.ttl_is(19, 20)


@pytest.mark.timing
def test_node_timeout_defaults_to_client_socket_timeout(engine_kind: str, valkey: LocalNode) -> None:
    lock = redbolt.Lock(f"{valkey.url}?socket_timeout=0.1", "name", engine=engine_kind)
    with paused(valkey):
        started = time.monotonic()
        with pytest.raises(NodesUnavailable, match="within 100 ms"):
            lock.acquire(blocking=False)
        took = time.monotonic() - started
        assert took >= 0.1
        with check_of_time():
            assert took < 0.1 + E


@pytest.mark.timing
def test_blocking_acquire_without_quorum_raises_after_one_lease_length(place: Place) -> None:
    for node in place.nodes:
        node.kill()
    started = time.monotonic()
    with pytest.raises(NodesUnavailable):
        place.lock(timeout=0.1, sleep=0.02).acquire()
    took = time.monotonic() - started
    assert took >= 0.1
    with check_of_time():
        assert took < 0.15 + E
