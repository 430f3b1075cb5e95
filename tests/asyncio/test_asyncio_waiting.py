"""Tasks that wait for a lock: in the queue, woken by the servers or by one another; and many of them at once.

Waiting works the same way for threads and tasks, and is tested with the threads.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import pytest

import redbolt
from redbolt import Retry, SetupError
from redbolt.asyncio import Lock, RedLock, ReentrantLock
from redbolt.local import LocalNode, LocalNodes
from tests.support.clients import SLACK, raw, thread_count
from tests.support.event_loops import soon, turns
from tests.support.monitor import Monitor
from tests.support.requests import InBackground
from tests.support.tasks import (
    LIMIT,
    AnyLock,
    AnyThreadLock,
    Hand,
    Tasks,
    connections,
    in_tasks,
    lease_of,
    otherwise,
    refused,
)
from tests.support.waiters import Holder, Stay, Waiters, count_writes, nothing_left
from tests.support.waiting import LIMITS, NAME, Limited, calls

SOON = 1.0 * SLACK
"""Seconds: much longer than a notification takes, and much shorter than any lease or pause here."""
MANY = 2000


class Monitors:
    """Monitors of all servers of a place."""

    def __init__(self, deployment: Tasks) -> None:
        self._stack = ExitStack()
        self._all = [self._stack.enter_context(Monitor(server)) for server in deployment.servers]

    def __enter__(self) -> Monitors:
        return self

    def __exit__(self, *problem: object) -> None:
        self._stack.close()

    def told(self) -> list[list[str]]:
        """The writes on each server, except attempts: the first waiter may check if the lock is free."""
        return [[what for what in count_writes(one.seen()) if what != "acquire"] for one in self._all]


async def take_and_release(lock: AnyLock, **arguments: float) -> float:
    """Acquire a lock, and release it at once. Return when it was granted."""
    assert await lock.acquire(**arguments)  # type: ignore[arg-type]
    granted = time.monotonic()
    await lock.release()
    return granted


def waiter(lock: AnyLock) -> asyncio.Task[float]:
    """Start a task that waits for the lock, and releases it at once."""
    return asyncio.create_task(take_and_release(lock))


# ---- the queue ----


@in_tasks
async def test_first_come_first_served(deployment: Tasks, loop_kind: str) -> None:
    served: list[int] = []

    async def work(number: int, lock: AnyLock) -> None:
        async with lock:
            served.append(number)
            await asyncio.sleep(0)

    shared = deployment.lock()
    holder = Hand(deployment.lock())
    await holder.inside()
    working = []
    for number in range(10):
        lock = shared if number % 2 else deployment.lock()
        working.append(asyncio.create_task(work(number, lock)))
        await soon(lambda number=number: len(shared._queue.waiters) == number + 1)  # type: ignore[misc]
    await holder.let_go()
    await asyncio.gather(*working)
    assert served == list(range(10))
    nothing_left(deployment.servers)


@pytest.mark.parametrize("renewed", [False, True], ids=["fixed", "renewed"])
@pytest.mark.parametrize("way", ["task to task", "task to thread", "thread to task"])
@in_tasks
async def test_it_is_handed_on(deployment: Tasks, way: str, renewed: bool) -> None:
    """One compare-and-set on each server exchanges the token."""
    timeout = None if renewed else 10
    mine, theirs = deployment.lock(timeout=timeout), deployment.thread_lock(timeout=timeout)
    holds = Holder(theirs) if way == "thread to task" else Hand(mine)
    old = holds.lease if isinstance(holds, Holder) else await holds.inside()
    stay = Stay()
    if way == "task to thread":
        thread = Waiters(deployment.thread_lock).join(0, theirs, inside=stay)
        await soon(lambda: mine._queue.waiters[0].tracker is not None)
    else:
        waits = Hand(deployment.lock(timeout=timeout))
        await waits.first()
    token = old.token
    await soon(lambda: all(calls(server, "PTTL") for server in deployment.in_order()[:1]))
    with Monitors(deployment) as monitors:
        let_go = holds.let_go()
        if way == "task to thread":
            assert await let_go  # type: ignore[misc]
            new = await asyncio.to_thread(stay.inside)
        else:
            new = await waits.inside()
        await soon(lambda: old.ended)
        if way == "task to task":
            assert await let_go  # type: ignore[misc]
        expected = ["hand off"]
        await soon(lambda: raw(deployment.servers[0], "EXISTS", NAME))
        told = monitors.told()
        for _ in range(100):  # servers that were not needed for the quorum may be late
            if told == [expected] * len(told):
                break
            await asyncio.sleep(0.01 * SLACK)
            told = [one + more for one, more in zip(told, monitors.told(), strict=True)]
        assert told == [expected] * len(deployment.servers)
    assert new.held
    assert new.token != token
    assert not old.held
    if way == "task to thread":
        stay.leave()
        assert await asyncio.to_thread(thread.result)
    else:
        await waits.let_go()
    if isinstance(holds, Holder):
        await asyncio.to_thread(holds.releasing.result)
    nothing_left(deployment.servers)


@pytest.mark.parametrize("most", [0, 1, 3])
@in_tasks
async def test_so_many_in_a_row_and_then_a_real_release(deployment: Tasks, most: int) -> None:
    with Monitor(deployment.in_order()[0]) as monitor:
        holder = Hand(deployment.lock(max_handoffs=most))
        await holder.inside()
        waiting = []
        for number in range(7):
            waiting.append(Hand(deployment.lock(max_handoffs=most)))
            waiting[-1].let_go()
            await waiting[-1].in_line(number + 1)
        await holder.let_go()
        assert await asyncio.gather(*[one.task for one in waiting]) == [True] * 7
        told = count_writes(monitor.seen())
    runs, run = [], 0
    for what in told:
        if what == "hand off":
            run += 1
        elif what == "release":
            runs.append(run)
            run = 0
    assert max(runs) == most
    assert sum(runs) <= 7 - 7 // (most + 1)
    nothing_left(deployment.servers)


@in_tasks
async def test_no_lock_is_handed_off_without_the_local_queue(deployment: Tasks) -> None:
    holder = Hand(deployment.lock(local_queue=False))
    await holder.inside()
    with Monitors(deployment) as monitors:
        waiting = [waiter(deployment.lock(local_queue=False)) for _ in range(3)]
        await soon(lambda: deployment.looks() >= 3)
        await holder.let_go()
        await asyncio.gather(*waiting)
        assert not any("hand off" in told for told in monitors.told())
    nothing_left(deployment.servers)


# ---- time limits ----


@pytest.mark.timing
@in_tasks
async def test_the_waiting_time_is_over(deployment: Tasks, loop_kind: str) -> None:
    """For the first waiter, and for one behind it."""
    deployment.take()
    started = time.monotonic()

    async def wait(seconds: float) -> float:
        assert await deployment.lock().acquire(blocking_timeout=seconds) is False
        return time.monotonic() - started

    first = asyncio.create_task(wait(0.3))
    queue = deployment.lock()._queue
    await soon(lambda: len(queue.waiters) == 1)
    second = asyncio.create_task(wait(0.25))
    for took, least in ((await second, 0.25), (await first, 0.3)):
        assert least - 0.002 <= took < least + SOON
    late = []
    for _ in range(4):
        started = time.monotonic()
        late.append(await wait(0.05) - 0.05)
    assert min(late) < 0.05 * SLACK  # the machine does not stall every time
    assert not queue.waiters


@in_tasks
async def test_the_waiting_time_is_over_by_the_clock(
    deployment: Tasks, clock: Callable[[float], None]
) -> None:
    """Also for a waiter that polls, and for one that waits behind another in the queue."""
    deployment.take()
    new = partial(deployment.lock, timeout=10_000, node_timeout=2000)  # a request may be under way at a jump
    locks = [new(), new(), new("other", waiting="polling"), new("third")]
    deployment.take(name="other")
    deployment.take(name="third")
    waiting = [asyncio.create_task(lock.acquire(blocking_timeout=1000)) for lock in locks]
    await soon(lambda: len(locks[0]._queue.waiters) == 2 and locks[3]._queue.waiters)
    await deployment.hears(1)
    assert not any(task.done() for task in waiting)
    clock(500)
    await asyncio.sleep(0.05)
    assert not any(task.done() for task in waiting)
    started = time.monotonic()
    clock(500.1)
    assert await asyncio.gather(*waiting) == [False] * 4
    assert time.monotonic() - started < SOON


@pytest.mark.timing
@pytest.mark.slow
@in_tasks
async def test_the_clock_is_moved_over_the_end_of_the_lease(
    deployment: Tasks, clock: Callable[[float], None]
) -> None:
    """The key still exists: an attempt is refused, and the waiting goes on."""
    deployment.take(ttl_ms=20_000)
    before = deployment.looks()
    waiting = waiter(deployment.lock())
    await deployment.hears(before)
    for _ in range(3):
        looks, deadline = deployment.looks(), time.monotonic() + 5 * SLACK
        pause = 0.02
        while deployment.looks() <= looks:  # the waiter may not have read the TTL yet
            assert time.monotonic() < deadline
            clock(21)
            await asyncio.sleep(pause)
            pause *= 2  # each move times out the requests in flight, so leave them more and more time
        assert not waiting.done()
    freed = deployment.free(publish=False)
    assert await waiting - freed < SOON


@in_tasks
async def test_so_many_tries(deployment: Tasks) -> None:
    deployment.take()
    first = deployment.in_order()[0]
    for count in (1, 3):
        before = calls(first, "SET", "HSETNX", "EVALSHA", "EVAL")
        lock = deployment.lock(retry=Retry(count, 0.005))
        assert await lock.acquire() is False
        tries = calls(first, "SET", "EVALSHA", "EVAL") - before
        assert count <= tries <= count + (deployment.lock_type != "Lock"), (
            "a script may be unknown at first, a vote split"
        )


# ---- how a waiter is notified ----


@in_tasks
async def test_a_release_by_another_client_wakes_the_waiting_task(deployment: Tasks, loop_kind: str) -> None:
    lock = deployment.lock()
    assert lock.waiting == "tracking"
    for number in range(5):
        deployment.take(token=f"token {number}")
        looks = deployment.looks()
        waiting = waiter(lock)
        await deployment.hears(looks)
        freed = deployment.free(publish=False)
        assert await waiting - freed < SOON
    assert lock.waiting.reason == "the best that there is"


@in_tasks
async def test_a_release_is_published(reentrant: Tasks, loop_kind: str) -> None:
    reentrant.take()
    lock = reentrant.lock(waiting="channel")
    waiting = waiter(lock)
    other = waiter(reentrant.lock("other", waiting="channel"))
    await reentrant.hears()
    await other
    freed = reentrant.free()
    assert await waiting - freed < SOON
    assert (lock.waiting, lock.waiting.reason) == ("channel", "it was asked for")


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


@in_tasks
async def test_polling(deployment: Tasks) -> None:
    deployment.take()
    lock = deployment.lock(waiting="polling", sleep=0.01)
    waiting = waiter(lock)
    first = deployment.in_order()[0]
    await soon(lambda: calls(first, "SET", "EVALSHA", "EVAL") > 5)
    assert calls(first, "PTTL", "SUBSCRIBE") == 0
    freed = deployment.free()
    assert await waiting - freed < SOON
    assert lock.waiting == "polling"


@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
@in_tasks
async def test_servers_that_lack_a_way(engine_kind: str, lock_type: str, limit: str) -> None:
    background, has_channels = LIMITS[limit]
    by_channel = has_channels and lock_type == "ReentrantLock"
    make = Lock if lock_type == "Lock" else ReentrantLock
    with Limited(background) as server:
        url = server.node.url
        lock = make(url, NAME, 10, sleep=60 if by_channel else 0.01, node_timeout=LIMIT, engine=engine_kind)
        waiting = waiter(lock)
        way = "channel" if by_channel else "polling"
        await soon(lambda: lock.waiting == way)
        assert "does not know or permit waiting by" in lock.waiting.reason
        if by_channel:
            await soon(lambda: server.subscribers and server.node.received("PTTL"))
        freed = time.monotonic()
        server.taken = False
        server.publish(f"redisson_lock__channel:{{{NAME}}}")
        assert await waiting - freed < SOON
        server.taken = True
        forced = make(url, NAME, 10, node_timeout=LIMIT, engine=engine_kind, waiting="tracking")
        with pytest.raises(SetupError, match="does not know or permit waiting by tracking"):
            await forced.acquire()
        assert await forced.acquire(blocking=False) is False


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
    with Tasks("RedLock", engine_kind, list(valkeys)) as deployment:
        still = deployment.in_order()[0]
        assert isinstance(still, LocalNode)
        deployment.take()
        waiting = [waiter(deployment.lock(node_timeout=limit)) for _ in range(3)]
        await deployment.hears()
        still.pause()
        for server in deployment.servers:
            if server is not still:
                raw(server, "DEL", NAME)
        started = time.monotonic()
        await asyncio.gather(*waiting)
        assert time.monotonic() - started < 10 * limit + SOON
        async with deployment.lock(node_timeout=limit) as lock:
            waits = Hand(deployment.lock(node_timeout=limit))
            await waits.in_line()
            assert lock.held
        await waits.inside()
        assert await waits.let_go()
        still.resume()


# ---- many at once ----


@pytest.mark.slow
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
    # With so many tasks, one iteration of the loop can take seconds.
    waiting = [waiter(plain.lock(name, timeout=60, node_timeout=20 * SLACK)) for name in names]
    await turns(5)
    time.sleep(0.2)  # blocks the loop, so that all replies come at once
    await soon(lambda: raw(server, "INFO", "stats")["tracking_total_keys"] >= MANY, 30)
    more = connections(server, before)
    assert len(more) == 1, "one watch for all of them"
    assert thread_count() <= threads
    assert not any(task.done() for task in waiting)
    await asyncio.sleep(0.3)
    assert calls(server, "PTTL") <= MANY * 2.05, "once to join the queue, and once to track the key"
    plain.stranger.ask(*[["DEL", name] for name in names])
    await asyncio.wait_for(asyncio.gather(*waiting), 20 * SLACK)
    assert len(connections(server, before)) == 1
    stats = calls(server, "SET", "PTTL", "TYPE", "EVALSHA", "EVAL", "DELIFEQ", "DELEX", "GET")
    assert stats < 16 * MANY, "nobody storms"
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
    looks = calls(server, "PTTL")
    waiting = [waiter(reentrant.lock(name, waiting="channel")) for name in names]
    await soon(lambda: calls(server, "PTTL") >= looks + 200, 20)
    assert len(connections(server, before)) == 1
    for name in names:
        reentrant.free(name)
    await asyncio.wait_for(asyncio.gather(*waiting), 20 * SLACK)
    nothing_left([server])


@pytest.mark.slow
@in_tasks
async def test_tasks_share_one_connection_to_each_node(deployment: Tasks, loop_kind: str) -> None:
    before = [connections(server) for server in deployment.servers]

    async def work(number: int) -> None:
        async with deployment.lock(f"name {number}") as lock:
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
    found = [connections(server, there) for server, there in zip(deployment.servers, before, strict=True)]
    assert [len(one) for one in found] == [1] * len(deployment.servers)
    await asyncio.gather(*working)
    nothing_left(deployment.servers)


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
@pytest.mark.parametrize("timeout", [20, None], ids=["fixed", "renewed"])
@in_tasks
async def test_nothing_is_oversold(deployment: Tasks, timeout: float | None) -> None:
    account = Account()
    shared = deployment.lock(timeout=timeout)
    locks = [shared if number % 3 else deployment.lock(timeout=timeout) for number in range(100)]
    await asyncio.gather(*[account.add(lock) for lock in locks])
    assert account.count == 100
    nothing_left(deployment.servers)


@pytest.mark.slow
@pytest.mark.parametrize("line", [True, False], ids=["line", "no line"])
@in_tasks
async def test_nothing_is_oversold_by_tasks_and_threads(deployment: Tasks, line: bool) -> None:
    account = Account()
    options = {"timeout": 20, "sleep": 0.1, "local_queue": line}

    def work() -> None:
        lock = deployment.thread_lock(**options)  # type: ignore[arg-type]
        for _ in range(10):
            account.add_in_thread(lock)

    threads = [InBackground(work) for _ in range(4)]
    lock = deployment.lock(**options)  # type: ignore[arg-type]
    for _ in range(2):
        await asyncio.gather(*[account.add(lock) for _ in range(20)])
    for thread in threads:
        await asyncio.to_thread(thread.result, 30)
    assert account.count == 80
    nothing_left(deployment.servers)


@pytest.mark.slow
@in_tasks
async def test_a_round_of_a_task_is_not_held_up_by_those_that_wait(deployment: Tasks) -> None:
    """The waiters have a connection of their own."""
    deployment.take()
    waiting = [waiter(deployment.lock()) for _ in range(20)]
    await deployment.hears()
    for _ in range(20):
        async with deployment.lock("other") as lock:
            assert lease_of(lock).held
            assert await refused(lock)
            assert not await otherwise(lock.owned)
    assert not any(task.done() for task in waiting)
    deployment.free()
    await asyncio.gather(*waiting)
    nothing_left(deployment.servers)


def test_the_property_waiting_is_that_of_the_threads(engine_kind: str, valkeys: LocalNodes) -> None:
    """Threads and tasks share the queue."""
    urls = [node.url for node in valkeys]
    mine = [Lock(urls[0], NAME, engine=engine_kind), RedLock(urls, NAME, engine=engine_kind)]
    theirs = [
        redbolt.Lock(urls[0], NAME, engine=engine_kind),
        redbolt.RedLock(urls, NAME, engine=engine_kind),
    ]
    for one, other in zip(mine, theirs, strict=True):
        assert one._queue is other._queue
        assert one.waiting == "tracking"
