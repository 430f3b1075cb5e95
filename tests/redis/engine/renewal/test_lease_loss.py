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
from redbolt._locks.redis.lease import loss_notifier as losses
from redbolt._locks.redis.lease.lease import Lease
from redbolt.local import LocalNodes
from tests.support.actors import Actors, each_api, each_api_and_loop
from tests.support.all_nodes import run_on_all
from tests.support.clients import SLACK, eventually, raw
from tests.support.deployments import (
    FOREIGN_OWNER,
    LOCK_TYPES,
    NAME,
    Deployment,
    ProxiedDeployment,
    stable_count,
)
from tests.support.faults import TOLERANCE
from tests.support.monitor import Monitor
from tests.support.renewed_locks import (
    NODE_TIMEOUT,
    control_locks,
    has_full_ttl,
    lease_of,
    make_renewed_lock,
    renewal_count,
    shorten_ttl,
    wait_for_all_nodes,
    wait_for_renewal,
)
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check
from tests.support.waiters import AnyLock, HeldSection, Waiters, assert_no_keys_left, token_on, write_commands

GONE = "its token is gone from the servers"
UNANSWERED = "no quorum of nodes answered a renewal in time"
RAN_OUT = "it ran out"
VALIDITY = 30 * 0.99 - 0.002
"""The validity of a 30-second lease, in seconds."""


@pytest.fixture(params=LOCK_TYPES)
def deployment(
    request: pytest.FixtureRequest, engine_kind: str, valkeys: LocalNodes, actors
) -> Iterator[ProxiedDeployment]:
    """The servers of a lock, for each API class."""
    with ProxiedDeployment(request.param, engine_kind, list(valkeys), classes=actors.classes) as made:
        yield made


class LossRecorder:
    """An ``on_lost`` callback that records its calls and their times."""

    def __init__(self) -> None:
        self.calls: list[tuple[Lease, str]] = []
        self.times_ns: list[int] = []

    def __call__(self, lease: Lease, reason: str) -> None:
        self.times_ns.append(now_ns())
        self.calls.append((lease, reason))

    def single_call(self) -> tuple[Lease, str]:
        """Wait for the call, and check that it is the only one."""
        eventually(lambda: self.calls, what="on_lost is called")
        assert stable_count(lambda: len(self.calls)) == 1
        return self.calls[0]


