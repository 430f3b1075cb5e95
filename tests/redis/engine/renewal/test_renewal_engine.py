"""Leases that the watchdog renews: when, for how long, and what the holder can change."""

from __future__ import annotations

import gc
import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable

import pytest

from redbolt._base import clock as _clock
from redbolt._redis.engine import Engine
from redbolt._redis.engine.contract import GONE, HELD_TOO_LONG, RAN_OUT, UNANSWERED
from redbolt._redis.protocol.commands import ACQUIRE, RELEASE, SET_TTL
from redbolt._redis.protocol.quorum import YES, drift_ns
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, Client, eventually, fd_count, raw, thread_count
from tests.support.leases import (
    LEASE,
    RENEWAL_DUE,
    RenewedLease,
    acquire_and_renew,
    key_ttl,
    stored_tokens,
    wait_for_replies,
    wait_for_watchdog,
)
from tests.support.monitor import Monitor
from tests.support.programs import finish, program
from tests.support.requests import KEY, TOKEN, InBackground, attempt, by_command, node_votes, send_request
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import Argv
from tests.support.timing_checks import timing_check

Clock = Callable[[float], None]
SECOND_NS = 1_000_000_000
MIN_RENEWED_TTL = LEASE - 3  # seconds: the minimum TTL of a key that was just renewed
DRIFT_NS = drift_ns(round(LEASE * 1000), 0.01)


@pytest.fixture
def five_node_engine(engine_of, nodes: LocalNodes) -> Engine:
    """An engine for five servers, parametrized by server type."""
    return engine_of(*[node.url for node in nodes])


# ---- renewal schedule and TTL ----

# A lease without a restore command gets only its regular renewals; see test_restarted_nodes.py.


def test_a_lease_is_renewed_when_a_third_of_it_is_over(
    five_node_engine: Engine, nodes: LocalNodes, clock: Clock
) -> None:
    lease = acquire_and_renew(five_node_engine, restore=None)
    renewal, started_ns = lease.renewal, lease.votes.started_ns
    assert (renewal.started_ns, renewal.length_ms) == (started_ns, 30_000)
    assert renewal.valid_until_ns == lease.votes.valid_until_ns
    assert (renewal.maybe_written, renewal.lost, renewal.renewed, renewal.failed) == (0b11111, 0, 0, 0)
    for node in nodes:
        raw(node, "PEXPIRE", KEY, 5000)  # as if the time had passed on the servers, too
    clock(9)
    wait_for_watchdog(five_node_engine)
    assert (renewal.renewed, renewal.started_ns) == (0, started_ns)
    clock(1.2)
    lease.renewed(1)
    assert renewal.started_ns >= started_ns + 10 * SECOND_NS
    assert renewal.length_ms == 30_000
    assert renewal.valid_until_ns == renewal.started_ns + 30 * SECOND_NS - DRIFT_NS
    assert [key_ttl(node) > MIN_RENEWED_TTL for node in nodes] == [True] * 5
    renewed_ns = renewal.started_ns
    clock(9)
    wait_for_watchdog(five_node_engine)
    clock(1.2)
    lease.renewed(2)
    assert renewal.started_ns >= renewed_ns + 9.5 * SECOND_NS  # batching may renew up to 0.5 s early
    assert (renewal.lost, renewal.failed, renewal.maybe_written) == (0, 0, 0b11111)
    assert not lease.is_notified()


def test_a_late_renewal_gives_a_full_lease_and_is_sent_only_once(
    engine: Engine, valkeys: LocalNodes, clock: Clock
) -> None:
    """A late renewal gives a whole lease from then on. Renewals that were missed are not made up for."""
    lease = acquire_and_renew(engine, restore=None)
    clock(25)
    lease.renewed(1)
    assert lease.left() > LEASE - 3
    assert [key_ttl(node) > MIN_RENEWED_TTL for node in valkeys] == [True] * 5
    clock(9)
    wait_for_watchdog(engine)
    assert lease.renewal.renewed == 1
    clock(1.2)
    lease.renewed(2)


def test_lease_is_renewed_indefinitely(engine: Engine, clock: Clock) -> None:
    lease = acquire_and_renew(engine, restore=None)
    for times in range(1, 30):
        clock(RENEWAL_DUE)
        lease.renewed(times)
    assert (lease.renewal.lost, lease.renewal.failed) == (0, 0)
    assert lease.left() > LEASE - 3


