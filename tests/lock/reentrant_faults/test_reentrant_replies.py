"""ReentrantLock with unknown scripts, missing permissions and invalid replies."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

import redbolt
from redbolt import NodesUnavailable, ReentrantLock, ReleaseUnconfirmed, SetupError
from tests.lock.reentrant.helpers import Spot, owner_of
from tests.lock.reentrant_faults.helpers import E, through, warm
from tests.support.clients import PATIENT
from tests.support.faults import within
from tests.support.monitor import Monitor
from tests.support.resp import error
from tests.support.scripted import ScriptedNode
from tests.support.time_checks import check_of_time

# ---- scripts that are not known, or not permitted ----


def test_scripts_are_forgotten_between_every_two_verbs(any_spot: Spot) -> None:
    lock = any_spot.lock()

    def gives(expected: list[int], verb: Callable[[], object]) -> None:
        any_spot.ask("SCRIPT", "FLUSH")
        verb()
        assert any_spot.counts() == expected
        any_spot.ask("SCRIPT", "FLUSH")
        verb()

    for _ in range(3):
        any_spot.ask("SCRIPT", "FLUSH")
        lock.acquire()
        any_spot.ask("SCRIPT", "FLUSH")
        lock.acquire()
        gives([2], lambda: lock.extend(5))
        gives([2], lock.reacquire)
        any_spot.ask("SCRIPT", "FLUSH")
        lock.release()
        assert any_spot.counts() == [1]
        any_spot.ask("SCRIPT", "FLUSH")
        lock.release()
        assert any_spot.locks() == []
        lock.acquire()
        any_spot.ask("SCRIPT", "FLUSH")
        assert lock.force_unlock() is True
        assert any_spot.locks() == []


def test_known_scripts_are_not_sent_again(spot: Spot, monitor: Monitor) -> None:
    lock = spot.lock("known")  # an undo that an earlier test still owes is for "name", and is an EVAL
    warm(lock)
    monitor.seen()
    warm(lock)
    sent = {words[0] for words in monitor.seen() if "known" in words}
    assert sent & {"EVAL", "EVALSHA"} == {"EVALSHA"}


@pytest.fixture
def limited(any_spot: Spot) -> Iterator[Callable[[str], str]]:
    """Make or change a user: ``limited("-eval")`` returns the URL for it."""

    def user(*rules: str) -> str:
        any_spot.ask("ACL", "SETUSER", "limited", "on", ">secret", "~*", "&*", "+@all", *rules)
        return any_spot.node.url.replace("//", "//limited:secret@")

    yield user
    any_spot.ask("ACL", "DELUSER", "limited")


def test_without_evalsha_scripts_are_sent_whole(any_spot: Spot, limited: Callable[[str], str]) -> None:
    lock = ReentrantLock(limited("-evalsha"), "name", 10, engine=any_spot.engine_kind)
    for _ in range(2):
        with lock:
            with lock:
                assert any_spot.counts() == [2]
                lock.extend(1)
        assert any_spot.locks() == []
    lock.acquire()
    assert lock.force_unlock() is True
    assert any_spot.locks() == []


def refuses_at_once(lock: ReentrantLock, verb: Callable[[ReentrantLock], object], said: str) -> None:
    """Check that the call raises SetupError at once, and does not wait."""
    with within(E), pytest.raises(SetupError, match=said):
        verb(lock)


@pytest.mark.timing
@pytest.mark.parametrize("verb", [ReentrantLock.acquire, ReentrantLock.__enter__])
def test_a_missing_script_permission_raises_setup_error_at_once(
    any_spot: Spot, limited: Callable[[str], str], verb: Callable[[ReentrantLock], object]
) -> None:
    lock = ReentrantLock(limited("-@scripting"), "name", 10, engine=any_spot.engine_kind)
    refuses_at_once(lock, verb, "NOPERM")
    assert any_spot.locks() == []


@pytest.mark.timing
@pytest.mark.parametrize("verb", [ReentrantLock.acquire, ReentrantLock.__enter__])
def test_a_forbidden_command_in_a_script_raises_setup_error_at_once(
    spot: Spot, verb: Callable[[ReentrantLock], object]
) -> None:
    spot.ask("ACL", "SETUSER", "limited", "on", ">secret", "~*", "&*", "+@all", "-hset")
    try:
        url = spot.node.url.replace("//", "//limited:secret@")
        refuses_at_once(ReentrantLock(url, "name", 10, engine=spot.engine_kind), verb, "ACL failure")
        assert spot.locks() == []
    finally:
        spot.ask("ACL", "DELUSER", "limited")


@pytest.mark.timing
def test_a_held_lock_can_be_released_after_a_revoked_permission_is_restored(
    any_spot: Spot, limited: Callable[[str], str]
) -> None:
    lock = ReentrantLock(limited("+eval"), "name", 10, engine=any_spot.engine_kind)
    lock.acquire()
    owner = owner_of(lock)
    limited("-@scripting")
    refuses_at_once(lock, ReentrantLock.acquire, "NOPERM")
    assert lock.hold_count == 1
    assert any_spot.holders() == {owner: b"1"}
    with check_of_time(), pytest.raises(ReleaseUnconfirmed, match="NOPERM"):
        lock.release()
    limited("+@scripting")
    lock.release()
    assert any_spot.locks() == []


# ---- invalid replies ----


@pytest.mark.parametrize("told", ["LOADING server is loading", "READONLY You can't write", "BUSY a script"])
def test_each_call_reports_a_temporary_server_error(engine_kind: str, told: str) -> None:
    says = [error(told)]
    with ScriptedNode(answer=lambda argv: says[0]) as node:
        lock = through(node.url, engine_kind, node_timeout=PATIENT)
        with pytest.raises(NodesUnavailable, match=told.partition(" ")[0]):
            lock.acquire(blocking=False)
        says[0] = b":1\r\n"
        assert lock.acquire(blocking=False)
        says[0] = error(told)
        with pytest.raises(NodesUnavailable, match=told.partition(" ")[0]):
            lock.acquire(blocking=False)
        assert lock.hold_count == 1
        with pytest.raises(ReleaseUnconfirmed, match=told.partition(" ")[0]):
            lock.release()
        says[0] = b":1\r\n"
        lock.release()
        with pytest.raises(NodesUnavailable, match=told.partition(" ")[0]):
            says[0] = error(told)
            lock.force_unlock()
        says[0] = b":1\r\n"
        redbolt.close()
