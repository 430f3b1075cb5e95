"""A release hands off the lock directly to the next waiter in the same process."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import Any

import pytest

import redbolt
from redbolt import LockLost, LockNotOwned
from redbolt._base.clock import now_ns
from redbolt.lease import Lease
from redbolt.local import LocalNode, LocalNodes
from tests.operations.hand_off.helpers import LONG, renewed, tokens
from tests.support.actors import WAYS, each_way
from tests.support.clients import eventually, raw
from tests.support.faults import E
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.time_checks import check_of_time
from tests.support.waiters import AnyLock, Holder, Stay, Waiters, count_writes, nothing_left, token_on, writes
from tests.support.waiting import LOCK_TYPES, NAME, Deployment


class Monitors:
    """A `Monitor` on each server of a place."""

    def __init__(self, deployment: Deployment) -> None:
        self._stack = ExitStack()
        self._all = [self._stack.enter_context(Monitor(server)) for server in deployment.servers]

    def __enter__(self) -> Monitors:
        return self

    def __exit__(self, *problem: object) -> None:
        self._stack.close()

    def seen(self) -> list[list[tuple[str, ...]]]:
        return [monitor.seen() for monitor in self._all]


def everywhere(deployment: Deployment, token: bytes) -> None:
    """Wait until each server has this token, also those that were not needed for the quorum."""
    eventually(
        lambda: tokens(deployment) == [token] * len(deployment.servers), 1, "each server has the token"
    )


# ---- one compare-and-set ----


@pytest.mark.timing
@pytest.mark.parametrize("renew", [False, True], ids=["fixed", "renewed"])
@pytest.mark.parametrize("receiver", WAYS)
@pytest.mark.parametrize("giver", WAYS)
@pytest.mark.parametrize("actors", ["tasks"], indirect=True)
@pytest.mark.every_case
def test_it_is_one_write(
    deployment: Deployment, line: Waiters, giver: str, receiver: str, renew: bool
) -> None:
    """One write replaces the old token with the new one and sets a full lease. No other write is sent."""
    ways = {"threads": partial(deployment.lock, classes=redbolt), "tasks": deployment.lock}
    holder, stay = Holder(ways[giver](timeout=20 if renew else 5, renew=renew)), Stay()
    everywhere(deployment, holder.token)
    line.join(0, ways[receiver](timeout=20, renew=renew), inside=stay)
    line.listens()
    with Monitors(deployment) as monitors:
        holder.let_go().result()
        lease = stay.inside()
        assert lease.token != holder.token
        everywhere(deployment, lease.token)
        # The first waiter may check whether the lock is free by an attempt to acquire it, which is refused.
        seen = [[argv for argv in of_one if "NX" not in argv] for of_one in monitors.seen()]
        told = [[what for what in count_writes(of_one) if what != "acquire"] for of_one in seen]
        assert told == [["hand off"]] * len(deployment.servers)
        if deployment.lock_type != "ReentrantLock":
            old, new = holder.token.decode(), lease.token.decode()
            assert [[argv[3:] for argv in writes(of_one)] for of_one in seen] == [
                [(NAME, new, old, "20000")] for _ in deployment.servers
            ]
    for server in deployment.servers:
        life = raw(server, "PTTL", NAME)
        assert 0 < life <= 20_000
        with check_of_time():
            assert life > 19_000 - 1000 * E
    assert lease.held
    assert lease.left() < 20
    with check_of_time():
        assert lease.left() > 19 - E
    stay.leave()
    assert holder.lease.ended
    assert not holder.lease.held


@pytest.mark.timing
def test_a_reentrant_lock_is_handed_on_as_one_field_with_a_count_of_one(
    engine_kind: str, node: LocalNode
) -> None:
    """The new count is always one. The change is atomic: no client sees the lock free, or held twice."""
    with Deployment("ReentrantLock", engine_kind, [node]) as deployment:
        line, stay = Waiters(deployment.lock), Stay()
        holder = deployment.lock(timeout=5)
        for _ in range(3):
            holder.acquire()
        line.join(0, deployment.lock(timeout=20), inside=stay)
        old = holder.lease
        assert old is not None
        holder.release()
        holder.release()
        assert holder.held
        assert raw(node, "HGETALL", NAME) == {old.token: b"1"}
        holder.release()
        assert not holder.held
        lease = stay.inside()
        assert raw(node, "HGETALL", NAME) == {lease.token: b"1"}
        assert old.token != lease.token
        life = raw(node, "PTTL", NAME)
        assert 0 < life <= 20_000
        with check_of_time():
            assert life > 19_000 - 1000 * E
        assert old.ended
        stay.leave()
        assert line.end() == [True]
        nothing_left([node])


def test_the_next_holder_of_a_reentrant_lock_can_acquire_it_again(
    deployment: Deployment, line: Waiters
) -> None:
    if deployment.lock_type != "ReentrantLock":
        return
    counts: list[Any] = []

    def again(lock: AnyLock) -> None:
        lock.acquire()
        counts.append(list(raw(deployment.servers[0], "HGETALL", NAME).values()))
        lock.release()
        counts.append(list(raw(deployment.servers[0], "HGETALL", NAME).values()))

    with deployment.lock():
        line.join(0, inside=again)
    line.end()
    assert counts == [[b"2"], [b"1"]]


def test_a_second_release_by_the_previous_holder_does_not_free_the_lock(
    deployment: Deployment, line: Waiters
) -> None:
    stay = Stay()
    holder = deployment.lock()
    holder.acquire()
    line.join(0, inside=stay)
    holder.release()
    lease = stay.inside()
    everywhere(deployment, lease.token)
    with Monitors(deployment) as monitors:
        with pytest.raises(LockNotOwned):
            holder.release()
        with pytest.raises(LockNotOwned):
            holder.extend(1)
        assert all(not count_writes(of_one) for of_one in monitors.seen())
    assert not holder.held
    assert not holder.owned()
    everywhere(deployment, lease.token)
    assert lease.held
    stay.leave()


def test_an_object_of_all_threads_is_released_once(engine_kind: str, valkeys: LocalNodes) -> None:
    """With ``thread_local=False`` any thread may release the lock, but not after it was handed off."""
    for lock_type in ("Lock", "RedLock"):
        with Deployment(lock_type, engine_kind, list(valkeys)) as deployment:
            first, second = (deployment.lock(thread_local=False) for _ in range(2))
            line, stay = Waiters(deployment.lock), Stay()
            first.acquire()
            line.join(0, second, inside=stay)
            InBackground(first.release).result()
            lease = stay.inside()
            with pytest.raises(LockNotOwned):
                first.release()
            everywhere(deployment, lease.token)
            assert second.held
            InBackground(second.release).result()
            eventually(
                lambda deployment=deployment: tokens(deployment) == [None] * len(deployment.servers), 1
            )  # type: ignore[misc]
            stay.leave()
            with pytest.raises(LockNotOwned):
                line.end()


@pytest.mark.every_case
def test_the_new_lease_counts_from_before_the_write(engine_kind: str, valkey: LocalNode, clock) -> None:
    """The reply takes three seconds by the library's clock."""
    with FaultProxy(valkey) as proxy:

        def make() -> AnyLock:
            return redbolt.Lock(proxy.url, NAME, 10, sleep=60, node_timeout=100, engine=engine_kind)

        line, stay = Waiters(make), Stay()
        holder = Holder(make())
        line.join(0, inside=stay)
        proxy.hold("down")
        before = now_ns()
        holder.let_go()
        eventually(lambda: token_on(valkey) != holder.token)
        written = now_ns()
        clock(3)
        proxy.heal()
        lease = stay.inside()
        holder.releasing.result()
        assert lease.token == token_on(valkey)
        assert before <= lease.started_ns <= written
        assert lease.left() < 7
        stay.leave()
        line.end()
        nothing_left([valkey])