def test_renewals_that_are_due_soon_join_the_current_batch(engine: Engine, clock: Clock) -> None:
    """A lease is renewed early if its renewal is due within 5% of its TTL, or 0.5 s if that is shorter."""
    first, soon, later = [
        acquire_and_renew(engine, b"%.1f" % -age, None, age=age, restore=None) for age in (0.0, -0.3, -1.45)
    ]
    now = _clock.now_ns()
    clock((first.votes.started_ns + 10 * SECOND_NS - now) / 1e9)
    first.renewed(1)
    soon.renewed(1)
    assert soon.renewal.started_ns < soon.votes.started_ns + 10 * SECOND_NS + 3 * SECOND_NS // 10, (
        "the renewal did not join the earlier batch"
    )
    wait_for_watchdog(engine)
    assert later.renewal.renewed == 0


def test_raising_the_hold_limit_resumes_renewal(engine: Engine, clock: Clock) -> None:
    lease = acquire_and_renew(engine, held=LEASE - 1)
    clock(RENEWAL_DUE)
    wait_for_watchdog(engine)
    assert lease.renewal.renewed == 0  # the hold limit leaves no room to extend the lease
    lease.renewal.bound(_clock.now_ns() + 100 * SECOND_NS)
    lease.renewed(1)
    assert lease.left() > LEASE - 3


def test_short_lease_is_declared_lost_at_most_an_eighth_before_it_expires(
    engine: Engine, clock: Clock
) -> None:
    lease = acquire_and_renew(engine, lease=8.0, limit=60.0, held=8.0)
    clock(6.7)
    wait_for_watchdog(engine)
    assert lease.renewal.lost == 0
    clock(0.4)
    assert lease.lost() == HELD_TOO_LONG


@pytest.mark.parametrize("restore", [ACQUIRE, None])
def test_lease_without_a_renewal_command_expires_and_sends_nothing(
    one_node_engine: Engine, valkey: LocalNode, clock: Clock, restore
) -> None:
    lease = acquire_and_renew(one_node_engine, command=None, restore=restore)
    with Monitor(valkey) as monitor:
        clock(LEASE - 3)
        wait_for_watchdog(one_node_engine)
        assert lease.renewal.lost == 0
        clock(3)
        assert lease.lost() == RAN_OUT
        assert not [argv for argv in monitor.seen() if KEY.decode() in argv]
    assert (lease.renewal.valid_until_ns, lease.renewal.renewed, lease.renewal.failed) == (0, 0, 0)
    assert lease.is_notified()


def test_renewal_succeeds_after_script_flush(
    five_node_engine: Engine, nodes: LocalNodes, clock: Clock
) -> None:
    lease = acquire_and_renew(five_node_engine, command=SET_TTL, restore=None)
    for times in range(1, 4):
        for node in nodes:
            raw(node, "SCRIPT", "FLUSH")
            raw(node, "PEXPIRE", KEY, 5000)
        clock(RENEWAL_DUE)
        lease.renewed(times)
        assert [key_ttl(node) > MIN_RENEWED_TTL for node in nodes] == [True] * 5
    assert lease.renewal.failed == 0


# ---- stopping, pausing and shortening a lease ----


def test_a_stopped_lease_is_not_renewed_and_not_lost(
    one_node_engine: Engine, valkey: LocalNode, clock: Clock
) -> None:
    lease = acquire_and_renew(one_node_engine)
    lease.renewal.stop()
    lease.renewal.stop()
    with Monitor(valkey) as monitor:
        clock(RENEWAL_DUE)
        wait_for_watchdog(one_node_engine)
        clock(LEASE)
        wait_for_watchdog(one_node_engine)
        assert not [argv for argv in monitor.seen() if KEY.decode() in argv]
    assert (lease.renewal.renewed, lease.renewal.lost) == (0, 0)
    assert not lease.is_notified()


def test_a_paused_lease_is_not_renewed(one_node_engine: Engine, clock: Clock) -> None:
    lease = acquire_and_renew(one_node_engine)
    renewal = lease.renewal
    renewal.pause()
    clock(RENEWAL_DUE)
    wait_for_watchdog(one_node_engine)
    assert (renewal.renewed, renewal.busy) == (0, False)
    renewal.resume()
    lease.renewed(1)
    clock(RENEWAL_DUE)
    lease.renewed(2)
    renewal.pause()
    clock(LEASE - 1)
    assert lease.lost() == RAN_OUT
    assert lease.is_notified()


