"""Renewal of leases, tested with locks: which leases are renewed, for how long, and for which holder.

The tests of the engines cover renewal on nodes that fail, and `test_lease_loss` how a loss is reported.
"""

from __future__ import annotations

import gc
import random
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

import pytest

import redbolt
from redbolt import LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt._base.clock import now_ns
from redbolt._locks.redis.lease.lease import Lease
from redbolt._redis.protocol.commands import (
    ACQUIRE,
    COMMANDS,
    EXTEND,
    HAND_OFF,
    REENTRANT_HAND_OFF,
    REENTRANT_RELEASE,
    REENTRANT_RENEW,
    REENTRANT_UNDO,
    RELEASE,
    RENEW,
)
from tests.locks.redis.types.test_interrupts import Interrupt, interrupt_points
from tests.support.actors import each_api, each_api_and_loop
from tests.support.clients import SLACK, eventually, raw
from tests.support.deployments import (
    FOREIGN_OWNER,
    LOCK_TYPES,
    NAME,
    Deployment,
    release_with_retry,
    stable_count,
)
from tests.support.faults import TOLERANCE
from tests.support.monitor import Monitor
from tests.support.renewed_locks import (
    NODE_TIMEOUT,
    ControlLock,
    has_full_ttl,
    key_ttls_ms,
    lease_of,
    make_renewed_lock,
    renewal_count,
    shorten_ttl,
    wait_for_all_nodes,
    wait_for_renewal,
)
from tests.support.requests import InBackground
from tests.support.scripted_node import ScriptedNode
from tests.support.timing_checks import TimingFailure, timing_check
from tests.support.waiters import (
    AnyLock,
    HeldSection,
    Holder,
    Waiters,
    _scripts,
    assert_no_keys_left,
    tokens_on,
    write_commands,
)

# ---- which leases are renewed, and how ----


@each_api_and_loop
def test_default_lease_is_renewed_after_a_third_of_its_length(deployment: Deployment, clock) -> None:
    with deployment.lock(timeout=None, node_timeout=NODE_TIMEOUT) as lock:  # type: ignore[arg-type]
        assert lease_of(lock)._ttl_ms == 30_000
        for number in range(1, 5):
            shorten_ttl(deployment)
            clock(8)
            if len(deployment.servers) == 1:  # otherwise the only lease is the heartbeat
                assert stable_count(lambda: renewal_count(lock)) == number - 1
            clock(2.1)
            wait_for_renewal(lock, number)
            eventually(lambda: has_full_ttl(deployment))
            eventually(lambda: 29 - SLACK < lock.left() < 30)
            assert lock.held
            assert not lock.lost.is_set()
        assert lock.owned()
        assert InBackground(lambda: lock.acquire(blocking=False)).result() is False
    assert_no_keys_left(deployment.servers)


@each_api
@pytest.mark.parametrize(
    ("timeout", "renew", "is_renewed"),
    [(None, None, True), (None, True, True), (None, False, False)]
    + [(30, None, False), (30, True, True), (30, False, False)],
)
def test_lease_is_renewed_only_without_timeout_unless_renew_is_set(
    deployment: Deployment,
    control_lock: Callable[[], ControlLock],
    clock,
    timeout: float,
    renew: bool,
    is_renewed: bool,
) -> None:
    """A lock with a timeout has a fixed lease, unless `renew` says otherwise."""
    with deployment.lock(timeout=timeout, renew=renew, node_timeout=NODE_TIMEOUT) as lock:
        shorten_ttl(deployment)
        second = control_lock()
        clock(10.6)
        second.wait_until_renewed()
        if is_renewed:
            wait_for_renewal(lock, 1)
            eventually(lambda: has_full_ttl(deployment))
            assert lock.left() > 29 - SLACK
        else:
            assert max(key_ttls_ms(deployment)) <= 12_000
            assert lease_of(lock).renewal is None
            assert lock.left() < 20


def test_validity_is_measured_from_the_start_of_each_renewal(deployment: Deployment, clock) -> None:
    """Adding each extension to the previous expiry would drift after a late renewal (rueidis issue 923)."""
    with make_renewed_lock(deployment, 15) as lock:
        for number, delay in enumerate([5.1, 9, 5.1, 5.1, 7, 5.1], 1):
            shorten_ttl(deployment, ttl_ms=5000)
            before = now_ns() + int(delay * 1e9)
            clock(delay)
            wait_for_renewal(lock, number)
            eventually(lambda: has_full_ttl(deployment, lease=15))
            assert before <= lease_of(lock)._ttl_set_ns <= now_ns()
            assert lease_of(lock)._ttl_ms == 15_000
            assert 13.5 < lock.left() < 15


