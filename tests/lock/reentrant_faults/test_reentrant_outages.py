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
from tests.lock.reentrant.helpers import Ear, Spot, owner_of
from tests.lock.reentrant_faults.helpers import LATCHES, E, latches_gone, repeated, through, warm
from tests.support.clients import BRIEF, SLACK, eventually
from tests.support.faults import FAULTS, Bad, BadLink, T, paused, within
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.scripted import ScriptedNode
from tests.support.steps import Argv, Step
from tests.support.time_checks import check_of_time

CHANNEL = "redisson_lock__channel:{name}"


@pytest.fixture
def ear(valkey: LocalNode) -> Iterator[Ear]:
    """A subscriber to the channel of the lock "name"."""
    listening = Ear(valkey, CHANNEL)
    yield listening
    listening.close()


@pytest.fixture
def any_ear(node: LocalNode) -> Iterator[Ear]:
    """The same for each kind of server."""
    listening = Ear(node, CHANNEL)
    yield listening
    listening.close()


def hears(ear: Ear, *messages: bytes) -> None:
    """Wait until exactly these messages have arrived since the last call."""
    heard: list[bytes] = []

    def all_of_them() -> bool:
        heard.extend(ear.heard())
        assert len(heard) <= len(messages), heard
        return heard == list(messages)

    eventually(all_of_them, 2, f"{messages} are published")


# ---- a server that cannot be reached ----


SILENT = ("paused", "killed", "partitioned", "refused", "lost", "cut", "garbage")
"""Faults during which the client gets no valid reply."""
KEEPING = ("paused", "partitioned", "refused", "lost", "cut")
"""The faults in `SILENT` after which the server still has its data."""


@contextmanager
def struck(spot: Spot, fault: str) -> Iterator[Bad]:
    """The server, or the link to it, with a fault that begins when the test calls `strike`."""
    bad = FAULTS[fault](spot.node)
    try:
        yield bad
    finally:
        bad.heal()
        redbolt.close()
        bad.close()


@pytest.mark.timing
@pytest.mark.parametrize("fault", SILENT)
def test_a_failed_acquire_leaves_no_key(spot: Spot, fault: str) -> None:
    with struck(spot, fault) as bad:
        lock = through(bad.url, spot.engine_kind)
        lock.acquire()
        lock.release()
        bad.strike()
        with within(T + E), pytest.raises(NodesUnavailable) as caught:
            lock.acquire(blocking=False)
        assert list(caught.value.causes) == [redbolt.Node.from_url(bad.url).address]
        assert (lock.held, lock.lease, lock.hold_count) == (False, None, 0)
        bad.heal()
        if bad.server is None:
            return
        eventually(lambda: spot.locks() == [], 2, "nothing is left")
        with check_of_time():
            assert repeated(lambda: lock.acquire(blocking=False)) is True
        assert spot.counts() == [1]
        lock.release()
        assert spot.locks() == []


@pytest.mark.timing
def test_an_acquire_on_a_paused_server_is_undone_when_the_server_resumes(
    any_spot: Spot, any_ear: Ear
) -> None:
    """The undo publishes a message, so that clients which saw the lock as taken try again."""
    lock = through(any_spot.node.url, any_spot.engine_kind, node_timeout=BRIEF)
    warm(lock)
    hears(any_ear, b"0")
    for _ in range(3):
        with paused(any_spot.node), pytest.raises(NodesUnavailable):
            lock.acquire(blocking=False)
        hears(any_ear, b"0")
        with check_of_time():
            assert any_spot.locks() == []
        repeated(lock.locked)


@pytest.mark.timing
@pytest.mark.parametrize("fault", KEEPING)
def test_a_waiting_acquire_succeeds_after_the_server_recovers(
    spot: Spot, fault: str, background: ThreadPoolExecutor
) -> None:
    with struck(spot, fault) as bad:
        lock = through(bad.url, spot.engine_kind, node_timeout=BRIEF)
        warm(lock)
        bad.strike()

        def cycle() -> int:
            with lock, lock:
                return lock.hold_count

        waiting = background.submit(cycle)
        if fault in ("lost", "cut"):
            assert isinstance(bad, BadLink)
            eventually(lambda: bad.proxy.replies_lost, what="the first try has failed")
        bad.heal()
        assert waiting.result(10 * SLACK) == 2
        eventually(lambda: spot.locks() == [], 2, "nothing is left")


# ---- while it is held ----


