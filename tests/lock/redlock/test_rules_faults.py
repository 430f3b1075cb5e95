"""How locks behave under each fault, on the node of a `Lock` and on one, two and all five of a `RedLock`."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt.local import LocalNodes
from tests.support.clients import BRIEF, SLACK, eventually, raw
from tests.support.faults import E, Field, T, absent, values, within
from tests.support.requests import InBackground
from tests.support.time_checks import check_of_time

PLACES = {"lock": (1, 1), "one of five": (5, 1), "two of five": (5, 2), "all five": (5, 5)}
NAME = "name"


@pytest.fixture(params=PLACES)
def field(
    request: pytest.FixtureRequest, engine_kind: str, api: str, fault: str, valkeys: LocalNodes
) -> Iterator[Field]:
    """A lock's nodes with open connections, before some of them fail."""
    of, bad = PLACES[request.param]
    with Field(valkeys, of, bad, fault, engine_kind, api == "tasks") as made:
        made.warm_up()
        yield made


def check_causes(field: Field, error: NodesUnavailable) -> None:
    """Each cause belongs to a node that failed, and there are enough of them to explain the error."""
    assert set(error.causes) <= field.addresses()
    assert len(error.causes) >= field.of - field.quorum + 1
    assert all(error.causes.values())
    for address, cause in error.causes.items():
        assert f"{address}: {cause}" in str(error)


@pytest.mark.timing
def test_acquire_under_fault_succeeds_with_quorum_or_raises_and_leaves_no_key(field: Field) -> None:
    """Succeeds if a quorum answers. Otherwise it fails in time, names the causes, and leaves no token."""
    lock = field.lock(NAME)
    field.strike()
    if field.decided:
        with within(T + E):
            assert lock.acquire()
        assert lock.held
        assert lock.lease is not None
        token = lock.lease.token
        with check_of_time(LockLost):
            assert values(field.reachable(), NAME).count(token) >= len(field.good)
            with within(T + E):
                lock.release()
    else:
        with within(T + E), pytest.raises(NodesUnavailable) as caught:
            lock.acquire()
        check_causes(field, caught.value)
        failed = len(caught.value.causes)
        counted = f"{failed} of {field.of} servers (is|are) unavailable, and a quorum needs {field.quorum}"
        assert caught.match(counted if field.of > 1 else "the server is unavailable")
        assert lock.lease is None
    assert not lock.held
    assert lock.left() == 0.0
    eventually(absent(field.reachable(), NAME), T + E)
    field.heal()
    eventually(absent(field.servers(), NAME), 1)


@pytest.mark.timing
def test_extend_under_fault_lengthens_lease_only_with_quorum(field: Field) -> None:
    """A quorum sets the new TTL. Otherwise the old one stays, or the lock is known to be lost."""
    lock = field.lock(NAME, timeout=10)
    assert lock.acquire()
    before = lock.left()
    field.strike()
    if field.fault == "emptied" and len(field.bad) >= field.quorum:
        with within(T + E), pytest.raises(LockLost):
            lock.extend(20)
        assert not lock.held
    elif field.decided:
        with check_of_time(LockLost), within(T + E):
            assert lock.extend(20)
        assert lock.left() < 30
        with check_of_time():
            assert lock.left() > 29
        eventually(lambda: all(raw(server, "PTTL", NAME) > 20_000 for server in field.good), T + E)
    else:
        with within(T + E), pytest.raises(NodesUnavailable) as caught:
            lock.extend(20)
        check_causes(field, caught.value)
        assert lock.left() <= before
        with check_of_time():
            assert lock.left() > before - 2
    field.heal()


@pytest.mark.timing
def test_release_under_fault_needs_quorum_and_can_be_retried_if_unconfirmed(field: Field) -> None:
    """A quorum confirms the release. Otherwise it can be repeated until it is confirmed, without an error."""
    lock = field.lock(NAME, timeout=10)
    assert lock.acquire()
    field.strike()
    if field.fault == "emptied" and len(field.bad) == field.of:
        with within(T + E), pytest.raises(LockLost):
            lock.release()
    elif field.decided:
        with check_of_time(LockLost), within(T + E):
            lock.release()
    else:
        with within(T + E), pytest.raises(ReleaseUnconfirmed) as caught:
            lock.release()
        assert set(caught.value.causes) <= field.addresses()
        assert len(caught.value.causes) >= field.of - field.quorum + 1
        assert lock.lease is not None
        assert not lock.held
        eventually(absent(field.reachable(), NAME), T + E)
        field.heal()
        eventually(lambda: release_again(lock))
    assert lock.lease is None
    assert not lock.held
    eventually(absent(field.reachable(), NAME), T + E)
    field.heal()
    eventually(absent(field.servers(), NAME), 1)


def release_again(lock) -> bool:
    with within(T + E):
        try:
            lock.release()
        except ReleaseUnconfirmed:
            return False
    return True


WAIT = 0.1
WAITING = ("lock", "two of five", "all five")


@pytest.mark.timing
@pytest.mark.parametrize("field", WAITING, indirect=True)
@pytest.mark.parametrize(
    "fault", ["paused", "killed", "cut", "partitioned", "refused", "garbage"], indirect=True
)
def test_blocking_acquire_under_fault_retries_until_blocking_timeout(field: Field) -> None:
    """It keeps trying, so a reset connection costs it one attempt."""
    lock = field.lock(NAME, blocking=True, blocking_timeout=WAIT, sleep=0.01)
    field.strike()
    started = time.monotonic()
    if field.decided or field.fault == "cut":
        with check_of_time(LockLost):
            with within(WAIT + T + E):
                assert lock.acquire()
            with within(T + E):
                lock.release()
    else:
        with within(WAIT + T + E), pytest.raises(NodesUnavailable) as caught:
            lock.acquire()
        assert time.monotonic() - started > WAIT - 0.005
        check_causes(field, caught.value)
    eventually(absent(field.reachable(), NAME), T + E)
    field.heal()
    eventually(absent(field.servers(), NAME), 1)


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("field", ["all five"], indirect=True)
@pytest.mark.parametrize("fault", ["lost"], indirect=True)
def test_blocking_acquire_succeeds_after_lost_reply(field: Field) -> None:
    """A connection without replies is replaced after a second."""
    lock = field.lock(NAME, blocking=True, blocking_timeout=5, sleep=0.01)
    field.strike()
    with check_of_time(LockLost):
        with within(1.3 * SLACK):
            assert lock.acquire()
        lock.release()


@pytest.mark.timing
@pytest.mark.parametrize("field", ["lock", "all five"], indirect=True)
@pytest.mark.parametrize("fault", ["paused", "refused", "partitioned", "killed"], indirect=True)
def test_blocking_acquire_succeeds_when_nodes_recover(field: Field) -> None:
    lock = field.lock(NAME, blocking=True, blocking_timeout=5, sleep=0.01, node_timeout=BRIEF)
    field.strike()

    def use() -> bool:
        got = lock.acquire() and lock.held
        lock.release()
        return got

    waiting = InBackground(use)
    time.sleep(BRIEF + T)  # so that it has met the fault
    assert waiting.is_alive()
    field.heal()
    assert waiting.result(2)
    eventually(absent(field.servers(), NAME), 1)