def test_shorten_reduces_the_validity_and_never_increases_it(one_node_engine: Engine, clock: Clock) -> None:
    lease = acquire_and_renew(one_node_engine)
    renewal = lease.renewal
    renewal.pause()
    end_ns = renewal.valid_until_ns
    renewal.shorten(end_ns + SECOND_NS)
    assert renewal.valid_until_ns == end_ns
    renewal.shorten(end_ns - 10 * SECOND_NS)
    assert renewal.valid_until_ns == end_ns - 10 * SECOND_NS
    clock(LEASE - 11)
    assert lease.lost() == RAN_OUT


@pytest.mark.slow
def test_shortest_unanswered_ttl_caps_the_validity_of_later_renewals(
    one_node_engine: Engine, clock: Clock
) -> None:
    lease = acquire_and_renew(one_node_engine)
    renewal = lease.renewal
    end_ns = renewal.valid_until_ns
    renewal.note_unanswered(15 * SECOND_NS)
    renewal.note_unanswered(25 * SECOND_NS)
    assert renewal.valid_until_ns == end_ns
    clock(20)
    lease.renewed(1)
    assert renewal.valid_until_ns == renewal.started_ns + 15 * SECOND_NS
    now = _clock.now_ns()
    renewal.note(now, 30_000, now + 29 * SECOND_NS)
    assert renewal.valid_until_ns == now + 15 * SECOND_NS
    renewal.note_unanswered(9 * SECOND_NS)
    for _ in range(5):  # the lease survives, although its 9 s validity is below the usual renewal interval
        before = renewal.renewed
        clock(4)
        lease.granted(before + 1)
    assert renewal.lost == 0
    assert lease.left() < 9


def test_lease_marked_lost_by_its_holder_stays_lost_and_is_not_renewed(
    one_node_engine: Engine, valkey: LocalNode, clock: Clock
) -> None:
    lease = acquire_and_renew(one_node_engine)
    renewal = lease.renewal
    renewal.lose(GONE)
    assert (renewal.lost, renewal.valid_until_ns, lease.is_notified()) == (GONE, 0, True)
    renewal.note(_clock.now_ns(), 30_000, _clock.now_ns() + 29 * SECOND_NS)  # the lease stays lost
    assert (renewal.lost, renewal.valid_until_ns) == (GONE, 0)
    with Monitor(valkey) as monitor:
        clock(RENEWAL_DUE)
        wait_for_watchdog(one_node_engine)
        assert not [argv for argv in monitor.seen() if KEY.decode() in argv]


def test_renewal_is_busy_until_the_nodes_have_replied(engine_of, clock: Clock) -> None:
    proceed = threading.Event()
    arrived = threading.Event()

    def reply_to_set(argv: Argv) -> bytes:
        if b"IFEQ" in argv:
            arrived.set()
            assert proceed.wait(10 * SLACK)
        return OK

    with ScriptedNode(answer=by_command(SET=reply_to_set)) as node:
        lease = acquire_and_renew(engine_of(node.url))
        assert not lease.renewal.busy
        clock(RENEWAL_DUE)
        assert arrived.wait(5 * SLACK)
        lease.renewal.pause()
        assert lease.renewal.busy
        proceed.set()
        lease.renewed(1)


# ---- stopping, closing and cleanup ----


@pytest.mark.timing
@pytest.mark.slow
def test_stop_racing_with_a_renewal_allows_no_write_after_the_release(
    engine: Engine, valkeys: LocalNodes
) -> None:
    """Regardless of when `stop` is called, no write of the token follows the release's delete."""
    seed = random.randrange(1 << 32)
    rng = random.Random(seed)
    with Client(valkeys[0]) as first, Monitor(valkeys[0]) as here, Monitor(valkeys[1]) as there:
        renewed = 0
        for index in range(300):
            key = b"name:%d" % index
            lease = acquire_and_renew(engine, key, None, age=LEASE / 3)  # the renewal is due immediately
            if index % 3:
                assert first.ask("DEL", key) in (b":0\r\n", b":1\r\n")  # so the watchdog restores the token
            time.sleep(rng.choice((0, 0, 1e-5, 1e-4, 3e-4, 1e-3, 2e-3)))
            lease.renewal.stop()
            send_request(engine, RELEASE, lease.token, key=key)
            renewed += lease.renewal.renewed
            wait_for_replies(engine, lease.token)
        for monitor in (here, there):
            commands: dict[str, list[str]] = {}
            for argv in monitor.seen():
                if len(argv) > 2 and argv[0] in ("SET", "DELIFEQ", "EVAL"):
                    key_argument = argv[3] if argv[0] == "EVAL" else argv[1]
                    commands.setdefault(key_argument, []).append(argv[0])
            late = {
                key: names
                for key, names in commands.items()
                if "SET" in names[next((i for i, name in enumerate(names) if name != "SET"), 0) :][1:]
            }
            assert len(commands) == 300
            assert not late, f"seed {seed}"
    assert [raw(node, "DBSIZE") for node in valkeys] == [0] * 5, f"seed {seed}"
    with timing_check():
        assert 0 < renewed < 300, f"seed {seed}: {renewed} of 300 were renewed, so there was no race"


