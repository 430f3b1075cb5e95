"""Tasks that wait for locks: those of one event loop share its connections, also when servers fail."""

from __future__ import annotations

import asyncio
import time

import pytest

import redbolt
from redbolt.asyncio import Lock, RedLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, raw, thread_count
from tests.support.event_loops import soon, turns
from tests.support.requests import InBackground
from tests.support.tasks import (
    AnyLock,
    AnyThreadLock,
    Hand,
    Tasks,
    connections,
    in_tasks,
)
from tests.support.time_checks import check_of_time
from tests.support.waiters import nothing_left
from tests.support.waiting import NAME, calls

SOON = 1.0 * SLACK
"""Seconds: much longer than a notification takes, and much shorter than any lease or pause here."""
MANY = 2000


async def take_and_release(lock: AnyLock, **arguments: float) -> float:
    """Acquire a lock, and release it at once. Return when it was granted."""
    assert await lock.acquire(**arguments)  # type: ignore[arg-type]
    granted = time.monotonic()
    await lock.release()
    return granted


def waiter(lock: AnyLock) -> asyncio.Task[float]:
    """Start a task that waits for the lock, and releases it at once."""
    return asyncio.create_task(take_and_release(lock))


# ---- notifications ----


@in_tasks
async def test_both_ways_at_once(reentrant: Tasks) -> None:
    """Each way has its own key tracker."""
    for name in ("a", "b"):
        reentrant.take(name=name)
    waiting = [waiter(reentrant.lock("a", waiting="channel")), waiter(reentrant.lock("b"))]
    await reentrant.hears(1)
    for name in ("b", "a"):
        freed = reentrant.free(name)
        assert await waiting.pop() - freed < SOON


# ---- servers that fail ----


@in_tasks
async def test_a_server_that_is_restarted(plain: Tasks, loop_kind: str) -> None:
    """The waiters acquire the lock, since its key is gone, and can be notified again afterwards."""
    names = [f"name {number}" for number in range(5)]
    for name in names:
        plain.take(name=name)
    waiting = [waiter(plain.lock(name)) for name in names for _ in range(2)]
    await soon(lambda: plain.looks() >= 5)
    server = plain.servers[0]
    assert isinstance(server, LocalNode)
    server.kill()
    await asyncio.sleep(0.05)
    assert not any(task.done() for task in waiting)
    server.start(empty=True)
    started = time.monotonic()
    await asyncio.gather(*waiting)
    assert time.monotonic() - started < 3 * SLACK
    with Tasks("Lock", plain.engine_kind, [server]) as again:
        again.take()
        waits = waiter(again.lock())
        await again.hears()
        freed = again.free()
        assert await waits - freed < SOON


@pytest.mark.timing
@pytest.mark.slow
@in_tasks
async def test_a_server_that_stands_still(engine_kind: str, valkeys: LocalNodes, loop_kind: str) -> None:
    """It is the server that sends the notifications."""
    limit = 0.2 * SLACK
    with Tasks("RedLock", engine_kind, list(valkeys)) as for_tasks:
        still = for_tasks.in_order()[0]
        assert isinstance(still, LocalNode)
        for_tasks.take()
        waiting = [waiter(for_tasks.lock(node_timeout=limit)) for _ in range(3)]
        await for_tasks.hears()
        still.pause()
        for server in for_tasks.servers:
            if server is not still:
                raw(server, "DEL", NAME)
        started = time.monotonic()
        await asyncio.gather(*waiting)
        with check_of_time():
            assert time.monotonic() - started < 10 * limit + SOON
        async with for_tasks.lock(node_timeout=limit) as lock:
            waits = Hand(for_tasks.lock(node_timeout=limit))
            await waits.in_line()
            assert lock.held
        await waits.inside()
        assert await waits.let_go()
        still.resume()


# ---- many at once ----


@pytest.mark.slow
@pytest.mark.timing
@in_tasks
async def test_thousands_wait_on_one_connection(plain: Tasks) -> None:
    """Each task waits for a name of its own, and all are woken."""
    asyncio.get_running_loop().set_debug(False)  # debug mode would take most of the time
    server, names = plain.servers[0], [f"name {number}" for number in range(MANY)]
    async with plain.lock("warm up"):
        pass
    before, threads = connections(server), thread_count()
    plain.stranger.ask(*[["SET", name, "taken", "PX", 600_000] for name in names])
    raw(server, "CONFIG", "RESETSTAT")
    started = time.monotonic()
    # With so many tasks, one iteration of the loop can take seconds.
    waiting = [waiter(plain.lock(name, timeout=60, node_timeout=20 * SLACK)) for name in names]
    await turns(5)
    time.sleep(0.2)  # blocks the loop, so that all replies come at once
    await soon(lambda: raw(server, "INFO", "stats")["tracking_total_keys"] >= MANY, 30)
    more = connections(server, before)
    assert len(more) == 1, "one watch for all of them"
    assert thread_count() <= threads
    assert not any(task.done() for task in waiting)
    plain.stranger.ask(*[["DEL", name] for name in names])
    await asyncio.wait_for(asyncio.gather(*waiting), 20 * SLACK)
    assert len(connections(server, before)) == 1
    stats = calls(server, "SET", "PTTL", "TYPE", "EVALSHA", "EVAL", "DELIFEQ", "DELEX", "GET")
    with check_of_time():
        assert stats < (18 + 4 * (time.monotonic() - started)) * MANY, "nobody storms"
    await soon(lambda: raw(server, "DBSIZE") == 0)