@pytest.mark.timing
@pytest.mark.parametrize("fault", SILENT)
@pytest.mark.parametrize("inside", [False, True])
def test_a_reentry_that_cannot_be_answered_changes_no_count(spot: Spot, fault: str, inside: bool) -> None:
    with struck(spot, fault) as bad:
        lock, shorter = (
            through(bad.url, spot.engine_kind, 20),
            through(bad.url, spot.engine_kind, 10, blocking=False),
        )
        lock.acquire()
        lock.acquire()
        owner = owner_of(lock)
        bad.strike()
        with within(T + E), pytest.raises(NodesUnavailable):
            if inside:
                with shorter:
                    pytest.fail("this block must not run")
            else:
                shorter.acquire()
        assert lock.hold_count == shorter.hold_count == 2
        assert lock.held
        assert lock.left() <= 20  # the longest lease of the open holds
        with check_of_time():
            assert lock.left() > 18
        bad.heal()
        if fault in KEEPING:
            assert repeated(lock.reacquire)
            assert spot.holders() == {owner: b"2"}
            spot.lives(18, 20)
            lock.release()
            assert spot.holders() == {owner: b"1"}
            lock.release()
            assert spot.locks() == []
        elif bad.server is not None:
            with pytest.raises(LockLost):
                repeated(lock.reacquire)


@pytest.mark.timing
@pytest.mark.parametrize("fault", KEEPING)
def test_a_reentry_is_repeated_within_its_time(spot: Spot, fault: str) -> None:
    with struck(spot, fault) as bad, ThreadPoolExecutor(1) as pool:
        lock = through(bad.url, spot.engine_kind, 20, node_timeout=BRIEF)
        warm(lock)
        lock.acquire()
        owner = owner_of(lock)
        bad.strike()

        def heal_later() -> None:
            time.sleep(2 * BRIEF)
            bad.heal()

        healing = pool.submit(heal_later)
        assert lock.acquire(blocking_timeout=10 * SLACK) is True
        healing.result(5)
        assert lock.hold_count == 2
        assert spot.holders() == {owner: b"2"}
        lock.release()
        lock.release()
        assert spot.locks() == []


@pytest.mark.timing
@pytest.mark.parametrize("bound", ["time", "tries"])
def test_a_reentry_gives_up_in_time(spot: Spot, bound: str) -> None:
    lock = through(spot.node.url, spot.engine_kind, 20)
    lock.acquire()
    spot.node.kill()
    retry = redbolt.Retry(count=3, delay=0.05)
    other = through(spot.node.url, spot.engine_kind, 20, retry=retry if bound == "tries" else None)
    with within(0.2 + T + E), pytest.raises(NodesUnavailable, match="cannot acquire"):
        other.acquire(blocking_timeout=0.2 if bound == "time" else None)
    assert lock.hold_count == 1
    assert lock.held


@pytest.mark.timing
def test_a_reentry_that_the_lease_does_not_live_to_see(
    spot: Spot, clock: Callable[[float], None], background: ThreadPoolExecutor
) -> None:
    """After the end of the lease, the call is an ordinary acquire."""
    lock = through(spot.node.url, spot.engine_kind, 5)
    lock.acquire()
    spot.node.kill()
    clock(5 - 0.3)
    with within(0.6 + T + 0.2 * SLACK), pytest.raises(NodesUnavailable):
        lock.acquire(blocking_timeout=0.6)
    assert (lock.held, lock.hold_count, lock.lease) == (False, 0, None)


@pytest.mark.timing
@pytest.mark.parametrize("fault", SILENT)
def test_a_partial_release_needs_no_answer(spot: Spot, fault: str) -> None:
    with struck(spot, fault) as bad:
        lock, shorter = through(bad.url, spot.engine_kind, 20), through(bad.url, spot.engine_kind, 10)
        lock.acquire()
        lock.acquire()
        lock.acquire()
        owner = owner_of(lock)
        bad.strike()
        with within(T + E):
            shorter.release()
        assert lock.hold_count == 2
        assert lock.held
        assert lock.left() <= 20  # the longest lease of the open holds
        with check_of_time():
            assert lock.left() > 18
        bad.heal()
        if fault in KEEPING:
            assert repeated(lock.reacquire)
            assert spot.holders() == {owner: b"2"}  # the next command has corrected the count
            assert 18 < lock.left() <= 20
            lock.release()
            lock.release()
            assert spot.locks() == []
        elif bad.server is not None:
            with pytest.raises(LockLost):
                repeated(lock.reacquire)


@pytest.mark.timing
def test_the_block_of_a_partial_release_ends_well_without_a_server(spot: Spot) -> None:
    lock = through(spot.node.url, spot.engine_kind, 20, node_timeout=BRIEF)
    with pytest.raises(ReleaseUnconfirmed):
        with lock:
            with lock:
                spot.node.kill()
            assert lock.hold_count == 1


