"""Ctrl-C and other signals at any moment: the call ends at once, and no token stays on the servers.

The signals are sent to a separate process, so they do not interrupt the tests.
"""

from __future__ import annotations

import dis
import functools
import json
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import CodeType, FrameType
from typing import Any

import pytest

import redbolt
from redbolt import LockNotOwned
from redbolt.local import LocalNode, LocalNodes
from redbolt.monitoring import observe
from tests.support.clients import SLACK, eventually, raw
from tests.support.leases import wait_for_replies
from tests.support.programs import finish, program
from tests.support.programs.lock_factories import lock_on
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.timing_checks import timing_check


def run_scenario(scenario: str, **arguments: Any) -> dict[str, Any]:
    """Run a scenario in a separate process, and return its result."""
    with program("interrupts", scenario, **arguments) as process:
        result: dict[str, Any] = json.loads(finish(process))
        return result


def safety_violations(result: dict[str, Any]) -> list[str]:
    """Return a scenario's findings, except tokens that were deleted late, which a stall can cause."""
    return [finding for finding in result["wrong"] if not finding.endswith("a token is left")]


SCENARIOS = {
    # Columns: node count, runs, latest interrupt (s), whether another client holds the lock, added RTT of
    # three nodes (s).
    "one node": (1, 200, 0.0004, False, 0.0),
    "five nodes": (5, 150, 0.001, False, 0.0),
    "one node, taken": (1, 70, 0.015, True, 0.0),
    "five nodes, taken": (5, 30, 0.02, True, 0.0),
    "five nodes, three of them slow": (5, 50, 0.015, False, 0.005),
}


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_signal_at_a_random_moment_ends_acquire_promptly_and_leaves_no_token(
    engine_kind: str, valkeys: LocalNodes, scenario: str
) -> None:
    count, times, span, contended, delay = SCENARIOS[scenario]
    nodes = list(valkeys)[:count]
    with ExitStack() as stack:
        urls = [node.url for node in nodes]
        if delay:
            for i, node in enumerate(nodes[:3]):
                proxy = stack.enter_context(FaultProxy(node))
                proxy.delay(up=delay / 2, down=delay / 2)
                urls[i] = proxy.url
        result = run_scenario(
            "interrupt_acquires",
            urls=urls,
            engine_kind=engine_kind,
            times=times,
            span=span,
            contended=contended,
        )
    assert safety_violations(result) == []
    left = [raw(node, "GET", key) for node in nodes for key in raw(node, "KEYS", "*")]
    assert set(left) <= ({b"somebody else's"} if contended else set())
    with timing_check():
        assert result["wrong"] == []
        assert result["worst"] < 0.1 * SLACK
        assert result["inside"] > times / 10  # enough interrupts came during a call


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize(("count", "span"), [(1, 0.0003), (5, 0.0006)])
def test_signal_at_a_random_moment_of_release_leaves_a_consistent_state(
    engine_kind: str, valkeys: LocalNodes, count: int, span: float
) -> None:
    urls = [node.url for node in valkeys][:count]
    result = run_scenario("interrupt_releases", urls=urls, engine_kind=engine_kind, times=150, span=span)
    assert safety_violations(result) == []
    with timing_check():
        assert result["wrong"] == []
        assert result["worst"] < 0.1 * SLACK
        assert result["inside"] > 10


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("count", [1, 5])
@pytest.mark.parametrize("how", ["taken", "silent"])
def test_raising_signal_handler_ends_a_waiting_acquire(
    engine_kind: str, valkeys: LocalNodes, count: int, how: str
) -> None:
    nodes = list(valkeys)[:count]
    for node in nodes:
        raw(node, "SET", "name", "somebody else's", "PX", 600_000)
        raw(node, "CONFIG", "RESETSTAT")
    with program(
        "interrupts", "terminate", urls=[node.url for node in nodes], engine_kind=engine_kind
    ) as process:
        assert process.stdout is not None
        eventually(
            lambda: "cmdstat_type" in raw(nodes[0], "INFO", "commandstats"),
            what="the waiter's attempt was refused",
        )
        if how == "silent":
            for node in nodes:
                node.pause()
        started = time.monotonic()
        process.send_signal(signal.SIGTERM)
        assert json.loads(process.stdout.readline()) == {"held": False}
        answered_after = time.monotonic() - started
        assert finish(process, 1, code=7) == ""
        ended_after = time.monotonic() - started
    for node in nodes:
        node.resume()
    for node in nodes:
        assert raw(node, "GET", "name") == b"somebody else's"
        assert raw(node, "DBSIZE") == 1
    with timing_check():
        assert answered_after < 0.1 * SLACK
        assert ended_after < 1 * SLACK


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("count", [1, 5])
def test_returning_signal_handler_does_not_affect_the_blocking_timeout(
    engine_kind: str, valkeys: LocalNodes, count: int
) -> None:
    result = run_scenario(
        "handlers_that_return", urls=[node.url for node in valkeys][:count], engine_kind=engine_kind
    )
    assert result["granted"] is False
    assert result["took"] >= 0.2
    with timing_check():
        assert result["took"] < 0.2 + 0.15 * SLACK
        assert result["count"] > 50


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 5])
def test_a_signal_handler_can_acquire_another_lock(engine_kind: str, valkeys: LocalNodes, count: int) -> None:
    result = run_scenario(
        "handlers_that_lock", urls=[node.url for node in valkeys][:count], engine_kind=engine_kind
    )
    assert result["problems"] == []
    assert result["count"] > 20
    assert result["cycles"] > 20


