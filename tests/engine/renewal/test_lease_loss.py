"""Lost leases: the holder is notified in time and only once, by each interface."""

from __future__ import annotations

import gc
import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from redbolt import LockLost, NodesUnavailable
from redbolt._base.clock import now_ns
from redbolt._holders import loss_notifier as losses
from redbolt.lease import Lease
from redbolt.local import LocalNodes
from tests.support.actors import Actors, each_way, each_way_and_loop
from tests.support.all_nodes import ask_all
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import E
from tests.support.monitor import Monitor
from tests.support.renewing import (
    LIMIT,
    age,
    all_answered,
    count,
    is_young,
    lease_of,
    once_more,
    renewed,
    witnesses,
)
from tests.support.requests import InBackground
from tests.support.time_checks import check_of_time
from tests.support.waiters import AnyLock, Stay, Waiters, nothing_left, token_on, writes
from tests.support.waiting import LOCK_TYPES, NAME, OWNER, Cut, Deployment, settled

GONE = "its token is gone from the servers"
UNANSWERED = "no quorum of nodes answered a renewal in time"
RAN_OUT = "it ran out"
END = 30 * 0.99 - 0.002
"""When the validity of a lease of 30 seconds ends."""


@pytest.fixture(params=LOCK_TYPES)
def deployment(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors
) -> Iterator[Cut]:
    """The servers of a lock, for each API class."""
    with Cut(request.param, engine_kind, list(valkeys), classes=actors.classes) as made:
        yield made


class Told:
    """An ``on_lost`` callback that records its calls and their times."""

    def __init__(self) -> None:
        self.calls: list[tuple[Lease, str]] = []
        self.at: list[int] = []

    def __call__(self, lease: Lease, reason: str) -> None:
        self.at.append(now_ns())
        self.calls.append((lease, reason))

    def once(self) -> tuple[Lease, str]:
        """Wait for the call, and check that it is the only one."""
        eventually(lambda: self.calls, what="on_lost is called")
        assert settled(lambda: len(self.calls)) == 1
        return self.calls[0]