def test_an_answer_that_comes_when_the_lease_is_over_hands_on_nothing(
    engine_kind: str, valkey: LocalNode, clock
) -> None:
    with FaultProxy(valkey) as proxy:

        def make() -> AnyLock:
            return redbolt.Lock(proxy.url, NAME, 10, sleep=0.01, node_timeout=100, engine=engine_kind)

        line, stay = Waiters(make), Stay()
        holder = Holder(make())
        line.join(0, inside=stay)
        proxy.hold("down")
        holder.let_go()
        eventually(lambda: token_on(valkey) != holder.token)
        late = token_on(valkey)
        clock(11)
        proxy.heal()
        with pytest.raises(LockLost):  # the holder's own lease has expired as well
            holder.releasing.result()
        assert stay.inside().token != late
        stay.leave()
        line.end()
        nothing_left([valkey])


def test_a_lease_that_is_over_is_not_handed_on(deployment: Deployment, line: Waiters, clock) -> None:
    holder, stay = Holder(deployment.lock(timeout=10)), Stay()
    line.join(0, deployment.lock(waiting="tracking"), inside=stay)  # it gets no reservation to exchange
    with Monitors(deployment) as monitors:
        clock(11)
        holder.let_go()
        stay.inside()
        try:
            holder.releasing.result()
        except LockLost:
            pass
        assert all("hand off" not in count_writes(of_one) for of_one in monitors.seen())
    stay.leave()
    line.end()
    nothing_left(deployment.servers)


# ---- consecutive hand-offs ----