# ---- interrupts at each bytecode position ----

PACKAGE = os.path.dirname(redbolt.__file__)


@functools.cache
def signal_check_offsets(code: CodeType) -> frozenset[int]:
    """Where the interpreter handles signals: after a call, at the start of a function, at a loop's end."""
    found, handled = set(), False
    for instruction in dis.get_instructions(code):
        # Python handles signals before a call instruction ends. Raising at the next instruction is equivalent
        # if both are in the same `try`, which excludes a return.
        name, argument = instruction.opname, instruction.arg or 0
        if handled and "RETURN" not in name:
            found.add(instruction.offset)
        if name == "JUMP_BACKWARD":  # execution continues at the jump's target
            found.add(instruction.argval)
        # Skip a RESUME after `yield from` or `await`: the exception would not reach the inner generator.
        is_resume = name == "RESUME" and argument & 3 < 2
        # CALL_INTRINSIC checks no signal. It also runs when Python closes an unfinished generator.
        is_call = name.startswith("CALL") and not name.startswith("CALL_INTRINSIC")
        handled = is_resume or is_call
    return frozenset(found)


def is_in_finalizer(frame: FrameType | None) -> bool:
    """Whether the frame runs inside a finalizer: Python ignores exceptions from there."""
    while frame is not None and frame.f_code.co_name != "__del__":
        frame = frame.f_back
    return frame is not None


Instruction = tuple[CodeType, int, int]
"""A function's code, a bytecode offset in it, and how often that offset was reached before."""


class Interrupt:
    """Raises KeyboardInterrupt at one instruction of the library, and records all interrupt points."""

    def __init__(self, at: Instruction | None = None) -> None:
        self._at = at
        self.seen: list[Instruction] = []
        self._visit_counts: Counter[tuple[CodeType, int]] = Counter()

    def __enter__(self) -> Interrupt:
        self._previous_trace = sys.gettrace()
        sys.settrace(self._enter)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._previous_trace)

    def _enter(self, frame: FrameType, event: str, argument: object) -> Any:
        if not frame.f_code.co_filename.startswith(PACKAGE):
            return None
        frame.f_trace = self._step  # set first, or Python does not trace the opcodes
        frame.f_trace_opcodes = True
        return self._step

    def _step(self, frame: FrameType, event: str, argument: object) -> Any:
        code, offset = frame.f_code, frame.f_lasti
        if event == "opcode" and offset in signal_check_offsets(code):
            point = code, offset, self._visit_counts[code, offset]
            self._visit_counts[code, offset] += 1
            self.seen.append(point)
            if point == self._at and not is_in_finalizer(frame):
                raise KeyboardInterrupt
        return self._step


def run_with_interrupt(at: Instruction, operation: Callable[[], object]) -> bool:
    """Interrupt the call at this instruction. Return False if the call ended without an interrupt."""
    try:
        with Interrupt(at):
            operation()
    except KeyboardInterrupt:
        return True
    return False


def interrupt_points(
    prepare: Callable[[], redbolt.Lock],
    operation: Callable[[redbolt.Lock], object],
    max_engine_points: int = 150,
) -> list[Instruction]:
    """Return the points at which the call can be interrupted, sampling those inside the pure engine."""
    for _ in range(2):  # the first run also fills caches and loads scripts
        lock = prepare()
        with Interrupt() as dry_run:
            operation(lock)
        if lock.lease is not None:
            lock.release()
    inside = [point for point in dry_run.seen if "/_redis/pure/" in point[0].co_filename]
    outside = [point for point in dry_run.seen if "/_redis/pure/" not in point[0].co_filename]
    assert len(outside) > 1  # the native engine runs few Python instructions
    return outside + random.sample(inside, min(max_engine_points, len(inside)))


def expect_no_tokens(urls: list[str]) -> None:
    eventually(lambda: [raw(url, "KEYS", "*") for url in urls] == [[]] * len(urls), 3, "no token is left")


