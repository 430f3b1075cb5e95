"""Under node faults, a lock never changes another client's key, and distinguishes a held lock from an unknown
state.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Iterator, Sequence

import pytest

from redbolt import LockLost, LockTimeout, NodesUnavailable
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.faults import (
    FAULT_TIMEOUT,
    FAULTS,
    HARMLESS,
    TOLERANCE,
    FaultyNodes,
    finishes_within,
    key_is_absent,
    key_values,
)
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check

NAME = "name"
FOREIGN_TOKEN = b"somebody else's token"
NO_VOTE_FAULTS = [name for name in FAULTS if name not in HARMLESS]
"""Faults under which a node cannot vote."""


@pytest.fixture
def faulty_nodes(engine_kind: str, fault: str, valkeys: LocalNodes) -> Iterator[FaultyNodes]:
    """Five nodes, of which two fail."""
    with FaultyNodes(valkeys, 5, 2, fault, engine_kind) as setup:
        setup.warm_up()
        yield setup


class OtherClientsKey:
    """The key of another client on some servers; `check` verifies that it has not changed."""

    def __init__(self, servers: Sequence[LocalNode], name: str = NAME, ttl_ms: int = 20_000) -> None:
        self.servers, self.name = servers, name
        self._started = time.monotonic()
        for server in servers:
            raw(server, "SET", name, FOREIGN_TOKEN, "PX", ttl_ms)
        self._written = time.monotonic()
        self._ttl_ms = ttl_ms

    def check(self) -> None:
        assert key_values(self.servers, self.name) == [FOREIGN_TOKEN] * len(self.servers)
        for server in self.servers:
            youngest = (time.monotonic() - self._written) * 1000
            age = self._ttl_ms - raw(server, "PTTL", self.name)
            oldest = (time.monotonic() - self._started) * 1000
            assert youngest - 1000 < age < oldest + 1000


@pytest.mark.timing
def test_acquire_returns_false_if_a_quorum_holds_another_token(faulty_nodes: FaultyNodes) -> None:
    """Three of five nodes refuse, so faults on the other two do not change the result."""
    foreign = OtherClientsKey(faulty_nodes.good)
    lock = faulty_nodes.lock(NAME)
    faulty_nodes.start_fault()
    for _ in range(3):
        with finishes_within(FAULT_TIMEOUT + TOLERANCE):
            assert lock.acquire() is False
    with finishes_within(0.1 + FAULT_TIMEOUT + TOLERANCE):
        assert lock.acquire(blocking=True, blocking_timeout=0.1, sleep=0.01) is False
    with pytest.raises(LockTimeout, match="held by somebody else"), lock:
        raise AssertionError("the block ran")
    foreign.check()
    faulty_nodes.clear_faults()
    eventually(key_is_absent([one.server for one in faulty_nodes.bad if one.server], NAME), 1)
    foreign.check()


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["cut"], indirect=True)
def test_split_vote_is_retried_if_two_nodes_refuse_and_two_fail_only_once(faulty_nodes: FaultyNodes) -> None:
    """The retries end with the node timeout, so a short one would leave a busy machine no time for them."""
    foreign = OtherClientsKey(faulty_nodes.good[:2])
    lock = faulty_nodes.lock(NAME, node_timeout=LONG_NODE_TIMEOUT)
    faulty_nodes.start_fault()
    assert lock.acquire()
    assert lock.owned()
    lock.release()
    foreign.check()


@pytest.mark.timing
@pytest.mark.parametrize("fault", [fault for fault in NO_VOTE_FAULTS if fault != "cut"], indirect=True)
def test_acquire_raises_nodes_unavailable_if_two_nodes_refuse_and_two_fail(faulty_nodes: FaultyNodes) -> None:
    """Two of five nodes refuse and two do not answer, so it is unknown whether the lock is taken."""
    foreign = OtherClientsKey(faulty_nodes.good[:2])
    free = faulty_nodes.good[2:]
    lock = faulty_nodes.lock(NAME)
    faulty_nodes.start_fault()
    with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(NodesUnavailable) as caught:
        lock.acquire()
    expected_message = r"2 of 5 servers are unavailable, the lock is taken on [12], and a quorum needs 3"
    with timing_check():
        assert re.search(expected_message, str(caught.value))
        assert set(caught.value.causes) == faulty_nodes.addresses()
    eventually(key_is_absent(free, NAME), FAULT_TIMEOUT + TOLERANCE)
    foreign.check()
    faulty_nodes.clear_faults()
    eventually(key_is_absent([one.server for one in faulty_nodes.bad if one.server], NAME), 1)
    foreign.check()


@pytest.mark.timing
@pytest.mark.parametrize("fault", HARMLESS, indirect=True)
def test_acquire_succeeds_if_only_a_minority_holds_another_token(faulty_nodes: FaultyNodes) -> None:
    foreign = OtherClientsKey(faulty_nodes.good[:2])
    lock = faulty_nodes.lock(NAME)
    faulty_nodes.start_fault()
    with finishes_within(FAULT_TIMEOUT + TOLERANCE):
        assert lock.acquire()
    lock.release()
    eventually(
        key_is_absent(
            [*faulty_nodes.good[2:], *(one.server for one in faulty_nodes.bad if one.server)], NAME
        ),
        1,
    )
    foreign.check()


@pytest.mark.timing
@pytest.mark.parametrize("node_count", [1, 5])
@pytest.mark.parametrize(
    "fault", ["paused", "cut", "lost", "sliced", "refused", "partitioned"], indirect=True
)
def test_release_and_extend_do_not_change_the_next_holders_key(
    engine_kind: str, fault: str, valkeys: LocalNodes, node_count: int
) -> None:
    """The key has expired, and another client has set it: neither extend nor release changes it."""
    with FaultyNodes(valkeys, node_count, 1 if node_count > 1 else 0, fault, engine_kind) as faulty_nodes:
        faulty_nodes.warm_up()
        lock, late = faulty_nodes.lock(NAME), faulty_nodes.lock("late")
        assert lock.acquire()
        assert late.acquire()
        eventually(
            lambda: (
                None
                not in key_values(faulty_nodes.servers(), NAME) + key_values(faulty_nodes.servers(), "late")
            )
        )
        foreign = [OtherClientsKey(faulty_nodes.servers(), name) for name in (NAME, "late")]
        faulty_nodes.start_fault()
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(LockLost):
            lock.release()
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(LockLost):
            late.extend(30)
        assert not late.held
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(LockLost):
            late.release()
        faulty_nodes.clear_faults()
        for one in foreign:
            one.check()


@pytest.mark.timing
def test_nodes_that_never_had_token_count_toward_release_quorum(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    """The token is absent on a quorum: two nodes were unreachable when it was set, and two deleted it."""
    with FaultyNodes(valkeys, 5, 2, "refused", engine_kind) as faulty_nodes:
        lock = faulty_nodes.lock(NAME)
        faulty_nodes.start_fault()
        assert lock.acquire()
        faulty_nodes.clear_faults()
        faulty_nodes.good[0].kill()
        with finishes_within(FAULT_TIMEOUT + TOLERANCE):
            lock.release()
        eventually(
            key_is_absent(
                [*faulty_nodes.good[1:], *(one.server for one in faulty_nodes.bad if one.server)], NAME
            ),
            FAULT_TIMEOUT + TOLERANCE,
        )


@pytest.mark.timing
@pytest.mark.parametrize(("node_count", "dead"), [(4, 2), (5, 3), (3, 2), (2, 1)])
def test_acquire_raises_if_at_least_half_of_nodes_are_down(
    engine_kind: str, valkeys: LocalNodes, node_count: int, dead: int
) -> None:
    with FaultyNodes(valkeys, node_count, dead, "refused", engine_kind) as faulty_nodes:
        lock = faulty_nodes.lock(NAME)
        faulty_nodes.warm_up()
        faulty_nodes.start_fault()
        with finishes_within(FAULT_TIMEOUT + TOLERANCE), pytest.raises(NodesUnavailable):
            lock.acquire()
        assert not lock.held
        eventually(key_is_absent(faulty_nodes.good, NAME), FAULT_TIMEOUT + TOLERANCE)


def test_mutual_exclusion_holds_while_nodes_pause_and_resume(engine_kind: str, valkeys: LocalNodes) -> None:
    """Nodes are paused and resumed one after another. Each holder checks that it is the only holder."""
    with FaultyNodes(valkeys, 5, 0, "paused", engine_kind) as faulty_nodes:
        inside: list[int] = []
        violations: list[str] = []
        done: list[int] = []
        stop, deadline = threading.Event(), time.monotonic() + 20 * SLACK

        def work(number: int) -> None:
            lock = faulty_nodes.lock(
                NAME, blocking=True, blocking_timeout=5, sleep=0.002, node_timeout=LONG_NODE_TIMEOUT
            )
            while not stop.is_set():
                if not lock.acquire():
                    continue
                inside.append(number)
                if inside != [number]:
                    violations.append(f"{inside} at once")
                time.sleep(0.001)
                inside.remove(number)
                lock.release()
                done.append(number)

        workers = [InBackground(lambda number=number: work(number)) for number in range(3)]  # type: ignore[misc]
        count = 0
        while (count < 20 or len(done) <= 20 or len(set(done)) < 3) and time.monotonic() < deadline:
            server = valkeys[count % 5]
            server.pause()
            time.sleep(0.03)
            server.resume()
            count += 1
        stop.set()
        for worker in workers:
            worker.result()
        assert not violations
        assert len(done) > 20
        assert len(set(done)) == 3
        eventually(key_is_absent(list(valkeys), NAME), 3)
