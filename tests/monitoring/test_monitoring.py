"""What is reported to observers, and what is counted."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any
from uuid import uuid4

import pytest
from valkey import Valkey

import redbolt
import redbolt.opentelemetry
import redbolt.prometheus
from redbolt import LockLost, monitoring
from redbolt._base import events as _events
from redbolt._operations.ownership import is_held_by_anybody
from redbolt.local import LocalNode, LocalNodes
from redbolt.monitoring import Event, Histogram, group_of, observe
from tests.support.actors import Actor, Actors, actors_on_valkey
from tests.support.clients import BRIEF, SLACK, eventually, raw
from tests.support.signals import Interrupted
from tests.support.time_checks import check_of_time

actors = actors_on_valkey


@pytest.fixture
def events() -> Iterator[list[Event]]:
    seen: list[Event] = []
    stop = observe(seen.append)
    yield seen
    stop()


@pytest.mark.timing
def test_what_is_reported(actors: Actors, events: list[Event]) -> None:
    lock, one, two = actors.lock("Lock", name="order:17"), actors.new(), actors.new()
    one.do(lock.acquire)
    assert not two.do(lambda: lock.acquire(blocking_timeout=0.1))
    one.do(lock.release)
    assert [event[:3] for event in events] == [
        ("acquired", "order:17", "Lock"),
        ("refused", "order:17", "Lock"),
        ("released", "order:17", "Lock"),
    ]
    assert 0.09 < events[1].seconds <= events[2].seconds
    with check_of_time():
        assert events[0].seconds < 0.1 * SLACK
        assert events[1].seconds < 2 * SLACK
    one.do(lock.acquire)
    raw(actors.server, "DEL", "order:17")
    with pytest.raises(LockLost):
        one.do(lock.release)
    assert events[-1].what == "lost"


def test_inner_acquires_do_not_count_as_releases(actors: Actors, events: list[Event]) -> None:
    lock, one = actors.lock("ReentrantLock"), actors.new()
    for call in (lock.acquire, lock.acquire, lock.release, lock.release):
        one.do(call)
    assert [event.what for event in events] == ["acquired", "acquired", "released"]


def test_transactions(actors: Actors, events: list[Event]) -> None:
    lock, one = actors.lock("Lock"), actors.new()

    def in_thread() -> None:
        with lock.transaction("stock") as tx:
            tx["stock"] = 1

    async def in_task() -> None:
        async with lock.transaction("stock") as tx:
            tx["stock"] = 1

    for _ in range(2):
        one.do(in_thread if actors.api == "threads" else in_task)
    assert [event.what for event in events] == ["acquired", "released"] * 2


def test_a_transaction_that_is_entered_again(actors: Actors, events: list[Event]) -> None:
    """That is an error, and the transaction goes on."""
    lock, one = actors.lock("Lock"), actors.new()

    def in_thread() -> None:
        with lock.transaction("stock") as tx:
            with pytest.raises(RuntimeError, match="used once"):
                tx.__enter__()
            tx["stock"] = 1

    async def in_task() -> None:
        async with lock.transaction("stock") as tx:
            with pytest.raises(RuntimeError, match="used once"):
                await tx.__aenter__()
            tx["stock"] = 1

    one.do(in_thread if actors.api == "threads" else in_task)
    assert actors.ask("GET", "stock") == b"1"


def test_how_long_a_lock_was_held(
    actors: Actors, events: list[Event], clock: Callable[[float], None]
) -> None:
    """From the first acquire to the last release, whatever happened between them."""
    lock, one = actors.lock("ReentrantLock", 1000), actors.new()
    if actors.api == "threads":
        one.do(lock.acquire)
    else:
        one.do(lambda: asyncio.wait_for(lock.acquire(), 10 * SLACK))  # in a task of its own on Python 3.11
    one.do(lock.acquire)
    clock(100)
    one.do(lock.release)
    clock(100)
    one.do(lock.release)
    assert events[-1].what == "released"
    assert events[-1].seconds >= 200


def test_a_transaction_that_does_not_get_the_lock(actors: Actors, events: list[Event]) -> None:
    """It is refused: the server answers."""
    lock, one, two = actors.lock("Lock"), actors.new(), actors.new()
    one.do(lock.acquire)

    def in_thread() -> None:
        with lock.transaction("stock", blocking_timeout=0.05):
            pass

    async def in_task() -> None:
        async with lock.transaction("stock", blocking_timeout=0.05):
            pass

    with pytest.raises(redbolt.LockTimeout):
        two.do(in_thread if actors.api == "threads" else in_task)
    one.do(lock.release)
    assert [event.what for event in events] == ["acquired", "refused", "released"]


def test_locks_that_are_acquired_together(actors: Actors, events: list[Event]) -> None:
    module, one = redbolt if actors.api == "threads" else redbolt.asyncio, actors.new()
    both = module.MultiLock(actors.lock("Lock", name="a"), actors.lock("Lock", name="b"))
    one.do(both.acquire)
    one.do(both.release)
    reported = [(event.what, event.name) for event in events]
    assert reported[:2] == [("acquired", "a"), ("acquired", "b")]
    assert sorted(reported[2:]) == [("released", "a"), ("released", "b")]
    one.do(both.acquire)
    raw(actors.server, "DEL", "a", "b")
    with pytest.raises(LockLost):
        one.do(both.release)
    assert [event.what for event in events[6:]] == ["lost", "lost"]


def run_block(actors: Actors, actor: Actor, block: Any, body: Callable[[Any], Any] = id) -> None:
    def in_thread() -> None:
        with block as entered:
            body(entered)

    async def in_task() -> None:
        async with block as entered:
            body(entered)

    actor.do(in_thread if actors.api == "threads" else in_task)


FORMS = ("block", "transaction", "update", "multi transaction", "multi update")


@pytest.fixture
def name() -> str:
    """One that no object of an earlier test uses, so that a block can be fast."""
    return f"a:{uuid4()}"


def run_form(actors: Actors, form: str, name: str, body: Callable[[], Any] = list) -> None:
    """Run ``body`` under a new object for the lock, without waiting for it."""
    lock, actor = actors.lock("Lock", name=name, blocking=False), actors.new()

    def write(tx: Any) -> None:
        body()
        tx["stock"] = 1

    if form.startswith("multi"):
        module = redbolt if actors.api == "threads" else redbolt.asyncio
        lock = module.MultiLock(lock, actors.lock("Lock", name="b"), blocking=False)
    if form == "block":
        run_block(actors, actor, lock, lambda _: body())
    elif form.endswith("transaction"):
        run_block(actors, actor, lock.transaction("stock"), write)
    else:
        actor.do(lambda: lock.update(write, "stock"))


@pytest.mark.parametrize("form", FORMS)
def test_each_form_reports_each_outcome_once(
    actors: Actors, events: list[Event], form: str, name: str
) -> None:
    run_form(actors, form, name)
    assert len(events) == (4 if form.startswith("multi") else 2)
    with pytest.raises(LockLost):
        run_form(actors, form, name, lambda: actors.ask("SET", name, "somebody else's"))
    with pytest.raises(redbolt.LockTimeout):
        run_form(actors, form, name)
    seen = [event.what for event in events if event.name == name]
    assert seen == ["acquired", "released", "acquired", "lost", "refused"]
    assert all(0 < event.seconds < 600 for event in events)


@pytest.mark.parametrize("form", FORMS[1:])
def test_data_that_cannot_be_read(actors: Actors, events: list[Event], form: str, name: str) -> None:
    actors.ask("LPUSH", "stock", "chair")
    with pytest.raises(redbolt.TransactionError):
        run_form(actors, form, name)
    assert [event.what for event in events if event.name == name] == ["acquired", "released"]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("what", ["acquired", "released"])
def test_each_form_frees_the_lock_if_its_observer_is_interrupted(
    actors: Actors, events: list[Event], form: str, name: str, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbolt._base.events.is_interrupt", lambda error: True)
    stop = observe(lambda event: event.what == what and 1 // 0)
    try:
        with pytest.raises(ZeroDivisionError):
            run_form(actors, form, name)
    finally:
        stop()
    eventually(lambda: not actors.ask("EXISTS", name, "b"))
    assert not is_held_by_anybody(events[0].lock)


def test_each_update_of_a_batch(engine_kind: str, valkey: LocalNode, events: list[Event]) -> None:
    locks = [redbolt.asyncio.Lock(valkey.url, "name", engine=engine_kind) for _ in range(8)]

    def write(tx: Any) -> object:
        tx["stock"] = 1
        return asyncio.current_task()

    async def update_all() -> list[object]:
        return await asyncio.gather(*(lock.update(write, "stock") for lock in locks))

    assert len(set(asyncio.run(update_all()))) < len(locks)
    for lock in locks:
        assert [event.what for event in events if event.lock is lock] == ["acquired", "released"]


def test_methods_that_were_bound_before(actors: Actors, counting: None) -> None:
    lock, one = actors.lock("Lock"), actors.new()
    acquire, release = lock.acquire, lock.release
    redbolt.stats()
    one.do(acquire)
    one.do(release)
    assert redbolt.stats().acquired == redbolt.stats().released == 1
    assert lock.acquire == acquire


def test_locks_of_valkey_clients(engine_kind: str, valkey: LocalNode) -> None:
    """Also if they were used before somebody observes."""
    seen: list[str] = []
    with Valkey.from_url(valkey.url) as client:
        lock = redbolt.Lock(client, "name", 10, engine=engine_kind)
        with lock:
            pass
        stop = observe(lambda event: seen.append(event.what))
        with lock:
            pass
        stop()
        with lock:
            pass
    assert seen == ["acquired", "released"]


@pytest.mark.timing
def test_renewals_and_faults_of_nodes(engine_kind: str, valkeys: LocalNodes, events: list[Event]) -> None:
    lock = redbolt.RedLock(
        [node.url for node in valkeys],
        "name",
        0.4 * SLACK,
        engine=engine_kind,
        node_timeout=BRIEF,
        renew=True,
    )
    valkeys[4].kill()
    try:
        with check_of_time(LockLost):
            with lock:
                renewal = lock.lease.renewal  # type: ignore[union-attr]
                eventually(lambda: renewal.renewed >= 2)
            with lock:
                pass
    finally:
        valkeys[4].start()
    assert events[1].what == "released"
    assert events[1].renewals >= 2
    address = valkeys[4].url.rpartition("/")[2]
    with check_of_time():
        assert any(address in node for event in events for node in event.faults)


def test_servers_that_are_gone(engine_kind: str, events: list[Event]) -> None:
    with LocalNodes(1) as nodes:
        url = nodes[0].url
    with pytest.raises(redbolt.NodesUnavailable):
        redbolt.Lock(url, "name", 10, engine=engine_kind).acquire(blocking=False)
    assert events[0].what == "failed"
    assert events[0].faults


def test_an_observer_that_fails_is_no_harm(
    engine_kind: str, valkey: LocalNode, caplog: pytest.LogCaptureFixture, events: list[Event]
) -> None:
    stop = observe(lambda event: 1 // 0)
    with redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
        pass
    stop()
    assert len(events) == 2
    assert "a redbolt.monitoring observer raised an exception" in caplog.text
    with pytest.raises(TypeError, match="must be callable"):
        observe("everything")  # type: ignore[arg-type]


@pytest.fixture
def interrupts() -> Iterator[list[str]]:
    """The kinds of events whose observer is interrupted, once each."""
    due: list[str] = []

    def observer(event: Event) -> None:
        if event.what in due:
            due.remove(event.what)
            raise Interrupted

    stop = observe(observer)
    yield due
    stop()


def is_interrupted(actors: Actors, actor: Actor, call: Callable[[], Any]) -> bool:
    """Whether a call of this actor is interrupted."""

    def in_thread() -> bool:
        with suppress(Interrupted):
            call()
            return False
        return True

    async def in_task() -> bool:
        with suppress(Interrupted):
            await call()
            return False
        return True

    return bool(actor.do(in_thread if actors.api == "threads" else in_task))


def test_an_interrupted_observer_does_not_keep_the_lock(actors: Actors, interrupts: list[str]) -> None:
    """Its caller does not learn that it has the lock."""
    module, one, two = redbolt if actors.api == "threads" else redbolt.asyncio, actors.new(), actors.new()
    lock = actors.lock("Lock")
    for taken in (lock, module.MultiLock(lock, actors.lock("Lock", name="another"))):
        interrupts.append("acquired")
        assert is_interrupted(actors, one, taken.acquire)
        assert not one.do(lambda: lock.held)
        assert two.do(lambda taken=taken: taken.acquire(blocking_timeout=5))
        two.do(taken.release)


def test_an_interrupted_observer_does_not_count_a_reentrant_lock(
    actors: Actors, interrupts: list[str]
) -> None:
    lock, one = actors.lock("ReentrantLock"), actors.new()
    one.do(lock.acquire)
    interrupts.append("acquired")
    assert is_interrupted(actors, one, lock.acquire)
    assert one.do(lambda: lock.hold_count) == 1
    one.do(lock.release)
    actors.free()


def test_a_signal_handler_that_raises_while_an_observer_runs(engine_kind: str, valkey: LocalNode) -> None:
    """As that of Celery's soft time limit does. Its exception is not the observer's."""

    def handler(number: int, frame: object) -> None:
        raise TimeoutError("the task takes too long")

    before = signal.signal(signal.SIGUSR1, handler)
    stop = observe(lambda event: signal.raise_signal(signal.SIGUSR1))
    lock = redbolt.Lock(valkey.url, "name", 10, engine=engine_kind)
    try:
        with pytest.raises(TimeoutError, match="too long"):
            lock.acquire()
    finally:
        stop()
        signal.signal(signal.SIGUSR1, before)
    assert not lock.held
    assert lock.acquire(blocking_timeout=5)
    lock.release()


@pytest.fixture
def counting(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(monitoring, "_collectors", [])
    yield
    for kind in ("observers", "call_observers", "wait_observers"):
        setattr(_events, kind, ())
    _events.has_observers = False


def test_an_observer_that_uses_a_lock(engine_kind: str, valkey: LocalNode, events: list[Event]) -> None:
    """It is not called because of itself."""

    def write(event: Event) -> None:
        with redbolt.Lock(valkey.url, "log", 10, engine=engine_kind):
            written.append(event.what)

    written: list[str] = []
    stop = observe(write)
    with redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
        pass
    stop()
    assert written == [event.what for event in events] == ["acquired", "released"]


def test_statistics_count_events_in_total_and_by_group(
    engine_kind: str, valkey: LocalNode, counting: None
) -> None:
    before = redbolt.stats()
    assert (before.acquired, before.groups) == (0, {})
    for number in range(5):
        with redbolt.Lock(valkey.url, f"order:{number}", 10, engine=engine_kind):
            pass
    with redbolt.Lock(valkey.url, "report", 10, engine=engine_kind) as lock:
        assert not redbolt.Lock(valkey.url, "report", 10, engine=engine_kind).acquire(blocking=False)
        assert lock.held
    now = redbolt.stats()
    assert (now.acquired, now.refused, now.released, now.lost) == (6, 1, 6, 0)
    assert {name: counts.acquired for name, counts in now.groups.items()} == {"order:*": 5, "report": 1}
    assert now.waited.count == now.held.count == 6
    assert 0 < now.waited.quantile(0.5) <= 1 * SLACK


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_statistics_of_a_child_process(engine_kind: str, valkey: LocalNode, counting: None) -> None:
    """It begins with zeros, and does not wait for a thread that it does not have."""
    redbolt.stats()
    with redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
        pass
    busy, over = threading.Event(), threading.Event()

    def count() -> None:
        with monitoring._collectors[0]._lock:
            busy.set()
            over.wait(20 * SLACK)

    thread = threading.Thread(target=count)
    thread.start()
    assert busy.wait(5 * SLACK)
    child = os.fork()
    if child == 0:
        code = 1
        try:
            signal.alarm(round(10 * SLACK))
            with redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
                pass
            code = 2 + redbolt.stats().acquired
        finally:
            os._exit(code)
    over.set()
    thread.join()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3


def test_a_signal_handler_that_uses_a_lock_while_one_is_counted(
    engine_kind: str, valkey: LocalNode, counting: None
) -> None:
    redbolt.stats()

    def use() -> None:
        with monitoring._collectors[0]._lock, redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
            pass

    thread = threading.Thread(target=use, daemon=True)
    thread.start()
    thread.join(5 * SLACK)
    assert not thread.is_alive()


def test_two_first_calls_at_once(
    engine_kind: str, valkey: LocalNode, counting: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They count everything once."""
    both = threading.Barrier(2)

    class Collector(monitoring._Collector):
        def __init__(self) -> None:
            super().__init__()
            with suppress(threading.BrokenBarrierError):
                both.wait(0.2)

    monkeypatch.setattr(monitoring, "_Collector", Collector)
    threads = [threading.Thread(target=redbolt.stats) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    with redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
        pass
    assert redbolt.stats().acquired == 1


def test_names_form_a_limited_number_of_groups() -> None:
    for name, group in {
        "order:17": "order:*", "lock:order:17:pay": "lock:order:*:pay", "report": "report",
        "report:2026-12-21": "report:*", "user:5f3e9a": "user:*", "": "", "größe:1": "größe:*",
    }.items():  # fmt: skip
        assert group_of(name) == group
    stats = monitoring.Stats()
    for number in range(1000):
        stats.add(Event("acquired", "x" * (number + 1), "Lock", 0.1))
    assert len(stats.groups) == 201
    assert stats.groups["..."].acquired == 800


def test_a_histogram_gives_the_bucket_of_a_quantile() -> None:
    times = Histogram()
    for seconds in (0.00005, 0.0003, 0.0003, 7, 1000):
        times.add(seconds)
    assert times.count == 5
    assert [times.quantile(share) for share in (0.2, 0.5, 0.8, 1)] == [0.0001, 0.0005, 10, float("inf")]
    assert Histogram().quantile(0.5) == 0.0001
