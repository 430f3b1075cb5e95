"""A restarted server may have lost its keys, so during ``restart_grace`` it can refuse a lock but not grant
one.
"""

from __future__ import annotations

import time
from typing import Any

import pytest
import redis

import redbolt
import redbolt.asyncio
from redbolt import Locker, LockLost, NodesUnavailable, RedLock, ReentrantLock, SetupError
from redbolt._redis.engine import Settings
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import FaultyNodes
from tests.support.requests import InBackground
from tests.support.resp import error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, handshake
from tests.support.timing_checks import timing_check

NAME = "name"
LEASE = 2.0 * SLACK
WITHIN_GRACE_MESSAGE = "it would grant the lock, but has restarted within restart_grace"


def restart(server: LocalNode) -> None:
    """Restart a server without its keys."""
    server.kill()
    server.start(empty=True)


def try_acquire(lock: Any) -> bool:
    """Try to acquire the lock; False also if the nodes are unavailable."""
    try:
        return bool(lock.acquire())
    except NodesUnavailable:
        return False


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("grace", [None, LEASE], ids=["trusted", "grace"])
def test_restart_with_data_loss_allows_two_holders_only_without_restart_grace(
    engine_kind: str, api: str, valkeys: LocalNodes, grace: float | None
) -> None:
    """Three of five nodes have the token. One of them restarts, and forms a quorum with the other two."""
    with FaultyNodes(valkeys, 5, 0, "killed", engine_kind, api == "tasks") as faulty_nodes:
        options: dict[str, Any] = {"restart_grace": grace, "node_timeout": 1.0 * SLACK}
        first = faulty_nodes.lock(NAME, LEASE, quorum=5, **options)
        second = faulty_nodes.lock(NAME, LEASE, **options)
        eventually(lambda: try_acquire(first), 3 * LEASE + 2, "all servers are old enough")
        engine = first._lock_engine
        eventually(lambda: not engine.pending(first.lease.token), what="all servers have answered")
        for server in list(valkeys)[3:]:
            raw(server, "DEL", NAME)
        restart(valkeys[2])
        second_acquired = False
        while not second_acquired and first.left() > LEASE / 2:
            second_acquired = try_acquire(second)
        held = first.held
        if grace is not None:
            assert not (second_acquired and held)

        with timing_check(LockLost):
            assert held, "the first lease ended too early for the check: the machine is too slow"
            if grace is None:
                assert second_acquired
            else:
                first.release()
                assert try_acquire(second)  # four servers have been up for long enough
            second.release()


def test_server_within_restart_grace_can_refuse_but_not_grant(engine_kind: str, valkeys: LocalNodes) -> None:
    options: dict[str, Any] = {"engine": engine_kind, "blocking": False, "node_timeout": 1.0 * SLACK}
    lock = RedLock([server.url for server in valkeys], NAME, 10, restart_grace=3600, **options)
    with pytest.raises(NodesUnavailable) as caught:
        lock.acquire()
    assert set(caught.value.causes.values()) == {WITHIN_GRACE_MESSAGE}
    for server in valkeys:
        eventually(lambda server=server: raw(server, "DBSIZE") == 0)  # type: ignore[misc]
        raw(server, "SET", NAME, "somebody else's")
    assert not lock.acquire()


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock", "Locker"])
def test_single_server_grants_locks_again_after_restart_grace(
    engine_kind: str, valkeys: LocalNodes, lock_type: str
) -> None:
    """After the grace period a waiter acquires the lock, and the other operations work."""
    server = valkeys[0]
    restart(server)
    started = time.monotonic()
    if lock_type == "Locker":
        locker = Locker(server.url, engine=engine_kind, restart_grace=0.5)
        with pytest.raises(NodesUnavailable, match=WITHIN_GRACE_MESSAGE):
            locker.acquire(NAME, 0.5, retry_times=1)
        token = eventually(lambda: try_acquire_key(locker), 5)
        assert token
        assert time.monotonic() - started > 0.5
        assert locker.release(NAME, token)
        return
    make: Any = getattr(redbolt, lock_type)
    lock = make(server.url, NAME, 0.5, engine=engine_kind, restart_grace=0.5, sleep=0.05)
    assert lock.acquire(blocking_timeout=10 * SLACK)
    assert time.monotonic() - started > 0.5
    if lock_type == "ReentrantLock":
        assert lock.acquire()
        lock.release()
    lock.extend(5)
    waiting = InBackground(lambda: bool(lock.acquire()) and (lock.release() or True))
    eventually(lambda: lock._wait_queue.waiters)
    lock.release()
    assert waiting.result()


def try_acquire_key(locker: Locker) -> str | None:
    try:
        return locker.acquire(NAME, 0.5, retry_times=1)
    except NodesUnavailable:
        return None


