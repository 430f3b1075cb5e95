"""RedLock on many nodes."""

from __future__ import annotations

import time

import pytest

import redbolt
import redbolt._base.retry
from redbolt import LockLost, NodesUnavailable
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.types.plain.helpers import SCHEDULING_DELAY, LockServers
from tests.support.clients import raw
from tests.support.faults import paused
from tests.support.timing_checks import timing_check


@pytest.fixture
def five_servers(engine_kind: str, valkeys: LocalNodes) -> LockServers:
    """Five servers, for tests of RedLock only."""
    return LockServers(list(valkeys), engine_kind)


def test_lock_works_with_two_of_five_nodes_down(five_servers: LockServers) -> None:
    for node in five_servers.nodes[:2]:
        node.kill()
    lock = five_servers.lock()
    assert lock.acquire() is True
    assert lock.extend(5)
    assert lock.reacquire()
    assert lock.owned()
    assert lock.locked()
    lock.release()
    LockServers(five_servers.nodes[2:], five_servers.engine_kind).expect_value(None)


@pytest.mark.parametrize(("dead", "granted"), [(1, True), (2, False)])
def test_quorum_of_four_tolerates_only_one_of_five_nodes_down(
    five_servers: LockServers, dead: int, granted: bool
) -> None:
    lock = five_servers.lock(quorum=4)
    for node in five_servers.nodes[:dead]:
        node.kill()
    if granted:
        assert lock.acquire() is True
        return
    with pytest.raises(NodesUnavailable, match="needs 4"):
        lock.acquire(blocking=False)


@pytest.mark.parametrize(("taken", "granted"), [(2, True), (3, False)])
def test_acquire_succeeds_only_if_majority_of_nodes_is_free(
    five_servers: LockServers, taken: int, granted: bool
) -> None:
    for node in five_servers.nodes[:taken]:
        raw(node, "SET", "name", "somebody else's", "PX", 60_000)
    lock = five_servers.lock()
    assert lock.locked() is not granted
    assert lock.acquire(blocking=False) is granted
    if granted:
        lock.release()
    LockServers(five_servers.nodes[:taken], five_servers.engine_kind).expect_value(b"somebody else's")
    LockServers(five_servers.nodes[taken:], five_servers.engine_kind).expect_value(None)


@pytest.mark.parametrize(("gone", "lost"), [(2, False), (3, True)])
def test_lock_is_lost_only_if_majority_of_nodes_lost_key(
    five_servers: LockServers, gone: int, lost: bool
) -> None:
    lock = five_servers.lock()
    lock.acquire()
    five_servers.token(lock)
    for node in five_servers.nodes[:gone]:
        raw(node, "DEL", "name")
    assert lock.owned() is not lost
    if lost:
        with pytest.raises(LockLost):
            lock.extend(60)
        assert not lock.held
        five_servers.expect_value(None)  # the remaining tokens are deleted, too
    else:
        assert lock.extend(60)
        five_servers.expect_ttl(65, 70.1)
        lock.release()
        five_servers.expect_value(None)


def test_clock_drift_is_subtracted_from_validity(five_servers: LockServers) -> None:
    lock = five_servers.lock(timeout=10, clock_drift_factor=0.5)
    lock.acquire()
    assert 4.5 < lock.left() <= 5 - 0.002
    lock.extend(20, replace_ttl=True)
    assert 9.5 < lock.left() <= 10 - 0.002
    five_servers.expect_ttl(19, 20)


@pytest.mark.timing
def test_node_timeout_defaults_to_client_socket_timeout(engine_kind: str, valkey: LocalNode) -> None:
    lock = redbolt.Lock(f"{valkey.url}?socket_timeout=0.1", "name", engine=engine_kind)
    with paused(valkey):
        started = time.monotonic()
        with pytest.raises(NodesUnavailable, match="within 100 ms"):
            lock.acquire(blocking=False)
        took = time.monotonic() - started
        assert took >= 0.1
        with timing_check():
            assert took < 0.1 + SCHEDULING_DELAY


@pytest.mark.timing
def test_blocking_acquire_without_quorum_raises_after_one_lease_length(servers: LockServers) -> None:
    for node in servers.nodes:
        node.kill()
    started = time.monotonic()
    with pytest.raises(NodesUnavailable):
        servers.lock(timeout=0.1, sleep=0.02).acquire()
    took = time.monotonic() - started
    assert took >= 0.1
    with timing_check():
        assert took < 0.15 + SCHEDULING_DELAY