def test_renewal_sends_only_the_extend_command(deployment: Deployment, clock) -> None:
    """A renewal must not run the release script (a bug in sherlock, issue 66)."""
    with make_renewed_lock(deployment) as lock:
        token = lease_of(lock).token
        wait_for_all_nodes(lock)
        with Monitor(deployment.servers[0]) as monitor:
            clock(10.1)
            wait_for_renewal(lock, 1)
            command_names = {
                command_name(argv) for argv in write_commands(monitor.seen()) if token.decode() in argv
            }
        assert command_names == {(REENTRANT_RENEW if deployment.lock_type == "ReentrantLock" else RENEW).name}
        assert tokens_on(deployment.servers) == [token] * len(deployment.servers)


def test_lease_with_a_custom_token_is_renewed(deployment: Deployment, clock) -> None:
    lock = make_renewed_lock(deployment)
    mine = f"{FOREIGN_OWNER}mine"
    assert lock.acquire(token=mine)
    shorten_ttl(deployment)
    clock(10.1)
    wait_for_renewal(lock, 1)
    eventually(lambda: has_full_ttl(deployment))
    assert set(tokens_on(deployment.servers)) == {mine.encode()}
    lock.release()
    assert_no_keys_left(deployment.servers)


def test_renewal_keeps_the_hold_count_of_a_reentrant_lock(reentrant_deployment: Deployment, clock) -> None:
    """A renewal keeps the hold count, and each change of the count starts a full lease."""
    lock, other = make_renewed_lock(reentrant_deployment), make_renewed_lock(reentrant_deployment)
    lock.acquire()
    token = lease_of(lock).token
    for held in (2, 3):
        clock(9)
        other.acquire()
        assert raw(reentrant_deployment.servers[0], "HGETALL", NAME) == {token: b"%d" % held}
        assert lock.left() > 29
    for number, held in enumerate((3, 2, 1), 1):
        shorten_ttl(reentrant_deployment)
        clock(10.1)
        wait_for_renewal(lock, number)
        assert has_full_ttl(reentrant_deployment)
        assert raw(reentrant_deployment.servers[0], "HGETALL", NAME) == {token: b"%d" % held}
        assert other.hold_count == held  # type: ignore[union-attr]
        lock.release()
    assert_no_keys_left(reentrant_deployment.servers)


@pytest.mark.slow
def test_server_hold_count_stays_correct_during_concurrent_renewals(reentrant_deployment: Deployment) -> None:
    """The lease is so short that a renewal is nearly always under way. The server's count is always right."""
    errors: list[Any] = []
    steps = renewals = 0
    deadline = time.monotonic() + 30 * SLACK
    while steps < 150 or renewals < 30:
        assert time.monotonic() < deadline
        lock = make_renewed_lock(reentrant_deployment, 0.1)
        lock.acquire()
        lease = lease_of(lock)
        try:
            for _ in range(50):
                lock.acquire() if lease.count < 2 or (
                    lease.count < 5 and random.random() < 0.5
                ) else lock.release()
                steps += 1
                time.sleep(random.uniform(0, 0.05))
                server_counts = raw(reentrant_deployment.servers[0], "HGETALL", NAME)
                if not lease.held:
                    break  # the machine stalled for longer than a lease
                if server_counts != {lease.token: b"%d" % lease.count}:
                    errors.append((server_counts, lease.count))
            renewals += renewal_count(lease)
        except LockLost:
            assert not lease.held

        while lock.lease is not None:
            with suppress(LockLost):  # after a loss, the release of each level raises
                lock.release()
    assert not errors
    assert_no_keys_left(reentrant_deployment.servers)


