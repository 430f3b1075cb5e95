"""A release hands off the lock directly to the next waiter in the same process."""

from __future__ import annotations

import json
import random
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Literal

import pytest

import redbolt
from redbolt import LockLost, LockNotOwned, ReleaseUnconfirmed
from redbolt._base.clock import now_ns
from redbolt._redis.commands import ACQUIRE, EXISTS, HAND_OFF, REENTRANT_ACQUIRE, REENTRANT_HAND_OFF, Command
from redbolt.lease import Lease
from redbolt.local import LocalNode, LocalNodes
from tests.lock.test_interrupts import Interrupt, interrupted
from tests.programs import finish, program
from tests.support.clients import SLACK, Client, eventually, raw
from tests.support.faults import E, Field, T, within
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground, ask
from tests.support.resp import OK, error
from tests.support.scripted import ScriptedNode
from tests.support.steps import Argv, handshake
from tests.support.waiters import AnyLock, Holder, Stay, Waiters, count_writes, nothing_left, token_on, writes
from tests.support.waiting import LOCK_TYPES, NAME, Deployment

LONG = 5.0 * SLACK
ENTER_SHA = REENTRANT_ACQUIRE.variants[0][1]


@pytest.fixture(params=LOCK_TYPES)
def deployment(request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes) -> Iterator[Deployment]:
    """A `Deployment` for each kind of lock."""
    with Deployment(request.param, engine_kind, list(valkeys)) as made:
        yield made


@pytest.fixture
def line(deployment: Deployment) -> Iterator[Waiters]:
    """Waiters for that lock. At the end the queue must be empty, and no key may be left."""
    made = Waiters(deployment.lock)
    yield made
    made.end()
    nothing_left(deployment.servers)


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


def tokens(deployment: Deployment) -> list[bytes | None]:
    return [token_on(server) for server in deployment.servers]


def everywhere(deployment: Deployment, token: bytes) -> None:
    """Wait until each server has this token, also those that were not needed for the quorum."""
    eventually(
        lambda: tokens(deployment) == [token] * len(deployment.servers), 1, "each server has the token"
    )


# ---- one compare-and-set ----


def test_it_is_one_write(deployment: Deployment, line: Waiters) -> None:
    """One write replaces the old token with the new one and sets a full lease. No other write is sent."""
    holder, stay = Holder(deployment.lock(timeout=5)), Stay()
    everywhere(deployment, holder.token)
    line.join(0, deployment.lock(timeout=20), inside=stay)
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
            assert [writes(of_one) for of_one in seen] == [
                [("SET", NAME, new, "IFEQ", old, "PX", "20000")] for _ in deployment.servers
            ]
    for server in deployment.servers:
        assert 19_000 - 1000 * E < raw(server, "PTTL", NAME) <= 20_000
    assert holder.lease.ended
    assert not holder.lease.held
    assert lease.held
    assert 19 - E < lease.left() < 20
    stay.leave()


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
        assert 19_000 - 1000 * E < raw(node, "PTTL", NAME) <= 20_000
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
        clock(3)
        proxy.heal()
        lease = stay.inside()
        holder.releasing.result()
        assert lease.token == token_on(valkey)
        assert before <= lease.started_ns < before + (1 + E) * 1e9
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
    line.join(0, inside=stay)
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


@pytest.mark.parametrize("most", [0, 1, 3])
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


def test_the_limit_is_sixteen(deployment: Deployment) -> None:
    line = Waiters(deployment.lock)
    with Monitor(deployment.in_order()[0]) as monitor:
        with deployment.lock():
            line.join_all(range(20))
        line.end()
        told = [what for what in count_writes(monitor.seen()) if what in ("hand off", "release")]
        told = told[told.index("hand off") :]  # before that, a refused attempt may have been undone
    assert told[:17] == ["hand off"] * 16 + ["release"]
    nothing_left(deployment.servers)


