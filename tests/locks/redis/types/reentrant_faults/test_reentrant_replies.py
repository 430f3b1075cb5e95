"""ReentrantLock with unknown scripts, missing permissions and invalid replies."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

import redbolt
from redbolt import NodesUnavailable, ReentrantLock, ReleaseUnconfirmed, SetupError
from tests.locks.redis.types.reentrant.helpers import LockServer, owner_of
from tests.locks.redis.types.reentrant_faults.helpers import SCHEDULING_DELAY, make_lock, warm_up
from tests.support.clients import LONG_NODE_TIMEOUT
from tests.support.faults import finishes_within
from tests.support.monitor import Monitor
from tests.support.resp import error
from tests.support.scripted_node import ScriptedNode
from tests.support.timing_checks import timing_check

# ---- scripts that are not known, or not permitted ----


def test_every_operation_works_after_a_script_flush(any_server: LockServer) -> None:
    lock = any_server.lock()

    def check_after_flush(expected: list[int], operation: Callable[[], object]) -> None:
        any_server.ask("SCRIPT", "FLUSH")
        operation()
        assert any_server.counts() == expected
        any_server.ask("SCRIPT", "FLUSH")
        operation()

    for _ in range(3):
        any_server.ask("SCRIPT", "FLUSH")
        lock.acquire()
        any_server.ask("SCRIPT", "FLUSH")
        lock.acquire()
        check_after_flush([2], lambda: lock.extend(5))
        check_after_flush([2], lock.reacquire)
        any_server.ask("SCRIPT", "FLUSH")
        lock.release()
        assert any_server.counts() == [1]
        any_server.ask("SCRIPT", "FLUSH")
        lock.release()
        assert any_server.locks() == []
        lock.acquire()
        any_server.ask("SCRIPT", "FLUSH")
        assert lock.force_unlock() is True
        assert any_server.locks() == []


def test_known_scripts_are_not_sent_again(lock_server: LockServer, monitor: Monitor) -> None:
    lock = lock_server.lock("known")  # an earlier test may have a pending undo (an EVAL) for "name"
    warm_up(lock)
    monitor.seen()
    warm_up(lock)
    sent = {arguments[0] for arguments in monitor.seen() if "known" in arguments}
    assert sent & {"EVAL", "EVALSHA"} == {"EVALSHA"}


@pytest.fixture
def restricted_user(any_server: LockServer) -> Iterator[Callable[[str], str]]:
    """Create or update an ACL user. ``restricted_user("-eval")`` applies the rule and returns the
    user's URL.
    """

    def user(*rules: str) -> str:
        any_server.ask("ACL", "SETUSER", "limited", "on", ">secret", "~*", "&*", "+@all", *rules)
        return any_server.node.url.replace("//", "//limited:secret@")

    yield user
    any_server.ask("ACL", "DELUSER", "limited")


def test_scripts_are_sent_with_eval_if_evalsha_is_denied(
    any_server: LockServer, restricted_user: Callable[[str], str]
) -> None:
    lock = ReentrantLock(restricted_user("-evalsha"), "name", 10, engine=any_server.engine_kind)
    for _ in range(2):
        with lock:
            with lock:
                assert any_server.counts() == [2]
                lock.extend(1)
        assert any_server.locks() == []
    lock.acquire()
    assert lock.force_unlock() is True
    assert any_server.locks() == []


def assert_immediate_setup_error(
    lock: ReentrantLock, operation: Callable[[ReentrantLock], object], message: str
) -> None:
    """Check that the call raises SetupError at once, and does not wait."""
    with finishes_within(SCHEDULING_DELAY), pytest.raises(SetupError, match=message):
        operation(lock)


@pytest.mark.timing
@pytest.mark.parametrize("operation", [ReentrantLock.acquire, ReentrantLock.__enter__])
def test_a_missing_script_permission_raises_setup_error_at_once(
    any_server: LockServer,
    restricted_user: Callable[[str], str],
    operation: Callable[[ReentrantLock], object],
) -> None:
    lock = ReentrantLock(restricted_user("-@scripting"), "name", 10, engine=any_server.engine_kind)
    assert_immediate_setup_error(lock, operation, "NOPERM")
    assert any_server.locks() == []


@pytest.mark.timing
@pytest.mark.parametrize("operation", [ReentrantLock.acquire, ReentrantLock.__enter__])
def test_a_forbidden_command_in_a_script_raises_setup_error_at_once(
    lock_server: LockServer, operation: Callable[[ReentrantLock], object]
) -> None:
    lock_server.ask("ACL", "SETUSER", "limited", "on", ">secret", "~*", "&*", "+@all", "-hset")
    try:
        url = lock_server.node.url.replace("//", "//limited:secret@")
        assert_immediate_setup_error(
            ReentrantLock(url, "name", 10, engine=lock_server.engine_kind), operation, "ACL failure"
        )
        assert lock_server.locks() == []
    finally:
        lock_server.ask("ACL", "DELUSER", "limited")


@pytest.mark.timing
def test_a_held_lock_can_be_released_after_a_revoked_permission_is_restored(
    any_server: LockServer, restricted_user: Callable[[str], str]
) -> None:
    lock = ReentrantLock(restricted_user("+eval"), "name", 10, engine=any_server.engine_kind)
    lock.acquire()
    owner = owner_of(lock)
    restricted_user("-@scripting")
    assert_immediate_setup_error(lock, ReentrantLock.acquire, "NOPERM")
    assert lock.hold_count == 1
    assert any_server.holders() == {owner: b"1"}
    with timing_check(), pytest.raises(ReleaseUnconfirmed, match="NOPERM"):
        lock.release()
    restricted_user("+@scripting")
    lock.release()
    assert any_server.locks() == []


# ---- invalid replies ----


@pytest.mark.parametrize(
    "server_error", ["LOADING server is loading", "READONLY You can't write", "BUSY a script"]
)
def test_each_call_reports_a_temporary_server_error(engine_kind: str, server_error: str) -> None:
    next_reply = [error(server_error)]
    with ScriptedNode(answer=lambda argv: next_reply[0]) as node:
        lock = make_lock(node.url, engine_kind, node_timeout=LONG_NODE_TIMEOUT)
        with pytest.raises(NodesUnavailable, match=server_error.partition(" ")[0]):
            lock.acquire(blocking=False)
        next_reply[0] = b":1\r\n"
        assert lock.acquire(blocking=False)
        next_reply[0] = error(server_error)
        with pytest.raises(NodesUnavailable, match=server_error.partition(" ")[0]):
            lock.acquire(blocking=False)
        assert lock.hold_count == 1
        with pytest.raises(ReleaseUnconfirmed, match=server_error.partition(" ")[0]):
            lock.release()
        next_reply[0] = b":1\r\n"
        lock.release()
        with pytest.raises(NodesUnavailable, match=server_error.partition(" ")[0]):
            next_reply[0] = error(server_error)
            lock.force_unlock()
        next_reply[0] = b":1\r\n"
        redbolt.close()
