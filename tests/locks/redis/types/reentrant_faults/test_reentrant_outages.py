"""ReentrantLock when the server or the network fails, before and while it is held."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

import redbolt
from redbolt import LockLost, LockNotOwned, NodesUnavailable, ReentrantLock, ReleaseUnconfirmed
from redbolt.local import LocalNode
from tests.locks.redis.types.reentrant.helpers import LockServer, Subscriber, owner_of
from tests.locks.redis.types.reentrant_faults.helpers import (
    LATCHES,
    SCHEDULING_DELAY,
    expect_no_latches,
    make_lock,
    retry_until_available,
    warm_up,
)
from tests.support.clients import SHORT_NODE_TIMEOUT, SLACK, eventually
from tests.support.faults import FAULT_TIMEOUT, FAULTS, FaultyNode, NetworkFault, finishes_within, paused
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, Step
from tests.support.timing_checks import timing_check

CHANNEL = "redisson_lock__channel:{name}"


@pytest.fixture
def subscriber(valkey: LocalNode) -> Iterator[Subscriber]:
    """A subscriber to the channel of the lock "name"."""
    subscription = Subscriber(valkey, CHANNEL)
    yield subscription
    subscription.close()


@pytest.fixture
def any_server_subscriber(node: LocalNode) -> Iterator[Subscriber]:
    """A subscriber to the lock's channel, on each kind of server."""
    subscription = Subscriber(node, CHANNEL)
    yield subscription
    subscription.close()


def expect_messages(subscriber: Subscriber, *messages: bytes) -> None:
    """Wait until exactly these messages have arrived since the last call."""
    received: list[bytes] = []

    def has_all_messages() -> bool:
        received.extend(subscriber.new_messages())
        assert len(received) <= len(messages), received
        return received == list(messages)

    eventually(has_all_messages, 2, f"{messages} are published")


# ---- a server that cannot be reached ----


NO_REPLY_FAULTS = ("paused", "killed", "partitioned", "refused", "lost", "cut", "garbage")
"""Faults during which the client gets no valid reply."""
DATA_PRESERVING_FAULTS = ("paused", "partitioned", "refused", "lost", "cut")
"""The faults in `NO_REPLY_FAULTS` after which the server still has its data."""


@contextmanager
def faulty_server(lock_server: LockServer, fault: str) -> Iterator[FaultyNode]:
    """Yield the server, or the link to it, with a fault that the test can inject later."""
    faulty = FAULTS[fault](lock_server.node)
    try:
        yield faulty
    finally:
        faulty.clear_faults()
        redbolt.close()
        faulty.close()


@pytest.mark.timing
@pytest.mark.parametrize("fault", NO_REPLY_FAULTS)
def test_a_failed_acquire_leaves_no_key(lock_server: LockServer, fault: str) -> None:
    with faulty_server(lock_server, fault) as faulty:
        lock = make_lock(faulty.url, lock_server.engine_kind)
        lock.acquire()
        lock.release()
        faulty.start_fault()
        with finishes_within(FAULT_TIMEOUT + SCHEDULING_DELAY), pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)
        assert list(caught.value.causes) == [redbolt.Node.from_url(faulty.url).address]
        assert (lock.held, lock.lease, lock.hold_count) == (False, None, 0)
        faulty.clear_faults()
        if faulty.server is None:
            return
        eventually(lambda: lock_server.locks() == [], 2, "nothing is left")
        with timing_check():
            assert retry_until_available(lambda: lock.acquire(blocking=False)) is True
        assert lock_server.counts() == [1]
        lock.release()
        assert lock_server.locks() == []


@pytest.mark.timing
def test_an_acquire_on_a_paused_server_is_undone_when_the_server_resumes(
    any_server: LockServer, any_server_subscriber: Subscriber
) -> None:
    """The undo publishes a message, so that clients which saw the lock as taken try again."""
    lock = make_lock(any_server.node.url, any_server.engine_kind, node_timeout=SHORT_NODE_TIMEOUT)
    warm_up(lock)
    expect_messages(any_server_subscriber, b"0")
    for _ in range(3):
        with paused(any_server.node), pytest.raises(NodesUnavailable):
            lock.acquire(blocking=False)
        expect_messages(any_server_subscriber, b"0")
        with timing_check():
            assert any_server.locks() == []
        retry_until_available(lock.locked)