def test_another_process_can_acquire_the_lock_between_hand_offs(deployment: Deployment) -> None:
    """After a real release another process can acquire the lock before the waiters of this process."""
    line = Waiters(lambda: deployment.lock(max_handoffs=2))
    holder = deployment.lock(max_handoffs=2)
    holder.acquire()
    line.join_all(range(2))
    stay = Stay()
    line.join(2, inside=stay)
    line.join_all(range(3, 6))
    other = deployment.lock(local_queue=False)  # simulates another process
    outside = InBackground(lambda: other.acquire(blocking_timeout=20 * SLACK) and (other.release(), True)[1])
    eventually(lambda: deployment.looks() >= 1)
    holder.release()
    stay.leave()
    line.end()
    assert outside.result() is True
    assert line.served == list(range(6))
    nothing_left(deployment.servers)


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


@pytest.mark.parametrize(
    "refusal",
    [
        "NOPERM this user has no permissions to access one of the keys",
        "ERR syntax error",
        "ERR unknown command 'SET'",
        "ERR wrong number of arguments for 'set' command",
    ],
)
def test_a_server_that_does_not_permit_it_gets_the_script(
    engine_kind: str, valkey: LocalNode, refusal: str
) -> None:
    asked: list[Argv] = []
    guard = threading.Lock()
    with Client(valkey) as client:

        def answer(argv: Argv) -> bytes:
            asked.append(argv)
            if b"IFEQ" in argv:
                return error(refusal)
            with guard:
                return client.ask(*argv)

        with ScriptedNode(answer=answer, background=handshake) as scripted:

            def make() -> AnyLock:
                return redbolt.Lock(scripted.url, NAME, 10, sleep=60, engine=engine_kind, waiting="polling")

            line, stay = Waiters(make), Stay()
            holder = Holder(make())
            line.join(0, inside=stay)
            line.join(1)
            holder.let_go().result()
            lease = stay.inside()
            assert token_on(valkey) == lease.token != holder.token
            assert 9000 - 1000 * E < raw(valkey, "PTTL", NAME) <= 10_000
            stay.leave()
            assert line.end() == [True, True]
            assert len([argv for argv in asked if b"IFEQ" in argv and argv[0] == b"SET"]) == 1
            nothing_left([valkey])
            redbolt.close()


# ---- renewed leases ----


def renewed(deployment: Deployment, timeout: float = 10, **options: Any) -> AnyLock:
    return deployment.lock(timeout=timeout, renew=True, **options)


def test_the_servers_confirm_each_holder_of_a_renewed_lease(deployment: Deployment) -> None:
    """Each one gets a token and a lease of its own, and the old lease ends."""
    line = Waiters(lambda: renewed(deployment, max_handoffs=100))
    holder = Holder(renewed(deployment, max_handoffs=100))
    everywhere(deployment, holder.token)
    leases: list[Lease] = []
    tokens = set()
    stay = Stay()

    def look(lock: AnyLock) -> None:
        assert lock.lease is not None
        assert lock.held
        leases.append(lock.lease)
        tokens.add(lock.lease.value)

    line.join_all(range(30), inside=look)
    line.join(30, inside=stay)
    eventually(lambda: line.queue.stall_checker is not None or line.queue.waiters[0].tracker is not None)
    holder.let_go().result()
    last = stay.inside()
    assert line.served == list(range(31))
    assert len({*tokens, last.value, holder.token}) == 32
    assert len({lease.owner for lease in [holder.lease, *leases, last]}) == 32
    assert all(lease.ended for lease in [holder.lease, *leases])
    assert last.held
    assert last.started_ns > holder.lease.started_ns
    everywhere(deployment, last.value)
    stay.leave()
    assert line.end() == [True] * 31
    assert last.ended
    nothing_left(deployment.servers)


def test_a_late_release_of_a_renewed_lease_does_not_free_the_lock(deployment: Deployment) -> None:
    """The late release must not delete the token of the next holder."""
    line, stay = Waiters(lambda: renewed(deployment)), Stay()
    holder = renewed(deployment)
    holder.acquire()
    line.join(0, inside=stay)
    holder.release()
    lease = stay.inside()
    for _ in range(2):
        with pytest.raises(LockNotOwned):
            holder.release()
    assert not holder.held
    everywhere(deployment, lease.token)
    assert lease.held
    stay.leave()
    line.end()
    nothing_left(deployment.servers)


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
    assert 9 - E < lease.left() < 10
    for server in deployment.servers:
        assert 9_000 - 1000 * E < raw(server, "PTTL", NAME) <= 10_000
    stay.leave()
    line.end()
    nothing_left(deployment.servers)