# ---- arguments ----


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"timeout": 10, "max_hold": 20}, ValueError, "max_hold is for leases that are renewed"),
        ({"renew": False, "max_hold": 60}, ValueError, "max_hold is for leases that are renewed"),
        ({"max_hold": 0.001}, ValueError, "max_hold of 0.001 seconds leaves no validity"),
        ({"timeout": 1, "renew": True, "max_hold": 0.9}, ValueError, "must not be shorter than a lease, 1 s"),
        ({"max_hold": 0}, ValueError, "max_hold"),
        ({"max_hold": -1}, ValueError, "max_hold"),
        ({"max_hold": float("nan")}, ValueError, "max_hold"),
        ({"max_hold": b"60"}, TypeError, "max_hold"),
        ({"max_hold": True}, TypeError, "max_hold"),
        ({"renew": 1}, TypeError, "renew must be a bool"),
        ({"renew": "yes"}, TypeError, "renew must be a bool"),
        ({"on_lost": "print"}, TypeError, "on_lost must be callable or None, not str"),
        ({"on_lost": True}, TypeError, "on_lost must be callable or None, not bool"),
    ],
)
@pytest.mark.parametrize("lock_type", LOCK_TYPES)
def test_invalid_renewal_options_are_rejected_before_anything_is_sent(
    engine_kind: str, lock_type: str, options: dict[str, Any], error: type[Exception], message: str
) -> None:
    with ScriptedNode() as node:
        make: Any = getattr(redbolt, lock_type)
        with pytest.raises(error, match=message):
            make([node.url] if lock_type == "RedLock" else node.url, NAME, engine=engine_kind, **options)
        assert node.received() == []


# ---- max_hold ----


@each_api
def test_renewal_stops_and_reports_a_loss_at_max_hold(deployment: Deployment, clock) -> None:
    losses: list[tuple[Lease, str, int]] = []
    lock = make_renewed_lock(
        deployment, 12, max_hold=24, on_lost=lambda lease, reason: losses.append((lease, reason, now_ns()))
    )
    lock.acquire()
    acquired_ns = now_ns()
    wait_for_all_nodes(lock)
    lease = lease_of(lock)
    for number in (1, 2):
        clock(5)
        wait_for_renewal(lock, number)
    assert lock.left() > 11 - SLACK
    for server in deployment.servers:
        raw(server, "PEXPIRE", lease.key, 7000)  # the server's clock does not jump
    clock(5)
    wait_for_renewal(lock, 3)
    assert max(key_ttls_ms(deployment)) <= 24_000 - 15_000 + 200
    assert lock.left() <= 9
    until = lease._expiry_ns
    with Monitor(deployment.servers[0]) as monitor:
        clock(8.2 - min(1.0, NODE_TIMEOUT - 1))
        assert lock.lost.wait(5 * SLACK)
        eventually(lambda: losses, what="on_lost is called")
        assert stable_count(lambda: len(write_commands(monitor.seen()))) == 0
    assert renewal_count(lease) == 3
    assert until <= acquired_ns + 24e9
    assert [one[:2] for one in losses] == [(lease, "it was held for as long as max_hold permits")]
    assert losses[0][2] < until
    assert lock.lost.reason == losses[0][1]
    assert not lock.held
    assert lock.left() == 0
    with pytest.raises(LockLost, match="held for as long as max_hold permits"):
        lock.release()
    assert_no_keys_left(deployment.servers)


@pytest.mark.timing
def test_stuck_holders_key_expires_at_max_hold(deployment: Deployment) -> None:
    """The key is gone from the servers when `max_hold` is over, although the holder does not release it."""
    stuck = make_renewed_lock(deployment, 0.4, max_hold=1.0)
    started = time.monotonic()
    stuck.acquire()
    token = lease_of(stuck).token
    with timing_check():
        assert stuck.lost.wait(5 * SLACK)
        assert time.monotonic() - started < 1.0 + TOLERANCE
        eventually(lambda: token not in tokens_on(deployment.servers), 1)
        assert time.monotonic() - started < 1.1 + 2 * TOLERANCE
        assert deployment.lock().acquire(blocking_timeout=2 * SLACK)


def test_max_hold_restarts_for_the_next_holder(deployment: Deployment, clock) -> None:
    waiters, section = Waiters(lambda: make_renewed_lock(deployment, 12, max_hold=24)), HeldSection()
    holder = Holder(make_renewed_lock(deployment, 12, max_hold=24))
    waiters.join(0, inside=section)
    for number in (1, 2, 3):
        clock(5)
        wait_for_renewal(holder.lease, number)
    holder.start_release().result()
    lease = section.inside()
    for _ in range(2):  # at 20 and 25 s; the first holder's max_hold would end at 24 s
        clock(5)
        eventually(
            lambda: lease.left() > 8 and not lease.renewal.busy,
            what="the lease is renewed to its full length",
        )
    assert lease.held
    section.leave()
    waiters.end()
    assert_no_keys_left(deployment.servers)


