"""A KeyboardInterrupt at any instruction of a transaction: it writes everything or nothing, the lock is
released, and waiting transactions proceed.

Cancelled tasks are in `tests.support.cancels`.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

import redbolt
from redbolt.local import LocalNode
from redbolt.monitoring import Event, observe
from tests.locks.redis.types.test_interrupts import Instruction, Interrupt, run_with_interrupt
from tests.support.clients import eventually, raw
from tests.support.requests import InBackground
from tests.support.transactions import GuardedData, wait_until_lock_free

MAX_SAMPLES = int(os.environ.get("REDBOLT_INTERRUPTS", "60"))
TAIL_LENGTH = 5
OPTIONS: dict[str, dict[str, Any]] = {
    "fixed": {},
    "renewed": {"timeout": None},
    "on_lost": {"on_lost": print},
    "observed": {},
}


@pytest.fixture(params=OPTIONS)
def options(request: pytest.FixtureRequest, valkey: LocalNode) -> Iterator[dict[str, Any]]:
    """Lock options for each commit path. With "observed", check that events still arrive afterwards."""
    if request.param != "observed":
        yield OPTIONS[request.param]
        return
    events: list[Event] = []
    stop = observe(events.append)
    yield OPTIONS[request.param]
    events.clear()
    with redbolt.Lock(valkey.url, "last"):
        pass
    stop()
    assert [event.what for event in events] == ["acquired", "released"]


@pytest.fixture
def threads(engine_kind: str, lock_type: str, valkey: LocalNode) -> GuardedData:
    """An empty server, for threads and each kind of lock."""
    return GuardedData("threads", engine_kind, valkey, lock_type)


def interrupt_points(call: Callable[[], object], engine_samples: int = 40) -> list[Instruction]:
    """Return a sample of the instructions that a call executes, mostly outside the pure engine."""
    for _ in range(2):  # the first run also fills caches and loads scripts
        with Interrupt() as tracer:
            call()
    outside = [point for point in tracer.seen if "/_redis/pure/" not in point[0].co_filename]
    inside = [point for point in tracer.seen if "/_redis/pure/" in point[0].co_filename]
    assert len(outside) > 20
    exits = [point for point in outside if point[0].co_name == "__exit__"][:1]
    return exits + sample_points(outside) + inside[:: max(1, len(inside) // engine_samples)]


def sample_points(points: list[Instruction]) -> list[Instruction]:
    """Return up to `MAX_SAMPLES` random interrupt points, plus the last few, which follow the commit.

    Testing all points would be slow, since each takes milliseconds.
    """
    others = points[:-TAIL_LENGTH]
    return random.sample(others, min(MAX_SAMPLES, len(others))) + points[-TAIL_LENGTH:]


def was_written(data: GuardedData, key: str) -> bool:
    """Whether both keys were written; fails if only one was."""
    values = raw(data.server, "MGET", f"{key} a", f"{key} b")
    assert values in ([None, None], [b"1", b"1"]), values
    return values[0] is not None


@pytest.mark.slow
def test_interrupt_at_any_instruction_is_atomic_and_releases_the_lock(
    threads: GuardedData, options: dict[str, Any]
) -> None:
    def use(name: str) -> None:
        with threads.lock(name, **options).transaction(f"{name} a") as tx:
            tx[f"{name} a"] = tx[f"{name} b"] = 1

    written = 0
    for number, at in enumerate(interrupt_points(lambda: use("first"))):
        name = f"name {number}"
        stopped = run_with_interrupt(at, lambda name=name: use(name))  # type: ignore[misc]
        wait_until_lock_free(threads.server, name)
        written += was_written(threads, name)
        assert stopped or was_written(threads, name), at
        with threads.lock(name, **options).transaction(blocking_timeout=5):
            pass  # the local queue is not blocked either
    assert written > 0


def data_key(name: str) -> str:
    """The key that a lock guards."""
    return f"{name}'s data"


def trace_points(use: Callable[[], None]) -> list[Instruction]:
    """Run ``use`` once, and return the instructions at which it can be interrupted."""
    with Interrupt() as tracer:
        use()
    return [point for point in tracer.seen if "/_redis/pure/" not in point[0].co_filename]


@pytest.mark.slow
def test_interrupted_transaction_does_not_block_other_waiters(
    threads: GuardedData, options: dict[str, Any]
) -> None:
    """One transaction is ahead of the interrupted one, and two are behind it."""

    def run_in_queue(name: str, call: Callable[[Callable[[], None]], object]) -> list[InBackground[None]]:
        inside, over = threading.Event(), threading.Event()
        first = threads.lock(name, **options)
        ours = threads.lock(name, **options)

        def add(lock: Any, key: str) -> None:
            with lock.transaction(key) as tx:
                tx[key] = int(tx[key] or 0) + 1

        def ahead() -> None:
            with first.transaction(data_key(name)) as tx:
                inside.set()
                queue = first._wait_queue
                eventually(lambda: len(queue.waiters) >= 3 or over.is_set(), 20)
                tx[data_key(name)] = int(tx[data_key(name)] or 0) + 1

        def behind() -> None:
            inside.wait()
            queue = first._wait_queue
            eventually(lambda: queue.waiters or over.is_set(), 20)
            add(threads.lock(name, **options), data_key(name))

        others = [InBackground(ahead)]
        inside.wait()
        others += [InBackground(behind) for _ in range(2)]
        try:
            call(lambda: add(ours, data_key(name)))
        finally:
            over.set()
        return others

    def collect_points(name: str) -> list[Instruction]:
        seen: list[Instruction] = []

        def traced(use: Callable[[], None]) -> None:
            seen.extend(trace_points(use))

        for other in run_in_queue(name, traced):
            other.result()
        return seen

    collect_points("zero")
    stops = 0
    for number, at in enumerate(sample_points(list({*collect_points("first"), *collect_points("second")}))):
        name = f"name {number}"
        stopped = False

        def interrupt(use: Callable[[], None], at: Instruction = at) -> None:
            nonlocal stopped
            stopped = run_with_interrupt(at, use)

        for other in run_in_queue(name, interrupt):
            try:
                other.result()
            except TimeoutError:
                raise AssertionError(f"another transaction hangs after an interrupt at {at}") from None
        count = int(raw(threads.server, "GET", data_key(name)))
        assert count == 4 or (stopped and count == 3), (at, count)
        wait_until_lock_free(threads.server, name)
        with threads.lock(name, **options).transaction(blocking_timeout=5):
            pass
        stops += stopped
    assert stops > 20


@pytest.mark.slow
@pytest.mark.parametrize("ahead", ["update", "block"])
def test_interrupted_waiting_update_leaves_the_queue_and_frees_the_lock(threads, ahead):
    """The caller ahead is either an update, which runs the function, or a block, which hands off the lock."""

    def add(tx):
        tx["n"] = int(tx["n"] or 0) + 1

    def block(lock):
        with lock.transaction("n") as tx:
            add(tx)

    def follow(name, call):
        threads.ask("DEL", "n")
        holder, other, over = threads.lock(name), threads.lock(name), threading.Event()
        waiters = holder._wait_queue.waiters

        def hold():
            with holder:
                before = InBackground(lambda: block(other) if ahead == "block" else other.update(add, "n"))
                eventually(lambda: len(waiters) == 2 or over.is_set(), 20)
            before.result()

        others = InBackground(hold)
        eventually(lambda: waiters, 20)
        stopped = call(lambda: threads.lock(name).update(add, "n"))
        over.set()
        others.result()
        wait_until_lock_free(threads.server, name)
        assert not waiters
        assert threads.ask("GET", "n") in ((b"1", b"2") if stopped else (b"2",))
        return stopped

    seen = set()

    def trace(use):
        with Interrupt() as tracer:
            use()
        seen.update(point for point in tracer.seen if "/_redis/pure/" not in point[0].co_filename)

    follow("first", trace)
    follow("second", trace)
    assert any(point[0].co_qualname == "WaitLoop.wait" for point in seen)
    assert sum(
        follow(f"name {n}", partial(run_with_interrupt, at)) for n, at in enumerate(sample_points(list(seen)))
    )
