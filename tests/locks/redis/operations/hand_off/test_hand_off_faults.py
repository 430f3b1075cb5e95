"""Hand-offs while nodes fail."""

from __future__ import annotations

import random
import threading
from contextlib import ExitStack
from typing import Any, Literal

import pytest

import redbolt
from redbolt import LockLost, ReleaseUnconfirmed
from redbolt._redis.engine import Settings
from redbolt._redis.protocol.commands import (
    ACQUIRE,
    EXISTS,
    HAND_OFF,
    REENTRANT_ACQUIRE,
    REENTRANT_HAND_OFF,
    Command,
)
from redbolt.local import LocalNodes
from tests.locks.redis.operations.hand_off.helpers import LONG_TIMEOUT, tokens
from tests.support.clients import LONG_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.deployments import NAME, Deployment
from tests.support.faults import FAULT_TIMEOUT, TOLERANCE, FaultyNodes, finishes_within
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground, send_request
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake
from tests.support.timing_checks import timing_check
from tests.support.waiters import AnyLock, HeldSection, Holder, Waiters, assert_no_keys_left, token_on

ENTER_LUA = REENTRANT_ACQUIRE.variants[-1][1]


MINORITY_FAULTS = ["paused", "killed", "emptied", "sliced", "cut", "lost", "partitioned", "refused"]


@pytest.mark.timing
@pytest.mark.parametrize("fault", MINORITY_FAULTS)
@pytest.mark.parametrize("faulty_count", [1, 2])
def test_hand_off_succeeds_while_a_minority_of_nodes_fails(
    engine_kind: str, valkeys: LocalNodes, fault: str, faulty_count: int
) -> None:
    """The hand-off is confirmed in time, and the old token stays on no node."""
    with FaultyNodes(valkeys, 5, faulty_count, fault, engine_kind) as faulty_nodes:
        faulty_nodes.warm_up()

        def make_lock(**options: Any) -> AnyLock:
            return faulty_nodes.lock(NAME, blocking=True, sleep=60, **options)

        waiters, section = Waiters(make_lock), HeldSection()
        holder = Holder(make_lock())
        eventually(lambda: list(map(token_on, faulty_nodes.servers())) == [holder.token] * 5)
        waiters.join(0, inside=section)
        waiters.join(1)
        faulty_nodes.start_fault()
        with finishes_within(FAULT_TIMEOUT + TOLERANCE):
            holder.start_release().result()
        lease = section.inside()
        assert lease.token != holder.token
        assert lease.held
        eventually(lambda: list(map(token_on, faulty_nodes.good)) == [lease.token] * len(faulty_nodes.good))
        faulty_nodes.clear_faults()
        eventually(
            lambda: holder.token not in map(token_on, faulty_nodes.servers()), 2, "the old token is gone"
        )
        section.leave()
        assert waiters.end() == [True, True]
        assert_no_keys_left(faulty_nodes.servers(), 2)


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["paused", "killed", "cut", "lost", "partitioned", "refused"])
@pytest.mark.parametrize(("node_count", "faulty_count"), [(1, 1), (5, 3), (5, 5)])
def test_hand_off_without_a_quorum_is_undone(
    engine_kind: str, valkeys: LocalNodes, fault: str, node_count: int, faulty_count: int
) -> None:
    """Nodes that replaced the token undo that, and the release can be retried. The waiters keep waiting, and
    acquire the lock when the nodes recover.
    """
    with FaultyNodes(valkeys, node_count, faulty_count, fault, engine_kind) as faulty_nodes:
        faulty_nodes.warm_up()

        def make_lock(**options: Any) -> AnyLock:
            return faulty_nodes.lock(NAME, blocking=True, sleep=0.02, **options)

        waiters, section = Waiters(make_lock), HeldSection()
        holder = make_lock()
        holder.acquire()
        assert holder.lease is not None
        old = holder.lease
        eventually(lambda: list(map(token_on, faulty_nodes.servers())) == [old.token] * node_count)
        waiters.join(0, inside=section)
        waiters.join(1)
        faulty_nodes.start_fault()
        confirmed = False
        with finishes_within(FAULT_TIMEOUT + TOLERANCE):
            try:
                holder.release()
                confirmed = True
            except ReleaseUnconfirmed:
                assert holder.lease is old
        assert not holder.held
        if fault not in ("cut", "lost"):  # "cut" and "lost" affect only one reply, so recovery may be instant
            assert not confirmed
            assert waiters.served == []
        faulty_nodes.clear_faults()
        if not confirmed:

            def retry_release() -> bool:
                try:
                    holder.release()
                except ReleaseUnconfirmed:
                    return False
                except LockLost:
                    assert fault == "killed"  # killed servers restart without their keys
                return True

            eventually(retry_release, 5, "the release is confirmed")
        lease = section.inside()
        assert lease.held
        assert lease.token != old.token
        section.leave()
        assert waiters.end() == [True, True]
        assert waiters.served == [0, 1]
        assert_no_keys_left(faulty_nodes.servers(), 2)


