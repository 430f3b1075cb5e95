"""A release hands off the lock directly to the next waiter in the same process."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

import redbolt
from redbolt import LockLost, LockNotOwned
from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt.local import LocalNode, LocalNodes
from tests.locks.redis.operations.hand_off.helpers import LONG_TIMEOUT, renewing_lock, tokens
from tests.support.actors import APIS, each_api
from tests.support.clients import eventually, raw
from tests.support.deployments import LOCK_TYPES, NAME, Deployment
from tests.support.faults import TOLERANCE
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.waiters import (
    AnyLock,
    HeldSection,
    Holder,
    Waiters,
    assert_no_keys_left,
    token_on,
    write_commands,
    write_names,
)


class Monitors:
    """A `Monitor` on each server of a deployment."""

    def __init__(self, deployment: Deployment) -> None:
        self._stack = ExitStack()
        self._all = [self._stack.enter_context(Monitor(server)) for server in deployment.servers]

    def __enter__(self) -> Monitors:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def seen(self) -> list[list[tuple[str, ...]]]:
        return [monitor.seen() for monitor in self._all]


def expect_token_on_all(deployment: Deployment, token: bytes) -> None:
    """Wait until each server has this token, also those that were not needed for the quorum."""
    eventually(
        lambda: tokens(deployment) == [token] * len(deployment.servers), 1, "each server has the token"
    )


# ---- one compare-and-set ----


@pytest.mark.timing
@pytest.mark.parametrize("renew", [False, True], ids=["fixed", "renewed"])
@pytest.mark.parametrize("receiver", APIS)
@pytest.mark.parametrize("giver", APIS)
@pytest.mark.parametrize("actors", ["tasks"], indirect=True)
@pytest.mark.every_case
def test_hand_off_is_a_single_write_per_server(
    deployment: Deployment, waiters: Waiters, giver: str, receiver: str, renew: bool
) -> None:
    """One write replaces the old token with the new one and sets a full lease. No other write is sent."""
    lock_factories = {"threads": partial(deployment.lock, classes=redbolt), "tasks": deployment.lock}
    holder, section = Holder(lock_factories[giver](timeout=20 if renew else 5, renew=renew)), HeldSection()
    expect_token_on_all(deployment, holder.token)
    waiters.join(0, lock_factories[receiver](timeout=20, renew=renew), inside=section)
    waiters.wait_until_listening()
    with Monitors(deployment) as monitors:
        holder.start_release().result()
        lease = section.inside()
        assert lease.token != holder.token
        expect_token_on_all(deployment, lease.token)
        # Ignore acquire attempts, which the first waiter may send to check whether the lock is free.
        seen = [[argv for argv in server_log if "NX" not in argv] for server_log in monitors.seen()]
        write_kinds = [[kind for kind in write_names(server_log) if kind != "acquire"] for server_log in seen]
        assert write_kinds == [["hand off"]] * len(deployment.servers)
        if deployment.lock_type != "ReentrantLock":
            old, new = holder.token.decode(), lease.token.decode()
            assert [[argv[3:] for argv in write_commands(server_log)] for server_log in seen] == [
                [(NAME, new, old, "20000")] for _ in deployment.servers
            ]
    for server in deployment.servers:
        ttl_ms = raw(server, "PTTL", NAME)
        assert 0 < ttl_ms <= 20_000
        with timing_check():
            assert ttl_ms > 19_000 - 1000 * TOLERANCE
    assert lease.held
    assert lease.left() < 20
    with timing_check():
        assert lease.left() > 19 - TOLERANCE
    section.leave()
    assert holder.lease._ended
    assert not holder.lease.held


@pytest.mark.timing
def test_reentrant_hand_off_leaves_one_owner_with_a_hold_count_of_one(
    engine_kind: str, node: LocalNode
) -> None:
    """The new count is always one. The change is atomic: no client sees the lock free, or held twice."""
    with Deployment("ReentrantLock", engine_kind, [node]) as deployment:
        waiters, section = Waiters(deployment.lock), HeldSection()
        holder = deployment.lock(timeout=5)
        for _ in range(3):
            holder.acquire()
        waiters.join(0, deployment.lock(timeout=20), inside=section)
        old = holder.lease
        assert old is not None
        holder.release()
        holder.release()
        assert holder.held
        assert raw(node, "HGETALL", NAME) == {old.token: b"1"}
        holder.release()
        assert not holder.held
        lease = section.inside()
        assert raw(node, "HGETALL", NAME) == {lease.token: b"1"}
        assert old.token != lease.token
        ttl_ms = raw(node, "PTTL", NAME)
        assert 0 < ttl_ms <= 20_000
        with timing_check():
            assert ttl_ms > 19_000 - 1000 * TOLERANCE
        assert old._ended
        section.leave()
        assert waiters.end() == [True]
        assert_no_keys_left([node])


def test_the_next_holder_of_a_reentrant_lock_can_acquire_it_again(
    deployment: Deployment, waiters: Waiters
) -> None:
    if deployment.lock_type != "ReentrantLock":
        return
    counts: list[Any] = []

    def reenter(lock: AnyLock) -> None:
        lock.acquire()
        counts.append(list(raw(deployment.servers[0], "HGETALL", NAME).values()))
        lock.release()
        counts.append(list(raw(deployment.servers[0], "HGETALL", NAME).values()))

    with deployment.lock():
        waiters.join(0, inside=reenter)
    waiters.end()
    assert counts == [[b"2"], [b"1"]]


def test_a_second_release_by_the_previous_holder_does_not_free_the_lock(
    deployment: Deployment, waiters: Waiters
) -> None:
    section = HeldSection()
    holder = deployment.lock()
    holder.acquire()
    waiters.join(0, inside=section)
    holder.release()
    lease = section.inside()
    expect_token_on_all(deployment, lease.token)
    with Monitors(deployment) as monitors:
        with pytest.raises(LockNotOwned):
            holder.release()
        with pytest.raises(LockNotOwned):
            holder.extend(1)
        assert all(not write_names(server_log) for server_log in monitors.seen())
    assert not holder.held
    assert not holder.owned()
    expect_token_on_all(deployment, lease.token)
    assert lease.held
    section.leave()


def test_shared_lock_object_cannot_be_released_again_after_a_hand_off(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    """With ``thread_local=False`` any thread may release the lock, but not after it was handed off."""
    for lock_type in ("Lock", "RedLock"):
        with Deployment(lock_type, engine_kind, list(valkeys)) as deployment:
            first, second = (deployment.lock(thread_local=False) for _ in range(2))
            waiters, section = Waiters(deployment.lock), HeldSection()
            first.acquire()
            waiters.join(0, second, inside=section)
            InBackground(first.release).result()
            lease = section.inside()
            with pytest.raises(LockNotOwned):
                first.release()
            expect_token_on_all(deployment, lease.token)
            assert second.held
            InBackground(second.release).result()
            eventually(
                lambda deployment=deployment: tokens(deployment) == [None] * len(deployment.servers), 1
            )  # type: ignore[misc]
            section.leave()
            with pytest.raises(LockNotOwned):
                waiters.end()


@pytest.mark.every_case
def test_handed_off_lease_starts_before_the_write_is_sent(engine_kind: str, valkey: LocalNode, clock) -> None:
    """The reply is delayed by three simulated seconds, which must be deducted from the new lease."""
    with FaultProxy(valkey) as proxy:

        def make_lock() -> AnyLock:
            return redbolt.Lock(proxy.url, NAME, 10, sleep=60, node_timeout=100, engine=engine_kind)

        waiters, section = Waiters(make_lock), HeldSection()
        holder = Holder(make_lock())
        waiters.join(0, inside=section)
        proxy.hold("down")
        before = now_ns()
        holder.start_release()
        eventually(lambda: token_on(valkey) != holder.token)
        written = now_ns()
        clock(3)
        proxy.clear_faults()
        lease = section.inside()
        holder.releasing.result()
        assert lease.token == token_on(valkey)
        assert before <= lease._ttl_set_ns <= written
        assert lease.left() < 7
        section.leave()
        waiters.end()
        assert_no_keys_left([valkey])


def test_hand_off_reply_after_lease_expiry_grants_nothing(engine_kind: str, valkey: LocalNode, clock) -> None:
    with FaultProxy(valkey) as proxy:

        def make_lock() -> AnyLock:
            return redbolt.Lock(proxy.url, NAME, 10, sleep=0.01, node_timeout=100, engine=engine_kind)

        waiters, section = Waiters(make_lock), HeldSection()
        holder = Holder(make_lock())
        waiters.join(0, inside=section)
        proxy.hold("down")
        holder.start_release()
        eventually(lambda: token_on(valkey) != holder.token)
        late = token_on(valkey)
        clock(11)
        proxy.clear_faults()
        with pytest.raises(LockLost):  # the holder's own lease has expired as well
            holder.releasing.result()
        assert section.inside().token != late
        section.leave()
        waiters.end()
        assert_no_keys_left([valkey])


def test_expired_lease_is_not_handed_off(deployment: Deployment, waiters: Waiters, clock) -> None:
    holder, section = Holder(deployment.lock(timeout=10)), HeldSection()
    # Use a tracking waiter: a queued waiter would claim its reservation with a write that looks like a
    # hand-off.
    waiters.join(0, deployment.lock(waiting="tracking"), inside=section)
    with Monitors(deployment) as monitors:
        clock(11)
        holder.start_release()
        section.inside()
        try:
            holder.releasing.result()
        except LockLost:
            pass
        assert all("hand off" not in write_names(server_log) for server_log in monitors.seen())
    section.leave()
    waiters.end()
    assert_no_keys_left(deployment.servers)


# ---- consecutive hand-offs ----


@each_api
@pytest.mark.parametrize("max_handoffs", [0, 1, 3])
@pytest.mark.usefixtures("untimed_turns")
def test_lock_is_released_on_the_server_after_max_handoffs(deployment: Deployment, max_handoffs: int) -> None:
    """After ``max_handoffs`` hand-offs the key is deleted, so that other processes can acquire the lock."""
    waiters = Waiters(lambda: deployment.lock(max_handoffs=max_handoffs))
    with Monitor(deployment.in_order()[0]) as monitor:
        with deployment.lock(max_handoffs=max_handoffs):
            waiters.join_all(range(9))
        assert waiters.end() == [True] * 9
        write_kinds = write_names(monitor.seen())
    assert waiters.served == list(range(9))
    runs, run = [], 0
    for kind in write_kinds:
        if kind == "hand off":
            run += 1
        elif kind == "release":
            runs.append(run)
            run = 0
    assert max(runs) == max_handoffs
    assert len(runs) >= 10 // (max_handoffs + 1)
    assert sum(runs) <= 9 - 9 // (max_handoffs + 1)
    assert_no_keys_left(deployment.servers)


@pytest.mark.usefixtures("untimed_turns")
def test_max_handoffs_defaults_to_sixteen(deployment: Deployment) -> None:
    waiters, in_a_row = Waiters(deployment.lock), []
    with Monitor(deployment.in_order()[0]) as monitor:
        with deployment.lock():
            waiters.join_all(range(20), inside=lambda _: in_a_row.append(waiters.queue.handoffs))
        waiters.end()
        write_kinds = [kind for kind in write_names(monitor.seen()) if kind in ("hand off", "release")]
    assert in_a_row[:17] == [*range(1, 17), 0]
    if len(deployment.servers) == 1:  # with several servers, a slow server may get a delete, not a hand-off
        # Skip the writes before the first hand-off, which may include the undo of a refused attempt.
        write_kinds = write_kinds[write_kinds.index("hand off") :]
        assert write_kinds[:17] == ["hand off"] * 16 + ["release"]
    assert_no_keys_left(deployment.servers)


@each_api
def test_no_lock_is_handed_off_without_the_local_queue(deployment: Deployment) -> None:
    with Monitors(deployment) as monitors:
        threads = []
        with deployment.lock(local_queue=False):
            for _ in range(4):
                lock = deployment.lock(local_queue=False)
                threads.append(InBackground(lambda lock=lock: [lock.acquire(), lock.release()]))  # type: ignore[misc]
            eventually(lambda: deployment.ttl_query_count() >= 4)
        for thread in threads:
            thread.result()
        assert all("hand off" not in write_names(server_log) for server_log in monitors.seen())
    assert_no_keys_left(deployment.servers)


# ---- servers that lack the command ----


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
@pytest.mark.usefixtures("untimed_turns")
def test_hand_off_works_on_every_kind_of_server(engine_kind: str, nodes: LocalNodes, lock_type: str) -> None:
    """A server without a compare-and-set command runs a script, which is sent in full if it is not
    cached there.

    The quorum includes all nodes, because a node that got the holder's token late would receive an extra
    delete.
    """
    with Deployment(lock_type, engine_kind, list(nodes)) as deployment:
        options: dict[str, Any] = {
            "node_timeout": LONG_TIMEOUT,
            **({"quorum": 5} if lock_type == "RedLock" else {}),
        }
        waiters = Waiters(lambda: deployment.lock(**options))
        leases: list[Lease] = []
        with Monitor(deployment.servers[0]) as monitor:
            with deployment.lock(**options) as lock:
                assert lock.lease is not None
                leases.append(lock.lease)
                waiters.join_all(range(6), inside=lambda lock: leases.append(lock.lease))
            assert waiters.end() == [True] * 6
            seen = monitor.seen()
        assert waiters.served == list(range(6))
        tokens = {lease.token.decode() for lease in leases}
        assert len(tokens) == 7
        shown = str(seen)
        assert all(token in shown for token in tokens)
        seen = [argv for argv in seen if tokens & set(argv)]  # ignore pending undos from earlier tests
        # A server without the native compare-and-set may see one extra hand-off, which it rejects.
        written = write_names(seen)
        assert 6 <= written.count("hand off") <= 7, shown
        assert "release" not in written[written.index("hand off") : -1], shown
        assert_no_keys_left(deployment.servers)


# ---- renewed leases ----


@pytest.mark.timing
def test_a_renewed_lease_past_half_its_ttl_is_replaced_at_hand_off(deployment: Deployment, clock) -> None:
    waiters, section = Waiters(lambda: renewing_lock(deployment)), HeldSection()
    holder = Holder(renewing_lock(deployment))
    expect_token_on_all(deployment, holder.token)
    renewal = holder.lease.renewal
    assert renewal is not None
    renewal.pause()  # otherwise the clock jump would trigger a renewal
    clock(6)  # jump before the waiter joins, or it would wake up and race with the hand-off
    waiters.join(0, inside=section)
    waiters.wait_until_listening()
    with Monitors(deployment) as monitors:
        holder.start_release().result()
        lease = section.inside()
        expect_token_on_all(deployment, lease.token)
        for seen in monitors.seen():  # ignore any acquire attempt that the waiter made after the clock jump
            assert [kind for kind in write_names(seen) if kind != "acquire"] == ["hand off"]
    assert lease.token != holder.token
    assert lease.left() < 10
    with timing_check():
        assert lease.left() > 9 - TOLERANCE
    for server in deployment.servers:
        ttl_ms = raw(server, "PTTL", NAME)
        assert 0 < ttl_ms <= 10_000
        with timing_check():
            assert ttl_ms > 9_000 - 1000 * TOLERANCE
    section.leave()
    waiters.end()
    assert_no_keys_left(deployment.servers)
