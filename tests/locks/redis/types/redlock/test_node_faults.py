"""How locks behave under each fault, on the node of a `Lock` and on one, two and all five of a `RedLock`."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt.local import LocalNodes
from tests.support.clients import SHORT_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.faults import (
    FAULT_TIMEOUT,
    TOLERANCE,
    FaultyNodes,
    finishes_within,
    key_is_absent,
    key_values,
)
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check

NODE_COUNTS = {"lock": (1, 1), "one of five": (5, 1), "two of five": (5, 2), "all five": (5, 5)}
NAME = "name"


@pytest.fixture(params=NODE_COUNTS)
def faulty_nodes(
    request: pytest.FixtureRequest, engine_kind: str, api: str, fault: str, valkeys: LocalNodes
) -> Iterator[FaultyNodes]:
    """A lock's nodes, already connected. ``start_fault()`` makes some of them fail."""
    node_count, faulty_count = NODE_COUNTS[request.param]
    with FaultyNodes(valkeys, node_count, faulty_count, fault, engine_kind, api == "tasks") as setup:
        setup.warm_up()
        yield setup


def check_causes(faulty_nodes: FaultyNodes, error: NodesUnavailable) -> None:
    """Check that the error lists only faulty nodes, and enough of them to prevent a quorum."""
    assert set(error.causes) <= faulty_nodes.addresses()
    assert len(error.causes) >= faulty_nodes.node_count - faulty_nodes.quorum + 1
    assert all(error.causes.values())
    for address, cause in error.causes.items():
        assert f"{address}: {cause}" in str(error)


@pytest.mark.timing
def test_acquire_under_fault_succeeds_with_quorum_or_raises_and_leaves_no_key(
    faulty_nodes: FaultyNodes,
) -> None:
    """Without a quorum, the acquire fails within its timeout, names the causes, and leaves no token."""
    lock = faulty_nodes.lock(NAME)
    faulty_nodes.start_fault()
    if faulty_nodes.has_quorum:
        with finishes_within(FAULT_TIMEOUT + TOLERANCE):
            assert lock.acquire()
        assert lock.held
        assert lock.lease is not None
        token = lock.lease.token
        with timing_check(LockLost):
            assert key_values(faulty_nodes.reachable(), NAME).count(token) >= len(faulty_nodes.good)
            with finishes_within(FAULT_TIMEOUT + TOLERANCE):
                lock.release()
    else:
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(NodesUnavailable) as caught:
            lock.acquire()
        check_causes(faulty_nodes, caught.value)
        failed = len(caught.value.causes)
        counted = (
            f"{failed} of {faulty_nodes.node_count} servers (is|are) unavailable, "
            f"and a quorum needs {faulty_nodes.quorum}"
        )
        assert caught.match(counted if faulty_nodes.node_count > 1 else "the server is unavailable")
        assert lock.lease is None
    assert not lock.held
    assert lock.left() == 0.0
    eventually(key_is_absent(faulty_nodes.reachable(), NAME), FAULT_TIMEOUT + TOLERANCE)
    faulty_nodes.clear_faults()
    eventually(key_is_absent(faulty_nodes.servers(), NAME), 1)


@pytest.mark.timing
def test_extend_under_fault_lengthens_lease_only_with_quorum(faulty_nodes: FaultyNodes) -> None:
    """Without a quorum, the lease keeps its old expiry, or is lost if a majority of the nodes lost
    the key.
    """
    lock = faulty_nodes.lock(NAME, timeout=10)
    assert lock.acquire()
    before = lock.left()
    faulty_nodes.start_fault()
    if faulty_nodes.fault == "emptied" and len(faulty_nodes.bad) >= faulty_nodes.quorum:
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(LockLost):
            lock.extend(20)
        assert not lock.held
    elif faulty_nodes.has_quorum:
        with timing_check(LockLost), finishes_within(FAULT_TIMEOUT + TOLERANCE):
            assert lock.extend(20)
        assert lock.left() < 30
        with timing_check():
            assert lock.left() > 29
        eventually(
            lambda: all(raw(server, "PTTL", NAME) > 20_000 for server in faulty_nodes.good),
            FAULT_TIMEOUT + TOLERANCE,
        )
    else:
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(NodesUnavailable) as caught:
            lock.extend(20)
        check_causes(faulty_nodes, caught.value)
        assert lock.left() <= before
        with timing_check():
            assert lock.left() > before - 2
    faulty_nodes.clear_faults()


@pytest.mark.timing
def test_release_under_fault_needs_quorum_and_can_be_retried_if_unconfirmed(
    faulty_nodes: FaultyNodes,
) -> None:
    """An unconfirmed release can be retried until a quorum confirms it, and then raises no error. After a
    connection reset, the release retries once by itself.
    """
    lock = faulty_nodes.lock(NAME, timeout=10)
    assert lock.acquire()
    faulty_nodes.start_fault()
    if faulty_nodes.fault == "emptied" and len(faulty_nodes.bad) == faulty_nodes.node_count:
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(LockLost):
            lock.release()
    elif faulty_nodes.has_quorum:
        with timing_check(LockLost), finishes_within(FAULT_TIMEOUT + TOLERANCE):
            lock.release()
    elif faulty_nodes.fault == "cut":
        with timing_check(ReleaseUnconfirmed), finishes_within(FAULT_TIMEOUT + TOLERANCE):
            lock.release()
    else:
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(ReleaseUnconfirmed) as caught:
            lock.release()
        assert set(caught.value.causes) <= faulty_nodes.addresses()
        assert len(caught.value.causes) >= faulty_nodes.node_count - faulty_nodes.quorum + 1
        assert lock.lease is not None
        assert not lock.held
        eventually(key_is_absent(faulty_nodes.reachable(), NAME), FAULT_TIMEOUT + TOLERANCE)
        faulty_nodes.clear_faults()
        eventually(lambda: release_again(lock))
    assert lock.lease is None
    assert not lock.held
    eventually(key_is_absent(faulty_nodes.reachable(), NAME), FAULT_TIMEOUT + TOLERANCE)
    faulty_nodes.clear_faults()
    eventually(key_is_absent(faulty_nodes.servers(), NAME), 1)


