"""A thread that waits for a key tracker's events, under wake-ups, forks and interrupts."""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from redbolt._base.clock import now_ns
from redbolt._redis.engine import Event, Settings, thread_tracker
from redbolt._redis.engine.contract import MESSAGE, NODE_READY, NOTIFICATION_CHANNEL_PREFIX, TRACKING_LOST
from redbolt._redis.engine.thread_tracker import ThreadTracker
from redbolt._redis.protocol.quorum import YES
from redbolt._redis.pure.descriptors import NO_IDENTITY, identity
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, Client, eventually, fd_count, raw
from tests.support.key_trackers import (
    LONG_TIMEOUT_NS,
    SECOND_NS,
    TOLERANCE,
    can_track,
    has_no_events,
    key_changed_event,
    next_events,
    track_key,
    tracking_clients,
    ttl_event,
)
from tests.support.requests import KEY, InBackground, attempt, node_votes
from tests.support.signals import Interrupted, interrupt
from tests.support.timing_checks import timing_check

# ---- waiting and waking ----


def test_wait_with_an_expired_deadline_returns_the_available_events(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    raw(valkey, "SET", KEY, "x")
    raw(valkey, "PING")  # once PING returns, the server has sent the notification
    assert tracker.wait(0) == [key_changed_event(engine)]


@pytest.mark.timing
def test_unbounded_wait_uses_almost_no_cpu_time(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    track_key(tracker)
    spent: list[float] = []

    def work() -> list[Event]:
        before = time.thread_time()
        events = tracker.wait(1 << 62)
        spent.append(time.thread_time() - before)
        return events

    waiting = InBackground(work)
    time.sleep(0.5)
    tracker.wake()
    assert waiting.result() == []
    with timing_check():
        assert spent[0] < 0.01 * SLACK


@pytest.mark.timing
def test_a_wake_before_a_wait_ends_only_the_next_wait(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    for _ in range(2):
        tracker.wake()
        tracker.wake()
        started = time.monotonic()
        assert tracker.wait(now_ns() + 5 * SECOND_NS) == []
        with timing_check():
            assert time.monotonic() - started < TOLERANCE
        until = now_ns() + SECOND_NS // 20
        assert tracker.wait(until) == []
        assert now_ns() >= until
        track_key(tracker)


def test_tracker_loses_no_wake_up_from_another_thread(make_tracker, valkey: LocalNode) -> None:
    """A thread wakes the tracker 1000 times, each time as soon as the previous wake-up was noticed."""
    _, tracker = make_tracker(valkey.url)
    track_key(tracker)
    noticed = threading.Semaphore(0)
    late: list[int] = []

    def work() -> None:
        for number in range(1000):
            tracker.wake()
            if not noticed.acquire(timeout=5 * SLACK):
                late.append(number)

    waker = InBackground(work)
    started = time.monotonic()
    for _ in range(1000):
        assert tracker.wait(now_ns() + 60 * SECOND_NS) == []
        noticed.release()
    waker.result(60)
    assert late == []
    assert time.monotonic() - started < 10 * SLACK


def test_closing_a_tracker_ends_its_wait_in_another_thread(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    track_key(tracker)

    def read() -> None:
        with pytest.raises(RuntimeError, match="closed"):
            while True:
                assert tracker.wait(1 << 62) == []

    reader = InBackground(read)
    assert len(tracking_clients(valkey)) == 1
    tracker.close()
    reader.result()
    eventually(lambda: tracking_clients(valkey) == [])


def test_core_delivers_a_message_without_extra_python_calls(
    make_tracker, valkey: LocalNode, engine_kind: str
) -> None:
    engine, tracker = make_tracker(valkey.url)
    channel = NOTIFICATION_CHANNEL_PREFIX + b"mine"
    track_key(tracker, channel=channel)
    raw(valkey, "PUBLISH", channel, "hello")
    called: list[str] = []
    until = now_ns() + 5 * SECOND_NS
    sys.setprofile(lambda frame, what, _: called.append(frame.f_code.co_name) if what == "call" else None)
    try:
        events = tracker.wait(until)
    finally:
        sys.setprofile(None)
    assert events == [(MESSAGE, 0, engine.key_id(channel), b"hello")]
    assert called == ["wait"] or engine_kind == "pure"


# ---- forks ----


def run_in_child(body: Callable[[], object]) -> None:
    """Run ``body`` in a forked child, which must exit with status 0."""
    pid = os.fork()
    if not pid:
        code = 1
        try:
            signal.alarm(int(10 * SLACK))
            body()
            code = 0
        except BaseException:
            import traceback

            traceback.print_exc()
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def test_a_forked_child_cannot_use_the_trackers_of_its_parent(make_tracker, valkey: LocalNode) -> None:
    before = fd_count()
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    assert has_no_events(tracker, 0.01)
    tracker.wake()

    def child() -> None:
        assert fd_count() <= before
        for call in (
            lambda: tracker.wait(now_ns() + SECOND_NS),
            lambda: tracker.track(KEY, 1, LONG_TIMEOUT_NS),
        ):
            with pytest.raises(RuntimeError):
                call()
        tracker.wake()
        tracker.close()
        tracker.close()
        own = ThreadTracker(engine)
        assert track_key(own) == ttl_event(engine, -2)
        own.close()
        assert node_votes(attempt(engine, b"child", b"child")) == [YES]

    run_in_child(child)
    assert tracker.wait(now_ns() + SECOND_NS) == []  # the tracker was woken before the fork
    assert raw(valkey, "EXISTS", KEY) == 0
    raw(valkey, "SET", KEY, "x")
    # The parent still gets notifications, so the child has neither read from nor closed its connection.
    assert next_events(tracker) == [key_changed_event(engine)]
    assert engine.unavailable() == 0


def test_fork_in_a_signal_handler_aborts_the_wait_only_in_the_child(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    pids: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda *_: pids.append(os.fork()))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.03)
        try:
            events = tracker.wait(now_ns() + SECOND_NS // 5)
        except RuntimeError:  # raised only in the child process
            os._exit(0 if pids == [0] else 1)
        finally:
            if pids == [0]:
                os._exit(2)
    finally:
        signal.signal(signal.SIGALRM, before)
    assert os.waitstatus_to_exitcode(os.waitpid(pids[0], 0)[1]) == 0
    assert events == []
    raw(valkey, "SET", KEY, "x")
    assert next_events(tracker) == [key_changed_event(engine)]


def test_descriptors_that_the_program_has_reused_are_left_alone(engine_of, valkey: LocalNode, clock) -> None:
    def child() -> None:
        engine = engine_of(valkey.url)
        mine, other = socket.socketpair()
        other.sendall(b"data")
        before = open_descriptors()
        tracker = ThreadTracker(engine)
        track_key(tracker)
        reused = open_descriptors() - before
        for fd in reused:
            os.dup2(mine.fileno(), fd)
        clock(0.01)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: can_track(engine, tracker, 1))
        tracker.close()
        assert mine.recv(10, socket.MSG_DONTWAIT) == b"data"
        assert all(os.path.sameopenfile(fd, mine.fileno()) for fd in reused)

    run_in_child(child)


def test_tracker_reconnects_after_the_program_closes_its_descriptor(
    engine_of, valkey: LocalNode, clock
) -> None:
    def child() -> None:
        engine = engine_of(valkey.url)
        tracker = ThreadTracker(engine)
        tracker.wait(0)
        before = open_descriptors()
        track_key(tracker)
        for fd in open_descriptors() - before:
            os.close(fd)
        clock(0.01)
        tracker.track(KEY, 1, LONG_TIMEOUT_NS)
        assert next_events(tracker, 2) == [(TRACKING_LOST, 0, 0, 0), (NODE_READY, 0, 0, 0)]
        assert track_key(tracker) == ttl_event(engine, -2)

    run_in_child(child)


def open_descriptors() -> set[int]:
    return {fd for fd in range(256) if identity(fd) != NO_IDENTITY}


# ---- interrupts ----


@contextmanager
def alarm() -> Iterator[Callable[[float], object]]:
    """Yield a function that schedules `Interrupted` to be raised after a number of seconds."""
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        yield lambda seconds: signal.setitimer(signal.ITIMER_REAL, seconds)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def test_interrupted_tracker_reports_tracking_lost_and_can_still_be_woken(
    make_tracker, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, tracker = make_tracker(valkey.url)
    track_key(tracker)
    with alarm() as interrupt_after, pytest.raises(Interrupted):
        interrupt_after(0.1 * SLACK)
        tracker.wait(1 << 62)
    assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
    monkeypatch.setattr(thread_tracker, "_SIGNAL_CHECK_NS", 600 * SECOND_NS)
    waiting = InBackground(lambda: tracker.wait(1 << 62))
    eventually(lambda: tracker._busy)
    tracker.wake()
    assert waiting.result() == []
    assert track_key(tracker) == ttl_event(engine, -2)


def test_signal_handler_that_returns_does_not_end_a_wait(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    track_key(tracker)
    calls: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda *_: calls.append(1))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
        until = now_ns() + SECOND_NS // 5
        assert tracker.wait(until) == []
        assert now_ns() >= until
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert calls


@pytest.mark.timing
def test_signal_handler_that_calls_wake_ends_a_wait(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    track_key(tracker)
    before = signal.signal(signal.SIGALRM, lambda *_: tracker.wake())
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.03)
        started = time.monotonic()
        assert tracker.wait(now_ns() + 5 * SECOND_NS) == []
        with timing_check():
            assert time.monotonic() - started < 0.03 + 0.1 * SLACK
    finally:
        signal.signal(signal.SIGALRM, before)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.heavy
def test_interrupts_at_arbitrary_moments_leak_no_keys_or_descriptors(
    make_tracker, valkeys: LocalNodes, count: int
) -> None:
    nodes = list(valkeys)[:count]
    engine, tracker = make_tracker(*[node.url for node in nodes])
    all_nodes = (1 << count) - 1
    before = fd_count()
    interrupts = 0
    with alarm() as interrupt_after, ExitStack() as stack:
        clients = [stack.enter_context(Client(node)) for node in nodes]
        for number in range(150):
            key = b"key %d" % number
            votes = engine.votes()
            tracker.wait(0)  # replace old connections now, or their finalizer could swallow the interrupt
            try:
                interrupt_after(1e-5 + (number % 50) * 2e-5 * count)
                for iteration in range(1000):
                    tracker.track(b"another", all_nodes, LONG_TIMEOUT_NS)
                    votes = engine.votes()
                    engine.attempt(votes, key, None, Settings(10_000, count // 2 + 1, 0, LONG_TIMEOUT_NS))
                    tracker.wait(now_ns() + SECOND_NS // 1000 * (iteration % 3))
                    engine.undo(key, votes.token)
            except Interrupted:
                interrupts += 1
            engine.undo(key, votes.token)  # the attempt may have been granted before the interrupt
            eventually(lambda key=key: all(one.ask("EXISTS", key) == b":0\r\n" for one in clients), 1)  # type: ignore[misc]
    assert interrupts == 150
    assert eventually(lambda: can_track(engine, tracker, 1))
    tracker.close()
    engine.close()
    eventually(lambda: fd_count() <= before)