@pytest.mark.parametrize("node_count", [1, 5])
def test_lost_lock_is_not_handed_off(engine_kind: str, valkeys: LocalNodes, node_count: int) -> None:
    with FaultyNodes(valkeys, node_count, 0, "emptied", engine_kind) as faulty_nodes:

        def make_lock(**options: Any) -> AnyLock:
            return faulty_nodes.lock(NAME, blocking=True, sleep=60, node_timeout=LONG_NODE_TIMEOUT, **options)

        waiters, section = Waiters(make_lock), HeldSection()
        holder = Holder(make_lock())
        waiters.join(0, inside=section)
        for server in faulty_nodes.good:
            eventually(lambda server=server: raw(server, "DEL", NAME) == 1)  # type: ignore[misc]
        try:
            with pytest.raises(LockLost):
                holder.start_release().result()
            section.inside()
        finally:
            section.leave()
        assert waiters.end() == [True]
        assert_no_keys_left(faulty_nodes.servers())


@pytest.mark.timing
@pytest.mark.parametrize("reply_order", ["first", "last"])
@pytest.mark.parametrize("lost", [1, 2])
@pytest.mark.usefixtures("untimed_turns")
def test_a_hand_off_restores_the_key_on_a_node_that_lost_it(
    engine_kind: str, valkeys: LocalNodes, reply_order: str, lost: int
) -> None:
    """Without the restore, the lock would tolerate fewer node failures. A node that replies after the quorum
    is restored slightly later.
    """
    with ExitStack() as stack:
        proxies = [stack.enter_context(FaultProxy(server)) for server in valkeys]
        urls = [proxy.url for proxy in proxies]

        def make_lock(**options: Any) -> AnyLock:
            return redbolt.RedLock(
                urls, NAME, 10, sleep=60, engine=engine_kind, node_timeout=LONG_TIMEOUT, **options
            )

        waiters, section = Waiters(make_lock), HeldSection()
        holder = Holder(make_lock())
        eventually(lambda: list(map(token_on, valkeys)) == [holder.token] * 5)
        more = 0 if reply_order == "first" else 3
        waiters.join_all(range(more))
        waiters.join(more, inside=section)
        waiters.wait_until_listening()
        missing_key_nodes = list(valkeys)[5 - lost :]
        for server in missing_key_nodes:
            raw(server, "DEL", NAME)
        for proxy in proxies[: 5 - lost] if reply_order == "first" else proxies[5 - lost :]:
            proxy.delay(down=0.02 * SLACK)
        holder.start_release().result()
        lease = section.inside()
        try:
            eventually(
                lambda: list(map(token_on, valkeys)) == [lease.token] * 5, 1, "each node has the new token"
            )
            for server in missing_key_nodes:
                ttl_ms = raw(server, "PTTL", NAME)
                assert 0 < ttl_ms <= 10_000
                with timing_check():
                    assert ttl_ms > 9_000 - 1000 * TOLERANCE
        finally:
            section.leave()
            waiters.end()
        assert_no_keys_left(valkeys)


def test_a_lock_held_by_another_client_is_not_handed_off(deployment: Deployment, waiters: Waiters) -> None:
    holder = Holder(deployment.lock())
    waiters.join(0)
    waiters.wait_until_listening()
    deployment.take()
    foreign = tokens(deployment)
    with pytest.raises(LockLost):
        holder.start_release().result()
    assert tokens(deployment) == foreign
    assert waiters.served == []
    assert waiters.size == 1
    deployment.free()


