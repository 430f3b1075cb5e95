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
from redbolt._engine import Engine
from redbolt._engine.contract import GONE, HELD_TOO_LONG, RAN_OUT, UNANSWERED
from redbolt._redis.commands import ACQUIRE, RELEASE, SET_TTL
from redbolt._redis.quorum import YES, drift_ns
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, Client, eventually, fd_count, raw, thread_count
from tests.support.leases import DUE, LEASE, Kept, keep, life, looked, settled, tokens
from tests.support.monitor import Monitor
from tests.support.programs import finish, program
from tests.support.requests import KEY, TOKEN, InBackground, ask, attempt, by_name, said
from tests.support.resp import OK
from tests.support.scripted import ScriptedNode
from tests.support.steps import Argv
from tests.support.time_checks import check_of_time

Clock = Callable[[float], None]
S = 1_000_000_000
FULL = LEASE - 3  # seconds: the least TTL of a key that was renewed a moment ago
DRIFT = drift_ns(round(LEASE * 1000), 0.01)


@pytest.fixture
def five(engine_of, nodes: LocalNodes) -> Engine:
    """An engine for five servers, of each kind in turn."""
    return engine_of(*[node.url for node in nodes])


# ---- when, and for how long ----


def test_a_lease_is_renewed_when_a_third_of_it_is_over(five: Engine, nodes: LocalNodes, clock: Clock) -> None:
    kept = keep(five)
    renewal, started_ns = kept.renewal, kept.votes.started_ns
    assert (renewal.started_ns, renewal.length_ms) == (started_ns, 30_000)
    assert renewal.valid_until_ns == kept.votes.valid_until_ns
    assert (renewal.maybe_written, renewal.lost, renewal.renewed, renewal.failed) == (0b11111, 0, 0, 0)
    for node in nodes:
        raw(node, "PEXPIRE", KEY, 5000)  # as if the time had passed on the servers, too
    clock(9)
    looked(five)
    assert (renewal.renewed, renewal.started_ns) == (0, started_ns)
    clock(1.2)
    kept.renewed(1)
    assert renewal.started_ns >= started_ns + 10 * S
    assert renewal.length_ms == 30_000
    assert renewal.valid_until_ns == renewal.started_ns + 30 * S - DRIFT
    assert [life(node) > FULL for node in nodes] == [True] * 5
    renewed_ns = renewal.started_ns
    clock(9)
    looked(five)
    clock(1.2)
    kept.renewed(2)
    assert renewal.started_ns >= renewed_ns + 9.5 * S  # after a stall it may have gone with an earlier batch
    assert (renewal.lost, renewal.failed, renewal.maybe_written) == (0, 0, 0b11111)
    assert not kept.is_told()


def test_a_late_renewal_gives_a_full_lease_and_is_sent_only_once(
    engine: Engine, valkeys: LocalNodes, clock: Clock
) -> None:
    """A late renewal gives a whole lease from then on. Renewals that were missed are not made up for."""
    kept = keep(engine)
    clock(25)
    kept.renewed(1)
    assert kept.left() > LEASE - 3
    assert [life(node) > FULL for node in valkeys] == [True] * 5
    clock(9)
    looked(engine)
    assert kept.renewal.renewed == 1
    clock(1.2)
    kept.renewed(2)


def test_a_lease_is_renewed_for_ever(engine: Engine, clock: Clock) -> None:
    kept = keep(engine)
    for times in range(1, 30):
        clock(DUE)
        kept.renewed(times)
    assert (kept.renewal.lost, kept.renewal.failed) == (0, 0)
    assert kept.left() > LEASE - 3


def test_what_is_due_soon_goes_along(engine: Engine, clock: Clock) -> None:
    """Leases that are due within a twentieth of their length, at most half a second, are renewed too."""
    first, soon, later = [keep(engine, b"%.1f" % -age, None, age=age) for age in (0.0, -0.3, -1.45)]
    now = _clock.now_ns()
    clock((first.votes.started_ns + 10 * S - now) / 1e9)
    first.renewed(1)
    soon.renewed(1)
    assert soon.renewal.started_ns < soon.votes.started_ns + 10 * S + 3 * S // 10, "it did not wait"
    looked(engine)
    assert later.renewal.renewed == 0


def test_another_holder_may_have_more_time(engine: Engine, clock: Clock) -> None:
    kept = keep(engine, held=LEASE - 1)
    clock(DUE)
    looked(engine)
    assert kept.renewal.renewed == 0  # a renewal could not make the lease last longer
    kept.renewal.bound(_clock.now_ns() + 100 * S)
    kept.renewed(1)
    assert kept.left() > LEASE - 3