@pytest.mark.slow
@in_tasks
async def test_hundreds_listen_to_channels_on_one_connection(reentrant: Tasks) -> None:
    asyncio.get_running_loop().set_debug(False)  # debug mode would take most of the time
    server, names = reentrant.servers[0], [f"name {number}" for number in range(200)]
    async with reentrant.lock("warm up"):
        pass
    before = connections(server)
    for name in names:
        reentrant.take(name=name, ttl_ms=600_000)
    waiting = [waiter(reentrant.lock(name, waiting="channel")) for name in names]
    await soon(lambda: len(raw(server, "PUBSUB", "CHANNELS")) == 200, 20)
    assert len(connections(server, before)) == 1
    for name in names:
        reentrant.free(name)
    await asyncio.wait_for(asyncio.gather(*waiting), 20 * SLACK)
    nothing_left([server])


@pytest.mark.slow
@in_tasks
async def test_tasks_share_one_connection_to_each_node(for_tasks: Tasks, loop_kind: str) -> None:
    before = [connections(server) for server in for_tasks.servers]

    async def work(number: int) -> None:
        async with for_tasks.lock(f"name {number}") as lock:
            assert await lock.extend(5)
            assert await lock.owned()
            arrived.append(number)
            if len(arrived) == 100:
                everybody.set()
            await everybody.wait()

    arrived: list[int] = []
    everybody = asyncio.Event()
    working = [asyncio.create_task(work(number)) for number in range(100)]
    await everybody.wait()
    found = [connections(server, there) for server, there in zip(for_tasks.servers, before, strict=True)]
    assert [len(one) for one in found] == [1] * len(for_tasks.servers)
    await asyncio.gather(*working)
    nothing_left(for_tasks.servers)


class Account:
    """A counter that only one holder may change at a time."""

    def __init__(self) -> None:
        self.count = 0
        self.inside = 0

    async def add(self, lock: AnyLock) -> None:
        async with lock:
            self.inside += 1
            assert self.inside == 1
            seen = self.count
            await asyncio.sleep(0)
            self.count = seen + 1
            assert self.inside == 1
            self.inside -= 1

    def add_in_thread(self, lock: AnyThreadLock) -> None:
        with lock:
            self.inside += 1
            assert self.inside == 1
            seen = self.count
            time.sleep(0.0001)
            self.count = seen + 1
            assert self.inside == 1
            self.inside -= 1


@pytest.mark.slow
@pytest.mark.parametrize("line", [True, False], ids=["line", "no line"])
@in_tasks
async def test_nothing_is_oversold_by_tasks_and_threads(for_tasks: Tasks, line: bool) -> None:
    account = Account()
    options = {"timeout": 20, "sleep": 0.1, "local_queue": line}

    def work() -> None:
        lock = for_tasks.thread_lock(**options)  # type: ignore[arg-type]
        for _ in range(10):
            account.add_in_thread(lock)

    threads = [InBackground(work) for _ in range(4)]
    lock = for_tasks.lock(**options)  # type: ignore[arg-type]
    for _ in range(2):
        await asyncio.gather(*[account.add(lock) for _ in range(20)])
    for thread in threads:
        await asyncio.to_thread(thread.result, 30)
    assert account.count == 80
    nothing_left(for_tasks.servers)


def test_the_property_waiting_is_that_of_the_threads(engine_kind: str, valkeys: LocalNodes) -> None:
    """Threads and tasks share the queue."""
    urls = [node.url for node in valkeys]
    mine = [Lock(urls[0], NAME, engine=engine_kind), RedLock(urls, NAME, engine=engine_kind)]
    theirs = [
        redbolt.Lock(urls[0], NAME, engine=engine_kind),
        redbolt.RedLock(urls, NAME, engine=engine_kind),
    ]
    for one, other in zip(mine, theirs, strict=True):
        assert one._wait_queue is other._wait_queue
        assert one.waiting == "tracking"
