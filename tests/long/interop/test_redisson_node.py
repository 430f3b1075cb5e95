"""ReentrantLock and npm ``node-redisson`` use the same lock on one server."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from redbolt import LockLost, LockNotOwned, LockTimeout, ReentrantLock
from redbolt.local import LocalNode
from tests.locks.redis.types.reentrant.helpers import LockServer, Subscriber, owner_of
from tests.long.interop.nodejs import NodeRedisson, RedissonLock
from tests.support.clients import SLACK, eventually, raw
from tests.support.monitor import Monitor
from tests.support.peers import Call, PeerError
from tests.support.timing_checks import timing_check

NAMES = ["name", "{tag}name", "замо́к 🔒"]


@pytest.fixture
def lock_server(engine_kind: str, node: LocalNode) -> LockServer:
    """A helper that creates and inspects redbolt locks, for each engine and server type."""
    return LockServer(node, engine_kind)


@pytest.fixture
def peer(lock_server: LockServer, node_redisson: Callable[..., NodeRedisson]) -> NodeRedisson:
    """The node-redisson client."""
    return node_redisson(lock_server.node)


@pytest.fixture
def theirs(peer: NodeRedisson) -> RedissonLock:
    """The lock "name" of node-redisson."""
    return peer.lock("name")


@pytest.fixture
def monitor(lock_server: LockServer) -> Iterator[Monitor]:
    watching = Monitor(lock_server.node)
    yield watching
    watching.close()


def subscribers(lock_server: LockServer, channel: str) -> int:
    return int(lock_server.ask("PUBSUB", "NUMSUB", channel)[1])


def start_redisson_waiter(lock_server: LockServer, theirs: RedissonLock) -> Call:
    """Start a node-redisson waiter, and return after it has subscribed: it misses earlier messages."""
    listeners = subscribers(lock_server, theirs.channel)
    waiting = theirs.start_lock(10_000)
    eventually(
        lambda: subscribers(lock_server, theirs.channel) > listeners,
        what="the Redisson waiter has subscribed",
    )
    for _ in range(2):
        assert theirs.is_locked()  # ensures that node-redisson has read the reply to SUBSCRIBE
    return waiting


def assert_cannot_unlock(theirs: RedissonLock) -> None:
    """Check that node-redisson cannot unlock a lock that another client holds."""
    with pytest.raises(PeerError) as caught:
        theirs.unlock()
    assert caught.value.name == "RedissonLockError"


@pytest.mark.parametrize("name", NAMES)
def test_redbolt_and_node_redisson_exclude_each_other(
    lock_server: LockServer, peer: NodeRedisson, name: str
) -> None:
    ours, theirs = lock_server.lock(name), peer.lock(name)
    for _ in range(2):
        assert not theirs.is_locked()
        with ours:
            assert theirs.try_lock(0, 10_000) is False
            assert theirs.is_locked()
            assert theirs.hold_count() == 0
            assert_cannot_unlock(theirs)
            assert lock_server.holders(name) == {owner_of(ours): b"1"}
        assert not theirs.is_locked()
        assert theirs.try_lock(0, 10_000) is True
        assert ours.acquire(blocking=False) is False
        assert ours.locked()
        assert not ours.owned()
        with pytest.raises(LockNotOwned):
            ours.release()
        assert lock_server.holders(name) == {theirs.owner: b"1"}
        theirs.unlock()
        assert not ours.locked()


@pytest.mark.parametrize("name", NAMES)
def test_redbolt_and_node_redisson_write_the_same_server_state(
    lock_server: LockServer, peer: NodeRedisson, name: str
) -> None:
    """Both write the same key, type, field format, counts and TTL, and publish the same message."""
    ours, theirs = lock_server.lock(name, 12.345), peer.lock(name)
    with closing(Subscriber(lock_server.node, theirs.channel)) as subscriber:
        assert_same_server_state(lock_server, name, ours, theirs, subscriber)


def assert_same_server_state(
    lock_server: LockServer, name: str, ours: ReentrantLock, theirs: RedissonLock, subscriber: Subscriber
) -> None:
    """Run the same steps with both libraries, one after the other, and compare the server's state after each
    step.
    """

    def server_state(ttl_ms: int) -> tuple[object, ...]:
        (owner,) = lock_server.holders(name)
        client, _, number = owner.partition(b":")
        owner_format = (
            re.sub(rb"[0-9a-f]", b"x", client.partition(b"@")[0]),
            number.isdigit(),
        )  # ignores the host name that only redbolt adds to its owner ID
        left = lock_server.ask("PTTL", name)
        assert ttl_ms - 2000 * SLACK < left <= ttl_ms
        return (
            lock_server.locks(),
            lock_server.ask("TYPE", name),
            owner_format,
            lock_server.ask("HGET", name, owner),
            subscriber.new_messages(),
        )

    states: list[list[object]] = []
    steps: list[tuple[Callable[[], object], Callable[[], object]]] = [
        (ours.acquire, lambda: theirs.lock(12_345)),
        (ours.acquire, lambda: theirs.lock(12_345)),
        (ours.release, theirs.unlock),
    ]
    for library in range(2):
        states.append([])
        for step in steps:
            step[library]()
            states[library].append(server_state(12_345))
        ours.release() if library == 0 else theirs.unlock()
        states[library].append((lock_server.locks(), subscriber.new_messages()))
    assert states[0] == states[1]
    assert [entry[3] for entry in states[0][:3]] == [b"1", b"2", b"1"]  # type: ignore[index]
    assert states[0][3] == ([], [b"0"])


def test_reentrant_holds_exclude_the_other_library_until_the_last_release(
    lock_server: LockServer, theirs: RedissonLock
) -> None:
    ours = lock_server.lock()
    for count in (1, 2, 3):
        theirs.lock(10_000)
        assert theirs.hold_count() == count
        assert lock_server.holders() == {theirs.owner: b"%d" % count}
        assert ours.locked()
    for count in (2, 1):
        theirs.unlock()
        assert lock_server.counts() == [count]
        assert ours.acquire(blocking=False) is False
    theirs.unlock()
    with ours, ours:
        assert lock_server.counts() == [2]
        assert theirs.is_locked()
        ours.release()
        assert theirs.is_locked()
        assert theirs.try_lock(0, 10_000) is False
        ours.acquire()
    assert not theirs.is_locked()
    assert_cannot_unlock(theirs)


def test_holds_with_the_same_owner_id_are_shared_with_node_redisson(
    lock_server: LockServer, node_redisson: Callable[..., NodeRedisson], theirs: RedissonLock
) -> None:
    """With the same owner id, a hold of redbolt counts as one of node-redisson, and vice versa."""
    ours = lock_server.lock()
    ours.acquire(token=theirs.owner)
    assert theirs.is_held()
    theirs.lock(10_000)
    assert lock_server.holders() == {theirs.owner: b"2"}
    theirs.unlock()
    assert lock_server.holders() == {theirs.owner: b"1"}
    theirs.unlock()
    with pytest.raises(LockLost):
        ours.release()


def published(monitor: Monitor) -> list[tuple[str, ...]]:
    """The messages that scripts have published since the last call. Using `Subscriber` would also wake the
    waiters.
    """
    return [argv[1:] for argv in monitor.seen() if argv[0] == ".PUBLISH"]


def test_last_release_wakes_a_node_redisson_waiter(
    lock_server: LockServer, theirs: RedissonLock, monitor: Monitor
) -> None:
    """Only the last release publishes a message."""
    ours = lock_server.lock(timeout=60)
    ours.acquire()
    ours.acquire()
    waiting = start_redisson_waiter(lock_server, theirs)
    ours.release()
    assert published(monitor) == []
    assert not waiting.done
    ours.release()
    waiting.result(10)
    assert published(monitor) == [(theirs.channel, "0")]
    assert lock_server.holders() == {theirs.owner: b"1"}
    theirs.unlock()


@pytest.mark.parametrize("how", ["force_unlock", "an undo"])
def test_force_unlock_or_undo_wakes_a_node_redisson_waiter(
    lock_server: LockServer, theirs: RedissonLock, how: str
) -> None:
    ours = lock_server.lock(timeout=60)
    ours.acquire()
    waiting = start_redisson_waiter(lock_server, theirs)
    if how == "force_unlock":
        assert lock_server.other_client_lock().force_unlock() is True
    else:
        ours._lock_spec.undo(ours._lock_engine, owner_of(ours), -1)
    waiting.result(10)
    assert lock_server.holders() == {theirs.owner: b"1"}
    theirs.unlock()


def test_redbolt_waiter_acquires_after_the_last_node_redisson_unlock(
    lock_server: LockServer, theirs: RedissonLock
) -> None:
    ours = lock_server.lock(sleep=0.01)
    theirs.lock(60_000)
    theirs.lock(60_000)
    lock_server.ask("CONFIG", "RESETSTAT")

    def cycle() -> int:
        with ours:
            return ours.hold_count

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(cycle)
        eventually(lock_server.refusals, what="the waiter's attempt was refused")
        theirs.unlock()
        assert not waiting.done()
        assert lock_server.holders() == {theirs.owner: b"1"}
        theirs.unlock()
        assert waiting.result(10 * SLACK) == 1
    assert lock_server.locks() == []


@pytest.mark.timing
def test_a_lock_stays_held_while_redisson_renews_it(
    lock_server: LockServer, node_redisson: Callable[..., NodeRedisson]
) -> None:
    """node-redisson's watchdog sets a TTL of 600 ms every 200 ms."""
    theirs = node_redisson(lock_server.node, watchdog_ms=600).lock("name")
    theirs.lock()
    lock_server.ask("CONFIG", "RESETSTAT")

    def renewals() -> int:
        return int(lock_server.ask("INFO", "commandstats").get("cmdstat_pexpire", {"calls": 0})["calls"])

    ours = lock_server.lock(sleep=0.01)
    for minimum in (2, 4):
        eventually(lambda minimum=minimum: renewals() >= minimum, what="Redisson renews")  # type: ignore[misc]
        acquired = ours.acquire(blocking_timeout=0.05)
        holders = lock_server.holders()
        assert not (acquired and theirs.is_held())
        assert len(holders) <= 1
        with timing_check():
            assert acquired is False
            assert holders == {theirs.owner: b"1"}
    with timing_check(PeerError):
        theirs.unlock()
    assert ours.acquire(blocking=False) is True
    ours.release()