def test_a_short_lease_is_given_up_at_most_an_eighth_before_its_end(engine: Engine, clock: Clock) -> None:
    kept = keep(engine, lease=8.0, limit=60.0, held=8.0)
    clock(6.7)
    looked(engine)
    assert kept.renewal.lost == 0
    clock(0.4)
    assert kept.lost() == HELD_TOO_LONG


@pytest.mark.parametrize("restore", [ACQUIRE, None])
def test_what_is_only_watched_runs_out(one: Engine, valkey: LocalNode, clock: Clock, restore) -> None:
    kept = keep(one, command=None, restore=restore)
    with Monitor(valkey) as monitor:
        clock(LEASE - 3)
        looked(one)
        assert kept.renewal.lost == 0
        clock(3)
        assert kept.lost() == RAN_OUT
        assert not [argv for argv in monitor.seen() if KEY.decode() in argv]
    assert (kept.renewal.valid_until_ns, kept.renewal.renewed, kept.renewal.failed) == (0, 0, 0)
    assert kept.is_told()


def test_scripts_that_the_servers_have_forgotten(five: Engine, nodes: LocalNodes, clock: Clock) -> None:
    kept = keep(five, command=SET_TTL)
    for times in range(1, 4):
        for node in nodes:
            raw(node, "SCRIPT", "FLUSH")
            raw(node, "PEXPIRE", KEY, 5000)
        clock(DUE)
        kept.renewed(times)
        assert [life(node) > FULL for node in nodes] == [True] * 5
    assert kept.renewal.failed == 0


# ---- what the holder can do ----


def test_a_stopped_lease_is_not_renewed_and_not_lost(one: Engine, valkey: LocalNode, clock: Clock) -> None:
    kept = keep(one)
    kept.renewal.stop()
    kept.renewal.stop()
    with Monitor(valkey) as monitor:
        clock(DUE)
        looked(one)
        clock(LEASE)
        looked(one)
        assert not [argv for argv in monitor.seen() if KEY.decode() in argv]
    assert (kept.renewal.renewed, kept.renewal.lost) == (0, 0)
    assert not kept.is_told()


def test_a_paused_lease_is_not_renewed(one: Engine, clock: Clock) -> None:
    kept = keep(one)
    renewal = kept.renewal
    renewal.pause()
    clock(DUE)
    looked(one)
    assert (renewal.renewed, renewal.busy) == (0, False)
    renewal.resume()
    kept.renewed(1)
    clock(DUE)
    kept.renewed(2)
    renewal.pause()
    clock(LEASE - 1)
    assert kept.lost() == RAN_OUT
    assert kept.is_told()


def test_validity_can_be_shortened(one: Engine, clock: Clock) -> None:
    kept = keep(one)
    renewal = kept.renewal
    renewal.pause()
    end_ns = renewal.valid_until_ns
    renewal.shorten(end_ns + S)
    assert renewal.valid_until_ns == end_ns
    renewal.shorten(end_ns - 10 * S)
    assert renewal.valid_until_ns == end_ns - 10 * S
    clock(LEASE - 11)
    assert kept.lost() == RAN_OUT


@pytest.mark.slow
def test_no_later_renewal_is_good_for_longer_than_the_least_doubt(one: Engine, clock: Clock) -> None:
    kept = keep(one)
    renewal = kept.renewal
    end_ns = renewal.valid_until_ns
    renewal.note_unanswered(15 * S)
    renewal.note_unanswered(25 * S)
    assert renewal.valid_until_ns == end_ns
    clock(20)
    kept.renewed(1)
    assert renewal.valid_until_ns == renewal.started_ns + 15 * S
    now = _clock.now_ns()
    renewal.note(now, 30_000, now + 29 * S)
    assert renewal.valid_until_ns == now + 15 * S
    renewal.note_unanswered(9 * S)
    for _ in range(5):  # the lease is not lost, although 9 s are less than a third of it
        before = renewal.renewed
        clock(4)
        kept.granted(before + 1)
    assert renewal.lost == 0
    assert kept.left() < 9


def test_the_holder_has_found_out_that_it_is_lost(one: Engine, valkey: LocalNode, clock: Clock) -> None:
    kept = keep(one)
    renewal = kept.renewal
    renewal.lose(GONE)
    assert (renewal.lost, renewal.valid_until_ns, kept.is_told()) == (GONE, 0, True)
    renewal.note(_clock.now_ns(), 30_000, _clock.now_ns() + 29 * S)  # does not restore the validity
    assert (renewal.lost, renewal.valid_until_ns) == (GONE, 0)
    with Monitor(valkey) as monitor:
        clock(DUE)
        looked(one)
        assert not [argv for argv in monitor.seen() if KEY.decode() in argv]