@pytest.mark.timing
@pytest.mark.parametrize("fault", SILENT)
def test_a_release_that_cannot_be_answered_can_be_repeated(spot: Spot, ear: Ear, fault: str) -> None:
    with struck(spot, fault) as bad:
        lock = through(bad.url, spot.engine_kind, 20)
        lock.acquire()
        bad.strike()
        for _ in range(2 if fault in ("paused", "killed", "partitioned", "refused") else 1):
            with within(T + E), pytest.raises(ReleaseUnconfirmed):
                lock.release()
            assert not lock.held
            assert lock.hold_count == 0
            assert lock.lease is not None
        bad.heal()
        if bad.server is None:
            return
        repeated(lock.release)
        assert lock.lease is None
        assert spot.locks() == []
        if fault in KEEPING:
            hears(ear, b"0")
        with pytest.raises(LockNotOwned) as caught:
            lock.release()
        assert type(caught.value) is LockNotOwned


@pytest.mark.timing
@pytest.mark.parametrize("then", ["silence", "reset"])
@pytest.mark.parametrize("late", [False, True])
def test_a_release_whose_reply_was_lost_is_answered_by_its_latch(
    spot: Spot, proxy: FaultProxy, ear: Ear, monitor: Monitor, clock: Any, then: Any, late: bool
) -> None:
    """This works after the end of the lease, too: the latch shows that the release came in time."""
    lock = through(proxy.url, spot.engine_kind)
    warm(lock)
    hears(ear, b"0")
    lock.acquire()
    lease = lock.lease
    assert lease is not None
    owner = lease.token.decode()
    monitor.seen()
    proxy.drop_reply("EVALSHA", then)
    with within(T + E), pytest.raises(ReleaseUnconfirmed):
        lock.release()
    assert not lock.held
    with check_of_time():
        assert proxy.replies_lost == 1
        assert spot.locks() == []
    (latch,) = spot.ask("KEYS", LATCHES)
    assert spot.ask("GET", latch) == b"1"
    assert 10_000 < spot.ask("PTTL", latch) <= 20_000
    if late:
        clock(10)
    repeated(lock.release)
    assert lock.lease is None
    hears(ear, b"0")
    latches_gone(spot.node.port)
    seen = monitor.seen()
    sent = [words[4:7] for words in seen if words[0] in ("EVAL", "EVALSHA") and words[2] == "3"]
    assert len(sent) >= 2
    assert set(sent) == {(CHANNEL, latch.decode(), owner)}  # the same arguments each time
    assert seen.count((".SET", latch.decode(), "1", "PX", "20000")) == 1
    assert (".EXISTS", latch.decode()) in seen
    assert seen[-1] != ("DEL", "name")
    with check_of_time():
        assert [words for words in seen if words[0] == "DEL"] == [("DEL", latch.decode())]


@pytest.mark.timing
@pytest.mark.parametrize("late", [False, True])
def test_without_its_latch_a_repeated_release_goes_by_the_lease(
    spot: Spot, proxy: FaultProxy, clock: Callable[[float], None], late: bool
) -> None:
    lock = through(proxy.url, spot.engine_kind, node_timeout=BRIEF)
    warm(lock)
    lock.acquire()
    proxy.drop_reply("EVALSHA", "reset")
    with pytest.raises(ReleaseUnconfirmed):
        lock.release()
    (latch,) = eventually(lambda: spot.ask("KEYS", LATCHES), what="the server has run the release")
    spot.ask("DEL", latch)
    if late:
        clock(10)
        with pytest.raises(LockLost):
            repeated(lock.release)
    else:
        repeated(lock.release)
    assert lock.lease is None


def test_the_latch_of_one_release_does_not_answer_for_another(spot: Spot) -> None:
    lock = spot.lock()
    for _ in range(2):
        lock.acquire()
        spot.ask("DEL", "name")
        with pytest.raises(LockLost):
            lock.release()
        lock.acquire()
        lock.release()


def test_a_last_release_ends_a_count_that_the_server_has_wrong(spot: Spot) -> None:
    lock = spot.lock()
    lock.acquire()
    spot.ask("HSET", "name", owner_of(lock), 17)
    lock.release()
    assert spot.locks() == []


def test_a_reentry_that_is_granted_too_late_is_none(engine_kind: str, clock: Callable[[float], None]) -> None:
    """The short lease ends before the reply comes."""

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


def test_engines_that_were_closed_while_it_was_held(spot: Spot) -> None:
    lock = spot.lock()
    lock.acquire()
    redbolt.close()
    lock.acquire()
    assert spot.counts() == [2]
    redbolt.close()
    lock.release()
    lock.release()
    assert spot.locks() == []
    lock._lock_engine.close()  # `redbolt.close` does not know this engine
