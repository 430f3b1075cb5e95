"""A lease's validity is measured by the local clock from the start of its request, regardless of later node
faults.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from redbolt import Lock, LockError, LockLost, NodesUnavailable, ReentrantLock, ReleaseUnconfirmed
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import LONG_NODE_TIMEOUT, SHORT_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.faults import (
    FAULT_TIMEOUT,
    FAULTS,
    TOLERANCE,
    FaultyNodes,
    NetworkFault,
    finishes_within,
    key_is_absent,
)
from tests.support.proxy import FaultProxy
from tests.support.timing_checks import timing_check

AdvanceClock = Callable[[float], None]
NAME = "name"
DRIFT = 10 * 0.01 + 0.002
NODE_COUNTS = {"lock": (1, 1), "all five": (5, 5)}


@pytest.fixture(params=["paused", "killed", "emptied", "lost", "partitioned", "refused"])
def fault(request: pytest.FixtureRequest) -> str:
    name: str = request.param
    return name


@pytest.fixture(params=NODE_COUNTS)
def faulty_nodes(
    request: pytest.FixtureRequest, engine_kind: str, fault: str, valkeys: LocalNodes
) -> Iterator[FaultyNodes]:
    node_count, faulty_count = NODE_COUNTS[request.param]
    with FaultyNodes(valkeys, node_count, faulty_count, fault, engine_kind) as setup:
        setup.warm_up()
        yield setup


@pytest.mark.timing
def test_lease_expires_by_local_clock_regardless_of_node_faults(
    faulty_nodes: FaultyNodes, clock: AdvanceClock
) -> None:
    lock = faulty_nodes.lock(NAME, timeout=10)
    assert lock.acquire()
    assert lock.lease is not None
    faulty_nodes.start_fault()
    started = time.monotonic()
    assert lock.left() <= 10 - DRIFT
    with timing_check():
        assert lock.held
        assert lock.left() > 10 - DRIFT - 1 * SLACK

    clock(lock.left() - 0.5 * SLACK)
    assert lock.left() <= 0.5 * SLACK
    with timing_check():
        assert lock.held
        assert lock.left() > 0

    clock(0.5 * SLACK)
    assert not lock.held
    assert lock.left() == 0.0
    assert not lock.lease.held
    clock(3600)
    assert not lock.held
    with timing_check():
        assert time.monotonic() - started <= TOLERANCE  # the checks above wait for no server

    for call in (lambda: lock.extend(10), lambda: lock.extend(10, replace_ttl=True), lock.reacquire):
        with pytest.raises(LockLost):
            call()
    assert not lock.held
    with finishes_within(FAULT_TIMEOUT + TOLERANCE):
        try:
            lock.release()
        except LockError:
            pass
    assert not lock.held


@pytest.mark.timing
def test_unconfirmed_extend_can_shorten_but_not_lengthen_validity(
    faulty_nodes: FaultyNodes, clock: AdvanceClock
) -> None:
    """The nodes may or may not have applied the extension, so the earlier expiry counts."""
    lock = faulty_nodes.lock(NAME, timeout=10, node_timeout=SHORT_NODE_TIMEOUT)
    assert lock.acquire()
    faulty_nodes.start_fault()
    before = lock.left()
    try:
        lock.extend(100)
    except LockError:
        assert lock.left() <= before
    else:
        assert faulty_nodes.has_quorum
    try:
        lock.extend(2, replace_ttl=True)
    except LockError:
        pass
    assert lock.left() <= 2
    clock(2)
    assert not lock.held


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["paused", "partitioned", "lost"], indirect=True)
def test_retry_of_unconfirmed_release_raises_lock_lost_only_after_lease_expires(
    faulty_nodes: FaultyNodes, clock: AdvanceClock
) -> None:
    """A missing token counts as a successful release while the lease is valid, and as a lost lock
    afterwards.
    """
    for later, error in ((0.0, None), (60.0, LockLost)):
        name = f"name {later}"
        lock = faulty_nodes.lock(name, timeout=10, node_timeout=SHORT_NODE_TIMEOUT)
        eventually(lock.acquire, what="the nodes have recovered")
        faulty_nodes.start_fault()
        with pytest.raises(ReleaseUnconfirmed):
            lock.release()
        faulty_nodes.clear_faults()
        eventually(key_is_absent(faulty_nodes.servers(), name), 2)
        clock(later)
        errors: list[BaseException | None] = []
        eventually(partial(release_again, lock, errors))
        assert [type(one) for one in errors] == [type(None) if error is None else error]
        assert lock.lease is None


def release_again(lock, errors: list[BaseException | None]) -> bool:
    try:
        lock.release()
        errors.append(None)
    except ReleaseUnconfirmed:
        return False
    except LockError as error:
        errors.append(error)
    return True


class SlowLink(NetworkFault):
    """Every reply is delayed."""

    def start_fault(self) -> None:
        self.proxy.delay(down=0.06)


@pytest.fixture
def slow_nodes(
    engine_kind: str, valkeys: LocalNodes, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[FaultyNodes]:
    monkeypatch.setitem(FAULTS, "slow", SlowLink)
    with FaultyNodes(valkeys, request.param, request.param, "slow", engine_kind) as setup:
        setup.warm_up()
        setup.start_fault()
        yield setup


@pytest.mark.parametrize("slow_nodes", [1, 5], indirect=True)
def test_request_duration_is_subtracted_from_validity(slow_nodes: FaultyNodes) -> None:
    lock = slow_nodes.lock(NAME, timeout=10, node_timeout=1.0 * SLACK)
    started = time.monotonic()
    assert lock.acquire()
    took = time.monotonic() - started
    assert took >= 0.06
    assert lock.left() <= 10 - DRIFT - 0.06
    assert lock.left() >= 10 - DRIFT - took - 0.1 * SLACK
    lock.extend(10, replace_ttl=True)
    assert lock.left() <= 10 - DRIFT - 0.06
    lock.release()


@pytest.mark.parametrize("slow_nodes", [1, 5], indirect=True)
def test_acquire_raises_if_lease_expires_before_reply_arrives(slow_nodes: FaultyNodes) -> None:
    lock = slow_nodes.lock(NAME, timeout=0.05, node_timeout=1.0 * SLACK)
    with pytest.raises(NodesUnavailable, match="no validity was left"):
        lock.acquire()
    assert not lock.held
    eventually(key_is_absent(slow_nodes.servers(), NAME), 1)


@pytest.mark.parametrize("slow_nodes", [1, 5], indirect=True)
def test_extend_confirmed_after_expiry_does_not_revive_lease(
    slow_nodes: FaultyNodes, clock: AdvanceClock
) -> None:
    lock = slow_nodes.lock(NAME, timeout=10, node_timeout=2.0 * SLACK)
    assert lock.acquire()
    clock(lock.left() - 0.02)
    with pytest.raises(LockError):
        lock.extend(0.05, replace_ttl=True)
    assert not lock.held


# ---- nodes that resume later ----


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("node_count", [1, 5])
def test_timed_out_acquire_is_undone_when_paused_node_resumes(
    engine_kind: str, valkeys: LocalNodes, node_count: int
) -> None:
    """When the node resumes, it executes the timed-out attempt and then the undo."""
    with FaultyNodes(valkeys, node_count, node_count // 2 + 1, "paused", engine_kind) as faulty_nodes:
        lock = faulty_nodes.lock(NAME, timeout=30, node_timeout=0.01 * SLACK)
        woken = [one.server for one in faulty_nodes.bad if one.server is not None]
        for _ in range(20):
            eventually(lambda: can_reach_all_nodes(faulty_nodes), what="all nodes answer again")
            for server in woken:
                raw(server, "CONFIG", "RESETSTAT")
            faulty_nodes.start_fault()
            with pytest.raises(NodesUnavailable):
                lock.acquire()
            faulty_nodes.clear_faults()
            eventually(
                lambda: all(set_call_count(server) == 1 for server in woken),
                what="the resumed servers have run the attempt",
            )
            eventually(key_is_absent(faulty_nodes.servers(), NAME), 1)


def can_reach_all_nodes(faulty_nodes: FaultyNodes) -> bool:
    options = {"quorum": faulty_nodes.node_count} if faulty_nodes.node_count > 1 else {}
    lock = faulty_nodes.lock("answers", node_timeout=LONG_NODE_TIMEOUT, **options)
    try:
        acquired = lock.acquire()
    except NodesUnavailable:
        return False
    lock.release()
    return acquired


def set_call_count(server: LocalNode) -> int:
    return raw(server, "INFO", "commandstats").get("cmdstat_set", {}).get("calls", 0)


def test_timed_out_acquires_are_undone_after_long_pause_with_reconnects(
    engine_kind: str, valkey: LocalNode, clock: AdvanceClock
) -> None:
    """During the pause the connection is replaced, and the new connection gets no reply either."""
    with FaultyNodes([valkey], 1, 1, "paused", engine_kind) as faulty_nodes:
        for number in range(5):
            name = f"name {number}"
            eventually(lambda: can_reach_all_nodes(faulty_nodes))
            raw(valkey, "CONFIG", "RESETSTAT")
            faulty_nodes.start_fault()
            for _ in range(3):
                with pytest.raises(NodesUnavailable):
                    faulty_nodes.lock(name, timeout=60).acquire()
                clock(1.5)
            faulty_nodes.clear_faults()
            eventually(lambda: set_call_count(valkey) >= 1)
            eventually(key_is_absent([valkey], name), 1)


def test_expired_holder_cannot_extend_or_release_next_holders_lock(
    engine_kind: str, valkeys: LocalNodes, clock: AdvanceClock
) -> None:
    with FaultyNodes(valkeys, 5, 0, "paused", engine_kind) as faulty_nodes:
        first, second = (
            faulty_nodes.lock(NAME, timeout=1, node_timeout=2 * SLACK),
            faulty_nodes.lock(NAME, timeout=10, blocking=True, sleep=0.01, node_timeout=2 * SLACK),
        )
        assert first.acquire()
        token = first.lease.token
        eventually(lambda: all(raw(node, "GET", NAME) != token for node in valkeys))
        clock(1)
        assert second.acquire()
        assert not first.held
        with pytest.raises(LockLost):
            first.extend(10)
        with pytest.raises(LockLost):
            first.release()
        assert second.owned()
        second.release()


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("lock_class", [Lock, ReentrantLock])
def test_delayed_short_extend_caps_validity_of_later_extends(
    engine_kind: str, valkey: LocalNode, lock_class: type[Lock] | type[ReentrantLock]
) -> None:
    """The short extension is delayed in the network while a longer one is confirmed on another connection."""
    with FaultProxy(valkey) as proxy:
        lock = lock_class(proxy.url, NAME, 10 * SLACK, node_timeout=SHORT_NODE_TIMEOUT, engine=engine_kind)
        lock.acquire()
        proxy.delay(up=3600)
        with pytest.raises(NodesUnavailable):
            lock.extend(3 * SLACK, replace_ttl=True)
        proxy.delay(up=0)

        def try_extend() -> bool:
            try:
                return lock.extend(60, replace_ttl=True)
            except NodesUnavailable:
                return False

        with timing_check(LockLost):
            eventually(try_extend)
        assert raw(valkey, "PTTL", NAME) > 50_000
        assert lock.left() <= 3 * SLACK
        with timing_check(LockLost):
            assert lock.reacquire()
        assert lock.left() <= 3 * SLACK
        raw(valkey, "DEL", NAME)