def test_it_is_busy_until_the_nodes_have_answered(engine_of, clock: Clock) -> None:
    go = threading.Event()
    arrived = threading.Event()

    def set_(argv: Argv) -> bytes:
        if b"IFEQ" in argv:
            arrived.set()
            assert go.wait(10 * SLACK)
        return OK

    with ScriptedNode(answer=by_name(SET=set_)) as node:
        kept = keep(engine_of(node.url))
        assert not kept.renewal.busy
        clock(DUE)
        assert arrived.wait(5 * SLACK)
        kept.renewal.pause()
        assert kept.renewal.busy
        go.set()
        kept.renewed(1)


# ---- stop, close, and what is left behind ----


@pytest.mark.timing
@pytest.mark.slow
def test_stop_against_renewals(engine: Engine, valkeys: LocalNodes) -> None:
    """Whenever the stop comes, no write of the token follows the delete of the release."""
    seed = random.randrange(1 << 32)
    chance = random.Random(seed)
    with Client(valkeys[0]) as first, Monitor(valkeys[0]) as here, Monitor(valkeys[1]) as there:
        renewed = 0
        for at in range(300):
            key = b"name:%d" % at
            kept = keep(engine, key, None, age=LEASE / 3)  # it is due at once
            if at % 3:
                assert first.ask("DEL", key) in (b":0\r\n", b":1\r\n")  # so the watchdog restores the token
            time.sleep(chance.choice((0, 0, 1e-5, 1e-4, 3e-4, 1e-3, 2e-3)))
            kept.renewal.stop()
            ask(engine, RELEASE, kept.token, key=key)
            renewed += kept.renewal.renewed
            settled(engine, kept.token)
        for monitor in (here, there):
            commands: dict[str, list[str]] = {}
            for argv in monitor.seen():
                if len(argv) > 2 and argv[0] in ("SET", "DELIFEQ", "EVAL"):
                    key_word = argv[3] if argv[0] == "EVAL" else argv[1]
                    commands.setdefault(key_word, []).append(argv[0])
            late = {
                key: names
                for key, names in commands.items()
                if "SET" in names[next((i for i, name in enumerate(names) if name != "SET"), 0) :][1:]
            }
            assert len(commands) == 300
            assert not late, f"seed {seed}"
    assert [raw(node, "DBSIZE") for node in valkeys] == [0] * 5, f"seed {seed}"
    with check_of_time():
        assert 0 < renewed < 300, f"seed {seed}: {renewed} of 300 were renewed, so there was no race"


@pytest.mark.timing
def test_a_release_follows_a_renewal_that_a_stopped_node_has_not_answered(
    engine: Engine, valkeys: LocalNodes, clock: Clock
) -> None:
    with check_of_time():
        kept = keep(engine, limit=0.2)
    clock(DUE)
    kept.renewed(1)
    valkeys[4].pause()
    try:
        clock(DUE)
        kept.renewed(2)
        kept.renewal.stop()
        votes = ask(engine, RELEASE, TOKEN)
        with check_of_time():
            assert said(votes)[:4].count(YES) >= 3
            assert engine.pending(TOKEN)
    finally:
        valkeys[4].resume()
    settled(engine)
    assert tokens(valkeys) == [None] * 5


def test_a_closed_engine_ends_its_renewals(engine: Engine, valkeys: LocalNodes, clock: Clock) -> None:
    """The holders are notified as if no node could be reached. The engine can be used again."""
    before = fd_count()
    for times in range(3):
        kept = keep(engine, b"%d" % times)
        clock(DUE)
        kept.renewed(1)
        engine.close()
        assert kept.lost() == UNANSWERED
        assert kept.renewal.valid_until_ns == 0
        eventually(lambda: fd_count() <= before, what="all connections are closed")
        clock(DUE)
        assert kept.renewal.renewed == 1


@pytest.mark.parametrize("engine_kind", ["pure"])
@pytest.mark.parametrize("step", ["_schedule", "_connect"])
def test_a_close_in_the_middle_of_the_watchdogs_work(
    one: Engine, monkeypatch, engine_kind: str, step: str
) -> None:
    scheduler = type(one._pool.scheduler)
    original = getattr(scheduler, step)
    reached, go, done = threading.Event(), threading.Event(), threading.Event()

    def held_up(*arguments: object) -> None:
        reached.set()
        assert go.wait(10 * SLACK)
        original(*arguments)
        done.set()

    monkeypatch.setattr(scheduler, step, held_up)
    kept = keep(one, age=DUE)
    assert reached.wait(5 * SLACK)
    one.close()
    go.set()
    assert done.wait(5 * SLACK)
    assert kept.lost() == UNANSWERED
    assert not one.in_use
    eventually(lambda: not one._pool.connections, what="all connections are closed")
    eventually(lambda: not one._pool.scheduler.has_leases(), what="the watchdog may end")