@pytest.mark.timing
def test_lock_of_a_dead_node_redisson_client_is_free_after_its_lease_expires(
    lock_server: LockServer, node_redisson: Callable[..., NodeRedisson]
) -> None:
    dead = node_redisson(lock_server.node, watchdog_ms=400)
    theirs = dead.lock("name")
    theirs.lock()
    lock_server.ask("CLIENT", "KILL", "TYPE", "normal")
    lock_server.ask("PEXPIRE", "name", 200)
    lock_server.ask("HSET", "name", "somebody who is gone", 1)
    lock_server.ask("HDEL", "name", theirs.owner)  # so node-redisson's watchdog finds no hold to renew
    ours = lock_server.lock(sleep=0.01, blocking_timeout=10 * SLACK)
    with ours:
        assert lock_server.holders() == {owner_of(ours): b"1"}


def test_lock_taken_over_by_node_redisson_raises_lock_lost(
    lock_server: LockServer, theirs: RedissonLock
) -> None:
    ours = lock_server.lock()
    ours.acquire()
    ours.acquire()
    assert theirs.force_unlock() is True
    assert theirs.try_lock(0, 60_000) is True
    for call in (ours.reacquire, ours.release):
        with pytest.raises(LockLost):
            call()
    assert ours.acquire(blocking=False) is False
    assert lock_server.holders() == {theirs.owner: b"1"}
    assert lock_server.ask("PTTL", "name") > 40_000
    assert ours.force_unlock() is True
    assert_cannot_unlock(theirs)


