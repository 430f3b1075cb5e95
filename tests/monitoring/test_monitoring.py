"""The lock events that observers receive, and the statistics built from them."""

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
from redbolt._locks.redis.operations.ownership import is_held_by_anybody
from redbolt.local import LocalNode, LocalNodes
from redbolt.monitoring import Event, Histogram, group_of, observe
from tests.support.actors import Actor, Actors, actors_on_valkey
from tests.support.clients import SHORT_NODE_TIMEOUT, SLACK, eventually, raw
from tests.support.signals import Interrupted
from tests.support.timing_checks import timing_check

actors = actors_on_valkey


@pytest.fixture
def events() -> Iterator[list[Event]]:
    seen: list[Event] = []
    stop = observe(seen.append)
    yield seen
    stop()


@pytest.mark.timing
def test_observer_gets_acquired_refused_released_and_lost_events(actors: Actors, events: list[Event]) -> None:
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
    with timing_check():
        assert events[0].seconds < 0.1 * SLACK
        assert events[1].seconds < 2 * SLACK
    one.do(lock.acquire)
    raw(actors.server, "DEL", "order:17")
    with pytest.raises(LockLost):
        one.do(lock.release)
    assert events[-1].what == "lost"


def test_reentrant_lock_reports_each_acquire_but_only_the_final_release(
    actors: Actors, events: list[Event]
) -> None:
    lock, one = actors.lock("ReentrantLock"), actors.new()
    for call in (lock.acquire, lock.acquire, lock.release, lock.release):
        one.do(call)
    assert [event.what for event in events] == ["acquired", "acquired", "released"]


def test_transaction_reports_acquired_and_released(actors: Actors, events: list[Event]) -> None:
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


def test_entering_an_observed_transaction_twice_raises(actors: Actors, events: list[Event]) -> None:
    """The transaction continues after the error, and commits."""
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


def test_released_event_reports_the_total_hold_time(
    actors: Actors, events: list[Event], clock: Callable[[float], None]
) -> None:
    """The time runs from the first acquire to the last release, whatever happens in between."""
    lock, one = actors.lock("ReentrantLock", 1000), actors.new()
    if actors.api == "threads":
        one.do(lock.acquire)
    else:
        one.do(lambda: asyncio.wait_for(lock.acquire(), 10 * SLACK))
    one.do(lock.acquire)
    clock(100)
    one.do(lock.release)
    clock(100)
    one.do(lock.release)
    assert events[-1].what == "released"
    assert events[-1].seconds >= 200


def test_transaction_timeout_is_reported_as_refused(actors: Actors, events: list[Event]) -> None:
    """The event is "refused" and not "failed", because the server replies."""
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


def test_multi_lock_reports_events_for_each_member(actors: Actors, events: list[Event]) -> None:
    module, one = redbolt if actors.api == "threads" else redbolt.asyncio, actors.new()
    multi_lock = module.MultiLock(actors.lock("Lock", name="a"), actors.lock("Lock", name="b"))
    one.do(multi_lock.acquire)
    one.do(multi_lock.release)
    reported = [(event.what, event.name) for event in events]
    assert reported[:2] == [("acquired", "a"), ("acquired", "b")]
    assert sorted(reported[2:]) == [("released", "a"), ("released", "b")]
    one.do(multi_lock.acquire)
    raw(actors.server, "DEL", "a", "b")
    with pytest.raises(LockLost):
        one.do(multi_lock.release)
    assert [event.what for event in events[6:]] == ["lost", "lost"]


def run_block(actors: Actors, actor: Actor, block: Any, body: Callable[[Any], Any] = id) -> None:
    def in_thread() -> None:
        with block as entered:
            body(entered)

    async def in_task() -> None:
        async with block as entered:
            body(entered)

    actor.do(in_thread if actors.api == "threads" else in_task)


USAGES = ("block", "transaction", "update", "multi transaction", "multi update")


@pytest.fixture
def name() -> str:
    """A lock name that no earlier test uses, so that a block can take the fast path."""
    return f"a:{uuid4()}"


