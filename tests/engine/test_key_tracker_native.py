"""The native engine alone: its wake events, and the watchdog's work for nodes that only key trackers use."""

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
from redbolt._engine.contract import NODE_READY, TRACKING_LOST
from redbolt._engine.thread_tracker import ThreadTracker
from redbolt._redis.quorum import YES
from tests.support.clients import SLACK, eventually
from tests.support.key_trackers import heard
from tests.support.requests import KEY, InBackground, attempt, by_name, native_engine, said
from tests.support.resp import OK, error
from tests.support.scripted import ScriptedNode
from tests.support.steps import expect, hang_up, ignore_rest, send, serve
from tests.support.time_checks import check_of_time

_core: Any = importlib.import_module("redbolt._core")
E = 0.15 * SLACK
S = 1_000_000_000
FAR = 1 << 62
LIMIT = int(2 * SLACK * S)
SHORT = int(0.05 * SLACK * S)


# ---- wake events ----


def test_wakes_before_a_wait_are_remembered_as_one() -> None:
    gate = native_engine("redis://127.0.0.1:1").wake_event()
    assert gate.wait(0) is False
    gate.wake()
    gate.wake()
    assert gate.wait(0) is True
    assert gate.wait(0) is False


@pytest.mark.timing
@pytest.mark.parametrize("seconds", [0.0005, 0.02, 0.12])
def test_a_wait_on_a_wake_event_ends_at_its_deadline(seconds: float) -> None:
    started = time.monotonic()
    assert _core.WakeEvent().wait(now_ns() + int(seconds * S)) is False
    took = time.monotonic() - started
    assert took >= seconds
    with check_of_time():
        assert took < seconds + E


@pytest.mark.slow
def test_no_wake_is_missed() -> None:
    """Many threads wake each other in turn. A thread may be woken just before it sleeps."""
    gates = [_core.WakeEvent() for _ in range(50)]
    seen: list[int] = []

    def pass_on(number: int) -> None:
        for _ in range(100):
            assert gates[number].wait(now_ns() + int(20 * SLACK * S))
            seen.append(number)
            gates[(number + 1) % len(gates)].wake()

    threads = [InBackground(lambda number=number: pass_on(number)) for number in range(len(gates))]  # type: ignore[misc]
    gates[0].wake()
    for thread in threads:
        thread.result(30)
    assert seen == 100 * list(range(len(gates)))


def test_each_wake_ends_the_wait_of_one_thread() -> None:
    gate = _core.WakeEvent()
    waiters = [InBackground(lambda: gate.wait(FAR)) for _ in range(3)]
    for left in (3, 2, 1):
        time.sleep(0.01)
        gate.wake()
        eventually(lambda left=left: sum(one.is_alive() for one in waiters) == left - 1)  # type: ignore[misc]


@pytest.mark.timing
def test_waiting_on_a_wake_event_uses_no_cpu_time() -> None:
    gate = _core.WakeEvent()
    waiter = InBackground(lambda: (gate.wait(FAR), time.thread_time())[1])
    time.sleep(0.5)
    gate.wake()
    with check_of_time():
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
    class Ring(Exception):
        pass

    def ring(*_: object) -> None:
        raise Ring

    gate = _core.WakeEvent()
    started = time.monotonic()
    with pytest.raises(Ring), alarm(ring, 0.05):
        gate.wait(FAR)
    with check_of_time():
        assert time.monotonic() - started < 0.1 + E
    with alarm(lambda *_: gate.wake(), 0.05):
        assert gate.wait(FAR) is True


def test_a_wake_event_works_in_a_forked_child() -> None:
    gate = _core.WakeEvent()
    waiter = InBackground(lambda: gate.wait(FAR))
    time.sleep(0.05)
    child = os.fork()
    if child == 0:
        try:
            gate.wake()
            kept = gate.wait(0)
            threading.Timer(0.02, gate.wake).start()
            os._exit(0 if kept and gate.wait(now_ns() + 5 * S) else 1)
        finally:
            os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert waiter.is_alive()
    gate.wake()
    assert waiter.result() is True


# ---- an engine that only key trackers use ----


@pytest.mark.timing
@pytest.mark.parametrize("others", [False, True], ids=["no other channel", "an idle channel"])
@pytest.mark.parametrize(
    "ping",
    [b"+PONG\r\n", error("ERR unknown command 'PING'"), hang_up()],
    ids=["answered", "unknown", "the end"],
)
def test_a_node_unresponsive_to_a_tracker_is_probed_on_another_connection(others: bool, ping: object) -> None:
    """No reply is pending on other connections, so without a PING the node would stay unresponsive."""
    silent = [expect("HELLO"), send(b"%0\r\n"), expect("CLIENT"), send(OK), expect("PTTL"), ignore_rest()]
    busy = [expect("SET"), send(OK), serve(by_name(PING=ping))]  # type: ignore[arg-type]
    with ScriptedNode(*([busy] if others else []), silent, answer=by_name(PING=ping)) as node:  # type: ignore[arg-type]
        engine = native_engine(node.url)
        if others:
            assert said(attempt(engine)) == [YES]
        watch = ThreadTracker(engine)
        watch.track(KEY, 1, LIMIT)
        assert heard(watch)[0][0] == NODE_READY
        watch.track(KEY, 1, SHORT)
        assert heard(watch) == [(TRACKING_LOST, 0, 0, 0)]
        eventually(lambda: not engine.unavailable())
        watch.close()
        redbolt.close()