@pytest.mark.parametrize("holder_is", ["renewed", "fixed"])
def test_a_renewed_lease_and_a_fixed_one(deployment: Deployment, holder_is: str) -> None:
    """A fixed lease cannot continue as a renewed one, or the reverse: the successor gets a new token."""
    makers = [lambda: renewed(deployment), deployment.lock]
    if holder_is == "fixed":
        makers.reverse()
    line, stay = Waiters(makers[1]), Stay()
    holder = Holder(makers[0]())
    line.join(0, inside=stay)
    holder.let_go().result()
    lease = stay.inside()
    assert lease.token != holder.token
    everywhere(deployment, lease.token)
    assert 9 - E < lease.left() < 10
    stay.leave()
    line.end()
    nothing_left(deployment.servers)


# ---- nodes that fail ----


MINORITY = ["paused", "killed", "emptied", "sliced", "cut", "lost", "partitioned", "refused"]


@pytest.mark.timing
@pytest.mark.parametrize("fault", MINORITY)
@pytest.mark.parametrize("bad", [1, 2])
def test_while_less_than_a_quorum_fails_it_is_handed_on(
    engine_kind: str, valkeys: LocalNodes, fault: str, bad: int
) -> None:
    """The hand-off is confirmed in time, and the old token stays on no node."""
    with Field(valkeys, 5, bad, fault, engine_kind) as field:
        field.warm_up()

        def make(**options: Any) -> AnyLock:
            return field.lock(NAME, blocking=True, sleep=60, **options)

        line, stay = Waiters(make), Stay()
        holder = Holder(make())
        eventually(lambda: list(map(token_on, field.servers())) == [holder.token] * 5)
        line.join(0, inside=stay)
        line.join(1)
        field.strike()
        with within(T + E):
            holder.let_go().result()
        lease = stay.inside()
        assert lease.token != holder.token
        assert lease.held
        eventually(lambda: list(map(token_on, field.good)) == [lease.token] * len(field.good))
        field.heal()
        eventually(lambda: holder.token not in map(token_on, field.servers()), 2, "the old token is gone")
        stay.leave()
        assert line.end() == [True, True]
        nothing_left(field.servers(), 2)


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["paused", "killed", "cut", "lost", "partitioned", "refused"])
@pytest.mark.parametrize(("of", "bad"), [(1, 1), (5, 3), (5, 5)])
def test_without_a_quorum_nothing_is_handed_on(
    engine_kind: str, valkeys: LocalNodes, fault: str, of: int, bad: int
) -> None:
    """Nodes that replaced the token undo it, and the release can be repeated. The waiters go on waiting, and
    acquire the lock when the nodes work again.
    """
    with Field(valkeys, of, bad, fault, engine_kind) as field:
        field.warm_up()

        def make(**options: Any) -> AnyLock:
            return field.lock(NAME, blocking=True, sleep=0.02, **options)

        line, stay = Waiters(make), Stay()
        holder = make()
        holder.acquire()
        assert holder.lease is not None
        old = holder.lease
        eventually(lambda: list(map(token_on, field.servers())) == [old.token] * of)
        line.join(0, inside=stay)
        line.join(1)
        field.strike()
        confirmed = False
        with within(T + E):
            try:
                holder.release()
                confirmed = True
            except ReleaseUnconfirmed:
                assert holder.lease is old
        assert not holder.held
        if fault not in ("cut", "lost"):  # these faults happen only once
            assert not confirmed
            assert line.served == []
        field.heal()
        if not confirmed:

            def again() -> bool:
                try:
                    holder.release()
                except ReleaseUnconfirmed:
                    return False
                except LockLost:
                    assert fault == "killed"  # its servers have lost all keys
                return True

            eventually(again, 5, "the release is confirmed")
        lease = stay.inside()
        assert lease.held
        assert lease.token != old.token
        stay.leave()
        assert line.end() == [True, True]
        assert line.served == [0, 1]
        nothing_left(field.servers(), 2)