def run_usage(actors: Actors, usage: str, name: str, body: Callable[[], Any] = list) -> None:
    """Run ``body`` under a new, non-blocking lock object."""
    lock, actor = actors.lock("Lock", name=name, blocking=False), actors.new()

    def write(tx: Any) -> None:
        body()
        tx["stock"] = 1

    if usage.startswith("multi"):
        module = redbolt if actors.api == "threads" else redbolt.asyncio
        lock = module.MultiLock(lock, actors.lock("Lock", name="b"), blocking=False)
    if usage == "block":
        run_block(actors, actor, lock, lambda _: body())
    elif usage.endswith("transaction"):
        run_block(actors, actor, lock.transaction("stock"), write)
    else:
        actor.do(lambda: lock.update(write, "stock"))


@pytest.mark.parametrize("usage", USAGES)
def test_blocks_transactions_and_updates_report_each_outcome_once(
    actors: Actors, events: list[Event], usage: str, name: str
) -> None:
    run_usage(actors, usage, name)
    assert len(events) == (4 if usage.startswith("multi") else 2)
    with pytest.raises(LockLost):
        run_usage(actors, usage, name, lambda: actors.ask("SET", name, "somebody else's"))
    with pytest.raises(redbolt.LockTimeout):
        run_usage(actors, usage, name)
    seen = [event.what for event in events if event.name == name]
    assert seen == ["acquired", "released", "acquired", "lost", "refused"]
    assert all(0 < event.seconds < 600 for event in events)


@pytest.mark.parametrize("usage", USAGES[1:])
def test_transaction_with_a_failed_read_reports_acquired_and_released(
    actors: Actors, events: list[Event], usage: str, name: str
) -> None:
    actors.ask("LPUSH", "stock", "chair")
    with pytest.raises(redbolt.TransactionError):
        run_usage(actors, usage, name)
    assert [event.what for event in events if event.name == name] == ["acquired", "released"]