@pytest.mark.timing
def test_release_is_queued_behind_an_unanswered_renewal_on_a_paused_node(
    engine: Engine, valkeys: LocalNodes, clock: Clock
) -> None:
    with timing_check():
        lease = acquire_and_renew(engine, limit=0.2)
    clock(RENEWAL_DUE)
    lease.renewed(1)
    valkeys[4].pause()
    try:
        clock(RENEWAL_DUE)
        lease.renewed(2)
        lease.renewal.stop()
        votes = send_request(engine, RELEASE, TOKEN)
        with timing_check():
            assert node_votes(votes)[:4].count(YES) >= 3
            assert engine.pending(TOKEN)
    finally:
        valkeys[4].resume()
    wait_for_replies(engine)
    assert stored_tokens(valkeys) == [None] * 5


def test_a_closed_engine_ends_its_renewals(engine: Engine, valkeys: LocalNodes, clock: Clock) -> None:
    """The holders are notified as if no node could be reached. The engine can be used again."""
    before = fd_count()
    for times in range(3):
        lease = acquire_and_renew(engine, b"%d" % times)
        clock(RENEWAL_DUE)
        lease.renewed(1)
        engine.close()
        assert lease.lost() == UNANSWERED
        assert lease.renewal.valid_until_ns == 0
        eventually(lambda: fd_count() <= before, what="all connections are closed")
        clock(RENEWAL_DUE)
        assert lease.renewal.renewed == 1


@pytest.mark.parametrize("engine_kind", ["pure"])
@pytest.mark.parametrize("step", ["_schedule", "_connect"])
def test_closing_the_engine_during_a_renewal_loses_the_lease_and_leaks_nothing(
    one_node_engine: Engine, monkeypatch, engine_kind: str, step: str
) -> None:
    scheduler = type(one_node_engine._pool.scheduler)
    original = getattr(scheduler, step)
    reached, proceed, done = threading.Event(), threading.Event(), threading.Event()

    def blocked_step(*arguments: object) -> None:
        reached.set()
        assert proceed.wait(10 * SLACK)
        original(*arguments)
        done.set()

    monkeypatch.setattr(scheduler, step, blocked_step)
    lease = acquire_and_renew(one_node_engine, age=RENEWAL_DUE)
    assert reached.wait(5 * SLACK)
    one_node_engine.close()
    proceed.set()
    assert done.wait(5 * SLACK)
    assert lease.lost() == UNANSWERED
    assert not one_node_engine.in_use
    eventually(lambda: not one_node_engine._pool.connections, what="all connections are closed")
    eventually(
        lambda: not one_node_engine._pool.scheduler.has_leases(), what="the watchdog has no leases left"
    )


def test_idle_connections_are_closed(engine: Engine, clock: Clock) -> None:
    engine.close()
    lease = acquire_and_renew(engine)
    before = fd_count()
    clock(RENEWAL_DUE)
    lease.renewed(1)
    lease.renewal.stop()
    clock(25)
    wait_for_watchdog(engine)  # uses the renewal connections; requests use others
    clock(31)
    eventually(lambda: fd_count() <= before + 5, what="one connection per node is left")