@pytest.mark.parametrize("of", [1, 5])
def test_a_lock_that_was_lost_is_not_handed_on(engine_kind: str, valkeys: LocalNodes, of: int) -> None:
    with Field(valkeys, of, 0, "emptied", engine_kind) as field:

        def make(**options: Any) -> AnyLock:
            return field.lock(NAME, blocking=True, sleep=60, **options)

        line, stay = Waiters(make), Stay()
        holder = Holder(make())
        line.join(0, inside=stay)
        for server in field.good:
            eventually(lambda server=server: raw(server, "DEL", NAME) == 1)  # type: ignore[misc]
        try:
            with pytest.raises(LockLost):
                holder.let_go().result()
            stay.inside()
        finally:
            stay.leave()
        assert line.end() == [True]
        nothing_left(field.servers())


@pytest.mark.parametrize("answers", ["first", "last"])
@pytest.mark.parametrize("lost", [1, 2])
def test_a_hand_off_restores_the_key_on_a_node_that_lost_it(
    engine_kind: str, valkeys: LocalNodes, answers: str, lost: int
) -> None:
    """Otherwise the quorum has no margin. A node that replies after the others gets it a little later."""
    with ExitStack() as stack:
        proxies = [stack.enter_context(FaultProxy(server)) for server in valkeys]
        urls = [proxy.url for proxy in proxies]

        def make(**options: Any) -> AnyLock:
            return redbolt.RedLock(urls, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG, **options)

        line, stay = Waiters(make), Stay()
        holder = Holder(make())
        eventually(lambda: list(map(token_on, valkeys)) == [holder.token] * 5)
        more = 0 if answers == "first" else 3
        line.join_all(range(more))
        line.join(more, inside=stay)
        line.listens()
        forgetful = list(valkeys)[5 - lost :]
        for server in forgetful:
            raw(server, "DEL", NAME)
        for proxy in proxies[: 5 - lost] if answers == "first" else proxies[5 - lost :]:
            proxy.delay(down=0.02 * SLACK)
        holder.let_go().result()
        lease = stay.inside()
        try:
            eventually(
                lambda: list(map(token_on, valkeys)) == [lease.token] * 5, 1, "each node has the new token"
            )
            for server in forgetful:
                assert 9_000 - 1000 * E < raw(server, "PTTL", NAME) <= 10_000
        finally:
            stay.leave()
            line.end()
        nothing_left(valkeys)


def test_a_lock_held_by_another_client_is_not_handed_off(deployment: Deployment, line: Waiters) -> None:
    holder = Holder(deployment.lock())
    line.join(0)
    line.listens()
    deployment.take()
    foreign = tokens(deployment)
    with pytest.raises(LockLost):
        holder.let_go().result()
    assert tokens(deployment) == foreign
    assert line.served == []
    assert line.size == 1
    deployment.free()


@pytest.mark.parametrize("swap", [HAND_OFF, REENTRANT_HAND_OFF], ids=lambda program: program.name)
def test_it_is_sent_behind_an_unanswered_write_of_the_token_before(
    engine_of, valkeys: LocalNodes, swap: Command
) -> None:
    """The hand-off uses that write's connection, even if it is busy, so that the node runs both in order."""
    asked = threading.Event()

    def answer(argv: Argv) -> bytes | None:
        if argv[0] == b"EXISTS":
            asked.set()
        return OK if argv[0] == b"SET" and b"NX" in argv else (b":1\r\n" if ENTER_SHA in argv else None)

    take, extra = (ACQUIRE, ()) if swap is HAND_OFF else (REENTRANT_ACQUIRE, (b"channel",))
    with ScriptedNode(answer=answer, background=handshake) as slow:
        engine = engine_of(slow.url, valkeys[0].url, valkeys[1].url)
        limit = round(2 * SLACK * 1e9)

        def run(program: Command, token: bytes, *more: bytes, quorum: int = 2) -> bool:
            votes = engine.votes()
            granted: bool = engine.attempt(
                votes, b"name", token, 10_000, quorum, 10**8, limit, program, (*extra, *more)
            )
            return granted

        assert run(take, b"one", quorum=3)
        assert run(swap, b"two", b"one")
        busy = InBackground(lambda: ask(engine, EXISTS, key=b"other", quorum=3, limit=1))
        assert asked.wait(LONG)
        assert run(swap, b"three", b"two")

        def sent() -> list[int]:
            return [one.connection for one in slow.received() if b"three" in one.argv]

        assert eventually(sent) == [0]
        busy.result()
        engine.close()