def test_hand_off_succeeds_within_restart_grace(engine_kind: str, valkeys: LocalNodes) -> None:
    """A hand-off replaces a token that the server still has, so the server has not lost the lock."""
    server = valkeys[0]
    old = redbolt.Lock(server.url, NAME, 10, engine=engine_kind)  # without ``restart_grace``
    old.acquire()
    key = raw(server, "GET", NAME)
    young = redbolt.Lock(server.url, NAME, 10, engine=engine_kind, restart_grace=3600)
    votes = young._lock_engine.votes()
    target = young._lock_spec
    arguments = (target.key, b"next", Settings(10_000, 1, 0, int(SLACK * 1e9), target.hand_off), (key,))
    assert young._lock_engine.attempt(votes, *arguments)
    assert raw(server, "GET", NAME) == b"next"


def test_acquire_raises_if_server_does_not_report_uptime(engine_kind: str, valkeys: LocalNodes) -> None:
    server = valkeys[0]
    raw(server, "ACL", "SETUSER", "shy", "on", ">secret", "~*", "+@all", "-info")
    try:
        url = server.url.replace("redis://", "redis://shy:secret@")
        lock = redbolt.Lock(url, NAME, 10, engine=engine_kind, restart_grace=10, blocking_timeout=5 * SLACK)
        with pytest.raises(SetupError, match="info"):
            lock.acquire()
    finally:
        raw(server, "ACL", "DELUSER", "shy")
    with ScriptedNode(
        answer=lambda argv: reply_with_uptime(argv, b"+young\r\n"), background=handshake
    ) as scripted:
        lock = redbolt.Lock(scripted.url, NAME, 10, engine=engine_kind, restart_grace=10, blocking=False)
        with pytest.raises(NodesUnavailable, match="does not tell its uptime"):
            lock.acquire()
        redbolt.close()


@pytest.mark.parametrize("uptime", [b":-5\r\n", b":0\r\n", b":10\r\n", b":9223372036854775807\r\n"])
def test_restart_grace_uses_reported_uptime_minus_one_second(engine_kind: str, clock, uptime: bytes) -> None:
    """The server reports its uptime in whole seconds, so the value may be up to a second too high."""
    with ScriptedNode(answer=lambda argv: reply_with_uptime(argv, uptime), background=handshake) as scripted:
        lock = redbolt.Lock(scripted.url, NAME, 10, engine=engine_kind, restart_grace=10, blocking=False)
        if len(uptime) < 8:
            with pytest.raises(NodesUnavailable, match=WITHIN_GRACE_MESSAGE):
                lock.acquire()
            lock.locked()  # this round trip waits for the undo's reply
            clock(0.1 if uptime == b":10\r\n" else 10.1)  # leave 0.9 s of the grace period
            if uptime != b":10\r\n":  # with that uptime, a slow machine may be past the grace period
                assert not try_acquire(lock)
                lock.locked()
            clock(0.9)
        assert lock.acquire()
        lock.release()
        redbolt.close()


def reply_with_uptime(argv: Argv, uptime: bytes) -> bytes:
    if b"uptime_in_seconds" in b" ".join(argv):
        return uptime
    return b"+OK\r\n" if argv[0] == b"SET" else b":1\r\n"


def test_restart_grace_applies_to_custom_connection_class(valkeys: LocalNodes) -> None:
    class CustomConnection(redis.Connection):
        pass

    server = valkeys[0]
    pool = redis.ConnectionPool(connection_class=CustomConnection, host=server.host, port=server.port)
    lock = redbolt.Lock(redis.Redis(connection_pool=pool), NAME, 10, restart_grace=3600, blocking=False)
    with pytest.raises(NodesUnavailable, match=WITHIN_GRACE_MESSAGE):
        lock.acquire()
    pool.disconnect()


@pytest.mark.parametrize(
    ("grace", "raised", "text"),
    [
        (9.9, ValueError, "restart_grace must not be shorter than a lease, 10 s"),
        (0, ValueError, "restart_grace"),
        (float("inf"), ValueError, "restart_grace"),
        (b"30", TypeError, "restart_grace"),
        (True, TypeError, "restart_grace"),
    ],
)
def test_invalid_restart_grace_is_rejected(grace: Any, raised: type[Exception], text: str) -> None:
    for lock_type in (redbolt.Lock, ReentrantLock, redbolt.asyncio.Lock):
        with pytest.raises(raised, match=text):
            lock_type("redis://localhost:1", NAME, 10, restart_grace=grace)


def test_uptime_is_not_queried_without_restart_grace(engine_kind: str) -> None:
    with ScriptedNode(
        answer=lambda argv: reply_with_uptime(argv, error("ERR no")), background=handshake
    ) as scripted:
        with redbolt.Lock(scripted.url, NAME, 10, engine=engine_kind):
            pass
        assert not any(b"uptime" in word for one in scripted.received() for word in one.argv)
        redbolt.close()