@pytest.mark.timing
@pytest.mark.parametrize("fault", DATA_PRESERVING_FAULTS)
def test_a_waiting_acquire_succeeds_after_the_server_recovers(
    lock_server: LockServer, fault: str, background: ThreadPoolExecutor
) -> None:
    with faulty_server(lock_server, fault) as faulty:
        lock = make_lock(faulty.url, lock_server.engine_kind, node_timeout=SHORT_NODE_TIMEOUT)
        warm_up(lock)
        faulty.start_fault()

        def cycle() -> int:
            with lock, lock:
                return lock.hold_count

        waiting = background.submit(cycle)
        if fault in ("lost", "cut"):
            assert isinstance(faulty, NetworkFault)
            eventually(lambda: faulty.proxy.replies_lost, what="the first attempt's reply was lost")
        faulty.clear_faults()
        assert waiting.result(10 * SLACK) == 2
        eventually(lambda: lock_server.locks() == [], 2, "nothing is left")


# ---- faults while the lock is held ----


@pytest.mark.timing
@pytest.mark.parametrize("fault", NO_REPLY_FAULTS)
@pytest.mark.parametrize("use_with", [False, True])
def test_unanswered_reentry_keeps_the_hold_count(lock_server: LockServer, fault: str, use_with: bool) -> None:
    with faulty_server(lock_server, fault) as faulty:
        lock, shorter = (
            make_lock(faulty.url, lock_server.engine_kind, 20),
            make_lock(faulty.url, lock_server.engine_kind, 10, blocking=False),
        )
        lock.acquire()
        lock.acquire()
        owner = owner_of(lock)
        faulty.start_fault()
        with finishes_within(FAULT_TIMEOUT + SCHEDULING_DELAY), pytest.raises(NodesUnavailable):
            if use_with:
                with shorter:
                    pytest.fail("this block must not run")
            else:
                shorter.acquire()
        assert lock.hold_count == shorter.hold_count == 2
        assert lock.held
        assert lock.left() <= 20  # the longest timeout among the active holds applies
        with timing_check():
            assert lock.left() > 18
        faulty.clear_faults()
        if fault in DATA_PRESERVING_FAULTS:
            assert retry_until_available(lock.reacquire)
            assert lock_server.holders() == {owner: b"2"}
            lock_server.assert_ttl(18, 20)
            lock.release()
            assert lock_server.holders() == {owner: b"1"}
            lock.release()
            assert lock_server.locks() == []
        elif faulty.server is not None:
            with pytest.raises(LockLost):
                retry_until_available(lock.reacquire)


@pytest.mark.timing
@pytest.mark.parametrize("fault", DATA_PRESERVING_FAULTS)
def test_reentry_is_retried_until_the_server_recovers(lock_server: LockServer, fault: str) -> None:
    with faulty_server(lock_server, fault) as faulty, ThreadPoolExecutor(1) as pool:
        lock = make_lock(faulty.url, lock_server.engine_kind, 20, node_timeout=SHORT_NODE_TIMEOUT)
        warm_up(lock)
        lock.acquire()
        owner = owner_of(lock)
        faulty.start_fault()

        def recover_later() -> None:
            time.sleep(2 * SHORT_NODE_TIMEOUT)
            faulty.clear_faults()

        recovery = pool.submit(recover_later)
        assert lock.acquire(blocking_timeout=10 * SLACK) is True
        recovery.result(5)
        assert lock.hold_count == 2
        assert lock_server.holders() == {owner: b"2"}
        lock.release()
        lock.release()
        assert lock_server.locks() == []


@pytest.mark.timing
@pytest.mark.parametrize("bound", ["time", "tries"])
def test_reentry_gives_up_at_the_blocking_timeout_or_retry_limit(lock_server: LockServer, bound: str) -> None:
    lock = make_lock(lock_server.node.url, lock_server.engine_kind, 20)
    lock.acquire()
    lock_server.node.kill()
    retry = redbolt.Retry(count=3, delay=0.05)
    other = make_lock(
        lock_server.node.url, lock_server.engine_kind, 20, retry=retry if bound == "tries" else None
    )
    with (
        finishes_within(0.2 + FAULT_TIMEOUT + SCHEDULING_DELAY),
        pytest.raises(NodesUnavailable, match="cannot acquire"),
    ):
        other.acquire(blocking_timeout=0.2 if bound == "time" else None)
    assert lock.hold_count == 1
    assert lock.held