@pytest.fixture
def assert_no_errors(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Iterator[Callable[[], bool]]:
    """A function that checks that no exception was left unhandled and nothing was written to stderr. The
    check is repeated at the end of the test.
    """
    raised: list[object] = []
    monkeypatch.setattr(threading, "excepthook", raised.append)
    monkeypatch.setattr("sys.unraisablehook", raised.append)

    def check() -> bool:
        assert raised == []
        assert capfd.readouterr().err == ""
        return True

    yield check
    check()


def delete_key(deployment: Deployment) -> None:
    run_on_all(deployment.servers, "DEL", NAME)


def overwrite_token(deployment: Deployment) -> None:
    deployment.take()


LOSS_MODES: dict[str, tuple[Callable[[Any], None], str, float]] = {
    # how the lease is lost, the reported reason, and when it is reported, in seconds after the grant
    "deleted": (delete_key, GONE, 10.1),
    "somebody else's": (overwrite_token, GONE, 10.1),
    "cut": (ProxiedDeployment.disconnect, UNANSWERED, VALIDITY - 1.5),
}


def lose_lease(
    deployment: Deployment, mode: str, clock: Callable[[float], None], lock: AnyLock | Lease
) -> None:
    """Cause the loss of the lease, and advance the clock to the time at which the loss is reported."""
    cause_loss, _, after = LOSS_MODES[mode]
    cause_loss(deployment)
    if mode == "cut":
        clock(10.1)
        renewal = (lock if isinstance(lock, Lease) else lease_of(lock)).renewal
        assert renewal is not None
        eventually(lambda: renewal.failed, what="a renewal has failed")
        after -= 10.1
    clock(after)


# ---- how a loss is reported ----


@each_api_and_loop
@pytest.mark.parametrize("mode", LOSS_MODES)
def test_a_loss_is_reported_before_the_validity_ends(
    deployment: ProxiedDeployment, actors: Actors, clock, assert_no_errors: Callable[[], bool], mode: str
) -> None:
    """Guards against bugs of other libraries: an unreported loss (Redisson issue 4698), and a loss that ends
    the process (node-redlock issue 283).
    """
    on_lost, reason = LossRecorder(), LOSS_MODES[mode][1]
    lock = make_renewed_lock(deployment, on_lost=on_lost)
    lock.acquire()
    lease, until = lease_of(lock), lease_of(lock)._expiry_ns
    lost = lock.lost
    assert not lost.is_set()
    assert lost.reason == ""
    waiting = InBackground(lambda: (lost.wait(), now_ns()))
    others = [InBackground(lambda: actors.do(lease.lost.wait)) for _ in range(2)]
    assert lost.wait(0.02) is False
    assert all(call.is_alive() for call in (waiting, *others))
    lose_lease(deployment, mode, clock, lock)
    assert on_lost.single_call() == (lease, reason)
    was_lost, woken_ns = waiting.result()
    assert [was_lost, *(other.result() for other in others)] == [True] * 3
    assert max(woken_ns, *on_lost.times_ns) < until
    assert now_ns() < until
    assert lost.is_set()
    assert lock.lost.reason == lost.reason == lease.lost.reason == reason
    assert lost.wait() is True
    assert (lock.held, lock.left(), lease.held, lease._expiry_ns) == (False, 0, False, 0)
    with pytest.raises(LockLost, match=reason):
        lock.release()
    assert lock.lease is None
    assert lost.wait(0) is True
    assert lost.reason == reason
    assert on_lost.single_call() == (lease, reason)
    assert assert_no_errors()
    if mode == "deleted":
        with lock:
            assert lost.is_set(), "the first lease's `lost` event should stay set"
            assert not lock.lost.is_set()
    if mode == "somebody else's":
        assert (
            FOREIGN_OWNER in str(token_on(deployment.servers[0]))
            or token_on(deployment.servers[0]) == b"somebody else's"
        )


@pytest.mark.parametrize("mode", LOSS_MODES)
def test_exception_in_a_with_block_takes_precedence_over_lock_lost(
    deployment: ProxiedDeployment, clock, mode: str
) -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        with make_renewed_lock(deployment) as lock:
            lease = lease_of(lock)
            lose_lease(deployment, mode, clock, lock)
            assert lease.lost.wait(5 * SLACK)
            raise ZeroDivisionError
    (note,) = caught.value.__notes__
    assert "was not released cleanly" in note
    assert LOSS_MODES[mode][1] in note


@pytest.mark.parametrize("mode", LOSS_MODES)
def test_waiter_is_not_notified_when_the_holder_loses_its_lease(
    deployment: ProxiedDeployment, clock, assert_no_errors: Callable[[], bool], mode: str
) -> None:
    """The waiter acquires the lock, or its own acquire fails. It is not notified of the holder's loss."""
    on_lost = LossRecorder()
    holder = make_renewed_lock(deployment)
    holder.acquire()
    # Use a short poll interval: a waiter falls back to polling if its notification connection is dropped
    # during the handshake.
    queue, stay = Waiters(lambda: make_renewed_lock(deployment, on_lost=on_lost, sleep=0.1)), HeldSection()
    waiting = queue.join(0, inside=stay)
    queue.wait_until_listening()
    lose_lease(deployment, mode, clock, holder)
    assert holder.lost.wait(5 * SLACK)
    with pytest.raises(LockLost):
        holder.release()
    if mode == "somebody else's":
        deployment.free()
    deployment.clear_faults()
    try:
        lease = stay.inside()
    except AssertionError:
        with pytest.raises(NodesUnavailable):
            waiting.result()
        assert mode == "cut"
    else:
        assert lease.held
        stay.leave()
        assert queue.end() == [True]
        assert_no_keys_left(deployment.servers)
    assert on_lost.calls == []


def test_lost_lock_can_be_acquired_again_and_is_renewed(deployment: ProxiedDeployment, clock) -> None:
    """In other libraries one failed renewal stopped all later ones (Redisson 2515, RedLock.net 93)."""
    on_lost = LossRecorder()
    lock = make_renewed_lock(deployment, on_lost=on_lost)
    for round_ in range(1, 4):
        lock.acquire()
        first = lease_of(lock)
        lose_lease(deployment, "cut", clock, lock)
        eventually(lambda: len(on_lost.calls) == round_)  # noqa: B023
        assert not lock.held
        deployment.clear_faults()
        delete_key(deployment)
        eventually(lambda: lock.acquire(blocking_timeout=1) or lock.held, 10)
        lease = lease_of(lock)
        assert lease is not first
        for number in (1, 2):
            shorten_ttl(deployment)
            clock(10.1)
            wait_for_renewal(lease, number)
            eventually(lambda: has_full_ttl(deployment))
        assert lock.held
        assert not lock.lost.is_set()
        lock.release()
        assert_no_keys_left(deployment.servers)


def test_failing_on_lost_callback_is_logged_and_other_callbacks_still_run(
    deployment: ProxiedDeployment,
    clock,
    assert_no_errors: Callable[[], bool],
    caplog: pytest.LogCaptureFixture,
) -> None:
    on_lost = LossRecorder()

    def raise_system_exit(lease: Lease, reason: str) -> None:
        on_lost(lease, reason)
        raise SystemExit("by on_lost")

    def raise_error(lease: Lease, reason: str) -> None:
        on_lost(lease, reason)
        raise ZeroDivisionError

    locks = [
        make_renewed_lock(deployment, name=f"name {i}", on_lost=call)
        for i, call in enumerate([raise_system_exit, on_lost, raise_error, on_lost])
    ]
    leases = []
    for lock in locks:
        lock.acquire()
        leases.append(lease_of(lock))
        for server in deployment.servers:
            raw(server, "DEL", lease_of(lock).key)
    with caplog.at_level(logging.ERROR, "redbolt"):
        clock(10.6)
        eventually(lambda: len(on_lost.calls) == 4)
        eventually(lambda: len(caplog.records) == 2 and "ZeroDivisionError" in caplog.text)
    assert {id(lease) for lease, _ in on_lost.calls} == {id(lease) for lease in leases}
    eventually(lambda: "the on_lost callback of lock 'name 0' has failed" in caplog.text)
    for lock in locks:
        with pytest.raises(LockLost):
            lock.release()
    assert stable_count(lambda: len(on_lost.calls)) == 4


def test_a_loss_is_reported_even_if_the_lock_is_dropped_at_once(deployment: ProxiedDeployment, clock) -> None:
    """Another ``on_lost`` callback takes long, and meanwhile the last reference to the lease is dropped."""
    on_lost, inside, go_on = LossRecorder(), threading.Event(), threading.Event()

    def slow(lease: Lease, reason: str) -> None:
        inside.set()
        go_on.wait(10 * SLACK)

    first = make_renewed_lock(deployment, name="first", on_lost=slow)
    first.acquire()
    for server in deployment.servers:
        raw(server, "DEL", "first")
    clock(10.1)
    assert inside.wait(5 * SLACK)
    lock = make_renewed_lock(deployment, on_lost=on_lost)
    lock.acquire()
    delete_key(deployment)
    clock(10.1)
    assert lock.lost.wait(5 * SLACK)
    with pytest.raises(LockLost):
        lock.release()
    del lock
    gc.collect()
    go_on.set()
    assert on_lost.single_call()[1] == GONE
    with pytest.raises(LockLost):
        first.release()


@each_api
def test_released_lease_is_never_reported_as_lost(deployment: ProxiedDeployment, clock) -> None:
    on_lost = LossRecorder()
    for _ in range(20):
        with make_renewed_lock(deployment, on_lost=on_lost) as lock:
            lost, lease = lock.lost, lease_of(lock)
        assert not lost.is_set()
    assert_no_keys_left(deployment.servers)
    with control_locks(deployment) as witness:
        later = witness()
        wait_for_all_nodes(later.lock)
        clock(10.1)
        later.wait_until_renewed()
    assert renewal_count(lease) == 0
    assert_no_keys_left(deployment.servers)
    clock(30)
    assert not lost.is_set()
    assert lost.wait(0) is False
    assert stable_count(lambda: len(on_lost.calls)) == 0


# ---- waiting for a loss ----


@each_api
@pytest.mark.timing
def test_lost_wait_returns_false_after_its_timeout(deployment: ProxiedDeployment, clock) -> None:
    with make_renewed_lock(deployment) as lock:
        waiting = InBackground(partial(lock.lost.wait, 25))  # its timeout starts during the waits below
        started = time.monotonic()
        assert lock.lost.wait(0) is False
        assert lock.lost.wait(0.1) is False
        took = time.monotonic() - started
        assert took >= 0.1
        with timing_check():
            assert took < 0.1 + 2 * TOLERANCE
        clock(10.1)
        wait_for_renewal(lock, 1)
        clock(10.1)
        wait_for_renewal(lock, 2)
        assert waiting.is_alive()
        clock(5)
        assert waiting.result() is False
    assert make_renewed_lock(deployment).lost.wait() is False


@each_api
@pytest.mark.parametrize("how", ["released", "handed on", "handed on by the servers", "released by another"])
@pytest.mark.parametrize("renew", [True, False])
def test_a_release_wakes_the_threads_that_wait_for_a_loss(
    deployment: ProxiedDeployment, how: str, renew: bool
) -> None:
    if how == "released by another" and deployment.lock_type == "ReentrantLock":
        return
    options: dict[str, Any] = {"thread_local": False} if how == "released by another" else {}
    lock = make_renewed_lock(deployment, 20, renew=renew, **options)
    lock.acquire()
    lost = lock.lost
    waiting = [InBackground(lost.wait) for _ in range(3)]
    waiting.append(InBackground(lambda: lost.wait(60)))
    queue, stay = (
        Waiters(lambda: make_renewed_lock(deployment, 20 if how == "handed on" else 21)),
        HeldSection(),
    )
    if how.startswith("handed on"):
        queue.join(0, inside=stay)
    time.sleep(0.02)
    if how == "released by another":
        InBackground(lock.release).result()
    else:
        lock.release()
    for call in waiting:
        assert call.result(2) is False
    assert lost.wait() is False
    stay.leave()
    queue.end()
    assert_no_keys_left(deployment.servers)


def test_a_loss_is_reported_between_handover_and_adoption(deployment: ProxiedDeployment, clock) -> None:
    on_lost = LossRecorder()
    lock = make_renewed_lock(deployment, on_lost=on_lost)
    lock.acquire()
    lease = lease_of(lock).hand_over()
    waiting = InBackground(lambda: lease.lost.wait())
    delete_key(deployment)
    clock(10.1)
    assert waiting.result() is True
    assert on_lost.single_call() == (lease, GONE)


@each_api
def test_only_the_adopting_lock_is_notified_of_a_loss(
    deployment: ProxiedDeployment, actors: Actors, clock
) -> None:
    before, on_lost = LossRecorder(), LossRecorder()
    lock = make_renewed_lock(deployment, on_lost=before)
    lock.acquire()
    lease = actors.do(lease_of(lock).hand_over)
    other = make_renewed_lock(deployment, on_lost=on_lost)
    other.adopt(lease)
    delete_key(deployment)
    clock(10.1)
    assert on_lost.single_call() == (lease, GONE)
    with pytest.raises(LockLost):
        other.release()
    assert before.calls == []


# ---- leases that are not renewed ----


@pytest.mark.timing
@pytest.mark.parametrize("has_callback", [True, False])
def test_unrenewed_lease_is_lost_when_its_validity_ends(
    deployment: ProxiedDeployment, clock, has_callback: bool
) -> None:
    on_lost = LossRecorder()
    options: dict[str, Any] = {"on_lost": on_lost} if has_callback else {}
    lock = deployment.lock(timeout=30, node_timeout=NODE_TIMEOUT, **options)
    lock.acquire()
    lease, until = lease_of(lock), lease_of(lock)._expiry_ns
    waiting = InBackground(lambda: (lease.lost.wait(), now_ns()))
    eventually(lambda: raw(deployment.servers[0], "EXISTS", NAME), what="the first server has the key")
    with Monitor(deployment.servers[0]) as monitor:
        clock(VALIDITY - 0.5)
        with timing_check():
            assert not lock.lost.is_set()
            assert lock.held
            assert waiting.is_alive()
        was_lost, woken_ns = waiting.result()
        assert was_lost is True
        assert woken_ns >= until
        assert lock.lost.is_set()
        assert lock.lost.reason == RAN_OUT
        if has_callback:
            assert on_lost.single_call() == (lease, RAN_OUT)
            assert on_lost.times_ns[0] >= until
            with timing_check():
                assert on_lost.times_ns[0] < until + (0.1 + 2 * TOLERANCE) * 1e9
        assert write_commands(monitor.seen()) == []
    if has_callback:
        with pytest.raises(LockLost, match=RAN_OUT):
            lock.release()
    else:
        lock.release()  # succeeds: only the client's clock was advanced, so the key still exists
    assert_no_keys_left(deployment.servers)


@each_api_and_loop
def test_extending_an_unrenewed_lease_postpones_its_loss(deployment: ProxiedDeployment, clock) -> None:
    on_lost = LossRecorder()
    lock = deployment.lock(timeout=30, node_timeout=NODE_TIMEOUT, on_lost=on_lost)
    lock.acquire()
    lease = lease_of(lock)
    waiting = InBackground(lock.lost.wait)
    lock.extend(30)
    clock(45)
    assert lock.held
    assert stable_count(lambda: len(on_lost.calls)) == 0
    assert waiting.is_alive()
    clock(60 * 0.99 - 45)
    assert on_lost.single_call() == (lease, RAN_OUT)
    assert waiting.result() is True
    assert lock.lost.reason == RAN_OUT
    with pytest.raises(LockLost):
        lock.release()


@each_api
@pytest.mark.parametrize("renew", [True, False])
@pytest.mark.parametrize("method", ["extend", "reacquire"])
def test_an_extension_that_finds_the_key_missing_reports_the_loss(
    deployment: ProxiedDeployment, renew: bool, method: str
) -> None:
    on_lost = LossRecorder()
    lock = make_renewed_lock(deployment, renew=renew, on_lost=on_lost)
    lock.acquire()
    lease = lease_of(lock)
    waiting = InBackground(lock.lost.wait)
    delete_key(deployment)
    with pytest.raises(LockLost, match="is lost"):
        lock.extend(1) if method == "extend" else lock.reacquire()
    assert (lock.held, lock.owned(), lock.lost.is_set()) == (False, False, True)
    assert lock.lost.reason == GONE
    assert on_lost.single_call() == (lease, GONE)
    assert waiting.result() is True
    with pytest.raises(LockLost):
        lock.release()
    assert on_lost.single_call() == (lease, GONE)


# ---- extensions of leases that are renewed ----


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("method", ["extend", "reacquire"])
def test_extend_succeeds_while_renewals_are_in_flight(deployment: ProxiedDeployment, method: str) -> None:
    """An extension succeeds while a renewal is under way, if the nodes are healthy."""
    renewals: list[int] = []

    def work(number: int) -> None:
        lock, extensions = make_renewed_lock(deployment, 0.15, name=f"name {number}"), 0
        while extensions < 40:
            lock.acquire()
            lease = lease_of(lock)
            try:
                for _ in range(10):
                    time.sleep(random.uniform(0, 0.1))
                    if method == "extend":
                        lock.extend(0.15, replace_ttl=True)
                    else:
                        lock.reacquire()
                    extensions += 1
                    assert lock.left() <= 0.15
                renewals.append(renewal_count(lease))
                lock.release()
            except (LockLost, NodesUnavailable) as error:  # the machine stalled for about a lease
                has_expired_somewhere = "that the lock is taken" in str(error)
                assert not lock.held or has_expired_somewhere
                if lock.lease is not None:
                    with suppress(LockLost):  # the keys may exist for some more milliseconds
                        lock.release()

    for worker in [InBackground(lambda number=number: work(number)) for number in range(6)]:  # type: ignore[misc]
        worker.result(60)
    with timing_check():
        assert sum(renewals) > 24
    assert_no_keys_left(deployment.servers)


@pytest.mark.timing
def test_a_renewal_does_not_shorten_an_extended_lease(deployment: ProxiedDeployment, clock) -> None:
    """The next renewal is due when two thirds of a regular lease are left. With several servers, a heartbeat
    may come as soon as less than a regular lease is left.
    """
    quiet_seconds = 39 if len(deployment.servers) == 1 else 27
    with make_renewed_lock(deployment) as lock:
        clock(5)
        lock.extend(60, replace_ttl=True)
        with timing_check():
            assert lock.left() > 59 - TOLERANCE
        eventually(lambda: has_full_ttl(deployment, lease=60))
        before = stable_count(lambda: renewal_count(lock))
        clock(quiet_seconds)
        with timing_check():
            assert stable_count(lambda: renewal_count(lock)) == before
            assert lock.left() > 59 - quiet_seconds - TOLERANCE
        clock(40.5 - quiet_seconds)
        wait_for_renewal(lock, before + 1)
        assert lock.left() < 30
        with timing_check():
            assert lock.left() > 28


@pytest.mark.timing
def test_extend_cannot_shorten_a_renewed_lease(deployment: ProxiedDeployment) -> None:
    """Shortening the lease to less than the node timeout would leave no time to renew it."""
    with make_renewed_lock(deployment) as lock:
        assert lock.extend(0.1, replace_ttl=True)
        with timing_check():
            assert lock.left() > 29 - TOLERANCE
        assert not lock.lost.is_set()
        eventually(lambda: has_full_ttl(deployment))


@pytest.mark.timing
def test_extend_adds_to_the_time_left_since_the_last_renewal(deployment: ProxiedDeployment, clock) -> None:
    """With several servers, a heartbeat renews the lease after one quiet second."""
    quiet_seconds = 5 if len(deployment.servers) == 1 else 0
    extended = 30 - quiet_seconds + 10
    with make_renewed_lock(deployment) as lock:
        clock(10.1)
        wait_for_renewal(lock, 1)
        clock(quiet_seconds)
        lock.extend(10)
        assert lock.left() < extended
        with timing_check():
            assert lock.left() > extended - 1 - TOLERANCE
        eventually(lambda: has_full_ttl(deployment, lease=extended))
        clock(extended - 30)
        assert lock.reacquire()
        assert lock.left() < 30
        with timing_check():
            assert lock.left() > 29 - TOLERANCE
        before = renewal_count(lock)
        clock(10.1)
        wait_for_renewal(lock, before + 1)


# ---- nodes that fail for a while ----


def test_late_renewal_reply_does_not_revive_a_lost_lease(deployment: ProxiedDeployment, clock) -> None:
    """Guards against redsync issue 71, where a renewal succeeded regardless of how long it took."""
    on_lost = LossRecorder()
    lock = make_renewed_lock(deployment, on_lost=on_lost, node_timeout=100)
    lock.acquire()
    lease = lease_of(lock)
    clock(10.1)
    wait_for_renewal(lock, 1)  # the first renewal opens the watchdog's connections
    until = lease._expiry_ns
    shorten_ttl(deployment)
    for proxy in deployment.proxies:
        proxy.hold("down")
    clock(10.1)
    eventually(lambda: has_full_ttl(deployment), what="the servers have executed the renewal")
    assert lock.held
    clock(VALIDITY - 10.1 - 3.4)  # passes the renewal deadline, an eighth of the TTL before expiry
    assert on_lost.single_call() == (lease, UNANSWERED)
    assert on_lost.times_ns[0] < until
    clock(5)
    deployment.clear_faults()
    assert stable_count(lambda: renewal_count(lease)) == 1
    assert not lock.held
    assert lock.left() == 0
    with pytest.raises(LockLost, match="no quorum"):
        lock.release()
    assert_no_keys_left(deployment.servers, 2)


@pytest.fixture
def redlock_deployment(engine_kind: str, valkeys: LocalNodes) -> Iterator[ProxiedDeployment]:
    with ProxiedDeployment("RedLock", engine_kind, list(valkeys)) as made:
        yield made


# ---- the thread that calls ``on_lost`` ----


def callback_thread_count() -> int:
    return sum(thread.name == "redbolt-lost" for thread in threading.enumerate())


def test_the_callback_thread_runs_only_while_a_lock_with_on_lost_is_held(
    deployment: ProxiedDeployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(losses, "_IDLE_CHECK_INTERVAL_NS", 100_000_000)
    eventually(lambda: callback_thread_count() == 0, 3)
    with make_renewed_lock(deployment):
        assert callback_thread_count() == 0
    with deployment.lock(timeout=10):
        assert callback_thread_count() == 0
    on_lost = LossRecorder()
    locks = [make_renewed_lock(deployment, name=f"name {i}", on_lost=on_lost) for i in range(5)]
    assert callback_thread_count() == 0
    for lock in locks:
        lock.acquire()
        assert callback_thread_count() == 1
    time.sleep(0.3)
    assert callback_thread_count() == 1
    for lock in locks:
        lock.release()
    eventually(lambda: callback_thread_count() == 0, 3)
    locks[0].acquire()
    assert callback_thread_count() == 1
    if deployment.lock_type == "ReentrantLock":
        locks[0].release()  # a reentrant lock is held by the thread, not by the lock object
    del lock, locks
    gc.collect()
    eventually(lambda: callback_thread_count() == 0, 3)


@pytest.mark.heavy
def test_a_loss_is_reported_while_the_callback_thread_ends(
    deployment: ProxiedDeployment, monkeypatch: pytest.MonkeyPatch, clock
) -> None:
    """The idle callback thread exits immediately here, so its exit races with each new callback."""
    monkeypatch.setattr(losses, "_IDLE_CHECK_INTERVAL_NS", 1)
    on_lost = LossRecorder()
    for _ in range(50):
        with make_renewed_lock(deployment, on_lost=on_lost):
            pass
    lock = make_renewed_lock(deployment, on_lost=on_lost)
    lock.acquire()
    delete_key(deployment)
    clock(10.1)
    assert on_lost.single_call()[1] == GONE
    with pytest.raises(LockLost):
        lock.release()