def test_both_libraries_set_the_requested_ttl_and_refused_attempts_keep_it(
    lock_server: LockServer, theirs: RedissonLock
) -> None:
    for ttl_ms in (2_999, 12_345, 1_000_001):
        theirs.lock(ttl_ms)
        lock_server.assert_ttl(ttl_ms / 1000 - 2 * SLACK, ttl_ms / 1000)
        assert lock_server.lock().acquire(blocking=False) is False
        lock_server.assert_ttl(ttl_ms / 1000 - 2 * SLACK, ttl_ms / 1000)  # a refused attempt changes nothing
        theirs.unlock()
        with lock_server.lock(timeout=ttl_ms / 1000) as ours:
            lock_server.assert_ttl(ttl_ms / 1000 - 2 * SLACK, ttl_ms / 1000)
            assert theirs.try_lock(0, 60_000) is False
            lock_server.assert_ttl(ttl_ms / 1000 - 2 * SLACK, ttl_ms / 1000)
            ours.extend(5, replace_ttl=True)
            lock_server.assert_ttl(5 - 2 * SLACK, 5)


def test_timeout_reports_that_the_key_holds_a_string(lock_server: LockServer, theirs: RedissonLock) -> None:
    lock_server.ask("SET", "name", "data")
    with pytest.raises(LockTimeout, match="its key holds a string"):
        with lock_server.lock(blocking_timeout=0.02, sleep=0.01):
            pytest.fail("this block must not run")
    assert theirs.is_locked()
    assert lock_server.ask("GET", "name") == b"data"


