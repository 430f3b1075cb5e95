"""Several event loops, sequential or in parallel threads, log no warning and leak nothing."""

from __future__ import annotations

import asyncio
import gc
import resource
import weakref
from contextvars import ContextVar
from pathlib import Path

import pytest

import redbolt
import redbolt.asyncio
from redbolt._redis.engine import event_loop
from tests.locks.redis.asyncio.loops.helpers import assert_no_keys_left, connections, keys, make_lock, run
from tests.support.clients import client_list, eventually, fd_count, thread_count
from tests.support.deployments import stable_count
from tests.support.event_loops import eventually_async
from tests.support.requests import InBackground


def resident_bytes() -> int:
    """The resident memory of this process in bytes; 0 where there is no /proc."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except FileNotFoundError:
        return 0


# ---- one loop after another ----


@pytest.mark.timing
@pytest.mark.slow
def test_lock_left_held_by_a_previous_loop_is_acquired_after_it_expires(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    lock = make_lock(urls, engine_kind, timeout=0.5)

    async def take() -> None:
        assert lock.lease is None  # any earlier lease belongs to a task of the previous loop
        assert await lock.acquire(sleep=0.01)

    for _ in range(3):
        run(take(), loop_kind)
    # A holder that never releases leaves a queue entry behind, which expires later.
    eventually(lambda: all(b"redbolt_queue" in key for key in keys(urls)), 2, "the lock has expired")


@pytest.mark.slow
def test_renewal_stops_with_a_warning_when_the_holders_loop_ends(
    engine_kind: str, loop_kind: str, urls: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    lock = make_lock(urls, engine_kind, timeout=1.5, renew=True)

    async def take() -> None:
        assert await lock.acquire()
        await eventually_async(lambda: lock.lease.renewal.renewed)
        assert lock.held

    run(take(), loop_kind)
    eventually(lambda: not keys(urls), 5, "the lock has expired")

    [warning] = caplog.messages
    assert "is no longer renewed: the task that holds it has ended" in warning
    caplog.clear()


def test_lease_with_thread_local_false_stays_usable_in_later_loops(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    lock = make_lock(urls, engine_kind, thread_local=False)
    assert run(lock.acquire(), loop_kind) is True
    assert lock.held
    assert run(lock.extend(20), loop_kind) is True
    run(lock.release(), loop_kind)
    assert_no_keys_left(urls)


def test_connections_are_closed_when_their_loop_ends(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    """Neither `redbolt.close` nor `redbolt.asyncio.close` has to be called."""
    opened = set()

    def last_commands():
        return {(url, client["id"]): client["cmd"] for url in urls for client in client_list(url)}

    def acquirers():
        return {client for client, command in last_commands().items() if command == "set"} - opened

    async def use(name: str) -> None:
        async with make_lock(urls, engine_kind, name):
            found = acquirers()
            assert len(found) > len(urls) // 2
            opened.update(found)

    redbolt.close()
    before = stable_count(lambda: connections(urls))
    for number in range(3):
        run(use(f"name {number}"), loop_kind)
    gc.collect()
    eventually(lambda: opened.isdisjoint(last_commands()), what="all connections of the loops are closed")
    # If a loop ends before a server answers the release, the watchdog opens its own connection to resend it.
    eventually(lambda: connections(urls) <= before + len(urls), what="at most the watchdog is connected")


@pytest.mark.slow
@pytest.mark.parametrize("debug", [False, True])
def test_many_sequential_loops_leak_no_descriptors_threads_or_memory(
    engine_kind: str, loop_kind: str, urls: list[str], debug: bool
) -> None:
    lock = make_lock(urls, engine_kind)

    async def use() -> None:
        async with lock:
            waiting = asyncio.create_task(make_lock(urls, engine_kind).acquire())
            while not lock._wait_queue.waiters:
                await asyncio.sleep(0)
            waiting.cancel()

    def rounds(count: int) -> tuple[int, int, int, int]:
        for _ in range(count):
            run(use(), loop_kind, debug)
            assert len(event_loop._loops) <= 2
        gc.collect()
        eventually(lambda: fd_count() <= before[0] + 2 * len(urls) + 8, what="connections are retired")
        return fd_count(), thread_count(), len(gc.get_objects()), resident_bytes()

    before = fd_count(), thread_count()
    first = rounds(30)
    last = rounds(70)
    assert last[1] <= max(first[1], before[1] + 1)
    assert last[2] - first[2] < 150, "the number of objects keeps growing"
    assert last[3] - first[3] < 2 << 20, "memory usage keeps growing"
    assert_no_keys_left(urls)


def test_loop_connections_do_not_keep_context_values_alive(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    """A loop's connections outlive the task that opened them, so they must not keep that task's context."""

    class Value:
        pass

    variable: ContextVar[Value] = ContextVar("variable")

    async def first(waits: bool) -> weakref.ref[Value]:
        value = Value()
        variable.set(value)
        lock = make_lock(urls, engine_kind)
        async with lock:
            if waits:
                await make_lock(urls, engine_kind).acquire(blocking_timeout=0.05)
        return weakref.ref(value)

    async def use() -> None:
        references = [await asyncio.create_task(first(waits)) for waits in (False, True)]
        await asyncio.sleep(0.01)
        gc.collect()
        assert [ref() for ref in references] == [None, None]
        async with make_lock(urls, engine_kind):  # the connections still exist
            pass

    run(use(), loop_kind, debug=False)  # in debug mode, handles keep the stack of their creation


# ---- several loops at a time ----


def test_lock_is_exclusive_across_loops_in_several_threads(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    shared = [0]
    inside: list[int] = []

    async def work(number: int) -> None:
        lock, own = make_lock(urls, engine_kind), make_lock(urls, engine_kind, f"own {number}")

        async def increment() -> None:
            async with lock:
                inside.append(number)
                assert len(inside) == 1
                before = shared[0]
                await asyncio.sleep(0)
                shared[0] = before + 1
                inside.pop()

        async def use_own_lock() -> None:
            async with own:
                await asyncio.sleep(0)

        for _ in range(5):
            await asyncio.gather(*[increment() for _ in range(3)], *[use_own_lock() for _ in range(3)])

    threads = [InBackground(lambda number=number: run(work(number), loop_kind)) for number in range(4)]  # type: ignore[misc]
    for thread in threads:
        thread.result(30)
    assert shared == [60]
    assert_no_keys_left(urls)