@pytest.fixture(params=["plain", "observed"])
def max_engine_points(request: pytest.FixtureRequest) -> Iterator[int]:
    """The sample size inside the pure engine. It is smaller with an observer, which adds no points there."""
    if request.param == "plain":
        yield 150
        return
    stop = observe(lambda event: None)
    yield 10
    stop()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["acquire", "__enter__"])
def test_acquire_interrupted_at_any_instruction_leaves_no_token(
    engine_kind: str, urls: list[str], max_engine_points: int, method: str
) -> None:
    operation = getattr(redbolt.Lock, method)
    for number, at in enumerate(
        interrupt_points(lambda: lock_on(urls, engine_kind, "first"), operation, max_engine_points)
    ):
        lock = lock_on(urls, engine_kind, f"name {number}")
        if run_with_interrupt(at, lambda lock=lock: operation(lock)):  # type: ignore[misc]
            assert lock.lease is None, at
        else:
            lock.release()
    expect_no_tokens(urls)


@pytest.mark.slow
@pytest.mark.parametrize("lock_type", [redbolt.Lock, redbolt.ReentrantLock])  # batched, and sequential
def test_multi_lock_acquire_interrupted_at_any_instruction_leaves_no_token(
    engine_kind: str, valkey: LocalNode, lock_type: type[Any], max_engine_points: int
) -> None:
    def make_multi_lock(name: str) -> Any:
        return redbolt.MultiLock(lock_type(valkey.url, f"{name} {at}", 30, engine=engine_kind) for at in "ab")

    for _ in range(2):  # the first run also fills caches and loads scripts
        lock = make_multi_lock("first")
        with Interrupt() as dry_run:
            lock.acquire()
        lock.release()
    outside = [point for point in dry_run.seen if "/_redis/pure/" not in point[0].co_filename]
    for number, at in enumerate(outside):
        lock = make_multi_lock(f"name {number}")
        if run_with_interrupt(at, lock.acquire):
            assert [one.lease for one in lock.locks] == [None, None], at
        else:
            lock.release()
    expect_no_tokens([valkey.url])


@pytest.mark.slow
def test_waiting_acquire_interrupted_at_any_instruction_leaves_no_token(
    engine_kind: str, urls: list[str], max_engine_points: int
) -> None:
    def contended_lock(name: str) -> redbolt.Lock:
        for url in urls:
            raw(url, "SET", name, "somebody else's", "PX", 3)
        return lock_on(urls, engine_kind, name, sleep=0.002)

    for number, at in enumerate(
        interrupt_points(lambda: contended_lock("first"), redbolt.Lock.acquire, max_engine_points // 2)
    ):
        lock = contended_lock(f"name {number}")
        if run_with_interrupt(at, lock.acquire):
            assert lock.lease is None, at
        else:
            lock.release()
    expect_no_tokens(urls)
    # Another thread can still acquire a contended lock after these interrupts.
    assert InBackground(lambda: contended_lock("another thread").acquire()).result()


@pytest.mark.slow
def test_release_interrupted_at_any_instruction_can_be_retried(
    engine_kind: str, urls: list[str], max_engine_points: int
) -> None:
    def held_lock(name: str) -> redbolt.Lock:
        lock = lock_on(urls, engine_kind, name)
        lock.acquire()
        return lock

    for number, at in enumerate(
        interrupt_points(lambda: held_lock("first"), redbolt.Lock.release, max_engine_points)
    ):
        lock = held_lock(f"name {number}")
        if run_with_interrupt(at, lock.release):
            assert not lock.held or lock.owned(), at
            try:
                lock.release()  # the release can be retried
            except LockNotOwned:
                assert lock.lease is None
        assert not lock.held
    expect_no_tokens(urls)


@pytest.mark.slow
def test_extend_interrupted_at_any_instruction_never_overstates_validity(
    engine_kind: str, urls: list[str]
) -> None:
    """The extend may have run or not. The lock never reports more time than a majority of servers has."""

    def held_lock(name: str) -> redbolt.Lock:
        lock = lock_on(urls, engine_kind, name, timeout=300, node_timeout=1 * SLACK)
        lock.acquire()
        return lock

    lock = held_lock("name")  # its lease must outlast all the interrupts that come before an extend is sent
    for at in interrupt_points(lambda: held_lock("first"), lambda lock: lock.extend(300, replace_ttl=True)):
        wait_for_replies(lock._lock_engine, lock.lease.value)  # a pending write would fail the extend
        run_with_interrupt(at, lambda: lock.extend(random.choice((300, 600)), replace_ttl=True))
        assert lock.held
        assert lock.owned()
        ttls = sorted(raw(url, "PTTL", "name") for url in urls)
        assert ttls[len(urls) // 2] >= lock.left() * 1000
    lock.release()
    expect_no_tokens(urls)
