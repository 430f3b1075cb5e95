"""A lease is valid by the local clock, from before its request is sent, whatever the nodes do later."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from redbolt import Lock, LockError, LockLost, NodesUnavailable, ReentrantLock, ReleaseUnconfirmed
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import BRIEF, PATIENT, SLACK, eventually, raw
from tests.support.faults import FAULTS, BadLink, E, Field, T, absent, within
from tests.support.proxy import FaultProxy
from tests.support.time_checks import check_of_time

Move = Callable[[float], None]
NAME = "name"
DRIFT = 10 * 0.01 + 0.002
PLACES = {"lock": (1, 1), "all five": (5, 5)}


@pytest.fixture(params=["paused", "killed", "emptied", "lost", "partitioned", "refused"])
def fault(request: pytest.FixtureRequest) -> str:
    name: str = request.param
    return name


@pytest.fixture(params=PLACES)
def field(
    request: pytest.FixtureRequest, engine_kind: str, fault: str, valkeys: LocalNodes
) -> Iterator[Field]:
    of, bad = PLACES[request.param]
    with Field(valkeys, of, bad, fault, engine_kind) as made:
        made.warm_up()
        yield made


@pytest.mark.timing
def test_lease_expires_by_local_clock_regardless_of_node_faults(field: Field, clock: Move) -> None:
    lock = field.lock(NAME, timeout=10)
    assert lock.acquire()
    assert lock.lease is not None
    field.strike()
    started = time.monotonic()
    assert lock.left() <= 10 - DRIFT
    with check_of_time():
        assert lock.held
        assert lock.left() > 10 - DRIFT - 1 * SLACK

    clock(lock.left() - 0.5 * SLACK)
    assert lock.left() <= 0.5 * SLACK
    with check_of_time():
        assert lock.held
        assert lock.left() > 0

    clock(0.5 * SLACK)
    assert not lock.held
    assert lock.left() == 0.0
    assert not lock.lease.held
    clock(3600)
    assert not lock.held
    with check_of_time():
        assert time.monotonic() - started <= E  # no request is sent

    for call in (lambda: lock.extend(10), lambda: lock.extend(10, replace_ttl=True), lock.reacquire):
        with pytest.raises(LockLost):
            call()
    assert not lock.held
    with within(T + E):
        try:
            lock.release()
        except LockError:
            pass
    assert not lock.held


@pytest.mark.timing
def test_unconfirmed_extend_can_shorten_but_not_lengthen_validity(field: Field, clock: Move) -> None:
    """It is unknown whether the nodes applied it, so the earlier end counts."""
    lock = field.lock(NAME, timeout=10, node_timeout=BRIEF)
    assert lock.acquire()
    field.strike()
    before = lock.left()
    try:
        lock.extend(100)
    except LockError:
        assert lock.left() <= before
    else:
        assert field.decided
    try:
        lock.extend(2, replace_ttl=True)
    except LockError:
        pass
    assert lock.left() <= 2
    clock(2)
    assert not lock.held


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["paused", "partitioned", "lost"], indirect=True)
def test_retry_of_unconfirmed_release_raises_lock_lost_only_after_lease_expires(
    field: Field, clock: Move
) -> None:
    """While the lease is valid, a missing token means that it was released; later, that the lock was lost."""
    for later, error in ((0.0, None), (60.0, LockLost)):
        name = f"name {later}"
        lock = field.lock(name, timeout=10, node_timeout=BRIEF)
        eventually(lock.acquire, what="the nodes are well again")
        field.strike()
        with pytest.raises(ReleaseUnconfirmed):
            lock.release()
        field.heal()
        eventually(absent(field.servers(), name), 2)
        clock(later)
        found: list[BaseException | None] = []
        eventually(partial(release_again, lock, found))
        assert [type(one) for one in found] == [type(None) if error is None else error]
        assert lock.lease is None


def release_again(lock, found: list[BaseException | None]) -> bool:
    try:
        lock.release()
        found.append(None)
    except ReleaseUnconfirmed:
        return False
    except LockError as error:
        found.append(error)
    return True


class Slow(BadLink):
    """Every reply is delayed."""

    def strike(self) -> None:
        self.proxy.delay(down=0.06)


@pytest.fixture
def slow(
    engine_kind: str, valkeys: LocalNodes, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[Field]:
    monkeypatch.setitem(FAULTS, "slow", Slow)
    with Field(valkeys, request.param, request.param, "slow", engine_kind) as made:
        made.warm_up()
        made.strike()
        yield made


@pytest.mark.parametrize("slow", [1, 5], indirect=True)
def test_request_duration_is_subtracted_from_validity(slow: Field) -> None:
    lock = slow.lock(NAME, timeout=10, node_timeout=1.0 * SLACK)
    started = time.monotonic()
    assert lock.acquire()
    took = time.monotonic() - started
    assert took >= 0.06
    assert lock.left() <= 10 - DRIFT - 0.06
    assert lock.left() >= 10 - DRIFT - took - 0.1 * SLACK
    lock.extend(10, replace_ttl=True)
    assert lock.left() <= 10 - DRIFT - 0.06
    lock.release()


@pytest.mark.parametrize("slow", [1, 5], indirect=True)
def test_acquire_raises_if_lease_expires_before_reply_arrives(slow: Field) -> None:
    lock = slow.lock(NAME, timeout=0.05, node_timeout=1.0 * SLACK)
    with pytest.raises(NodesUnavailable, match="no validity was left"):
        lock.acquire()
    assert not lock.held
    eventually(absent(slow.servers(), NAME), 1)


@pytest.mark.parametrize("slow", [1, 5], indirect=True)
def test_extend_confirmed_after_expiry_does_not_revive_lease(slow: Field, clock: Move) -> None:
    lock = slow.lock(NAME, timeout=10, node_timeout=2.0 * SLACK)
    assert lock.acquire()
    clock(lock.left() - 0.03)
    with pytest.raises(LockError):
        lock.extend(0.05, replace_ttl=True)
    assert not lock.held


# ---- nodes that resume later ----


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("of", [1, 5])
def test_timed_out_acquire_is_undone_when_paused_node_resumes(
    engine_kind: str, valkeys: LocalNodes, of: int
) -> None:
    """The attempt timed out. The node runs it when it resumes, and then the undo that follows it."""
    with Field(valkeys, of, of // 2 + 1, "paused", engine_kind) as field:
        lock = field.lock(NAME, timeout=30, node_timeout=0.01 * SLACK)
        woken = [one.server for one in field.bad if one.server is not None]
        for _ in range(20):
            eventually(lambda: answers(field), what="all nodes answer again")
            for server in woken:
                raw(server, "CONFIG", "RESETSTAT")
            field.strike()
            with pytest.raises(NodesUnavailable):
                lock.acquire()
            field.heal()
            eventually(lambda: all(calls(server) == 1 for server in woken), what="they have run the try")
            eventually(absent(field.servers(), NAME), 1)


def answers(field: Field) -> bool:
    options = {"quorum": field.of} if field.of > 1 else {}
    lock = field.lock("answers", node_timeout=PATIENT, **options)
    try:
        found = lock.acquire()
    except NodesUnavailable:
        return False
    lock.release()
    return found


def calls(server: LocalNode) -> int:
    return raw(server, "INFO", "commandstats").get("cmdstat_set", {}).get("calls", 0)


def test_timed_out_acquires_are_undone_after_long_pause_with_reconnects(
    engine_kind: str, valkey: LocalNode, clock: Move
) -> None:
    """Meanwhile its connection is replaced by another one, which gets no reply, either."""
    with Field([valkey], 1, 1, "paused", engine_kind) as field:
        for number in range(5):
            name = f"name {number}"
            eventually(lambda: answers(field))
            raw(valkey, "CONFIG", "RESETSTAT")
            field.strike()
            for _ in range(3):
                with pytest.raises(NodesUnavailable):
                    field.lock(name, timeout=60).acquire()
                clock(1.5)
            field.heal()
            eventually(lambda: calls(valkey) >= 1)
            eventually(absent([valkey], name), 1)


def test_expired_holder_cannot_extend_or_release_next_holders_lock(
    engine_kind: str, valkeys: LocalNodes, clock: Move
) -> None:
    with Field(valkeys, 5, 0, "paused", engine_kind) as field:
        first, second = (
            field.lock(NAME, timeout=1, node_timeout=2 * SLACK),
            field.lock(NAME, timeout=10, blocking=True, sleep=0.01, node_timeout=2 * SLACK),
        )
        assert first.acquire()
        token = first.lease.token
        eventually(lambda: all(raw(node, "GET", NAME) != token for node in valkeys))
        clock(1)
        assert second.acquire()
        assert not first.held
        with pytest.raises(LockLost):
            first.extend(10)
        with pytest.raises(LockLost):
            first.release()
        assert second.owned()
        second.release()


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("lock_class", [Lock, ReentrantLock])
def test_delayed_short_extend_caps_validity_of_later_extends(
    engine_kind: str, valkey: LocalNode, lock_class: type[Lock] | type[ReentrantLock]
) -> None:
    """It is delayed in the network while a longer one is confirmed on another connection."""
    with FaultProxy(valkey) as proxy:
        lock = lock_class(proxy.url, NAME, 10 * SLACK, node_timeout=BRIEF, engine=engine_kind)
        lock.acquire()
        proxy.delay(up=3600)
        with pytest.raises(NodesUnavailable):
            lock.extend(3 * SLACK, replace_ttl=True)
        proxy.delay(up=0)

        def extended() -> bool:
            try:
                return lock.extend(60, replace_ttl=True)
            except NodesUnavailable:
                return False

        with check_of_time(LockLost):
            eventually(extended)
        assert raw(valkey, "PTTL", NAME) > 50_000
        assert lock.left() <= 3 * SLACK
        with check_of_time(LockLost):
            assert lock.reacquire()
        assert lock.left() <= 3 * SLACK
        raw(valkey, "DEL", NAME)