@pytest.mark.timing
def test_failed_reentry_drops_a_lease_that_expires_during_the_retries(
    lock_server: LockServer, clock: Callable[[float], None], background: ThreadPoolExecutor
) -> None:
    """Once the lease has expired, the re-entry continues as an ordinary acquire."""
    lock = make_lock(lock_server.node.url, lock_server.engine_kind, 5)
    lock.acquire()
    lock_server.node.kill()
    clock(5 - 0.3)
    with finishes_within(0.6 + FAULT_TIMEOUT + 0.2 * SLACK), pytest.raises(NodesUnavailable):
        lock.acquire(blocking_timeout=0.6)
    assert (lock.held, lock.hold_count, lock.lease) == (False, 0, None)


@pytest.mark.timing
@pytest.mark.parametrize("fault", NO_REPLY_FAULTS)
def test_partial_release_succeeds_without_a_reply(lock_server: LockServer, fault: str) -> None:
    with faulty_server(lock_server, fault) as faulty:
        lock, shorter = (
            make_lock(faulty.url, lock_server.engine_kind, 20),
            make_lock(faulty.url, lock_server.engine_kind, 10),
        )
        lock.acquire()
        lock.acquire()
        lock.acquire()
        owner = owner_of(lock)
        faulty.start_fault()
        with finishes_within(FAULT_TIMEOUT + SCHEDULING_DELAY):
            shorter.release()
        assert lock.hold_count == 2
        assert lock.held
        assert lock.left() <= 20  # the longest timeout among the active holds applies
        with timing_check():
            assert lock.left() > 18
        faulty.clear_faults()
        if fault in DATA_PRESERVING_FAULTS:
            assert retry_until_available(lock.reacquire)
            assert lock_server.holders() == {owner: b"2"}  # the next command has corrected the count
            assert 18 < lock.left() <= 20
            lock.release()
            lock.release()
            assert lock_server.locks() == []
        elif faulty.server is not None:
            with pytest.raises(LockLost):
                retry_until_available(lock.reacquire)


@pytest.mark.timing
def test_only_the_outermost_block_raises_if_the_server_is_down(lock_server: LockServer) -> None:
    lock = make_lock(lock_server.node.url, lock_server.engine_kind, 20, node_timeout=SHORT_NODE_TIMEOUT)
    with pytest.raises(ReleaseUnconfirmed):
        with lock:
            with lock:
                lock_server.node.kill()
            assert lock.hold_count == 1


@pytest.mark.timing
@pytest.mark.parametrize("fault", NO_REPLY_FAULTS)
def test_unconfirmed_final_release_can_be_retried(
    lock_server: LockServer, subscriber: Subscriber, fault: str
) -> None:
    with faulty_server(lock_server, fault) as faulty:
        lock = make_lock(faulty.url, lock_server.engine_kind, 20)
        lock.acquire()
        faulty.start_fault()
        for _ in range(2 if fault in ("paused", "killed", "partitioned", "refused") else 1):
            with finishes_within(FAULT_TIMEOUT + SCHEDULING_DELAY), pytest.raises(ReleaseUnconfirmed):
                lock.release()
            assert not lock.held
            assert lock.hold_count == 0
            assert lock.lease is not None
        faulty.clear_faults()
        if faulty.server is None:
            return
        retry_until_available(lock.release)
        assert lock.lease is None
        assert lock_server.locks() == []
        if fault in DATA_PRESERVING_FAULTS:
            expect_messages(subscriber, b"0")
        with pytest.raises(LockNotOwned) as caught:
            lock.release()
        assert type(caught.value) is LockNotOwned


