"""A thread that waits for a key tracker's events, and wakes, forks and interrupts in the meantime."""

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


def test_a_time_that_is_over_brings_what_is_there(watching, valkey: LocalNode) -> None:
    engine, watch = watching(valkey.url)
    armed(watch)
    raw(valkey, "SET", KEY, "x")
    raw(valkey, "PING")  # the server sends the notification before it reads another request
    assert watch.wait(0) == [changed(engine)]


@pytest.mark.timing
def test_a_wait_without_end_costs_no_time(watching, valkey: LocalNode) -> None:
    _, watch = watching(valkey.url)
    armed(watch)
    spent: list[float] = []

    def work() -> list[Event]:
        before = time.thread_time()
        events = watch.wait(1 << 62)
        spent.append(time.thread_time() - before)
        return events

    waiting = InBackground(work)
    time.sleep(0.5)
    watch.wake()
    assert waiting.result() == []
    with check_of_time():
        assert spent[0] < 0.01 * SLACK


@pytest.mark.timing
def test_a_wake_before_a_wait_ends_only_the_next_wait(watching, valkey: LocalNode) -> None:
    _, watch = watching(valkey.url)
    for _ in range(2):
        watch.wake()
        watch.wake()
        started = time.monotonic()
        assert watch.wait(now_ns() + 5 * S) == []
        with check_of_time():
            assert time.monotonic() - started < E
        until = now_ns() + S // 20
        assert watch.wait(until) == []
        assert now_ns() >= until
        armed(watch)


def test_no_wake_is_lost(watching, valkey: LocalNode) -> None:
    """A thread wakes the tracker 1000 times, each time as soon as the wake before was noticed."""
    _, watch = watching(valkey.url)
    armed(watch)
    noticed = threading.Semaphore(0)
    late: list[int] = []

    def work() -> None:
        for number in range(1000):
            watch.wake()
            if not noticed.acquire(timeout=5 * SLACK):
                late.append(number)

    poking = InBackground(work)
    started = time.monotonic()
    for _ in range(1000):
        assert watch.wait(now_ns() + 60 * S) == []
        noticed.release()
    poking.result(60)
    assert late == []
    assert time.monotonic() - started < 10 * SLACK


def test_closing_a_tracker_ends_its_wait_in_another_thread(watching, valkey: LocalNode) -> None:
    _, watch = watching(valkey.url)
    armed(watch)

    def read() -> None:
        with pytest.raises(RuntimeError, match="closed"):
            while True:
                assert watch.wait(1 << 62) == []

    reader = InBackground(read)
    assert len(watchers(valkey)) == 1
    watch.close()
    reader.result()
    eventually(lambda: watchers(valkey) == [])


def test_a_message_takes_no_python_call_but_the_wait(watching, valkey: LocalNode, engine_kind: str) -> None:
    engine, watch = watching(valkey.url)
    channel = NOTIFICATION_CHANNEL_PREFIX + b"mine"
    armed(watch, channel=channel)
    raw(valkey, "PUBLISH", channel, "hello")
    called: list[str] = []
    until = now_ns() + 5 * S
    sys.setprofile(lambda frame, what, _: called.append(frame.f_code.co_name) if what == "call" else None)
    try:
        events = watch.wait(until)
    finally:
        sys.setprofile(None)
    assert events == [(MESSAGE, 0, engine.key_id(channel), b"hello")]
    assert called == ["wait"] or engine_kind == "pure"


# ---- forks ----


def in_child(body: Callable[[], object]) -> None:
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


def test_a_forked_child_cannot_use_the_trackers_of_its_parent(watching, valkey: LocalNode) -> None:
    before = fd_count()
    engine, watch = watching(valkey.url)
    armed(watch)
    assert quiet(watch, 0.01)
    watch.wake()

    def child() -> None:
        assert fd_count() <= before
        for call in (
            lambda: watch.wait(now_ns() + S),
            lambda: watch.track(KEY, 1, LIMIT),
        ):
            with pytest.raises(RuntimeError):
                call()
        watch.wake()
        watch.close()
        watch.close()
        own = ThreadTracker(engine)
        assert armed(own) == life(engine, -2)
        own.close()
        assert said(attempt(engine, b"child", b"child")) == [YES]

    in_child(child)
    assert watch.wait(now_ns() + S) == []  # it was woken before the fork
    assert raw(valkey, "EXISTS", KEY) == 0
    raw(valkey, "SET", KEY, "x")
    assert heard(watch) == [changed(engine)]  # the child has neither read nor closed the connection
    assert engine.unavailable() == 0


