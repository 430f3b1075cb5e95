"""Native engine only: wake events, and how the watchdog probes nodes that only key trackers use."""

from __future__ import annotations

import importlib
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import redbolt
from redbolt._base.clock import now_ns
from redbolt._redis.engine.contract import NODE_READY, TRACKING_LOST
from redbolt._redis.engine.thread_tracker import ThreadTracker
from redbolt._redis.protocol.quorum import YES
from tests.support.clients import SLACK, eventually
from tests.support.key_trackers import next_events
from tests.support.requests import KEY, InBackground, attempt, by_command, native_engine, node_votes
from tests.support.resp import OK, error
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import expect, hang_up, ignore_rest, send, serve
from tests.support.timing_checks import timing_check

_core: Any = importlib.import_module("redbolt._core")
TOLERANCE = 0.15 * SLACK
SECOND_NS = 1_000_000_000
FAR_FUTURE_NS = 1 << 62
TIMEOUT_NS = int(2 * SLACK * SECOND_NS)
SHORT_TIMEOUT_NS = int(0.05 * SLACK * SECOND_NS)


# ---- wake events ----


def test_multiple_wakes_before_a_wait_end_only_one_wait() -> None:
    event = native_engine("redis://127.0.0.1:1").wake_event()
    assert event.wait(0) is False
    event.wake()
    event.wake()
    assert event.wait(0) is True
    assert event.wait(0) is False


@pytest.mark.timing
@pytest.mark.parametrize("seconds", [0.0005, 0.02, 0.12])
def test_a_wait_on_a_wake_event_ends_at_its_deadline(seconds: float) -> None:
    started = time.monotonic()
    assert _core.WakeEvent().wait(now_ns() + int(seconds * SECOND_NS)) is False
    took = time.monotonic() - started
    assert took >= seconds
    with timing_check():
        assert took < seconds + TOLERANCE


@pytest.mark.slow
def test_no_wake_up_is_lost_in_a_ring_of_threads() -> None:
    """Many threads wake each other in turn. A thread may be woken just before it sleeps."""
    events = [_core.WakeEvent() for _ in range(50)]
    seen: list[int] = []

    def wake_next(number: int) -> None:
        for _ in range(100):
            assert events[number].wait(now_ns() + int(20 * SLACK * SECOND_NS))
            seen.append(number)
            events[(number + 1) % len(events)].wake()

    threads = [InBackground(lambda number=number: wake_next(number)) for number in range(len(events))]  # type: ignore[misc]
    events[0].wake()
    for thread in threads:
        thread.result(30)
    assert seen == 100 * list(range(len(events)))


def test_each_wake_ends_the_wait_of_one_thread() -> None:
    event = _core.WakeEvent()
    waiters = [InBackground(lambda: event.wait(FAR_FUTURE_NS)) for _ in range(3)]
    for left in (3, 2, 1):
        time.sleep(0.01)
        event.wake()
        eventually(lambda left=left: sum(call.is_alive() for call in waiters) == left - 1)  # type: ignore[misc]


@pytest.mark.timing
def test_waiting_on_a_wake_event_uses_no_cpu_time() -> None:
    event = _core.WakeEvent()
    waiter = InBackground(lambda: (event.wait(FAR_FUTURE_NS), time.thread_time())[1])
    time.sleep(0.5)
    event.wake()
    with timing_check():
        assert waiter.result() < 0.005 * SLACK


@contextmanager
def alarm(handler: Callable[..., object], seconds: float) -> Iterator[None]:
    before = signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@pytest.mark.timing
def test_a_signal_handler_runs_while_the_main_thread_waits() -> None:
    class Alarm(Exception):
        pass

    def raise_alarm(*_: object) -> None:
        raise Alarm

    event = _core.WakeEvent()
    started = time.monotonic()
    with pytest.raises(Alarm), alarm(raise_alarm, 0.05):
        event.wait(FAR_FUTURE_NS)
    with timing_check():
        assert time.monotonic() - started < 0.1 + TOLERANCE
    with alarm(lambda *_: event.wake(), 0.05):
        assert event.wait(FAR_FUTURE_NS) is True


def test_a_wake_event_works_in_a_forked_child() -> None:
    event = _core.WakeEvent()
    waiter = InBackground(lambda: event.wait(FAR_FUTURE_NS))
    time.sleep(0.05)
    child = os.fork()
    if child == 0:
        try:
            event.wake()
            was_woken = event.wait(0)
            threading.Timer(0.02, event.wake).start()
            os._exit(0 if was_woken and event.wait(now_ns() + 5 * SECOND_NS) else 1)
        finally:
            os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert waiter.is_alive()
    event.wake()
    assert waiter.result() is True


# ---- an engine that only key trackers use ----


@pytest.mark.timing
@pytest.mark.parametrize("has_idle_connection", [False, True], ids=["no other channel", "an idle channel"])
@pytest.mark.parametrize(
    "ping",
    [b"+PONG\r\n", error("ERR unknown command 'PING'"), hang_up()],
    ids=["answered", "unknown", "the end"],
)
def test_a_node_unresponsive_to_a_tracker_is_probed_on_another_connection(
    has_idle_connection: bool, ping: object
) -> None:
    """No reply is pending on other connections, so without a PING the node would stay unresponsive."""
    silent = [expect("HELLO"), send(b"%0\r\n"), expect("CLIENT"), send(OK), expect("PTTL"), ignore_rest()]
    busy = [expect("SET"), send(OK), serve(by_command(PING=ping))]  # type: ignore[arg-type]
    with ScriptedNode(*([busy] if has_idle_connection else []), silent, answer=by_command(PING=ping)) as node:  # type: ignore[arg-type]
        engine = native_engine(node.url)
        if has_idle_connection:
            assert node_votes(attempt(engine)) == [YES]
        tracker = ThreadTracker(engine)
        tracker.track(KEY, 1, TIMEOUT_NS)
        assert next_events(tracker)[0][0] == NODE_READY
        tracker.track(KEY, 1, SHORT_TIMEOUT_NS)
        assert next_events(tracker) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: not engine.unavailable())
        tracker.close()
        redbolt.close()