# ---- handoff to the next waiter ----


@each_api
def test_hand_off_moves_renewal_and_loss_reporting_to_the_new_holder(deployment: Deployment, clock) -> None:
    """A hand-off ends the old lease. The new lease is renewed, and only the new holder is notified of its
    loss.
    """
    losses: list[str] = []
    waiters, section = (
        Waiters(lambda: make_renewed_lock(deployment, on_lost=lambda *_: losses.append("heir"))),
        HeldSection(),
    )
    holder = Holder(make_renewed_lock(deployment))
    waiters.join(0, inside=section)
    eventually(lambda: tokens_on(deployment.servers) == [holder.token] * len(deployment.servers))
    waiters.wait_until_listening()
    old = holder.lease
    holder.start_release().result()
    lease = section.inside()
    eventually(lambda: set(tokens_on(deployment.servers)) == {lease.value})
    assert (old.held, old._ended, old.left()) == (False, True, 0)
    assert not old.lost.is_set()
    shorten_ttl(deployment)
    clock(10.1)
    wait_for_renewal(lease, 1)
    eventually(lambda: has_full_ttl(deployment))
    for server in deployment.servers:
        raw(server, "DEL", NAME)
    clock(10.1)
    eventually(lambda: losses, what="the new holder's on_lost is called")
    assert lease.lost.is_set()
    assert not old.lost.is_set()
    section.leave()
    with pytest.raises(LockLost):
        waiters.end()
    assert losses == ["heir"]
    assert waiters.size == 0


def test_a_loss_after_a_handoff_is_not_reported_to_the_previous_holder(deployment: Deployment, clock) -> None:
    losses: list[str] = []
    waiters, section = Waiters(lambda: make_renewed_lock(deployment)), HeldSection()
    holder = Holder(make_renewed_lock(deployment, on_lost=lambda *_: losses.append("the one before")))
    waiters.join(0, inside=section)
    holder.start_release().result()
    lease = section.inside()
    for server in deployment.servers:
        raw(server, "DEL", NAME)
    clock(10.1)
    assert lease.lost.wait(5 * SLACK)
    section.leave()
    with pytest.raises(LockLost):
        waiters.end()
    assert stable_count(lambda: len(losses)) == 0


@pytest.mark.timing
@pytest.mark.parametrize("holder_kind", ["renewed", "fixed", "shorter"])
def test_lease_uses_the_new_holders_renewal_options_after_a_hand_off(
    deployment: Deployment, clock, holder_kind: str
) -> None:
    """If the two locks ask for different leases, a compare-and-set replaces the token."""
    makers: dict[str, Callable[[], AnyLock]] = {
        "renewed": lambda: make_renewed_lock(deployment),
        "fixed": lambda: deployment.lock(timeout=20, node_timeout=NODE_TIMEOUT),
        "shorter": lambda: make_renewed_lock(deployment, 15),
    }
    waiter_kind = "fixed" if holder_kind == "renewed" else "renewed"
    waiters, section = Waiters(makers[waiter_kind]), HeldSection()
    holder = Holder(makers[holder_kind]())
    waiters.join(0, inside=section)
    holder.start_release().result()
    lease = section.inside()
    assert lease.token != holder.token
    with timing_check():
        assert lease.left() > (19 if waiter_kind == "fixed" else 29) - TOLERANCE
    eventually(lambda: tokens_on(deployment.servers) == [lease.token] * len(deployment.servers))
    second = ControlLock(deployment)
    shorten_ttl(deployment)
    clock(10.6)
    second.wait_until_renewed()
    if waiter_kind == "renewed":
        wait_for_renewal(lease, 1)
        eventually(lambda: has_full_ttl(deployment))
    else:
        assert lease.renewal is None
        assert max(key_ttls_ms(deployment)) <= 12_000
    assert holder.lease._ended
    section.leave()
    waiters.end()
    second.close()
    assert_no_keys_left(deployment.servers)