def test_a_fork_by_a_signal_handler_in_the_middle_of_a_wait(watching, valkey: LocalNode) -> None:
    engine, watch = watching(valkey.url)
    armed(watch)
    pids: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda *_: pids.append(os.fork()))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.03)
        try:
            events = watch.wait(now_ns() + S // 5)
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
    assert heard(watch) == [changed(engine)]


def test_descriptors_that_the_program_has_reused_are_left_alone(engine_of, valkey: LocalNode, clock) -> None:
    def child() -> None:
        engine = engine_of(valkey.url)
        mine, other = socket.socketpair()
        other.sendall(b"data")
        before = open_descriptors()
        watch = ThreadTracker(engine)
        armed(watch)
        reused = open_descriptors() - before
        for fd in reused:
            os.dup2(mine.fileno(), fd)
        clock(0.01)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: arms(engine, watch, 1))
        watch.close()
        assert mine.recv(10, socket.MSG_DONTWAIT) == b"data"
        assert all(os.path.sameopenfile(fd, mine.fileno()) for fd in reused)

    in_child(child)


def test_a_connection_may_get_the_number_of_one_that_the_program_has_closed(
    engine_of, valkey: LocalNode, clock
) -> None:
    def child() -> None:
        engine = engine_of(valkey.url)
        watch = ThreadTracker(engine)
        watch.wait(0)
        before = open_descriptors()
        armed(watch)
        for fd in open_descriptors() - before:
            os.close(fd)
        clock(0.01)
        watch.track(KEY, 1, LIMIT)
        assert heard(watch, 2) == [(TRACKING_LOST, 0, 0, 0), (NODE_READY, 0, 0, 0)]
        assert armed(watch) == life(engine, -2)

    in_child(child)


def open_descriptors() -> set[int]:
    return {fd for fd in range(256) if identity(fd) != NO_IDENTITY}


# ---- interrupts ----


@contextmanager
def alarm() -> Iterator[Callable[[float], object]]:
    """Give a function that has `Interrupted` raised after a number of seconds."""
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        yield lambda seconds: signal.setitimer(signal.ITIMER_REAL, seconds)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def test_after_an_interrupt_the_loss_is_reported_and_a_wake_ends_the_poll(
    watching, valkey: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, watch = watching(valkey.url)
    armed(watch)
    with alarm() as interrupt_after, pytest.raises(Interrupted):
        interrupt_after(0.1 * SLACK)
        watch.wait(1 << 62)
    assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
    monkeypatch.setattr(thread_tracker, "_SIGNAL_CHECK_NS", 600 * S)
    waiting = InBackground(lambda: watch.wait(1 << 62))
    eventually(lambda: watch._busy)
    watch.wake()
    assert waiting.result() == []
    assert armed(watch) == life(engine, -2)


def test_a_handler_that_returns_does_not_end_a_wait(watching, valkey: LocalNode) -> None:
    _, watch = watching(valkey.url)
    armed(watch)
    calls: list[int] = []
    before = signal.signal(signal.SIGALRM, lambda *_: calls.append(1))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
        until = now_ns() + S // 5
        assert watch.wait(until) == []
        assert now_ns() >= until
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert calls


@pytest.mark.timing
def test_a_handler_that_pokes_ends_a_wait(watching, valkey: LocalNode) -> None:
    _, watch = watching(valkey.url)
    armed(watch)
    before = signal.signal(signal.SIGALRM, lambda *_: watch.wake())
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.03)
        started = time.monotonic()
        assert watch.wait(now_ns() + 5 * S) == []
        with check_of_time():
            assert time.monotonic() - started < 0.03 + 0.1 * SLACK
    finally:
        signal.signal(signal.SIGALRM, before)


@pytest.mark.parametrize("count", [1, 3])
def test_interrupts_at_random_moments_leave_nothing(watching, valkeys: LocalNodes, count: int) -> None:
    nodes = list(valkeys)[:count]
    engine, watch = watching(*[node.url for node in nodes])
    everybody = (1 << count) - 1
    before = fd_count()
    hit = 0
    with alarm() as interrupt_after, ExitStack() as stack:
        clients = [stack.enter_context(Client(node)) for node in nodes]
        for number in range(150):
            key = b"key %d" % number
            votes = engine.votes()
            watch.wait(0)  # replaces the connections: their finalizer would swallow an interrupt
            try:
                interrupt_after(1e-5 + (number % 50) * 2e-5 * count)
                for turn in range(1000):
                    watch.track(b"another", everybody, LIMIT)
                    votes = engine.votes()
                    engine.attempt(votes, key, None, Settings(10_000, count // 2 + 1, 0, LIMIT))
                    watch.wait(now_ns() + S // 1000 * (turn % 3))
                    engine.undo(key, votes.token)
            except Interrupted:
                hit += 1
            engine.undo(key, votes.token)  # the attempt may have been granted before the interrupt
            eventually(lambda key=key: all(one.ask("EXISTS", key) == b":0\r\n" for one in clients), 1)  # type: ignore[misc]
    assert hit == 150
    assert eventually(lambda: arms(engine, watch, 1))
    watch.close()
    engine.close()
    eventually(lambda: fd_count() <= before)