@pytest.mark.parametrize("swap", [HAND_OFF, REENTRANT_HAND_OFF], ids=lambda command: command.name)
def test_hand_off_is_ordered_after_an_unanswered_write_of_the_previous_token(
    engine_of, valkeys: LocalNodes, swap: Command
) -> None:
    """The hand-off uses that write's connection, even if it is busy, so that the node runs both in order."""
    asked = threading.Event()

    def answer(argv: Argv) -> bytes | None:
        if argv[0] == b"EXISTS":
            asked.set()
        return OK if argv[0] == b"SET" and b"NX" in argv else (b":1\r\n" if ENTER_LUA in argv else None)

    take, extra = (ACQUIRE, ()) if swap is HAND_OFF else (REENTRANT_ACQUIRE, (b"channel",))
    with ScriptedNode(answer=answer, background=handshake) as slow:
        engine = engine_of(slow.url, valkeys[0].url, valkeys[1].url)
        limit = round(2 * SLACK * 1e9)

        def run(command: Command, token: bytes, *more: bytes, quorum: int = 2) -> bool:
            votes = engine.votes()
            granted: bool = engine.attempt(
                votes, b"name", token, Settings(10_000, quorum, 10**8, limit, command), (*extra, *more)
            )
            return granted

        assert run(take, b"one", quorum=3)
        assert run(swap, b"two", b"one")
        busy = InBackground(lambda: send_request(engine, EXISTS, key=b"other", quorum=3, limit=1))
        assert asked.wait(LONG_TIMEOUT)
        assert run(swap, b"three", b"two")

        def sent() -> list[int]:
            return [one.connection for one in slow.received() if b"three" in one.argv]

        assert eventually(sent) == [0]
        busy.result()
        engine.close()


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["up", "down"])
def test_consecutive_hand_offs_leave_no_token_on_a_delayed_node(
    engine_kind: str, valkeys: LocalNodes, direction: Literal["up", "down"]
) -> None:
    """Delayed commands reach the node in any order across its connections, some of which other threads use
    meanwhile. No token may stay on the node.
    """
    with FaultProxy(valkeys[0]) as proxy:
        urls = [proxy.url, *(server.url for server in list(valkeys)[1:])]
        options: Any = {"sleep": 60, "engine": engine_kind, "node_timeout": 0.5 * SLACK, "max_handoffs": 100}
        stop = threading.Event()

        def make_lock() -> AnyLock:
            return redbolt.RedLock(urls, NAME, 20, **options)

        def disturb(number: int) -> None:
            other = redbolt.RedLock(urls, f"other {number}", 20, **options)
            while not stop.is_set():
                with other:
                    pass

        others = [InBackground(lambda number=number: disturb(number)) for number in range(3)]  # type: ignore[misc]
        for attempt in range(15):
            waiters, section = Waiters(make_lock), HeldSection()
            holder = Holder(make_lock())
            waiters.join_all(range(3))
            waiters.join(3, inside=section)
            waiters.join_all(range(4, 8))
            proxy.hold(direction)
            holder.start_release().result()
            section.inside()
            if attempt % 2:
                proxy.clear_faults()
            section.leave()
            waiters.end()
            proxy.clear_faults()

            def has_no_tokens() -> bool:
                found = list(map(token_on, valkeys))
                assert not any(found), str(found)
                return True

            eventually(has_no_tokens, 2, f"no token is left in round {attempt}")
        stop.set()
        for other in others:
            other.result()
        assert_no_keys_left(valkeys, 2)


@pytest.mark.heavy
def test_hand_offs_work_while_nodes_are_paused_and_resumed(engine_kind: str, valkeys: LocalNodes) -> None:
    """Nodes are paused and resumed one after another. There is never more than one holder, every worker
    acquires the lock, and no token is left.
    """
    inside: list[int] = []
    violations: list[str] = []
    served = [0] * 6
    stop = threading.Event()
    urls = [server.url for server in valkeys]

    def work(number: int) -> None:
        lock = redbolt.RedLock(urls, NAME, 10, sleep=0.01, engine=engine_kind, blocking_timeout=10 * SLACK)
        while not stop.is_set():
            if not lock.acquire():
                violations.append(f"{number} was not served")
                return
            inside.append(number)
            if inside != [number]:
                violations.append(f"{inside} at once")
            inside.remove(number)
            try:
                lock.release()
            except ReleaseUnconfirmed:
                pass
            served[number] += 1

    workers = [InBackground(lambda number=number: work(number)) for number in range(6)]  # type: ignore[misc]
    rng = random.Random(7)
    for _ in range(20):
        server = rng.choice(list(valkeys))
        server.pause()
        stop.wait(rng.uniform(0, 0.08))
        server.resume()
        stop.wait(rng.uniform(0, 0.01))
    try:
        eventually(lambda: violations or min(served) > 3)
    finally:
        stop.set()
    for worker in workers:
        worker.result(20)
    assert not violations
    assert_no_keys_left(valkeys, 3)


def test_restored_key_is_kept_if_the_restore_fails_on_another_node(engine_kind, valkeys, monkeypatch):
    def make_lock():
        return redbolt.RedLock(
            [node.url for node in valkeys], NAME, 60, engine=engine_kind, node_timeout=LONG_TIMEOUT
        )

    # The waiter stays idle.
    monkeypatch.setattr("redbolt._locks.redis.waiting.wait_loop.HAND_OFF_WAIT_NS", 60 * 10**9)
    waiters, section = Waiters(make_lock), HeldSection()
    holder = Holder(make_lock())
    eventually(lambda: list(map(token_on, valkeys)) == [holder.token] * 5)
    waiters.join(0, inside=section)
    raw(valkeys[4], "SET", NAME, "a contender's", "PX", 60_000)
    raw(valkeys[3], "DEL", NAME)
    # Both refusals count as if they had arrived before the quorum's replies.
    monkeypatch.setattr(
        "redbolt._locks.redis.operations.hand_off._classify_nodes", lambda *_: (0b11000, 0, 0)
    )

    holder.start_release().result()
    lease = section.inside()
    try:
        eventually(lambda: not holder.lock._lock_engine.pending(lease.value))
        assert token_on(valkeys[3]) == lease.value
    finally:
        section.leave()
        waiters.end()