@pytest.mark.timing
@pytest.mark.parametrize("then", ["silence", "reset"])
@pytest.mark.parametrize("late", [False, True])
def test_retried_release_is_confirmed_by_its_unlock_latch(
    lock_server: LockServer,
    proxy: FaultProxy,
    subscriber: Subscriber,
    monitor: Monitor,
    clock: Any,
    then: Any,
    late: bool,
) -> None:
    """The retry succeeds even after the lease has expired, because the latch proves that the first release
    arrived in time.
    """
    lock = make_lock(proxy.url, lock_server.engine_kind)
    warm_up(lock)
    expect_messages(subscriber, b"0")
    lock.acquire()
    lease = lock.lease
    assert lease is not None
    owner = lease.token.decode()
    monitor.seen()
    proxy.drop_reply("EVALSHA", then)
    with finishes_within(FAULT_TIMEOUT + SCHEDULING_DELAY), pytest.raises(ReleaseUnconfirmed):
        lock.release()
    assert not lock.held
    with timing_check():
        assert proxy.replies_lost == 1
        assert lock_server.locks() == []
    (latch,) = lock_server.ask("KEYS", LATCHES)
    assert lock_server.ask("GET", latch) == b"1"
    assert 10_000 < lock_server.ask("PTTL", latch) <= 20_000
    if late:
        clock(10)
    retry_until_available(lock.release)
    assert lock.lease is None
    expect_messages(subscriber, b"0")
    expect_no_latches(lock_server.node.port)
    seen = monitor.seen()
    sent = [
        arguments[4:7] for arguments in seen if arguments[0] in ("EVAL", "EVALSHA") and arguments[2] == "3"
    ]
    assert len(sent) >= 2
    assert set(sent) == {(CHANNEL, latch.decode(), owner)}  # each retry sends the same arguments
    assert seen.count((".SET", latch.decode(), "1", "PX", "20000")) == 1
    assert (".EXISTS", latch.decode()) in seen
    assert seen[-1] != ("DEL", "name")
    with timing_check():
        assert [arguments for arguments in seen if arguments[0] == "DEL"] == [("DEL", latch.decode())]


@pytest.mark.timing
@pytest.mark.parametrize("late", [False, True])
def test_retried_release_without_unlock_latch_succeeds_only_while_the_lease_is_valid(
    lock_server: LockServer, proxy: FaultProxy, clock: Callable[[float], None], late: bool
) -> None:
    lock = make_lock(proxy.url, lock_server.engine_kind, node_timeout=SHORT_NODE_TIMEOUT)
    warm_up(lock)
    lock.acquire()
    proxy.drop_reply("EVALSHA", "reset")
    with pytest.raises(ReleaseUnconfirmed):
        lock.release()
    (latch,) = eventually(lambda: lock_server.ask("KEYS", LATCHES), what="the server has run the release")
    lock_server.ask("DEL", latch)
    if late:
        clock(10)
        with pytest.raises(LockLost):
            retry_until_available(lock.release)
    else:
        retry_until_available(lock.release)
    assert lock.lease is None


def test_unlock_latch_of_an_earlier_release_does_not_hide_a_loss(lock_server: LockServer) -> None:
    lock = lock_server.lock()
    for _ in range(2):
        lock.acquire()
        lock_server.ask("DEL", "name")
        with pytest.raises(LockLost):
            lock.release()
        lock.acquire()
        lock.release()


def test_final_release_deletes_the_key_despite_a_wrong_server_hold_count(lock_server: LockServer) -> None:
    lock = lock_server.lock()
    lock.acquire()
    lock_server.ask("HSET", "name", owner_of(lock), 17)
    lock.release()
    assert lock_server.locks() == []


def test_reentry_granted_after_the_lease_expired_fails_and_is_undone(
    engine_kind: str, clock: Callable[[float], None]
) -> None:
    """The reply to the re-entry arrives after the lease has expired."""

    def answer(argv: Argv) -> bytes | Step:
        if argv[-1] != b"2":
            return b":1\r\n" if argv[-1] == b"600" else b":0\r\n"

        def late(peer: Any) -> None:
            clock(1)
            peer.send(b":1\r\n")

        return Step("late", late)

    with ScriptedNode(answer=answer) as node:
        lock, short = (
            ReentrantLock(node.url, "name", s, node_timeout=5, engine=engine_kind) for s in (0.6, 0.5)
        )
        assert lock.acquire()
        assert short.acquire(blocking=False) is False
        assert (lock.held, lock.hold_count, lock.lease) == (False, 0, None)
        eventually(lambda: [one for one in node.received("EVAL") if b"publish" in one.argv[1]], 2)
        redbolt.close()


def test_held_lock_stays_usable_after_redbolt_close(lock_server: LockServer) -> None:
    lock = lock_server.lock()
    lock.acquire()
    redbolt.close()
    lock.acquire()
    assert lock_server.counts() == [2]
    redbolt.close()
    lock.release()
    lock.release()
    assert lock_server.locks() == []
    lock._lock_engine.close()  # `redbolt.close` no longer tracks this engine