@pytest.mark.parametrize("engine_kind", ["pure"])
def test_stop_and_pause_wait_for_a_renewal_that_is_about_to_be_sent(
    one_node_engine: Engine, clock: Clock, monkeypatch, engine_kind: str
) -> None:
    """The watchdog has checked that the lease is not stopped, but has not sent the renewal yet."""
    about_to_send, proceed = threading.Event(), threading.Event()

    def block_watchdog(*_: object) -> bool:
        about_to_send.set()
        assert proceed.wait(10 * SLACK)
        return False

    lease = acquire_and_renew(one_node_engine)
    monkeypatch.setattr(
        "redbolt._redis.pure.renewal_scheduler.RenewalScheduler._is_written_elsewhere", block_watchdog
    )
    clock(RENEWAL_DUE)
    assert about_to_send.wait(5 * SLACK)
    calls = [InBackground(lease.renewal.stop), InBackground(lease.renewal.pause)]
    time.sleep(0.05)
    assert [call.is_alive() for call in calls] == [True, True]
    proceed.set()
    for call in calls:
        call.result()
    assert lease.renewal.busy or not one_node_engine.pending(TOKEN)
    wait_for_replies(one_node_engine)


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("leases", [2000])
def test_many_leases_share_connections_threads_and_packets(
    engine_kind: str, engine: Engine, valkeys: LocalNodes, clock: Clock, leases: int
) -> None:
    attempt(engine, b"warm up")
    first = acquire_and_renew(engine, b"first", age=LEASE, restore=None)
    first.renewed(1)
    before = fd_count(), thread_count()
    held_leases = [
        acquire_and_renew(engine, b"name:%d" % index, None, restore=None) for index in range(leases)
    ]
    assert (fd_count(), thread_count()) <= before
    reads = [raw(node, "INFO", "stats")["total_reads_processed"] for node in valkeys]
    used = time.process_time()
    for times in range(1, 3):
        clock(RENEWAL_DUE)
        for held_lease in held_leases:
            held_lease.granted(times)
    used = time.process_time() - used
    print(f"{engine_kind}: {used / 2 / leases * 1e6:.0f} us per lease and renewal")
    assert (fd_count(), thread_count()) <= before
    done = [
        raw(node, "INFO", "stats")["total_reads_processed"] - count
        for node, count in zip(valkeys, reads, strict=True)
    ]
    with timing_check():
        assert max(done) < 2 * leases / 4, done
        assert sum(held.renewal.failed for held in held_leases) == 0
        assert Counter(held.renewal.renewed for held in held_leases) == {2: leases}
        assert not any(held.renewal.lost for held in held_leases)
    renewal_type = type(first.renewal)
    del held_leases[:], first, held_lease

    def count_live_renewals() -> int:
        gc.collect()
        return sum(type(obj) is renewal_type for obj in gc.get_objects())

    eventually(lambda: count_live_renewals() == 0)
    if engine_kind == "pure":
        scheduler = engine._pool.scheduler  # type: ignore[attr-defined]
        eventually(lambda: len(scheduler._heap) + len(scheduler._requests) + len(scheduler._leases) < 100)


class Interrupt(Exception):
    pass


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("how", ["called", "interrupted"])
def test_a_signal_handler_leaves_leases_usable(engine: Engine, valkeys: LocalNodes, how: str) -> None:
    """A handler may call any method of a lease, or interrupt any call: nothing hangs or becomes unusable."""
    current: list[RenewedLease] = []

    def handler(*_: object) -> None:
        if how == "interrupted":
            if armed:
                armed.clear()
                raise Interrupt
            return
        for held in current[:]:
            held.renewal.pause()
            held.renewal.resume()
            held.renewal.stop()
        current.clear()

    armed: list[bool] = []
    interrupts = 0
    done = threading.Event()
    main_thread = threading.get_ident()

    def send() -> None:
        while not done.wait(random.uniform(0.0002, 0.004)):
            signal.pthread_kill(main_thread, signal.SIGUSR1)

    before = signal.signal(signal.SIGUSR1, handler)
    sender = InBackground(send)
    try:
        end = time.monotonic() + 2
        number = 0
        while time.monotonic() < end:
            number += 1
            key = b"name:%d" % number
            try:
                try:
                    armed.append(True)
                    lease = acquire_and_renew(engine, key, None, age=LEASE / 3)
                    current.append(lease)
                    lease.renewal.pause()
                    lease.renewal.note(_clock.now_ns(), 30_000, _clock.now_ns() + 29 * SECOND_NS)
                    lease.renewal.resume()
                    lease.wake_event.wait(_clock.now_ns() + SECOND_NS // 1000)
                    lease.renewal.stop()
                    send_request(engine, RELEASE, lease.token, key=key)
                finally:
                    armed.clear()
                    current.clear()
            except Interrupt:
                interrupts += 1
    finally:
        done.set()
        sender.result()
        signal.signal(signal.SIGUSR1, before)
    with timing_check():
        assert (interrupts > 20) == (how == "interrupted")
    lease = acquire_and_renew(engine, age=LEASE / 3)
    lease.renewed(1)
    assert stored_tokens(valkeys) == [TOKEN] * 5


@pytest.mark.slow
def test_a_program_exits_cleanly_while_leases_are_renewed(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = [node.url for node in valkeys]
    for scenario in ("ends", "ends_in_a_cycle"):
        with program("renewals", scenario, urls=urls, engine_kind=engine_kind) as process:
            finish(process)