@each_way
@pytest.mark.parametrize("most", [0, 1, 3])
@pytest.mark.usefixtures("untimed_turns")
def test_so_many_in_a_row_and_then_a_real_release(deployment: Deployment, most: int) -> None:
    """After ``max_handoffs`` hand-offs the key is deleted, so that other processes can acquire the lock."""
    line = Waiters(lambda: deployment.lock(max_handoffs=most))
    with Monitor(deployment.in_order()[0]) as monitor:
        with deployment.lock(max_handoffs=most):
            line.join_all(range(9))
        assert line.end() == [True] * 9
        told = count_writes(monitor.seen())
    assert line.served == list(range(9))
    runs, run = [], 0
    for what in told:
        if what == "hand off":
            run += 1
        elif what == "release":
            runs.append(run)
            run = 0
    assert max(runs) == most
    assert len(runs) >= 10 // (most + 1)
    assert sum(runs) <= 9 - 9 // (most + 1)
    nothing_left(deployment.servers)


@pytest.mark.usefixtures("untimed_turns")
def test_the_limit_is_sixteen(deployment: Deployment) -> None:
    line, in_a_row = Waiters(deployment.lock), []
    with Monitor(deployment.in_order()[0]) as monitor:
        with deployment.lock():
            line.join_all(range(20), inside=lambda _: in_a_row.append(line.queue.handoffs))
        line.end()
        told = [what for what in count_writes(monitor.seen()) if what in ("hand off", "release")]
    assert in_a_row[:17] == [*range(1, 17), 0]
    if len(deployment.servers) == 1:  # one of several may be slow, and get a delete in place of a hand-off
        told = told[told.index("hand off") :]  # before that, a refused attempt may have been undone
        assert told[:17] == ["hand off"] * 16 + ["release"]
    nothing_left(deployment.servers)


@each_way
def test_no_lock_is_handed_off_without_the_local_queue(deployment: Deployment) -> None:
    with Monitors(deployment) as monitors:
        threads = []
        with deployment.lock(local_queue=False):
            for _ in range(4):
                lock = deployment.lock(local_queue=False)
                threads.append(InBackground(lambda lock=lock: [lock.acquire(), lock.release()]))  # type: ignore[misc]
            eventually(lambda: deployment.looks() >= 4)
        for thread in threads:
            thread.result()
        assert all("hand off" not in count_writes(of_one) for of_one in monitors.seen())
    nothing_left(deployment.servers)


# ---- servers that lack the command ----


@pytest.mark.parametrize("lock_type", LOCK_TYPES)
@pytest.mark.usefixtures("untimed_turns")
def test_every_server_can_do_it(engine_kind: str, nodes: LocalNodes, lock_type: str) -> None:
    """A server without a compare-and-set command runs a script, which is sent in full if it is not
    cached there.

    The test waits for all nodes: on a node that got the holder's token late, a delete would follow.
    """
    with Deployment(lock_type, engine_kind, list(nodes)) as deployment:
        options: dict[str, Any] = {"node_timeout": LONG, **({"quorum": 5} if lock_type == "RedLock" else {})}
        line = Waiters(lambda: deployment.lock(**options))
        leases: list[Lease] = []
        with Monitor(deployment.servers[0]) as monitor:
            with deployment.lock(**options) as lock:
                assert lock.lease is not None
                leases.append(lock.lease)
                line.join_all(range(6), inside=lambda lock: leases.append(lock.lease))
            assert line.end() == [True] * 6
            seen = monitor.seen()
        assert line.served == list(range(6))
        tokens = {lease.token.decode() for lease in leases}
        assert len(tokens) == 7
        shown = str(seen)
        assert all(token in shown for token in tokens)
        seen = [argv for argv in seen if tokens & set(argv)]  # without pending undos of earlier tests
        # To a server that lacks the command, it is sent once.
        written = count_writes(seen)
        assert 6 <= written.count("hand off") <= 7, shown
        assert "release" not in written[written.index("hand off") : -1], shown
        nothing_left(deployment.servers)


# ---- renewed leases ----


@pytest.mark.timing
def test_a_renewed_lease_past_half_its_ttl_is_replaced_at_hand_off(deployment: Deployment, clock) -> None:
    line, stay = Waiters(lambda: renewed(deployment)), Stay()
    holder = Holder(renewed(deployment))
    everywhere(deployment, holder.token)
    renewal = holder.lease.renewal
    assert renewal is not None
    renewal.pause()  # otherwise it would have been renewed long before
    clock(6)  # before anybody waits: a waiter would wake up, and its attempt would race with the hand-off
    line.join(0, inside=stay)
    line.listens()
    with Monitors(deployment) as monitors:
        holder.let_go().result()
        lease = stay.inside()
        everywhere(deployment, lease.token)
        for seen in monitors.seen():  # after the clock change, the first waiter may have tried, too
            assert [what for what in count_writes(seen) if what != "acquire"] == ["hand off"]
    assert lease.token != holder.token
    assert lease.left() < 10
    with check_of_time():
        assert lease.left() > 9 - E
    for server in deployment.servers:
        life = raw(server, "PTTL", NAME)
        assert 0 < life <= 10_000
        with check_of_time():
            assert life > 9_000 - 1000 * E
    stay.leave()
    line.end()
    nothing_left(deployment.servers)