@pytest.mark.slow
@pytest.mark.parametrize("held", ["up", "down"])
def test_chains_while_a_node_is_late(
    engine_kind: str, valkeys: LocalNodes, held: Literal["up", "down"]
) -> None:
    """Delayed commands reach the node in any order across its connections, some of which other threads use
    meanwhile. No token may stay on the node.
    """
    with FaultProxy(valkeys[0]) as proxy:
        urls = [proxy.url, *(server.url for server in list(valkeys)[1:])]
        options: Any = {"sleep": 60, "engine": engine_kind, "node_timeout": 0.5 * SLACK, "max_handoffs": 100}
        stop = threading.Event()

        def make() -> AnyLock:
            return redbolt.RedLock(urls, NAME, 20, **options)

        def disturb(number: int) -> None:
            other = redbolt.RedLock(urls, f"other {number}", 20, **options)
            while not stop.is_set():
                with other:
                    pass

        others = [InBackground(lambda number=number: disturb(number)) for number in range(3)]  # type: ignore[misc]
        for attempt in range(15):
            line, stay = Waiters(make), Stay()
            holder = Holder(make())
            line.join_all(range(3))
            line.join(3, inside=stay)
            line.join_all(range(4, 8))
            proxy.hold(held)
            holder.let_go().result()
            stay.inside()
            if attempt % 2:
                proxy.heal()
            stay.leave()
            line.end()
            proxy.heal()

            def gone() -> bool:
                found = list(map(token_on, valkeys))
                assert not any(found), str(found)
                return True

            eventually(gone, 2, f"no token is left in round {attempt}")
        stop.set()
        for other in others:
            other.result()
        nothing_left(valkeys, 2)


def test_hand_offs_work_while_nodes_are_paused_and_resumed(engine_kind: str, valkeys: LocalNodes) -> None:
    """Nodes are paused and resumed one after another. There is never more than one holder, every worker
    acquires the lock, and no token is left.
    """
    inside: list[int] = []
    broken: list[str] = []
    served = [0] * 6
    stop = threading.Event()
    urls = [server.url for server in valkeys]

    def work(number: int) -> None:
        lock = redbolt.RedLock(urls, NAME, 10, sleep=0.01, engine=engine_kind, blocking_timeout=10 * SLACK)
        while not stop.is_set():
            if not lock.acquire():
                broken.append(f"{number} was not served")
                return
            inside.append(number)
            if inside != [number]:
                broken.append(f"{inside} at once")
            inside.remove(number)
            try:
                lock.release()
            except ReleaseUnconfirmed:
                pass
            served[number] += 1

    workers = [InBackground(lambda number=number: work(number)) for number in range(6)]  # type: ignore[misc]
    chance = random.Random(7)
    for _ in range(20):
        server = chance.choice(list(valkeys))
        server.pause()
        stop.wait(chance.uniform(0, 0.08))
        server.resume()
        stop.wait(chance.uniform(0, 0.01))
    stop.set()
    for worker in workers:
        worker.result(20)
    assert not broken
    assert min(served) > 3
    nothing_left(valkeys, 3)


# ---- interrupts and timeouts during a hand-off ----


class Struck(BaseException):
    """Raised by the signal handler of these tests."""