def release_again(lock) -> bool:
    with finishes_within(FAULT_TIMEOUT + TOLERANCE):
        try:
            lock.release()
        except ReleaseUnconfirmed:
            return False
    return True


BLOCKING_TIMEOUT = 0.1
BLOCKING_CASES = ("lock", "two of five", "all five")


@pytest.mark.timing
@pytest.mark.parametrize("faulty_nodes", BLOCKING_CASES, indirect=True)
@pytest.mark.parametrize(
    "fault", ["paused", "killed", "cut", "partitioned", "refused", "garbage"], indirect=True
)
def test_blocking_acquire_under_fault_retries_until_blocking_timeout(faulty_nodes: FaultyNodes) -> None:
    """A blocking acquire retries, so a connection reset costs only one attempt."""
    lock = faulty_nodes.lock(NAME, blocking=True, blocking_timeout=BLOCKING_TIMEOUT, sleep=0.01)
    faulty_nodes.start_fault()
    started = time.monotonic()
    if faulty_nodes.has_quorum or faulty_nodes.fault == "cut":
        with timing_check(LockLost):
            with finishes_within(BLOCKING_TIMEOUT + FAULT_TIMEOUT + TOLERANCE):
                assert lock.acquire()
            with finishes_within(FAULT_TIMEOUT + TOLERANCE):
                lock.release()
    else:
        with (
            finishes_within(BLOCKING_TIMEOUT + FAULT_TIMEOUT + TOLERANCE),
            pytest.raises(NodesUnavailable) as caught,
        ):
            lock.acquire()
        assert time.monotonic() - started > BLOCKING_TIMEOUT - 0.005
        check_causes(faulty_nodes, caught.value)
    eventually(key_is_absent(faulty_nodes.reachable(), NAME), FAULT_TIMEOUT + TOLERANCE)
    faulty_nodes.clear_faults()
    eventually(key_is_absent(faulty_nodes.servers(), NAME), 1)


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("faulty_nodes", ["all five"], indirect=True)
@pytest.mark.parametrize("fault", ["lost"], indirect=True)
def test_blocking_acquire_succeeds_after_lost_reply(faulty_nodes: FaultyNodes) -> None:
    """A connection that gets no replies is replaced after a second."""
    lock = faulty_nodes.lock(NAME, blocking=True, blocking_timeout=5, sleep=0.01)
    faulty_nodes.start_fault()
    with timing_check(LockLost):
        with finishes_within(1.3 * SLACK):
            assert lock.acquire()
        lock.release()


@pytest.mark.timing
@pytest.mark.parametrize("faulty_nodes", ["lock", "all five"], indirect=True)
@pytest.mark.parametrize("fault", ["paused", "refused", "partitioned", "killed"], indirect=True)
def test_blocking_acquire_succeeds_when_nodes_recover(faulty_nodes: FaultyNodes) -> None:
    lock = faulty_nodes.lock(
        NAME, blocking=True, blocking_timeout=5, sleep=0.01, node_timeout=SHORT_NODE_TIMEOUT
    )
    faulty_nodes.start_fault()

    def use() -> bool:
        got = lock.acquire() and lock.held
        lock.release()
        return got

    waiting = InBackground(use)
    time.sleep(SHORT_NODE_TIMEOUT + FAULT_TIMEOUT)  # let the acquire run into the fault
    assert waiting.is_alive()
    faulty_nodes.clear_faults()
    assert waiting.result(2)
    eventually(key_is_absent(faulty_nodes.servers(), NAME), 1)


@pytest.mark.timing
@pytest.mark.parametrize("faulty_nodes", ["lock"], indirect=True)
@pytest.mark.parametrize("fault", ["cut"], indirect=True)
def test_reconnect_of_the_watchdog_does_not_hold_up_the_next_call(faulty_nodes: FaultyNodes) -> None:
    """After a reset, only one connect is allowed until the node replies. The watchdog makes it for an undo,
    so it has to read that reply at once. The node timeout is shorter than the pause between two connects.
    """
    lock = faulty_nodes.lock(NAME)
    faulty_nodes.bad[0].proxy.delay(down=0.005)  # on loopback, the reply may come before the watchdog sleeps
    faulty_nodes.start_fault()
    with pytest.raises(NodesUnavailable):
        lock.acquire()
    eventually(key_is_absent(faulty_nodes.servers(), NAME), 1)

    with timing_check(NodesUnavailable):
        assert lock.acquire()
    with timing_check(ReleaseUnconfirmed):
        lock.release()