def test_idle_connections_are_closed(engine: Engine, clock: Clock) -> None:
    engine.close()
    kept = keep(engine)
    before = fd_count()
    clock(DUE)
    kept.renewed(1)
    kept.renewal.stop()
    clock(25)
    looked(engine)  # uses the renewal connections; requests use others
    clock(31)
    eventually(lambda: fd_count() <= before + 5, what="one connection per node is left")


@pytest.mark.parametrize("engine_kind", ["pure"])
def test_a_stop_waits_for_what_is_in_hand(one: Engine, clock: Clock, monkeypatch, engine_kind: str) -> None:
    """The watchdog has checked that the lease is not stopped, but has not sent the renewal yet."""
    in_hand, go = threading.Event(), threading.Event()

    def look(*_: object) -> bool:
        in_hand.set()
        assert go.wait(10 * SLACK)
        return False

    kept = keep(one)
    monkeypatch.setattr("redbolt._pure.renewal_scheduler.RenewalScheduler._is_written_elsewhere", look)
    clock(DUE)
    assert in_hand.wait(5 * SLACK)
    calls = [InBackground(kept.renewal.stop), InBackground(kept.renewal.pause)]
    time.sleep(0.05)
    assert [call.is_alive() for call in calls] == [True, True]
    go.set()
    for call in calls:
        call.result()
    assert kept.renewal.busy or not one.pending(TOKEN)
    settled(one)


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("leases", [2000])
def test_many_leases_share_connections_threads_and_packets(
    engine_kind: str, engine: Engine, valkeys: LocalNodes, clock: Clock, leases: int
) -> None:
    attempt(engine, b"warm up")
    first = keep(engine, b"first", age=LEASE)
    first.renewed(1)
    before = fd_count(), thread_count()
    kept = [keep(engine, b"name:%d" % at, None) for at in range(leases)]
    assert (fd_count(), thread_count()) <= before
    reads = [raw(node, "INFO", "stats")["total_reads_processed"] for node in valkeys]
    used = time.process_time()
    for times in range(1, 3):
        clock(DUE)
        for a_lease in kept:
            a_lease.granted(times)
    used = time.process_time() - used
    print(f"{engine_kind}: {used / 2 / leases * 1e6:.0f} us per lease and renewal")
    assert (fd_count(), thread_count()) <= before
    done = [
        raw(node, "INFO", "stats")["total_reads_processed"] - count
        for node, count in zip(valkeys, reads, strict=True)
    ]
    with check_of_time():
        assert max(done) < 2 * leases / 4, done
        assert sum(one.renewal.failed for one in kept) == 0
        assert Counter(one.renewal.renewed for one in kept) == {2: leases}
        assert not any(one.renewal.lost for one in kept)
    renewal_type = type(first.renewal)
    del kept[:], first, a_lease

    def kept_ones() -> int:
        gc.collect()
        return sum(type(one) is renewal_type for one in gc.get_objects())

    eventually(lambda: kept_ones() == 0)
    if engine_kind == "pure":
        keeper = engine._pool.scheduler  # type: ignore[attr-defined]
        eventually(lambda: len(keeper._heap) + len(keeper._requests) + len(keeper._leases) < 100)


class Interrupt(Exception):
    pass


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("how", ["called", "interrupted"])
def test_a_signal_handler_leaves_leases_usable(engine: Engine, valkeys: LocalNodes, how: str) -> None:
    """A handler may call any method of a lease, or interrupt any call: nothing hangs or becomes unusable."""
    current: list[Kept] = []

    def handler(*_: object) -> None:
        if how == "interrupted":
            if armed:
                armed.clear()
                raise Interrupt
            return
        for one in current[:]:
            one.renewal.pause()
            one.renewal.resume()
            one.renewal.stop()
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
                    kept = keep(engine, key, None, age=LEASE / 3)
                    current.append(kept)
                    kept.renewal.pause()
                    kept.renewal.note(_clock.now_ns(), 30_000, _clock.now_ns() + 29 * S)
                    kept.renewal.resume()
                    kept.gate.wait(_clock.now_ns() + S // 1000)
                    kept.renewal.stop()
                    ask(engine, RELEASE, kept.token, key=key)
                finally:
                    armed.clear()
                    current.clear()
            except Interrupt:
                interrupts += 1
    finally:
        done.set()
        sender.result()
        signal.signal(signal.SIGUSR1, before)
    with check_of_time():
        assert (interrupts > 20) == (how == "interrupted")
    kept = keep(engine, age=LEASE / 3)
    kept.renewed(1)
    assert tokens(valkeys) == [TOKEN] * 5


@pytest.mark.slow
def test_a_program_exits_cleanly_while_leases_are_renewed(engine_kind: str, valkeys: LocalNodes) -> None:
    urls = [node.url for node in valkeys]
    for scenario in ("ends", "ends_in_a_cycle"):
        with program("renewals", scenario, urls=urls, engine_kind=engine_kind) as process:
            finish(process)
