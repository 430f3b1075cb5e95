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
from redbolt._engine import Event, Settings, thread_tracker
from redbolt._engine.contract import MESSAGE, NODE_READY, NOTIFICATION_CHANNEL_PREFIX, TRACKING_LOST
from redbolt._engine.thread_tracker import ThreadTracker
from redbolt._pure.descriptors import NO_IDENTITY, identity
from redbolt._redis.quorum import YES
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, Client, eventually, fd_count, raw
from tests.support.key_trackers import (
    LIMIT,
    E,
    S,
    armed,
    arms,
    changed,
    heard,
    life,
    quiet,
    watchers,
)
from tests.support.requests import KEY, InBackground, attempt, said
from tests.support.signals import Interrupted, interrupt
from tests.support.time_checks import check_of_time

# ---- waiting and waking ----


def test_wait_with_an_expired_deadline_returns_the_available_events(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(valkey.url)
    armed(tracker)
    raw(valkey, "SET", KEY, "x")
    raw(valkey, "PING")  # the server sends the notification before it reads another request
    assert tracker.wait(0) == [changed(engine)]


@pytest.mark.timing
def test_unbounded_wait_uses_almost_no_cpu_time(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    armed(tracker)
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
    with check_of_time():
        assert spent[0] < 0.01 * SLACK


@pytest.mark.timing
def test_a_wake_before_a_wait_ends_only_the_next_wait(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    for _ in range(2):
        tracker.wake()
        tracker.wake()
        started = time.monotonic()
        assert tracker.wait(now_ns() + 5 * S) == []
        with check_of_time():
            assert time.monotonic() - started < E
        until = now_ns() + S // 20
        assert tracker.wait(until) == []
        assert now_ns() >= until
        armed(tracker)


def test_tracker_loses_no_wake_up_from_another_thread(make_tracker, valkey: LocalNode) -> None:
    """A thread wakes the tracker 1000 times, each time as soon as the previous wake-up was noticed."""
    _, tracker = make_tracker(valkey.url)
    armed(tracker)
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
        assert tracker.wait(now_ns() + 60 * S) == []
        noticed.release()
    waker.result(60)
    assert late == []
    assert time.monotonic() - started < 10 * SLACK


def test_closing_a_tracker_ends_its_wait_in_another_thread(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    armed(tracker)

    def read() -> None:
        with pytest.raises(RuntimeError, match="closed"):
            while True:
                assert tracker.wait(1 << 62) == []

    reader = InBackground(read)
    assert len(watchers(valkey)) == 1
    tracker.close()
    reader.result()
    eventually(lambda: watchers(valkey) == [])


def test_core_delivers_a_message_without_extra_python_calls(
    make_tracker, valkey: LocalNode, engine_kind: str
) -> None:
    engine, tracker = make_tracker(valkey.url)
    channel = NOTIFICATION_CHANNEL_PREFIX + b"mine"
    armed(tracker, channel=channel)
    raw(valkey, "PUBLISH", channel, "hello")
    called: list[str] = []
    until = now_ns() + 5 * S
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
    armed(tracker)
    assert quiet(tracker, 0.01)
    tracker.wake()

    def child() -> None:
        assert fd_count() <= before
        for call in (
            lambda: tracker.wait(now_ns() + S),
            lambda: tracker.track(KEY, 1, LIMIT),
        ):
            with pytest.raises(RuntimeError):
                call()
        tracker.wake()
        tracker.close()
        tracker.close()
        own = ThreadTracker(engine)
        assert armed(own) == life(engine, -2)
        own.close()
        assert said(attempt(engine, b"child", b"child")) == [YES]

    run_in_child(child)
    assert tracker.wait(now_ns() + S) == []  # the tracker was woken before the fork
    assert raw(valkey, "EXISTS", KEY) == 0
    raw(valkey, "SET", KEY, "x")
    assert heard(tracker) == [changed(engine)]  # the child has neither read nor closed the connection
    assert engine.unavailable() == 0


def test_fork_in_a_signal_handler_aborts_the_wait_only_in_the_child(make_tracker, valkey: LocalNode) -> None:
    engine, tracker = make_tracker(valkey.url)
    armed(tracker)
    pids: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda *_: pids.append(os.fork()))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.03)
        try:
            events = tracker.wait(now_ns() + S // 5)
        except RuntimeError:  # the child
            os._exit(0 if pids == [0] else 1)
        finally:
            if pids == [0]:
                os._exit(2)
    finally:
        signal.signal(signal.SIGALRM, before)
    assert os.waitstatus_to_exitcode(os.waitpid(pids[0], 0)[1]) == 0
    assert events == []
    raw(valkey, "SET", KEY, "x")
    assert heard(tracker) == [changed(engine)]


def test_descriptors_that_the_program_has_reused_are_left_alone(engine_of, valkey: LocalNode, clock) -> None:
    def child() -> None:
        engine = engine_of(valkey.url)
        mine, other = socket.socketpair()
        other.sendall(b"data")
        before = open_descriptors()
        tracker = ThreadTracker(engine)
        armed(tracker)
        reused = open_descriptors() - before
        for fd in reused:
            os.dup2(mine.fileno(), fd)
        clock(0.01)
        assert heard(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: arms(engine, tracker, 1))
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
        armed(tracker)
        for fd in open_descriptors() - before:
            os.close(fd)
        clock(0.01)
        tracker.track(KEY, 1, LIMIT)
        assert heard(tracker, 2) == [(TRACKING_LOST, 0, 0, 0), (NODE_READY, 0, 0, 0)]
        assert armed(tracker) == life(engine, -2)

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
    armed(tracker)
    with alarm() as interrupt_after, pytest.raises(Interrupted):
        interrupt_after(0.1 * SLACK)
        tracker.wait(1 << 62)
    assert heard(tracker) == [(TRACKING_LOST, 0, 0, 0)]
    monkeypatch.setattr(thread_tracker, "_SIGNAL_CHECK_NS", 600 * S)
    waiting = InBackground(lambda: tracker.wait(1 << 62))
    eventually(lambda: tracker._busy)
    tracker.wake()
    assert waiting.result() == []
    assert armed(tracker) == life(engine, -2)


def test_signal_handler_that_returns_does_not_end_a_wait(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    armed(tracker)
    calls: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda *_: calls.append(1))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
        until = now_ns() + S // 5
        assert tracker.wait(until) == []
        assert now_ns() >= until
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert calls


@pytest.mark.timing
def test_signal_handler_that_calls_wake_ends_a_wait(make_tracker, valkey: LocalNode) -> None:
    _, tracker = make_tracker(valkey.url)
    armed(tracker)
    before = signal.signal(signal.SIGALRM, lambda *_: tracker.wake())
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.03)
        started = time.monotonic()
        assert tracker.wait(now_ns() + 5 * S) == []
        with check_of_time():
            assert time.monotonic() - started < 0.03 + 0.1 * SLACK
    finally:
        signal.signal(signal.SIGALRM, before)


@pytest.mark.parametrize("count", [1, 3])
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
            tracker.wait(0)  # replaces the connections: their finalizer would swallow an interrupt
            try:
                interrupt_after(1e-5 + (number % 50) * 2e-5 * count)
                for iteration in range(1000):
                    tracker.track(b"another", all_nodes, LIMIT)
                    votes = engine.votes()
                    engine.attempt(votes, key, None, Settings(10_000, count // 2 + 1, 0, LIMIT))
                    tracker.wait(now_ns() + S // 1000 * (iteration % 3))
                    engine.undo(key, votes.token)
            except Interrupted:
                interrupts += 1
            engine.undo(key, votes.token)  # the attempt may have been granted before the interrupt
            eventually(lambda key=key: all(one.ask("EXISTS", key) == b":0\r\n" for one in clients), 1)  # type: ignore[misc]
    assert interrupts == 150
    assert eventually(lambda: arms(engine, tracker, 1))
    tracker.close()
    engine.close()
    eventually(lambda: fd_count() <= before)