@pytest.fixture
def quiet(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Iterator[Callable[[], bool]]:
    """A function that checks that no exception was left unhandled and nothing was written to stderr. The
    check is repeated at the end of the test.
    """
    raised: list[object] = []
    monkeypatch.setattr(threading, "excepthook", raised.append)
    monkeypatch.setattr("sys.unraisablehook", raised.append)

    def look() -> bool:
        assert raised == []
        assert capfd.readouterr().err == ""
        return True

    yield look
    look()


def delete(deployment: Deployment) -> None:
    ask_all(deployment.servers, "DEL", NAME)


def somebody_else(deployment: Deployment) -> None:
    deployment.take()


WAYS: dict[str, tuple[Callable[[Any], None], str, float]] = {
    # how the lease is lost, the reported reason, and when it is reported, in seconds after the grant
    "deleted": (delete, GONE, 10.1),
    "somebody else's": (somebody_else, GONE, 10.1),
    "cut": (Cut.cut, UNANSWERED, END - 1.5),
}


def lose(deployment: Deployment, way: str, clock: Callable[[float], None], lock: AnyLock | Lease) -> None:
    """Make the lease be lost, and move the clock to the time at which the loss is reported."""
    happen, _, after = WAYS[way]
    happen(deployment)
    if way == "cut":
        clock(10.1)
        renewal = (lock if isinstance(lock, Lease) else lease_of(lock)).renewal
        assert renewal is not None
        eventually(lambda: renewal.failed, what="a renewal has failed")
        after -= 10.1
    clock(after)


# ---- how a loss is reported ----


@each_way_and_loop
@pytest.mark.parametrize("way", WAYS)
def test_a_loss_is_reported_before_the_validity_ends(
    deployment: Cut, actors: Actors, clock, quiet: Callable[[], bool], way: str
) -> None:
    """Other libraries did not report a loss (Redisson 4698), or the process ended (node-redlock 283)."""
    told, reason = Told(), WAYS[way][1]
    lock = renewed(deployment, on_lost=told)
    lock.acquire()
    lease, until = lease_of(lock), lease_of(lock).valid_until_ns
    lost = lock.lost
    assert not lost.is_set()
    assert lost.reason == ""
    waiting = InBackground(lambda: (lost.wait(), now_ns()))
    others = [InBackground(lambda: actors.do(lease.lost.wait)) for _ in range(2)]
    assert lost.wait(0.02) is False
    assert all(one.is_alive() for one in (waiting, *others))
    lose(deployment, way, clock, lock)
    assert told.once() == (lease, reason)
    came, at = waiting.result()
    assert [came, *(other.result() for other in others)] == [True] * 3
    assert max(at, *told.at) < until
    assert now_ns() < until
    assert lost.is_set()
    assert lock.lost.reason == lost.reason == lease.lost.reason == reason
    assert lost.wait() is True
    assert (lock.held, lock.left(), lease.held, lease.valid_until_ns) == (False, 0, False, 0)
    with pytest.raises(LockLost, match=reason):
        lock.release()
    assert lock.lease is None
    assert lost.wait(0) is True
    assert lost.reason == reason
    assert told.once() == (lease, reason)
    assert quiet()
    if way == "deleted":
        with lock:
            assert lost.is_set(), "it is that of the first lease"
            assert not lock.lost.is_set()
    if way == "somebody else's":
        assert (
            OWNER in str(token_on(deployment.servers[0]))
            or token_on(deployment.servers[0]) == b"somebody else's"
        )


@pytest.mark.parametrize("way", WAYS)
def test_the_exception_of_the_block_wins(deployment: Cut, clock, way: str) -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        with renewed(deployment) as lock:
            lease = lease_of(lock)
            lose(deployment, way, clock, lock)
            assert lease.lost.wait(5 * SLACK)
            raise ZeroDivisionError
    (note,) = caught.value.__notes__
    assert "was not released cleanly" in note
    assert WAYS[way][1] in note


@pytest.mark.parametrize("way", WAYS)
def test_a_waiter_has_no_trouble_but_its_own(
    deployment: Cut, clock, quiet: Callable[[], bool], way: str
) -> None:
    """The waiter acquires the lock, or its own acquire fails. It is not notified of the holder's loss."""
    told = Told()
    holder = renewed(deployment)
    holder.acquire()
    # Nodes that are disconnected during a handshake may seem to lack notifications: the waiter polls then.
    line, stay = Waiters(lambda: renewed(deployment, on_lost=told, sleep=0.1)), Stay()
    waiting = line.join(0, inside=stay)
    line.listens()
    lose(deployment, way, clock, holder)
    assert holder.lost.wait(5 * SLACK)
    with pytest.raises(LockLost):
        holder.release()
    if way == "somebody else's":
        deployment.free()
    deployment.heal()
    try:
        lease = stay.inside()
    except AssertionError:
        with pytest.raises(NodesUnavailable):
            waiting.result()
        assert way == "cut"
    else:
        assert lease.held
        stay.leave()
        assert line.end() == [True]
        nothing_left(deployment.servers)
    assert told.calls == []


def test_a_lost_lock_can_be_had_again_and_is_renewed(deployment: Cut, clock) -> None:
    """In other libraries one failed renewal stopped all later ones (Redisson 2515, RedLock.net 93)."""
    told = Told()
    lock = renewed(deployment, on_lost=told)
    for round_ in range(1, 4):
        lock.acquire()
        first = lease_of(lock)
        lose(deployment, "cut", clock, lock)
        eventually(lambda: len(told.calls) == round_)  # noqa: B023
        assert not lock.held
        deployment.heal()
        delete(deployment)
        eventually(lambda: lock.acquire(blocking_timeout=1) or lock.held, 10)
        lease = lease_of(lock)
        assert lease is not first
        for number in (1, 2):
            age(deployment)
            clock(10.1)
            once_more(lease, number)
            eventually(lambda: is_young(deployment))
        assert lock.held
        assert not lock.lost.is_set()
        lock.release()
        nothing_left(deployment.servers)


def test_one_that_raises_is_logged_and_the_others_are_called(
    deployment: Cut, clock, quiet: Callable[[], bool], caplog: pytest.LogCaptureFixture
) -> None:
    told = Told()

    def fail(lease: Lease, reason: str) -> None:
        told(lease, reason)
        raise SystemExit("by on_lost")

    def die(lease: Lease, reason: str) -> None:
        told(lease, reason)
        raise ZeroDivisionError

    locks = [
        renewed(deployment, name=f"name {i}", on_lost=call) for i, call in enumerate([fail, told, die, told])
    ]
    leases = []
    for lock in locks:
        lock.acquire()
        leases.append(lease_of(lock))
        for server in deployment.servers:
            raw(server, "DEL", lease_of(lock).key)
    with caplog.at_level(logging.ERROR, "redbolt"):
        clock(10.6)
        eventually(lambda: len(told.calls) == 4)
        eventually(lambda: len(caplog.records) == 2 and "ZeroDivisionError" in caplog.text)
    assert {id(lease) for lease, _ in told.calls} == {id(lease) for lease in leases}
    eventually(lambda: "the on_lost callback of lock 'name 0' has failed" in caplog.text)
    for lock in locks:
        with pytest.raises(LockLost):
            lock.release()
    assert settled(lambda: len(told.calls)) == 4


def test_a_loss_is_reported_even_if_the_lock_is_dropped_at_once(deployment: Cut, clock) -> None:
    """Another ``on_lost`` callback takes long, and meanwhile the last reference to the lease is dropped."""
    told, inside, go_on = Told(), threading.Event(), threading.Event()

    def slow(lease: Lease, reason: str) -> None:
        inside.set()
        go_on.wait(10 * SLACK)

    first = renewed(deployment, name="first", on_lost=slow)
    first.acquire()
    for server in deployment.servers:
        raw(server, "DEL", "first")
    clock(10.1)
    assert inside.wait(5 * SLACK)
    lock = renewed(deployment, on_lost=told)
    lock.acquire()
    delete(deployment)
    clock(10.1)
    assert lock.lost.wait(5 * SLACK)
    with pytest.raises(LockLost):
        lock.release()
    del lock
    gc.collect()
    go_on.set()
    assert told.once()[1] == GONE
    with pytest.raises(LockLost):
        first.release()


@each_way
def test_what_was_released_is_not_lost(deployment: Cut, clock) -> None:
    told = Told()
    for _ in range(20):
        with renewed(deployment, on_lost=told) as lock:
            lost, lease = lock.lost, lease_of(lock)
        assert not lost.is_set()
    nothing_left(deployment.servers)
    with witnesses(deployment) as witness:
        later = witness()
        all_answered(later.lock)
        clock(10.1)
        later.sees_a_renewal()
    assert count(lease) == 0
    nothing_left(deployment.servers)
    clock(30)
    assert not lost.is_set()
    assert lost.wait(0) is False
    assert settled(lambda: len(told.calls)) == 0


# ---- waiting for a loss ----


@each_way
@pytest.mark.timing
def test_waiting_for_a_loss_has_an_end(deployment: Cut, clock) -> None:
    with renewed(deployment) as lock:
        waiting = InBackground(partial(lock.lost.wait, 25))  # its time begins during the waits below
        started = time.monotonic()
        assert lock.lost.wait(0) is False
        assert lock.lost.wait(0.1) is False
        took = time.monotonic() - started
        assert took >= 0.1
        with check_of_time():
            assert took < 0.1 + 2 * E
        clock(10.1)
        once_more(lock, 1)
        clock(10.1)
        once_more(lock, 2)
        assert waiting.is_alive()
        clock(5)
        assert waiting.result() is False
    assert renewed(deployment).lost.wait() is False


@each_way
@pytest.mark.parametrize("how", ["released", "handed on", "handed on by the servers", "released by another"])
@pytest.mark.parametrize("renew", [True, False])
def test_a_release_wakes_the_threads_that_wait_for_a_loss(deployment: Cut, how: str, renew: bool) -> None:
    if how == "released by another" and deployment.lock_type == "ReentrantLock":
        return
    options: dict[str, Any] = {"thread_local": False} if how == "released by another" else {}
    lock = renewed(deployment, 20, renew=renew, **options)
    lock.acquire()
    lost = lock.lost
    waiting = [InBackground(lost.wait) for _ in range(3)]
    waiting.append(InBackground(lambda: lost.wait(60)))
    line, stay = Waiters(lambda: renewed(deployment, 20 if how == "handed on" else 21)), Stay()
    if how.startswith("handed on"):
        line.join(0, inside=stay)
    time.sleep(0.02)
    if how == "released by another":
        InBackground(lock.release).result()
    else:
        lock.release()
    for one in waiting:
        assert one.result(2) is False
    assert lost.wait() is False
    stay.leave()
    line.end()
    nothing_left(deployment.servers)


def test_a_loss_is_reported_between_handover_and_adoption(deployment: Cut, clock) -> None:
    told = Told()
    lock = renewed(deployment, on_lost=told)
    lock.acquire()
    lease = lease_of(lock).hand_over()
    waiting = InBackground(lambda: lease.lost.wait())
    delete(deployment)
    clock(10.1)
    assert waiting.result() is True
    assert told.once() == (lease, GONE)


@each_way
def test_only_the_adopting_lock_is_notified_of_a_loss(deployment: Cut, actors: Actors, clock) -> None:
    before, told = Told(), Told()
    lock = renewed(deployment, on_lost=before)
    lock.acquire()
    lease = actors.do(lease_of(lock).hand_over)
    other = renewed(deployment, on_lost=told)
    other.adopt(lease)
    delete(deployment)
    clock(10.1)
    assert told.once() == (lease, GONE)
    with pytest.raises(LockLost):
        other.release()
    assert before.calls == []


# ---- leases that are not renewed ----


@pytest.mark.timing
@pytest.mark.parametrize("listens", [True, False])
def test_a_fixed_lease_is_lost_by_the_clock(deployment: Cut, clock, listens: bool) -> None:
    told = Told()
    options: dict[str, Any] = {"on_lost": told} if listens else {}
    lock = deployment.lock(timeout=30, node_timeout=LIMIT, **options)
    lock.acquire()
    lease, until = lease_of(lock), lease_of(lock).valid_until_ns
    waiting = InBackground(lambda: (lease.lost.wait(), now_ns()))
    eventually(lambda: raw(deployment.servers[0], "EXISTS", NAME), what="it has the key, also if it was slow")
    with Monitor(deployment.servers[0]) as monitor:
        clock(END - 0.5)
        with check_of_time():
            assert not lock.lost.is_set()
            assert lock.held
            assert waiting.is_alive()
        came, at = waiting.result()
        assert came is True
        assert at >= until
        assert lock.lost.is_set()
        assert lock.lost.reason == RAN_OUT
        if listens:
            assert told.once() == (lease, RAN_OUT)
            assert told.at[0] >= until
            with check_of_time():
                assert told.at[0] < until + (0.1 + 2 * E) * 1e9
        assert writes(monitor.seen()) == []
    if listens:
        with pytest.raises(LockLost, match=RAN_OUT):
            lock.release()
    else:
        lock.release()  # by the clock of the servers, the key still exists
    nothing_left(deployment.servers)


@each_way_and_loop
def test_a_fixed_lease_that_is_extended_is_lost_later(deployment: Cut, clock) -> None:
    told = Told()
    lock = deployment.lock(timeout=30, node_timeout=LIMIT, on_lost=told)
    lock.acquire()
    lease = lease_of(lock)
    waiting = InBackground(lock.lost.wait)
    lock.extend(30)
    clock(45)
    assert lock.held
    assert settled(lambda: len(told.calls)) == 0
    assert waiting.is_alive()
    clock(60 * 0.99 - 45)
    assert told.once() == (lease, RAN_OUT)
    assert waiting.result() is True
    assert lock.lost.reason == RAN_OUT
    with pytest.raises(LockLost):
        lock.release()


@each_way
@pytest.mark.parametrize("renew", [True, False])
@pytest.mark.parametrize("verb", ["extend", "reacquire"])
def test_an_extension_that_finds_the_key_missing_reports_the_loss(
    deployment: Cut, renew: bool, verb: str
) -> None:
    told = Told()
    lock = renewed(deployment, renew=renew, on_lost=told)
    lock.acquire()
    lease = lease_of(lock)
    waiting = InBackground(lock.lost.wait)
    delete(deployment)
    with pytest.raises(LockLost, match="is lost"):
        lock.extend(1) if verb == "extend" else lock.reacquire()
    assert (lock.held, lock.owned(), lock.lost.is_set()) == (False, False, True)
    assert lock.lost.reason == GONE
    assert told.once() == (lease, GONE)
    assert waiting.result() is True
    with pytest.raises(LockLost):
        lock.release()
    assert told.once() == (lease, GONE)


# ---- extensions of leases that are renewed ----


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("verb", ["extend", "reacquire"])
def test_extensions_while_renewals_are_under_way(deployment: Cut, verb: str) -> None:
    """An extension succeeds while a renewal is under way, if the nodes are healthy."""
    renewals: list[int] = []

    def work(number: int) -> None:
        lock, extensions = renewed(deployment, 0.15, name=f"name {number}"), 0
        while extensions < 40:
            lock.acquire()
            lease = lease_of(lock)
            try:
                for _ in range(10):
                    time.sleep(random.uniform(0, 0.1))
                    if verb == "extend":
                        lock.extend(0.15, replace_ttl=True)
                    else:
                        lock.reacquire()
                    extensions += 1
                    assert lock.left() <= 0.15
                renewals.append(count(lease))
                lock.release()
            except (LockLost, NodesUnavailable) as error:  # the machine stalled for about a lease
                has_expired_somewhere = "that the lock is taken" in str(error)
                assert not lock.held or has_expired_somewhere
                if lock.lease is not None:
                    with suppress(LockLost):  # the keys may exist for some more milliseconds
                        lock.release()

    for worker in [InBackground(lambda number=number: work(number)) for number in range(6)]:  # type: ignore[misc]
        worker.result(60)
    with check_of_time():
        assert sum(renewals) > 24
    nothing_left(deployment.servers)


@pytest.mark.timing
def test_a_renewal_does_not_shorten_an_extended_lease(deployment: Cut, clock) -> None:
    """The next renewal is due when two thirds of a regular lease are left."""
    with renewed(deployment) as lock:
        clock(5)
        lock.extend(60, replace_ttl=True)
        with check_of_time():
            assert lock.left() > 59 - E
        eventually(lambda: is_young(deployment, lease=60))
        clock(39)
        with check_of_time():
            assert settled(lambda: count(lock)) == 0
            assert lock.left() > 20 - E
        clock(1.5)
        once_more(lock, 1)
        assert lock.left() < 30
        with check_of_time():
            assert lock.left() > 28


@pytest.mark.timing
def test_a_renewed_lease_is_not_cut_short(deployment: Cut) -> None:
    """If less than the node timeout were left, the lease would be lost at once."""
    with renewed(deployment) as lock:
        assert lock.extend(0.1, replace_ttl=True)
        with check_of_time():
            assert lock.left() > 29 - E
        assert not lock.lost.is_set()
        eventually(lambda: is_young(deployment))


@pytest.mark.timing
def test_an_extension_adds_to_what_is_really_left(deployment: Cut, clock) -> None:
    with renewed(deployment) as lock:
        clock(10.1)
        once_more(lock, 1)
        clock(5)
        lock.extend(10)  # 25 s are left before, 35 s after
        assert lock.left() < 35
        with check_of_time():
            assert lock.left() > 34 - E
        eventually(lambda: is_young(deployment, lease=35))
        clock(5)
        assert lock.reacquire()
        assert lock.left() < 30
        with check_of_time():
            assert lock.left() > 29 - E
        clock(10.1)
        once_more(lock, 2)


# ---- nodes that fail for a while ----


def test_an_answer_that_comes_too_late_revives_nothing(deployment: Cut, clock) -> None:
    """In redsync 71 a renewal did not check how long it took itself."""
    told = Told()
    lock = renewed(deployment, on_lost=told, node_timeout=100)
    lock.acquire()
    lease = lease_of(lock)
    clock(10.1)
    once_more(lock, 1)  # it connects the watchdog
    until = lease.valid_until_ns
    age(deployment)
    for proxy in deployment.proxies:
        proxy.hold("down")
    clock(10.1)
    eventually(lambda: is_young(deployment), what="the servers have run it")
    assert lock.held
    clock(END - 10.1 - 3.4)  # in the last eighth of a lease it is too late for a renewal
    assert told.once() == (lease, UNANSWERED)
    assert told.at[0] < until
    clock(5)
    deployment.heal()
    assert settled(lambda: count(lease)) == 1
    assert not lock.held
    assert lock.left() == 0
    with pytest.raises(LockLost, match="no quorum"):
        lock.release()
    nothing_left(deployment.servers, 2)


@pytest.fixture
def five(engine_kind: str, valkeys: LocalNodes) -> Iterator[Cut]:
    with Cut("RedLock", engine_kind, list(valkeys)) as made:
        yield made


# ---- the thread that calls ``on_lost`` ----


def callers() -> int:
    return sum(thread.name == "redbolt-lost" for thread in threading.enumerate())


def test_the_callback_thread_runs_only_while_a_lock_with_on_lost_is_held(
    deployment: Cut, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(losses, "_IDLE_CHECK_INTERVAL_NS", 100_000_000)
    eventually(lambda: callers() == 0, 3)
    with renewed(deployment):
        assert callers() == 0
    with deployment.lock(timeout=10):
        assert callers() == 0
    told = Told()
    locks = [renewed(deployment, name=f"name {i}", on_lost=told) for i in range(5)]
    assert callers() == 0
    for lock in locks:
        lock.acquire()
        assert callers() == 1
    time.sleep(0.3)
    assert callers() == 1
    for lock in locks:
        lock.release()
    eventually(lambda: callers() == 0, 3)
    locks[0].acquire()
    assert callers() == 1
    if deployment.lock_type == "ReentrantLock":
        locks[0].release()  # a reentrant lock is held by the thread, not by the lock object
    del lock, locks
    gc.collect()
    eventually(lambda: callers() == 0, 3)


def test_a_loss_is_reported_while_the_callback_thread_ends(
    deployment: Cut, monkeypatch: pytest.MonkeyPatch, clock
) -> None:
    """The thread ends all the time, also while a callback is added."""
    monkeypatch.setattr(losses, "_IDLE_CHECK_INTERVAL_NS", 1)
    told = Told()
    for _ in range(50):
        with renewed(deployment, on_lost=told):
            pass
    lock = renewed(deployment, on_lost=told)
    lock.acquire()
    delete(deployment)
    clock(10.1)
    assert told.once()[1] == GONE
    with pytest.raises(LockLost):
        lock.release()