def test_unlock_latch_keys_of_both_libraries_are_removed(
    lock_server: LockServer, theirs: RedissonLock
) -> None:
    for _ in range(3):
        theirs.lock(10_000)
        theirs.unlock()
        with lock_server.lock():
            pass
    eventually(lambda: lock_server.ask("DBSIZE") == 0, what="all latches are gone")


def test_concurrent_redbolt_and_node_redisson_callers_never_overlap(
    lock_server: LockServer, node_redisson: Callable[..., NodeRedisson]
) -> None:
    inside: list[str] = []
    snapshots: list[list[str]] = []

    def critical_section(who: str) -> None:
        inside.append(who)
        raw(lock_server.node, "PING")  # blocking I/O gives a second holder the chance to overlap
        snapshots.append(list(inside))
        inside.remove(who)

    def ours(who: str) -> None:
        lock = lock_server.lock(timeout=30, sleep=0.002)
        for _ in range(15):
            with lock:
                with lock:
                    critical_section(who)
            raw(lock_server.node, "PING")

    def theirs(who: str) -> None:
        lock = node_redisson(lock_server.node).lock("name")
        for _ in range(15):
            # One attempt at a time: a waiter of node-redisson may miss a message that is published before it
            # subscribes.
            eventually(lambda: lock.try_lock(0, 30_000), 30, "node-redisson gets the lock")
            lock.lock(30_000)
            critical_section(who)
            lock.unlock()
            lock.unlock()

    work = [(ours, "ours 1"), (ours, "ours 2"), (theirs, "theirs 1"), (theirs, "theirs 2")]
    with ThreadPoolExecutor(4) as pool:
        for done in [pool.submit(body, who) for body, who in work]:
            done.result(60 * SLACK)
    assert len(snapshots) == 60
    assert [snapshot for snapshot in snapshots if len(snapshot) > 1] == []
    assert lock_server.locks() == []