@pytest.mark.parametrize("usage", USAGES)
@pytest.mark.parametrize("what", ["acquired", "released"])
def test_blocks_transactions_and_updates_release_if_an_observer_is_interrupted(
    actors: Actors, events: list[Event], usage: str, name: str, what: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbolt._base.events.is_interrupt", lambda error: True)
    stop = observe(lambda event: event.what == what and 1 // 0)
    try:
        with pytest.raises(ZeroDivisionError):
            run_usage(actors, usage, name)
    finally:
        stop()
    eventually(lambda: not actors.ask("EXISTS", name, "b"))
    assert not is_held_by_anybody(events[0].lock)


def test_each_update_in_a_batch_reports_its_own_events(
    engine_kind: str, valkey: LocalNode, events: list[Event]
) -> None:
    locks = [redbolt.asyncio.Lock(valkey.url, "name", engine=engine_kind) for _ in range(8)]

    def write(tx: Any) -> object:
        tx["stock"] = 1
        return asyncio.current_task()

    async def update_all() -> list[object]:
        return await asyncio.gather(*(lock.update(write, "stock") for lock in locks))

    assert len(set(asyncio.run(update_all()))) < len(locks)
    for lock in locks:
        assert [event.what for event in events if event.lock is lock] == ["acquired", "released"]


def test_methods_bound_before_statistics_were_enabled_are_counted(
    actors: Actors, fresh_statistics: None
) -> None:
    lock, one = actors.lock("Lock"), actors.new()
    acquire, release = lock.acquire, lock.release
    redbolt.stats()
    one.do(acquire)
    one.do(release)
    assert redbolt.stats().acquired == redbolt.stats().released == 1
    assert lock.acquire == acquire


def test_lock_on_a_valkey_client_reports_events(engine_kind: str, valkey: LocalNode) -> None:
    """The lock reports events even if it was first used before an observer was registered."""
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
def test_events_report_renewal_counts_and_node_faults(
    engine_kind: str, valkeys: LocalNodes, events: list[Event]
) -> None:
    lock = redbolt.RedLock(
        [node.url for node in valkeys],
        "name",
        0.4 * SLACK,
        engine=engine_kind,
        node_timeout=SHORT_NODE_TIMEOUT,
        renew=True,
    )
    valkeys[4].kill()
    try:
        with timing_check(LockLost):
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
    with timing_check():
        assert any(address in node for event in events for node in event.faults)


def test_unreachable_server_is_reported_as_a_failed_event(engine_kind: str, events: list[Event]) -> None:
    with LocalNodes(1) as nodes:
        url = nodes[0].url
    with pytest.raises(redbolt.NodesUnavailable):
        redbolt.Lock(url, "name", 10, engine=engine_kind).acquire(blocking=False)
    assert events[0].what == "failed"
    assert events[0].faults


def test_observer_exception_is_logged_and_does_not_affect_the_lock(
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
    """Yield a list of event kinds. For each kind that a test appends, an observer raises
    `Interrupted` once.
    """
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


def test_lock_is_released_if_the_acquired_observer_is_interrupted(
    actors: Actors, interrupts: list[str]
) -> None:
    """The caller never learns that it acquired the lock, so it would not release it."""
    module, one, two = redbolt if actors.api == "threads" else redbolt.asyncio, actors.new(), actors.new()
    lock = actors.lock("Lock")
    for target in (lock, module.MultiLock(lock, actors.lock("Lock", name="another"))):
        interrupts.append("acquired")
        assert is_interrupted(actors, one, target.acquire)
        assert not one.do(lambda: lock.held)
        assert two.do(lambda target=target: target.acquire(blocking_timeout=5))
        two.do(target.release)


def test_reentry_is_undone_if_its_observer_is_interrupted(actors: Actors, interrupts: list[str]) -> None:
    lock, one = actors.lock("ReentrantLock"), actors.new()
    one.do(lock.acquire)
    interrupts.append("acquired")
    assert is_interrupted(actors, one, lock.acquire)
    assert one.do(lambda: lock.hold_count) == 1
    one.do(lock.release)
    actors.free()


def test_signal_handler_exception_inside_an_observer_reaches_the_caller(
    engine_kind: str, valkey: LocalNode
) -> None:
    """Celery's soft time limit raises from a signal handler. That must not be treated as an
    observer error.
    """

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
def fresh_statistics(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(monitoring, "_collectors", [])
    yield
    for kind in ("observers", "call_observers", "wait_observers"):
        setattr(_events, kind, ())
    _events.has_observers = False


def test_lock_used_inside_an_observer_emits_no_events(
    engine_kind: str, valkey: LocalNode, events: list[Event]
) -> None:
    """The observer is not called recursively."""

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
    engine_kind: str, valkey: LocalNode, fresh_statistics: None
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
def test_forked_child_starts_with_empty_statistics(
    engine_kind: str, valkey: LocalNode, fresh_statistics: None
) -> None:
    """The child must not wait for the collector's mutex, which a thread of the parent held at the fork."""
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


def test_using_a_lock_while_statistics_are_being_updated_does_not_deadlock(
    engine_kind: str, valkey: LocalNode, fresh_statistics: None
) -> None:
    redbolt.stats()

    def use() -> None:
        with monitoring._collectors[0]._lock, redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
            pass

    thread = threading.Thread(target=use, daemon=True)
    thread.start()
    thread.join(5 * SLACK)
    assert not thread.is_alive()


def test_concurrent_first_stats_calls_count_each_event_once(
    engine_kind: str, valkey: LocalNode, fresh_statistics: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only one collector may be registered."""
    barrier = threading.Barrier(2)

    class Collector(monitoring._Collector):
        def __init__(self) -> None:
            super().__init__()
            with suppress(threading.BrokenBarrierError):
                barrier.wait(0.2)

    monkeypatch.setattr(monitoring, "_Collector", Collector)
    threads = [threading.Thread(target=redbolt.stats) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    with redbolt.Lock(valkey.url, "name", 10, engine=engine_kind):
        pass
    assert redbolt.stats().acquired == 1


def test_lock_names_are_grouped_by_pattern_into_a_bounded_number_of_groups() -> None:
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


def test_histogram_quantile_returns_the_upper_bound_of_its_bucket() -> None:
    times = Histogram()
    for seconds in (0.00005, 0.0003, 0.0003, 7, 1000):
        times.add(seconds)
    assert times.count == 5
    assert [times.quantile(share) for share in (0.2, 0.5, 0.8, 1)] == [0.0001, 0.0005, 10, float("inf")]
    assert Histogram().quantile(0.5) == 0.0001


def test_refusal_of_an_unhashable_subclass_is_reported(valkey, engine_kind, request):
    class Unhashable(redbolt.Lock):
        __hash__ = None

    seen = []
    request.addfinalizer(redbolt.observe(lambda event: seen.append(event.what)))
    raw(valkey, "SET", "name", "other")
    assert not Unhashable(valkey.url, "name", engine=engine_kind).acquire(blocking=False)
    assert seen == ["refused"]