@contextmanager
def signals() -> Iterator[Callable[[], None]]:
    """Yields a function that interrupts the main thread."""
    main = threading.main_thread().ident
    assert main is not None

    def strike(number: int, frame: object) -> None:
        raise Struck

    before = signal.signal(signal.SIGUSR1, strike)
    try:
        yield lambda: signal.pthread_kill(main, signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_an_interrupted_waiter_leaves_the_queue(deployment: Deployment, line: Waiters) -> None:
    """As the first waiter, and behind another one."""
    deployment.take()
    for ahead in (0, 1):
        line.join_all(range(ahead))
        lock = deployment.lock()

        def strike(ahead: int = ahead) -> None:
            eventually(lambda: line.size == ahead + 1)
            line.listens()
            hit()

        with signals() as hit:
            striking = InBackground(strike)
            with pytest.raises(Struck):
                lock.acquire()
        striking.result()
        assert lock.lease is None
        assert line.size == ahead
    line.join(1)
    deployment.free()
    line.end()
    assert line.served == [0, 1]


@pytest.mark.parametrize("others", [0, 2])
def test_interrupted_while_it_is_handed_the_lock(engine_kind: str, valkey: LocalNode, others: int) -> None:
    """The waiter has left when the reply arrives: the lock is handed to the next waiter, or released."""
    with FaultProxy(valkey) as proxy:

        def make(**options: Any) -> AnyLock:
            return redbolt.Lock(
                proxy.url, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG, **options
            )

        line = Waiters(make)
        holder = Holder(make())
        lock = make()

        def strike() -> None:
            eventually(lambda: line.size == 1)
            line.join_all(range(others))
            proxy.hold("down")
            holder.let_go()
            eventually(lambda: token_on(valkey) != holder.token)
            hit()

        with signals() as hit:
            striking = InBackground(strike)
            with pytest.raises(Struck):
                lock.acquire()
        striking.result()
        assert lock.lease is None
        proxy.heal()
        holder.releasing.result()
        assert line.end() == [True] * others
        assert line.served == list(range(others))
        assert not line.queue.is_held_here()
        nothing_left([valkey])


def test_its_time_ends_while_it_is_handed_the_lock(engine_kind: str, valkey: LocalNode) -> None:
    """The waiter waits for the outcome of the hand-off, which is known soon. The next one is served, too."""
    with FaultProxy(valkey) as proxy:

        def make(**options: Any) -> AnyLock:
            return redbolt.Lock(
                proxy.url, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG, **options
            )

        line = Waiters(make)
        holder = Holder(make())
        patience = 0.15 * SLACK
        started = now_ns()
        line.join(0, blocking_timeout=patience)
        line.join(1)
        proxy.hold("down")
        holder.let_go()
        eventually(lambda: token_on(valkey) != holder.token)
        eventually(lambda: now_ns() > started + (patience + 0.02) * 1e9)
        assert line.threads[0].is_alive()
        proxy.heal()
        holder.releasing.result()
        assert line.end() == [True, True]
        assert line.served == [0, 1]
        nothing_left([valkey])


def test_the_releaser_is_interrupted_while_the_answer_is_awaited(engine_kind: str, valkey: LocalNode) -> None:
    """The waiter acquires the lock all the same, and the release can be repeated."""
    with FaultProxy(valkey) as proxy:

        def make(**options: Any) -> AnyLock:
            return redbolt.Lock(
                proxy.url, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG, **options
            )

        line = Waiters(make)
        lock = make()
        lock.acquire()
        assert lock.lease is not None
        old = lock.lease.token
        line.join_all(range(2))
        proxy.hold("down")

        def strike() -> None:
            eventually(lambda: token_on(valkey) != old)
            hit()

        with signals() as hit:
            striking = InBackground(strike)
            with pytest.raises(Struck):
                lock.release()
        striking.result()
        assert not lock.held
        proxy.heal()
        lock.release()
        assert line.end() == [True, True]
        assert line.served == [0, 1]
        nothing_left([valkey])


def some(seen: list[Any], outside: int = 150, inside: int = 25) -> list[Any]:
    """A random sample of the places in ``seen``: some outside the pure engine, and some in it."""
    pure = [at for at in seen if "_pure" in at[0].co_filename]
    others = [at for at in seen if "_pure" not in at[0].co_filename]
    assert len(others) > 20
    return random.sample(others, min(outside, len(others))) + random.sample(pure, min(inside, len(pure)))


@pytest.mark.parametrize("longest", ["fixed", "renewed"])
def test_the_releaser_is_interrupted_at_each_place(deployment: Deployment, longest: str) -> None:
    """The waiter acquires the lock all the same, and no key is left."""

    def make(name: str) -> AnyLock:
        return renewed(deployment, name=name) if longest == "renewed" else deployment.lock(name)

    def prepare(name: str) -> tuple[AnyLock, Waiters]:
        lock, line = make(name), Waiters(lambda: make(name))
        lock.acquire()
        line.join(0)
        return lock, line

    for _ in range(2):  # Python 3.12+ traces a function only from its second call on
        lock, line = prepare("first")
        with Interrupt() as nowhere:
            lock.release()
        line.end()
    for at in some(nowhere.seen):
        kinds: list[type[LockNotOwned]] = []
        lock, line = prepare("name")
        interrupted(at, lock.release)
        assert not lock.held or lock.owned(), at
        if lock.lease is not None:
            try:
                lock.release()
            except LockNotOwned as problem:
                kinds.append(type(problem))
        assert kinds in ([], [LockNotOwned]), at
        assert not lock.held
        try:
            assert line.threads[0].result(2) is True, at
        except TimeoutError:
            raise AssertionError(f"the one in line was forgotten: {at}") from None
        assert line.size == 0, at
        assert not line.queue.is_held_here(), at
    nothing_left(deployment.servers)


@pytest.mark.slow
@pytest.mark.parametrize("longest", ["fixed", "renewed"])
def test_an_interrupt_during_a_hand_off_leaves_the_lock_usable(deployment: Deployment, longest: str) -> None:
    """The interrupt hits around the time of the hand-off: the lock is released, or the waiter holds it."""

    def make() -> AnyLock:
        return renewed(deployment) if longest == "renewed" else deployment.lock()

    queue = make()._queue

    def passed_on(at: Any) -> tuple[bool, AnyLock, list[Any]]:
        """Acquire the lock while another thread holds it, which releases it as soon as the caller waits."""
        over = threading.Event()
        holder = Holder(make())

        def release() -> None:
            eventually(lambda: queue.waiters or over.is_set())
            holder.let_go().result()

        releasing = InBackground(release)
        lock = make()
        seen: list[Any] = []
        hit = False
        try:
            with Interrupt(at) as struck:
                lock.acquire()
        except KeyboardInterrupt:
            hit = True
        finally:
            seen = struck.seen
            over.set()
            releasing.result()
        return hit, lock, seen

    places: list[Any] = []
    for _ in range(2):
        _, lock, places = passed_on(None)
        lock.release()
    for at in some(places):
        hit, lock, _ = passed_on(at)
        if hit:
            assert lock.lease is None, at
        else:
            lock.release()
        assert not queue.waiters, at
        assert not queue.is_held_here(), at
        other = Waiters(make)
        assert other.join(0, blocking_timeout=2 * SLACK).result() is True, at
    nothing_left(deployment.servers)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["acquire", "release"])
@pytest.mark.parametrize("longest", ["fixed", "renewed"])
@pytest.mark.parametrize("lock_type", ["Lock", "RedLock"])
def test_interrupts_at_any_moment_while_others_pass_it_on(
    engine_kind: str, valkeys: LocalNodes, lock_type: str, longest: str, call: str
) -> None:
    urls = [server.url for server in valkeys][: LOCK_TYPES[lock_type]]
    span = 0.002 if call == "acquire" else 0.0004
    arguments: dict[str, Any] = {
        "lock_type": lock_type,
        "urls": urls,
        "engine_kind": engine_kind,
        "call": call,
    }
    arguments["renewed"] = longest == "renewed"
    with program("lines", "interrupted", times=250, span=span * SLACK, **arguments) as process:
        result = json.loads(finish(process, 60))
    assert result["wrong"] == []
    assert result["hit"] > 20
    assert min(result["served"]) > 10
