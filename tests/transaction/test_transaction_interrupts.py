"""A KeyboardInterrupt at each place of a transaction: all is written or nothing, the lock is free, and the
transactions that wait get their turn.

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
from tests.lock.test_interrupts import Instruction, Interrupt, run_with_interrupt
from tests.support.clients import eventually, raw
from tests.support.requests import InBackground
from tests.support.transactions import GuardedData, wait_until_lock_free

MOST = int(os.environ.get("REDBOLT_INTERRUPTS", "60"))
LAST = 5
OPTIONS: dict[str, dict[str, Any]] = {
    "fixed": {},
    "renewed": {"timeout": None},
    "on_lost": {"on_lost": print},
    "observed": {},
}


@pytest.fixture(params=OPTIONS)
def options(request: pytest.FixtureRequest, valkey: LocalNode) -> Iterator[dict[str, Any]]:
    """Leases that are committed in different ways, in turn, and an observer, who still gets events behind."""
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


def places(call: Callable[[], object], most: int = 40) -> list[Instruction]:
    """The places outside of the pure engine that a call reaches, and some inside."""
    for _ in range(2):  # Python 3.12+ traces opcodes from the second call of a function on
        with Interrupt() as nowhere:
            call()
    outside = [place for place in nowhere.seen if "_pure" not in place[0].co_filename]
    inside = [place for place in nowhere.seen if "_pure" in place[0].co_filename]
    assert len(outside) > 20
    exits = [place for place in outside if place[0].co_name == "__exit__"][:1]
    return exits + some_of(outside) + inside[:: max(1, len(inside) // most)]


def some_of(places: list[Instruction]) -> list[Instruction]:
    """At most `MOST` random places, since each takes some milliseconds, and the last ones, which follow the
    commit.
    """
    others = places[:-LAST]
    return random.sample(others, min(MOST, len(others))) + places[-LAST:]


def whole(data: GuardedData, key: str) -> bool:
    """Whether both keys were written; fails if only one was."""
    values = raw(data.server, "MGET", f"{key} a", f"{key} b")
    assert values in ([None, None], [b"1", b"1"]), values
    return values[0] is not None


@pytest.mark.slow
def test_an_interrupt_at_each_place(threads: GuardedData, options: dict[str, Any]) -> None:
    def use(name: str) -> None:
        with threads.lock(name, **options).transaction(f"{name} a") as tx:
            tx[f"{name} a"] = tx[f"{name} b"] = 1

    written = 0
    for number, at in enumerate(places(lambda: use("first"))):
        name = f"name {number}"
        stopped = run_with_interrupt(at, lambda name=name: use(name))  # type: ignore[misc]
        wait_until_lock_free(threads.server, name)
        written += whole(threads, name)
        assert stopped or whole(threads, name), at
        with threads.lock(name, **options).transaction(blocking_timeout=5):
            pass  # the turn is free, too
    assert written > 0


def data_of(name: str) -> str:
    """The key that a lock guards."""
    return f"{name}'s data"


def places_once(use: Callable[[], None]) -> list[Instruction]:
    """Run ``use`` once, and return the places where it can be interrupted."""
    with Interrupt() as nowhere:
        use()
    return [place for place in nowhere.seen if "_pure" not in place[0].co_filename]


@pytest.mark.slow
def test_an_interrupt_between_others(threads: GuardedData, options: dict[str, Any]) -> None:
    """One transaction is ahead of the interrupted one, and two are behind it."""

    def together(name: str, call: Callable[[Callable[[], None]], object]) -> list[InBackground[None]]:
        inside, over = threading.Event(), threading.Event()
        first = threads.lock(name, **options)
        ours = threads.lock(name, **options)

        def add(lock: Any, key: str) -> None:
            with lock.transaction(key) as tx:
                tx[key] = int(tx[key] or 0) + 1

        def ahead() -> None:
            with first.transaction(data_of(name)) as tx:
                inside.set()
                line = first._wait_queue
                eventually(lambda: len(line.waiters) >= 3 or over.is_set(), 20)
                tx[data_of(name)] = int(tx[data_of(name)] or 0) + 1

        def behind() -> None:
            inside.wait()
            line = first._wait_queue
            eventually(lambda: line.waiters or over.is_set(), 20)
            add(threads.lock(name, **options), data_of(name))

        others = [InBackground(ahead)]
        inside.wait()
        others += [InBackground(behind) for _ in range(2)]
        try:
            call(lambda: add(ours, data_of(name)))
        finally:
            over.set()
        return others

    def all_places(name: str) -> list[Instruction]:
        seen: list[Instruction] = []

        def traced(use: Callable[[], None]) -> None:
            seen.extend(places_once(use))

        for other in together(name, traced):
            other.result()
        return seen

    all_places("zero")
    stops = 0
    for number, at in enumerate(some_of(list({*all_places("first"), *all_places("second")}))):
        name = f"name {number}"
        stopped = False

        def strike(use: Callable[[], None], at: Instruction = at) -> None:
            nonlocal stopped
            stopped = run_with_interrupt(at, use)

        for other in together(name, strike):
            try:
                other.result()
            except TimeoutError:
                raise AssertionError(f"another transaction hangs after an interrupt at {at}") from None
        count = int(raw(threads.server, "GET", data_of(name)))
        assert count == 4 or (stopped and count == 3), (at, count)
        wait_until_lock_free(threads.server, name)
        with threads.lock(name, **options).transaction(blocking_timeout=5):
            pass
        stops += stopped
    assert stops > 20


@pytest.mark.slow
@pytest.mark.parametrize("ahead", ["update", "block"])
def test_an_interrupt_in_an_update_that_follows(threads, ahead):
    """An update ahead of it runs its function; a block hands it the lock."""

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
        with Interrupt() as nowhere:
            use()
        seen.update(place for place in nowhere.seen if "_pure" not in place[0].co_filename)

    follow("first", trace)
    follow("second", trace)
    assert any(place[0].co_qualname == "WaitLoop.wait" for place in seen)
    assert sum(
        follow(f"name {n}", partial(run_with_interrupt, at)) for n, at in enumerate(some_of(list(seen)))
    )