def test_hand_off_resets_an_extended_lease_to_the_normal_length(deployment: Deployment) -> None:
    """If the extended TTL carried over, a next holder that crashed would block others beyond its
    ``max_hold``.
    """
    waiters, section = Waiters(lambda: make_renewed_lock(deployment, max_hold=30)), HeldSection()
    lock = make_renewed_lock(deployment)
    lock.acquire()
    lock.extend(1000)
    waiters.join(0, inside=section)
    lock.release()
    assert section.inside().left() < 30
    assert sorted(key_ttls_ms(deployment))[len(deployment.servers) // 2] <= 30_000
    section.leave()
    waiters.end()
    assert_no_keys_left(deployment.servers)


def test_stale_lease_is_not_handed_off_while_another_thread_holds_the_lock(deployment: Deployment) -> None:
    """The key is deleted externally, and a second thread acquires the lock. The first holder then releases
    without knowing of its loss, so a hand-off would create two holders.
    """
    first = Holder(make_renewed_lock(deployment))
    for server in deployment.servers:
        raw(server, "DEL", NAME)
    second = Holder(make_renewed_lock(deployment))
    waiters, section = Waiters(lambda: make_renewed_lock(deployment)), HeldSection()
    waiters.join(0, inside=section)
    with pytest.raises(LockLost):
        first.start_release().result()
    assert waiters.served == []
    assert second.lock.locked()
    second.start_release().result()
    section.inside()
    section.leave()
    assert waiters.end() == [True]
    assert_no_keys_left(deployment.servers)


def test_waiter_acquires_a_lock_whose_key_was_deleted_externally(deployment: Deployment) -> None:
    """The waiter does not wait for the holder in its own process, which has not noticed the loss yet."""
    holder, waiters = Holder(make_renewed_lock(deployment)), Waiters(lambda: make_renewed_lock(deployment))
    thread = waiters.join(0)
    waiters.wait_until_listening()
    for server in deployment.servers:
        raw(server, "DEL", NAME)
    eventually(lambda: not thread.is_alive(), 5)
    with pytest.raises(LockLost):
        holder.start_release().result()
    assert waiters.end() == [True]
    assert_no_keys_left(deployment.servers)


# ---- a release while a renewal is under way ----

# A command that shortens a lease, or has a caller's own token, shares its script with the usual command.
_COMMAND_BY_SCRIPT = {
    text: command
    for command in COMMANDS
    if "shorten" not in command.name and not command.name.startswith("own ")
    for text in _scripts(command)
}
_RELEASE_COMMANDS = (
    RELEASE.name,
    REENTRANT_RELEASE.name,
    REENTRANT_UNDO.name,
    "undo hand off",
    "reentrant undo hand off",
)
_HAND_OFF_COMMANDS = (HAND_OFF.name, REENTRANT_HAND_OFF.name)


def command_name(argv: tuple[str, ...]) -> str:
    """The name of the `Command` that a `Monitor` has seen."""
    if argv[0] == "SET":
        return ACQUIRE.name if "NX" in argv else EXTEND.name if argv[2] == argv[4] else HAND_OFF.name
    if argv[0] in ("EVAL", "EVALSHA"):
        return _COMMAND_BY_SCRIPT[argv[1]].name
    return RELEASE.name if argv[0] in ("DELIFEQ", "DELEX") else argv[0]


def written_and_retired_tokens(argv: tuple[str, ...]) -> tuple[set[str], set[str]]:
    """The tokens that a command writes, and the tokens that no later command may write."""
    name = command_name(argv)
    if argv[0] == "SET":
        return {argv[2]}, {argv[4]} if name in _HAND_OFF_COMMANDS else set()
    if argv[0] in ("EVAL", "EVALSHA"):
        arguments = list(argv[3 + int(argv[2]) :])
        if name in _RELEASE_COMMANDS:
            return set(), set(arguments[:2] if "undo hand off" in name else arguments[:1])
        return {arguments[0]}, {arguments[1]} if name in _HAND_OFF_COMMANDS else set()
    return set(), {argv[2]} if name in _RELEASE_COMMANDS else set()


def late_writes(
    log: list[tuple[float, tuple[str, ...]]], released: dict[str, float]
) -> list[tuple[str, ...]]:
    """Commands that write a token after it was released or replaced.

    A token that is still held may be deleted on one node, after a write that got no reply, and restored
    there. So only deletes since the start of its release count. ``released`` has the time of that start.
    """
    retired: set[str] = set()
    late = []
    for at, argv in log:
        if argv[0] not in ("SET", "EVAL", "EVALSHA", "DELIFEQ", "DELEX") or not write_commands([argv]):
            continue
        written, ended = written_and_retired_tokens(argv)
        if written & retired:
            late.append(argv)
        retired |= {token for token in ended if at >= released.get(token, 0.0)}
    return late


def keep_deleting(deployment: Deployment, stop: threading.Event) -> None:
    """Delete the keys on a minority of the servers, so that they are restored."""
    while not stop.is_set():
        for server in deployment.servers[:2]:
            for key in raw(server, "KEYS", "*"):
                raw(server, "DEL", key)
        time.sleep(0.01)


@pytest.mark.timing
@pytest.mark.slow
def test_nothing_writes_a_token_after_its_release(deployment: Deployment) -> None:
    """The releases race with renewals and, on five servers, with writes that restore deleted tokens."""
    threads, rounds = 9, 38
    stop = threading.Event()
    errors: list[BaseException] = []
    done = [0] * threads
    renewals = [0] * threads
    released: dict[str, float] = {}

    def use(number: int) -> None:
        """Two of every three threads use the same lock name, and hand the lock off to each other."""
        try:
            for at in range(rounds):
                length = random.uniform(0.06, 0.2)
                lock = make_renewed_lock(
                    deployment,
                    length,
                    name=f"name {number // 3 * 3 + number % 3 // 2}",
                    node_timeout=0.05 * SLACK,
                )
                if not lock.acquire(blocking_timeout=20 * SLACK):
                    raise TimingFailure(f"{number} was not served in round {at}")
                lease = lease_of(lock)
                time.sleep(random.uniform(0, length * random.choice((0.3, 0.5, 1.2))))
                renewals[number] += 0 if lease.renewal is None else lease.renewal.renewed
                released[lease.token.decode()] = time.time()
                with suppress(LockLost):  # caused by `keep_deleting` or a stall beyond the lease
                    release_with_retry(lock)
                done[number] += 1
        except BaseException as error:
            errors.append(error)

    with deployment.lock(name="warm-up"):
        pass
    workers = [threading.Thread(target=use, args=(number,)) for number in range(threads)]
    if deployment.lock_type == "RedLock":
        workers.append(threading.Thread(target=keep_deleting, args=(deployment, stop)))
    with ExitStack() as stack:
        monitors = [stack.enter_context(Monitor(server)) for server in deployment.servers]
        for worker in workers:
            worker.start()
        for worker in workers[:threads]:
            worker.join()
        stop.set()
        workers[-1].join()
        assert_no_keys_left(deployment.servers)
        time.sleep(0.25)  # wait longer than a lease, so that any stray renewal is logged
        logs = [monitor.log() for monitor in monitors]

    for log in logs:
        assert late_writes(log, released) == []
    assert [
        error
        for error in errors
        if not isinstance(error, (TimingFailure, NodesUnavailable, ReleaseUnconfirmed))
    ] == []

    with timing_check():
        assert not errors
        assert done == [rounds] * threads
        assert sum(renewals) > threads * rounds / 10
        for log in logs:
            seen = write_commands([argv for _, argv in log])
            command_names = {command_name(argv) for argv in seen if argv[0] in ("SET", "EVAL", "EVALSHA")}
            assert command_names & {RENEW.name, REENTRANT_RENEW.name}
    assert_no_keys_left(deployment.servers)


# ---- acquisitions that are interrupted ----


@pytest.mark.slow
def test_interrupted_acquire_is_never_renewed(deployment: Deployment, clock) -> None:
    """No renewal starts even while the exception keeps every object in its frames alive."""
    if deployment.lock_type == "ReentrantLock":
        pytest.skip("ReentrantLock starts renewals with the same code as Lock, which is tested")
    errors: list[KeyboardInterrupt] = []
    referenced_locks: list[AnyLock] = []
    for number, at in enumerate(
        interrupt_points(lambda: make_renewed_lock(deployment, name="first"), redbolt.Lock.acquire)
    ):  # type: ignore[arg-type,return-value]
        lock = make_renewed_lock(deployment, name=f"name {number}")
        try:
            with Interrupt(at):
                lock.acquire()
        except KeyboardInterrupt as error:
            assert lock.lease is None, at
            errors.append(error)
            referenced_locks.append(lock)
        else:
            lock.release()
    assert len(errors) > 1
    assert_no_keys_left(deployment.servers)
    assert_only_control_lock_is_renewed(deployment, clock)


def assert_only_control_lock_is_renewed(deployment: Deployment, clock: Callable[[float], None]) -> None:
    control_lock = ControlLock(deployment)
    with Monitor(deployment.servers[0]) as monitor:
        clock(10.6)
        control_lock.wait_until_renewed()
        keys = {argv[3] for argv in write_commands(monitor.seen()) if argv[0] in ("EVAL", "EVALSHA")}
    assert keys == {"witness"}
    control_lock.close()


# ---- garbage-collected locks and ended threads ----


@each_api
@pytest.mark.parametrize("how", ["dropped", "in a cycle", "another of the name"])
@pytest.mark.parametrize("thread_local", [True, False])
def test_garbage_collected_lock_is_not_renewed(
    deployment: Deployment, control_lock: Callable[[], ControlLock], clock, how: str, thread_local: bool
) -> None:
    """No thread may renew an unreferenced lock forever (a bug in python-redis-lock, issue 33)."""
    if deployment.lock_type == "ReentrantLock":
        pytest.skip("a ReentrantLock's lease belongs to the thread, so it outlives the lock object")
    lock: Any = make_renewed_lock(deployment, thread_local=thread_local)
    other = make_renewed_lock(deployment, thread_local=thread_local) if how == "another of the name" else None
    lock.acquire()
    shorten_ttl(deployment)
    if how == "in a cycle":
        lock._itself = [lock]
        del lock
        gc.collect()
    else:
        del lock
    second = control_lock()
    clock(10.6)
    second.wait_until_renewed()
    assert max(key_ttls_ms(deployment)) <= 12_000
    if other is not None:
        assert not other.held
        assert not other.acquire(blocking=False)


def test_a_reentrant_lock_stays_held_after_its_object_is_garbage_collected(
    reentrant_deployment: Deployment, clock
) -> None:
    """As in Redisson, the thread holds the lock, and any lock object of that name can release it."""
    make_renewed_lock(reentrant_deployment).acquire()
    gc.collect()
    shorten_ttl(reentrant_deployment)
    clock(10.6)
    lock = make_renewed_lock(reentrant_deployment)
    wait_for_renewal(lock, 1)
    assert has_full_ttl(reentrant_deployment)
    lock.release()
    assert_no_keys_left(reentrant_deployment.servers)


@each_api
@pytest.mark.parametrize("is_referenced", [True, False])
@pytest.mark.parametrize("thread_local", [True, False])
def test_thread_exit_stops_renewal_only_for_a_thread_local_lock(
    deployment: Deployment,
    actors,
    control_lock: Callable[[], ControlLock],
    clock,
    is_referenced: bool,
    thread_local: bool,
) -> None:
    """A reference to the lease does not matter. Without `thread_local`, the lock object owns the lease."""
    if deployment.lock_type == "ReentrantLock" and not thread_local:
        return
    lock = make_renewed_lock(deployment, thread_local=thread_local)

    def work() -> Lease | None:
        lock.acquire()
        return lease_of(lock) if is_referenced else None

    lease = InBackground(work).result()
    shorten_ttl(deployment)
    second = control_lock()
    clock(10.6)
    second.wait_until_renewed()
    if thread_local:
        assert max(key_ttls_ms(deployment)) <= 12_000
        if lease is not None:
            assert renewal_count(lease) == 0
            assert 0 < lease.left() < 20
            waiting = InBackground(lambda: actors.do(lease.lost.wait))
            clock(20)
            assert waiting.result() is True
            assert lease.lost.reason == "it ran out"
    else:
        eventually(lambda: has_full_ttl(deployment))
        lock.release()
        eventually(lambda: tokens_on(deployment.servers) == [None] * len(deployment.servers), 1)


# ---- CPU-bound holders ----


@pytest.mark.timing
@pytest.mark.slow
def test_lease_of_a_cpu_bound_holder_is_renewed(deployment: Deployment) -> None:
    """Renewal runs in a separate thread, so a busy holder cannot starve it (a bug in rq, issue 1354)."""
    with timing_check(LockLost), make_renewed_lock(deployment, 0.4 * SLACK) as lock:
        lease = lease_of(lock)
        deadline = time.monotonic() + 1.2 * SLACK
        while time.monotonic() < deadline:
            sum(range(10_000))
        assert lock.held
        assert renewal_count(lease) >= 4
        eventually(lambda: set(tokens_on(deployment.servers)) == {lease.token})
    assert_no_keys_left(deployment.servers)
