"""Renewal while servers fail: which leases are lost, which are not, and which tokens are restored."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

import redbolt
from redbolt._base import clock as _clock
from redbolt._redis.engine import Engine
from redbolt._redis.engine.contract import GONE, UNANSWERED
from redbolt._redis.protocol.commands import ACQUIRE, RELEASE
from redbolt._redis.protocol.quorum import renewal_deadline_ns
from redbolt.local import LocalNodes
from tests.support.clients import SLACK, eventually, raw
from tests.support.faults import paused
from tests.support.leases import (
    LEASE,
    RENEWAL_DUE,
    acquire_and_renew,
    key_ttl,
    stored_tokens,
    wait_for_replies,
    wait_for_watchdog,
)
from tests.support.monitor import Monitor
from tests.support.proxy import FaultProxy
from tests.support.requests import KEY, REQUEST_TIMEOUT, TOKEN, InBackground, by_command, send_request
from tests.support.resp import NIL, OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv, Step, hang_up
from tests.support.timing_checks import timing_check

Clock = Callable[[float], None]
SECOND_NS = 1_000_000_000
MIN_RENEWED_TTL = LEASE - 3


@pytest.fixture
def proxies(valkeys: LocalNodes) -> Iterator[list[FaultProxy]]:
    """A proxy in front of each server."""
    with ExitStack() as stack:
        yield [stack.enter_context(FaultProxy(node)) for node in valkeys]


def assert_renewed_everywhere(valkeys: LocalNodes, token: bytes = TOKEN, key: bytes = KEY) -> None:
    """Wait until all servers have the token, and check that its TTL is about a whole lease."""
    eventually(lambda: stored_tokens(valkeys, key) == [token] * 5, what="all servers have the token")
    assert [key_ttl(node, key) > MIN_RENEWED_TTL for node in valkeys] == [True] * 5


# ---- a minority of the nodes fails ----


@pytest.mark.parametrize("how", ["deleted", "emptied"])
def test_a_renewal_restores_the_token_on_a_node_that_lost_it(
    engine: Engine, valkeys: LocalNodes, clock: Clock, how: str
) -> None:
    """One node after the other loses the token: more than a quorum in total, but only one at a time."""
    lease = acquire_and_renew(engine)
    clock(RENEWAL_DUE)
    lease.renewed(1)
    for index, node in enumerate(valkeys):
        if how == "deleted":
            raw(node, "DEL", KEY)
        else:
            node.kill()
            node.start(empty=True)
        clock(RENEWAL_DUE)
        lease.renewed(2 + index)
        assert_renewed_everywhere(valkeys)
    assert (lease.renewal.lost, lease.renewal.failed, lease.renewal.maybe_written) == (0, 0, 0b11111)
    lease.renewal.stop()
    assert send_request(engine, RELEASE, TOKEN).deleted >= 3
    assert stored_tokens(valkeys) == [None] * 5


@pytest.mark.parametrize("restore", [ACQUIRE, None])
def test_nodes_that_refused_the_acquire_get_the_token_in_an_early_renewal(
    engine: Engine, valkeys: LocalNodes, clock: Clock, restore
) -> None:
    """Without the early renewal, a single node failure could end a lease that has only a bare quorum, long
    before its first regular renewal.
    """
    for node in valkeys[0], valkeys[1]:
        raw(node, "SET", KEY, "foreign", "PX", 60_000)
    # Retry until both refusals arrive before the quorum of grants completes the acquire.
    while (lease := acquire_and_renew(engine, restore=restore)).votes.maybe_written != 0b11100:
        lease.renewal.stop()
        send_request(engine, RELEASE, TOKEN)
        wait_for_replies(engine)
    for node in valkeys[0], valkeys[1]:
        raw(node, "DEL", KEY)
    clock(LEASE / 20)
    lease.renewed(1)
    if restore:
        assert_renewed_everywhere(valkeys)
    else:  # such a lease gets no heartbeats, so it shows that the early renewal comes only once
        clock(LEASE / 20)
        wait_for_watchdog(engine)
        assert lease.renewal.renewed == 1


def test_a_foreign_token_is_never_overwritten(engine: Engine, valkeys: LocalNodes, clock: Clock) -> None:
    lease = acquire_and_renew(engine)
    for node in valkeys[1], valkeys[3]:
        raw(node, "SET", KEY, "foreign", "PX", 600_000)
    for times in range(1, 3):
        clock(RENEWAL_DUE)
        lease.renewed(times)
    assert stored_tokens(valkeys) == [TOKEN, b"foreign", TOKEN, b"foreign", TOKEN]
    assert key_ttl(valkeys[1]) > 500
    lease.renewal.stop()
    send_request(engine, RELEASE, TOKEN)
    assert stored_tokens(valkeys) == [None, b"foreign", None, b"foreign", None]


def test_a_missing_token_is_not_restored_without_a_restore_command(
    engine: Engine, valkeys: LocalNodes, clock: Clock
) -> None:
    lease = acquire_and_renew(engine, restore=None)
    raw(valkeys[2], "DEL", KEY)
    clock(RENEWAL_DUE)
    lease.renewed(1)
    wait_for_watchdog(engine)
    assert stored_tokens(valkeys) == [TOKEN, TOKEN, None, TOKEN, TOKEN]


@pytest.mark.parametrize("how", ["killed", "paused"])
def test_renewals_succeed_while_a_minority_of_nodes_is_down(
    engine: Engine, valkeys: LocalNodes, clock: Clock, how: str
) -> None:
    lease = acquire_and_renew(engine)
    clock(RENEWAL_DUE)
    lease.renewed(1)
    failing_nodes = valkeys[1], valkeys[4]
    for node in failing_nodes:
        node.kill() if how == "killed" else node.pause()
    for times in range(2, 6):
        clock(RENEWAL_DUE)
        lease.granted(times)
    assert (lease.renewal.lost, lease.renewal.failed) == (0, 0)
    for node in failing_nodes:
        node.start(empty=True) if how == "killed" else node.resume()
    eventually(lambda: engine.unavailable() == 0, what="the watchdog has reconnected to the failed nodes")
    clock(RENEWAL_DUE)
    lease.renewed(6)
    assert_renewed_everywhere(valkeys)


@pytest.mark.slow
def test_nodes_that_grant_after_the_quorum_take_part_in_renewals(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    """An acquire does not wait for the last replies. Once they arrive, their nodes renew the lease too."""
    lock = redbolt.RedLock(
        [node.url for node in valkeys], "name", timeout=SLACK, renew=True, node_timeout=30, engine=engine_kind
    )
    with lock:
        pass
    with paused(valkeys[3]), paused(valkeys[4]):
        lock.acquire()
    valkeys[0].kill()
    eventually(lambda: lock.lease.renewal.renewed >= 3)
    lock.release()


@pytest.mark.slow
def test_node_that_grants_after_the_quorum_takes_part_in_the_first_renewal(
    engine_kind: str, valkeys: LocalNodes
) -> None:
    """A paused node keeps the first renewal pending, so no second renewal could save the lease."""
    first, second, third = valkeys[0], valkeys[1], valkeys[2]
    lock = redbolt.RedLock(
        [first.url, second.url, third.url],
        "name",
        timeout=SLACK,
        renew=True,
        node_timeout=30,
        engine=engine_kind,
    )
    with lock:
        pass
    with paused(third):
        lock.acquire()
    with paused(first):
        eventually(lambda: lock.lease.renewal.renewed >= 3)
    lock.release()


@pytest.mark.slow
def test_a_release_during_a_renewal_is_confirmed(engine_kind: str, valkeys: LocalNodes) -> None:
    """The release waits for the renewal's quorum first: a delete that is queued behind an unanswered renewal
    returns without confirmation, even from healthy nodes.
    """
    lock = redbolt.RedLock(
        [node.url for node in valkeys], "name", timeout=3 * SLACK, renew=True, thread_local=False,
        node_timeout=REQUEST_TIMEOUT * SLACK, engine=engine_kind,
    )  # fmt: skip
    with lock:
        pass
    with paused(valkeys[4]):
        lock.acquire()
        renewal = lock.lease.renewal
        with paused(*valkeys[:2]):
            eventually(lambda: renewal.awaits_quorum)
            release = InBackground(lock.release)
            eventually(lambda: not lock.held)
        release.result()


@pytest.mark.timing
def test_a_recovered_node_is_detected_without_new_requests(
    engine: Engine, valkeys: LocalNodes, clock: Clock
) -> None:
    """While there is a lease to renew, the watchdog probes the node, however old the last request is."""
    lease = acquire_and_renew(engine, limit=0.3, restore=None)  # so that it is not renewed early
    valkeys[2].pause()
    clock(RENEWAL_DUE)
    eventually(lambda: lease.renewal.renewed == 1 and not lease.renewal.busy)
    assert engine.unavailable() == 0b00100
    clock(9)  # an engine without leases would have stopped probing by now
    wait_for_watchdog(engine)
    valkeys[2].resume()
    eventually(lambda: engine.unavailable() == 0 and not lease.renewal.busy)
    before = lease.renewal.renewed  # on a slow machine, the second renewal has become due meanwhile
    clock(RENEWAL_DUE)
    eventually(lambda: lease.renewal.renewed > before)
    assert_renewed_everywhere(valkeys)


# ---- a quorum of the nodes fails ----


@pytest.mark.parametrize("how", ["deleted", "foreign"])
def test_lease_is_lost_when_a_quorum_of_nodes_lacks_the_token(
    engine: Engine, valkeys: LocalNodes, clock: Clock, how: str
) -> None:
    lease = acquire_and_renew(engine)
    for node in valkeys[0], valkeys[2], valkeys[4]:
        raw(node, "DEL", KEY)
        if how == "foreign":
            raw(node, "SET", KEY, "foreign", "PX", 600_000)
    clock(RENEWAL_DUE)
    assert lease.lost() == GONE
    eventually(lease.is_notified)
    assert (lease.renewal.valid_until_ns, lease.renewal.renewed) == (0, 0)
    rest = b"foreign" if how == "foreign" else None
    eventually(
        lambda: stored_tokens(valkeys) == [rest, None, rest, None, rest],
        what="the remaining tokens are deleted",
    )
    wait_for_replies(engine)
    clock(RENEWAL_DUE)
    wait_for_watchdog(engine)
    assert stored_tokens(valkeys) == [rest, None, rest, None, rest]
    if how == "foreign":
        assert key_ttl(valkeys[0]) > 500


def test_keys_of_a_lost_lease_are_left_unchanged_without_a_restore_command(
    engine: Engine, valkeys: LocalNodes, clock: Clock
) -> None:
    lease = acquire_and_renew(engine, restore=None)
    for node in valkeys[0], valkeys[2], valkeys[4]:
        raw(node, "DEL", KEY)
    clock(RENEWAL_DUE)
    assert lease.lost() == GONE
    wait_for_watchdog(engine)
    assert stored_tokens(valkeys) == [None, TOKEN, None, TOKEN, None]


def test_a_missing_token_is_not_restored_without_a_quorum(
    engine_of, proxies: list[FaultProxy], valkeys: LocalNodes, clock
) -> None:
    """Two of five nodes have the token, two are unreachable: that is no quorum, and nothing is restored."""
    engine = engine_of(*[proxy.url for proxy in proxies])
    lease = acquire_and_renew(engine)
    clock(RENEWAL_DUE)
    lease.renewed(1)
    raw(valkeys[0], "DEL", KEY)
    for proxy in proxies[1:3]:
        proxy.refuse()
        proxy.reset_connections()
    with Monitor(valkeys[0]) as monitor:
        clock(RENEWAL_DUE)
        eventually(lambda: lease.renewal.failed >= 2)
        assert "NX" not in [word for argv in monitor.seen() for word in argv]
    assert lease.renewal.renewed == 1
    for proxy in proxies[1:3]:
        proxy.accept()
    lease.renewed(2)
    # Do not advance the clock before this check: the restore would time out and be undone.
    assert_renewed_everywhere(valkeys)
    assert lease.renewal.lost == 0


# ---- no node replies ----


def test_loss_is_reported_before_expiry_when_all_nodes_are_unreachable(
    engine_of, proxies: list[FaultProxy], valkeys: LocalNodes, clock: Clock
) -> None:
    engine = engine_of(*[proxy.url for proxy in proxies])
    lease = acquire_and_renew(engine)
    renewal, end_ns = lease.renewal, lease.votes.valid_until_ns
    for proxy in proxies:
        proxy.refuse()
        proxy.reset_connections()
    clock(RENEWAL_DUE)
    eventually(lambda: renewal.failed >= 3)
    assert (renewal.lost, renewal.renewed, renewal.valid_until_ns) == (0, 0, end_ns)
    too_late_ns = renewal_deadline_ns(end_ns, round(LEASE * 1000), int(REQUEST_TIMEOUT * SLACK * SECOND_NS))
    clock((too_late_ns - _clock.now_ns()) / 1e9)
    assert lease.lost() == UNANSWERED
    assert _clock.now_ns() < end_ns, "the loss was not reported before the validity ended"
    eventually(lease.is_notified)
    assert renewal.valid_until_ns == 0
    failed = renewal.failed
    for proxy in proxies:
        proxy.accept()
    wait_for_watchdog(engine_of(*[node.url for node in valkeys]))
    assert (renewal.lost, renewal.renewed, renewal.failed) == (UNANSWERED, 0, failed)


@pytest.mark.heavy
def test_renewals_resume_after_a_network_outage(
    engine_of, proxies: list[FaultProxy], valkeys, clock: Clock
) -> None:
    engine = engine_of(*[proxy.url for proxy in proxies])
    lease = acquire_and_renew(engine)
    clock(RENEWAL_DUE)
    lease.renewed(1)
    for proxy in proxies:
        proxy.refuse()
        proxy.reset_connections()
    clock(RENEWAL_DUE)
    time.sleep(0.5)
    for proxy in proxies:
        proxy.accept()
    eventually(lambda: lease.renewal.renewed == 2)
    assert lease.renewal.failed >= 1
    eventually(lambda: engine.unavailable() == 0)
    for times in range(3, 5):
        clock(RENEWAL_DUE)
        lease.renewed(times)
    assert_renewed_everywhere(valkeys)


ERRORS: dict[str, bytes | Step] = {
    "loading": error("LOADING Redis is loading the dataset in memory"),
    "readonly": error("READONLY You can't write against a read only replica."),
    "misconf": error("MISCONF Redis is configured to save RDB snapshots"),
    "reset": hang_up(),
}


@pytest.mark.parametrize("error_name", ERRORS)
def test_failed_renewals_are_retried_and_counted(engine_of, clock: Clock, error_name: str) -> None:
    """Each error is a failed renewal. After READONLY, the renewal may first be sent again on another
    connection, because the address may lead to another server by then.
    """
    errors_left = 3

    def reply_to_set(argv: Argv) -> bytes | Step:
        nonlocal errors_left
        if b"IFEQ" in argv and errors_left:
            errors_left -= 1
            return ERRORS[error_name]
        return OK

    replies = by_command(
        SET=reply_to_set, EVALSHA=lambda _: reply_to_set((b"IFEQ",)), EVAL=lambda _: reply_to_set((b"IFEQ",))
    )
    with ScriptedNode(answer=replies) as node:
        lease = acquire_and_renew(engine_of(node.url))
        clock(RENEWAL_DUE)
        lease.renewed(1)
        failed = lease.renewal.failed
        assert (errors_left, lease.renewal.lost) == (0, 0)
        assert failed == 3 or (error_name == "readonly" and failed > 0)
        clock(RENEWAL_DUE)
        lease.renewed(2)
        assert lease.renewal.failed == failed


@pytest.mark.timing
def test_an_unanswered_renewal_does_not_limit_later_renewals(engine_of, clock: Clock) -> None:
    """The server may still execute the unanswered renewal after a later one, but it keeps a longer TTL."""
    silent = True

    def reply_to_set(argv: Argv) -> bytes | None:
        return None if b"IFEQ" in argv and silent else OK

    with ScriptedNode(answer=by_command(SET=reply_to_set, EVALSHA=OK, EVAL=OK)) as node:
        with timing_check():
            lease = acquire_and_renew(engine_of(node.url), limit=0.2, held=32)
        clock(15)  # 17 s of the hold limit are left, so the unanswered renewal carries a 17 s TTL
        eventually(lambda: lease.renewal.failed >= 1)
        silent = False
        node.peers[-1].hang_up()
        lease.renewal.bound(_clock.now_ns() + 3600 * SECOND_NS)
        eventually(lambda: lease.renewal.renewed >= 1)
        now = _clock.now_ns()
        assert now + 20 * SECOND_NS < lease.renewal.valid_until_ns


@pytest.mark.timing
def test_an_unresponsive_node_gets_no_further_renewals(engine_of, clock: Clock) -> None:
    """The node is unresponsive until it replies to something. Until then it gets no further renewals."""

    def reply_to_set(argv: Argv) -> bytes | None:
        return None if b"IFEQ" in argv else OK

    with (
        ScriptedNode(answer=by_command(SET=reply_to_set, EXISTS=None, PING=None)) as silent,
        ExitStack() as stack,
    ):
        others = [stack.enter_context(ScriptedNode(answer=by_command(SET=OK))) for _ in range(2)]
        engine = engine_of(*[other.url for other in others], silent.url)
        with timing_check():
            lease = acquire_and_renew(engine, limit=0.2)
        clock(RENEWAL_DUE)
        lease.granted(1)
        eventually(lambda: engine.unavailable() == 0b100)
        for times in range(2, 6):
            now = _clock.now_ns()
            lease.renewal.note(now - 10 * SECOND_NS, 30_000, now + 19 * SECOND_NS)  # makes the renewal due
            lease.granted(times)
        with timing_check():
            assert len([command for command in silent.received("SET") if b"IFEQ" in command.argv]) == 1
            assert (lease.renewal.lost, lease.renewal.failed) == (0, 0)


def test_a_token_restored_late_gets_the_remaining_ttl(engine_of, clock: Clock) -> None:
    """A node reports the token missing after the quorum has renewed it. The token is restored if that reply
    arrives within the node timeout, but not if it arrives later.
    """
    proceed = threading.Event()

    def reply_to_set(argv: Argv) -> bytes | Step:
        if b"IFEQ" not in argv:
            return OK
        assert proceed.wait(10 * SLACK)
        return NIL

    with ScriptedNode(answer=by_command(SET=reply_to_set)) as late, ExitStack() as stack:
        others = [stack.enter_context(ScriptedNode(answer=by_command(SET=OK))) for _ in range(2)]
        engine = engine_of(*[other.url for other in others], late.url)
        lease = acquire_and_renew(engine, limit=3.0)
        clock(RENEWAL_DUE)
        lease.granted(1)
        assert lease.renewal.busy
        lease.renewal.pause()  # otherwise a heartbeat would follow
        clock(2)
        proceed.set()
        lease.renewed(1)
        eventually(lambda: len(late.received("SET")) == 3)
        assert late.received("SET")[2].argv[3] == b"NX"
        assert 20_000 < int(late.received("SET")[2].argv[5]) <= 28_000
        wait_for_replies(engine)
        proceed.clear()
        clock(RENEWAL_DUE)
        lease.renewal.resume()
        lease.granted(2)
        lease.renewal.pause()
        eventually(lambda: len(late.received("SET")) == 4, what="the late node has the renewal")
        clock(3.5 * SLACK)
        eventually(lambda: not lease.renewal.busy, what="the renewal request has timed out")
        proceed.set()
        wait_for_replies(engine)
        assert len(late.received("SET")) == 4


def test_renewal_does_not_overtake_an_unanswered_attempt(engine_of) -> None:
    """A node that has not answered the attempt gets no renewal on another connection."""
    proceed = threading.Event()

    def reply_to_set(argv: Argv) -> bytes:
        if b"NX" in argv:
            assert proceed.wait(10 * SLACK)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_to_set)) as slow, ExitStack() as stack:
        others = [stack.enter_context(ScriptedNode(answer=by_command(SET=OK))) for _ in range(2)]
        engine = engine_of(*[other.url for other in others], slow.url)
        lease = acquire_and_renew(engine, age=LEASE / 3, await_replies=False)
        lease.granted(1)
        eventually(lambda: len(slow.peers) == 2, what="there is a connection for renewals")
        renewals = [command.connection for command in slow.received("SET") if b"IFEQ" in command.argv]
        assert renewals in ([], [0])
        proceed.set()
        eventually(lambda: not engine.pending(TOKEN) and not lease.renewal.busy)
        before = [command.connection for command in slow.received("SET") if b"IFEQ" in command.argv]
        assert before in ([], [0])


# ---- a process that stalls ----


@pytest.mark.parametrize("engine_kind", ["pure"])
def test_renewal_reply_read_after_expiry_does_not_revive_the_lease(
    engine_of, clock: Clock, engine_kind: str
) -> None:
    """The process stalls between the arrival of the reply and its evaluation."""
    proceed, arrived = threading.Event(), threading.Event()

    def reply_to_set(argv: Argv) -> bytes:
        if b"IFEQ" in argv:
            arrived.set()
            assert proceed.wait(10 * SLACK)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_to_set)) as node:
        lease = acquire_and_renew(engine_of(node.url), limit=60.0)
        clock(RENEWAL_DUE)
        assert arrived.wait(5 * SLACK)
        _clock._offset_ns += int(LEASE * 1e9)  # advances the clock without waking the watchdog
        proceed.set()
        assert lease.lost() == UNANSWERED
        assert (lease.renewal.renewed, lease.renewal.valid_until_ns) == (0, 0)


# ---- command order ----


def test_a_restore_without_a_reply_is_undone(engine_of, clock: Clock, engine_kind: str) -> None:
    """The connection drops before the restore is answered. The node gets an undo before the next restore."""
    lost = True

    def reply_to_set(argv: Argv) -> bytes | Step | None:
        nonlocal lost
        if b"IFEQ" in argv:
            return NIL
        if lost and len(node.received("SET")) > 1:
            lost = False
            return hang_up()
        return OK

    with ScriptedNode(answer=by_command(SET=reply_to_set)) as node, ExitStack() as stack:
        others = [stack.enter_context(ScriptedNode(answer=by_command(SET=OK))) for _ in range(2)]
        engine = engine_of(node.url, *[other.url for other in others])
        lease = acquire_and_renew(engine)
        clock(RENEWAL_DUE)
        lease.renewed(1)
        eventually(lambda: not lost)
        times = 1
        # Keep renewing until the node has reconnected and received a second restore.
        while len([command for command in node.received("SET") if b"NX" in command.argv]) < 3:
            times += 1
            assert times < 20
            clock(RENEWAL_DUE)
            lease.renewed(times)
            time.sleep(0.02)
        names = [command.name for command in node.received() if TOKEN in command.argv]
        assert names[:4] == ["SET", "SET", "SET", "EVAL"]
        wait_for_replies(engine)
        assert (lease.renewal.lost, lease.renewal.failed) == (0, 0)


def test_a_stopped_renewal_sends_no_further_commands(engine_of, clock: Clock) -> None:
    """Not even a fallback variant is sent if the node rejects the first variant after the stop."""
    answered: list[Argv] = []

    def reply_to_set(argv: Argv) -> bytes | Step:
        if b"IFEQ" not in argv:
            return OK
        eventually(lambda: lease.renewal.busy)
        lease.renewal.stop()
        answered.append(argv)
        return error("ERR syntax error")

    with ScriptedNode(answer=by_command(SET=reply_to_set, EVAL=b":1\r\n", EVALSHA=b":1\r\n")) as node:
        lease = acquire_and_renew(engine_of(node.url))
        clock(RENEWAL_DUE)
        eventually(lambda: answered)
        wait_for_replies(lease.engine)
        assert [command.name for command in node.received() if TOKEN in command.argv] == ["SET", "SET"]
        assert (lease.renewal.renewed, lease.renewal.lost) == (0, 0)
