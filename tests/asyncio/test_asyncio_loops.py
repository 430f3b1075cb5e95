"""Event loops: several in several threads, one after another, closed at a bad moment, and programs that end
while a loop runs. No warning is logged, and nothing is left behind.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import os
import random
import resource
import signal
import threading
import time
import uuid
import weakref
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt import LockError, LockLost, NodesUnavailable, ReleaseUnconfirmed
from redbolt._engine import event_loop
from redbolt._waiting import queue as queues
from redbolt.asyncio import Lock, RedLock, ReentrantLock
from redbolt.local import LocalNodes
from tests.programs import expect, finish, program
from tests.support.clients import SLACK, eventually, fd_count, raw, thread_count
from tests.support.event_loops import new_loop, soon
from tests.support.proxy import FaultProxy
from tests.support.requests import InBackground
from tests.support.waiting import settled

LIMIT = 5.0 * SLACK
"""Seconds that a node may take: long, because slowness is not tested here."""

AnyLock = Lock | RedLock | ReentrantLock
MakeLock = Callable[..., AnyLock]


@pytest.fixture(
    params=[("asyncio", 1), ("asyncio", 5), ("uvloop", 1)], ids=["Lock", "RedLock", "Lock-uvloop"]
)
def where(request: pytest.FixtureRequest) -> tuple[str, int]:
    """The kind of loop, and the number of servers."""
    where: tuple[str, int] = request.param
    return where


@pytest.fixture
def loop_kind(where: tuple[str, int]) -> str:
    return where[0]


@pytest.fixture
def urls(where: tuple[str, int], valkeys: LocalNodes) -> list[str]:
    return [node.url for node in valkeys][: where[1]]


@pytest.fixture
def slow_urls(urls: list[str], valkeys: LocalNodes) -> Iterator[list[str]]:
    """The same servers, with a round trip of 20 ms."""
    proxies = [FaultProxy(node) for node in list(valkeys)[: len(urls)]]
    for proxy in proxies:
        proxy.delay(0.01, 0.01)
    yield [proxy.url for proxy in proxies]
    redbolt.close()
    for proxy in proxies:
        proxy.close()


@pytest.fixture(autouse=True)
def _nobody_complains(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Check that neither asyncio nor the library logs a warning."""
    with caplog.at_level(logging.WARNING):
        yield
        gc.collect()
    said = [record.getMessage() for when in ("setup", "call") for record in caplog.get_records(when)]
    assert not said, said


def lock_at(
    urls: Sequence[str], engine_kind: str, name: str = "name", timeout: float | None = 10, **options: Any
) -> AnyLock:
    options = {"engine": engine_kind, "node_timeout": LIMIT, **options}
    return (
        Lock(urls[0], name, timeout, **options) if len(urls) == 1 else RedLock(urls, name, timeout, **options)
    )


def run(main: Coroutine[Any, Any, Any], loop_kind: str = "asyncio", debug: bool = True) -> Any:
    """Like `asyncio.run`, in debug mode. What the loop reports is logged."""
    with asyncio.Runner(debug=debug, loop_factory=lambda: new_loop(loop_kind)) as runner:
        runner.get_loop().slow_callback_duration = 3600.0  # the machine may be slow
        return runner.run(main)


def keys(urls: Sequence[str]) -> set[bytes]:
    """The keys on the servers, except those of unlock latches."""
    return {
        key for url in urls for key in raw(url, "KEYS", "*") if not key.startswith(b"redisson_unlock_latch")
    }


def connections(urls: Sequence[str]) -> int:
    """The number of clients of the servers."""
    return sum(int(raw(url, "INFO", "clients")["connected_clients"]) for url in urls)


def memory() -> int:
    """The resident memory of this process in bytes; 0 where there is no /proc."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except FileNotFoundError:
        return 0


def no_key_is_left(urls: Sequence[str], limit: float = 2.0) -> None:
    eventually(lambda: not keys(urls), limit, "no key is left")


# ---- one loop after another ----


@pytest.mark.slow
def test_the_same_locks_in_one_loop_after_another(engine_kind: str, loop_kind: str, urls: list[str]) -> None:
    lock, other = lock_at(urls, engine_kind), lock_at(urls, engine_kind, "other", None)
    counted = ReentrantLock(urls[0], "counted", 10, engine=engine_kind)

    async def use() -> None:
        async def with_it(one: AnyLock) -> None:
            async with one:
                assert one.held
                await asyncio.sleep(0)

        await asyncio.gather(*[with_it(one) for one in (lock, other, counted) for _ in range(4)])
        assert lock.lease is None

    for _ in range(5):
        run(use(), loop_kind)
    no_key_is_left(urls)


@pytest.mark.slow
def test_a_lock_that_a_task_of_the_last_loop_held(engine_kind: str, loop_kind: str, urls: list[str]) -> None:
    lock = lock_at(urls, engine_kind, timeout=0.5)

    async def take() -> None:
        assert lock.lease is None  # another task held it
        assert await lock.acquire(sleep=0.01)

    for _ in range(3):
        run(take(), loop_kind)
    # A holder that never releases leaves its place in the queue, which expires later.
    eventually(lambda: all(b"redbolt_queue" in key for key in keys(urls)), 2, "it ends with its lease")


def test_a_renewed_lock_is_renewed_no_more_when_its_loop_is_gone(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    lock = lock_at(urls, engine_kind, timeout=0.3, renew=True)

    async def take() -> None:
        assert await lock.acquire()
        await asyncio.sleep(0.5)
        assert lock.held

    run(take(), loop_kind)
    eventually(lambda: not keys(urls), 2, "it ends with its lease")


def test_shared_leases_live_on_in_the_next_loop(engine_kind: str, loop_kind: str, urls: list[str]) -> None:
    lock = lock_at(urls, engine_kind, thread_local=False)
    assert run(lock.acquire(), loop_kind) is True
    assert lock.held
    assert run(lock.extend(20), loop_kind) is True
    run(lock.release(), loop_kind)
    no_key_is_left(urls)


def test_connections_go_with_their_loop(engine_kind: str, loop_kind: str, urls: list[str]) -> None:
    """Also if neither `redbolt.close` nor `redbolt.asyncio.close` is called."""

    async def use(count: int) -> None:
        async with lock_at(urls, engine_kind):
            assert connections(urls) > before

    redbolt.close()
    before = settled(lambda: connections(urls))
    for number in range(3):
        run(use(number), loop_kind)
    gc.collect()
    eventually(lambda: connections(urls) <= before + len(urls) // 2 + 1, what="they are closed")


@pytest.mark.slow
@pytest.mark.parametrize("debug", [False, True])
def test_many_loops_one_after_another_leave_nothing(
    engine_kind: str, loop_kind: str, urls: list[str], debug: bool
) -> None:
    lock = lock_at(urls, engine_kind)

    async def use() -> None:
        async with lock:
            waiting = asyncio.create_task(lock_at(urls, engine_kind).acquire())
            while not lock._queue.waiters:
                await asyncio.sleep(0)
            waiting.cancel()

    def rounds(count: int) -> tuple[int, int, int, int]:
        for _ in range(count):
            run(use(), loop_kind, debug)
            assert len(event_loop._loops) <= 2
        gc.collect()
        eventually(lambda: fd_count() <= before[0] + 2 * len(urls) + 8, what="connections are retired")
        return fd_count(), thread_count(), len(gc.get_objects()), memory()

    before = fd_count(), thread_count()
    first = rounds(30)
    last = rounds(70)
    assert last[1] <= max(first[1], before[1] + 1)
    assert last[2] - first[2] < 150, "there are more and more objects"
    assert last[3] - first[3] < 2 << 20, "it needs more and more memory"
    no_key_is_left(urls)


def test_loop_connections_do_not_keep_context_values_alive(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    """The connections of a loop outlive the task that has opened them, and have callbacks of their own."""

    class Value:
        pass

    variable: ContextVar[Value] = ContextVar("variable")

    async def first(waits: bool) -> weakref.ref[Value]:
        value = Value()
        variable.set(value)
        lock = lock_at(urls, engine_kind)
        async with lock:
            if waits:
                await lock_at(urls, engine_kind).acquire(blocking_timeout=0.05)
        return weakref.ref(value)

    async def use() -> None:
        known = [await asyncio.create_task(first(waits)) for waits in (False, True)]
        await asyncio.sleep(0.01)
        gc.collect()
        assert [ref() for ref in known] == [None, None]
        async with lock_at(urls, engine_kind):  # the connections still exist
            pass

    run(use(), loop_kind, debug=False)  # in debug mode, handles keep the stack of their creation


# ---- several loops at a time ----


def test_loops_in_several_threads(engine_kind: str, loop_kind: str, urls: list[str]) -> None:
    shared = [0]
    inside: list[int] = []

    async def work(number: int) -> None:
        lock, own = lock_at(urls, engine_kind), lock_at(urls, engine_kind, f"own {number}")

        async def one() -> None:
            async with lock:
                inside.append(number)
                assert len(inside) == 1
                before = shared[0]
                await asyncio.sleep(0)
                shared[0] = before + 1
                inside.pop()

        async def other() -> None:
            async with own:
                await asyncio.sleep(0)

        for _ in range(5):
            await asyncio.gather(*[one() for _ in range(3)], *[other() for _ in range(3)])

    threads = [InBackground(lambda number=number: run(work(number), loop_kind)) for number in range(4)]  # type: ignore[misc]
    for thread in threads:
        thread.result(30)
    assert shared == [60]
    no_key_is_left(urls)


def test_one_lock_object_for_loops_and_threads_at_once(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    lock = lock_at(urls, engine_kind)
    sync = (redbolt.Lock if len(urls) == 1 else redbolt.RedLock)(
        urls[0] if len(urls) == 1 else urls,
        "name", 10, engine=engine_kind, node_timeout=LIMIT,
    )  # fmt: skip
    count = [0]

    def add() -> None:
        before = count[0]
        time.sleep(0)
        count[0] = before + 1

    async def by_task() -> None:
        async with lock:
            add()

    async def tasks() -> None:
        for _ in range(10):
            await asyncio.gather(by_task(), by_task())

    def by_thread() -> None:
        for _ in range(20):
            with sync:
                add()

    several = [InBackground(lambda: run(tasks(), loop_kind)) for _ in range(2)]
    several += [InBackground(by_thread) for _ in range(2)]
    for one in several:
        one.result(30)
    assert count == [80]
    no_key_is_left(urls)


# ---- a loop that is closed in the middle ----


def closed_in(
    state: Callable[[], Coroutine[Any, Any, Any]],
    loop_kind: str,
    after: Callable[[AbstractEventLoop], None] | None = None,
) -> None:
    """Run ``state`` in a loop, and close the loop with everything that is under way."""
    loop = new_loop(loop_kind)
    loop.set_debug(True)
    loop.slow_callback_duration = 3600.0
    try:
        loop.run_until_complete(state())
        for task in asyncio.all_tasks(loop):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
        task = None  # type: ignore[assignment]
        if after is not None:
            after(loop)
    finally:
        loop.close()
    del loop
    gc.collect()


async def started(call: Coroutine[Any, Any, Any], turns: int) -> asyncio.Task[Any]:
    """Start a task, and let the loop turn so often."""
    task = asyncio.create_task(call)
    for _ in range(turns):
        await asyncio.sleep(0)
    return task


@pytest.mark.parametrize("turns", [1, 2, 3, 5])
def test_a_loop_that_is_closed_with_a_try_in_flight(
    engine_kind: str, loop_kind: str, slow_urls: list[str], urls: list[str], turns: int
) -> None:
    async def state() -> None:
        async with lock_at(slow_urls, engine_kind, "before"):  # opens the connections
            pass
        await started(lock_at(slow_urls, engine_kind).acquire(), turns)

    closed_in(state, loop_kind)
    time.sleep(0.05)  # the attempt has arrived by now, if it was sent
    no_key_is_left(urls)
    with redbolt.Lock(urls[0], "name", 10, blocking=False, engine=engine_kind):
        pass


@pytest.mark.parametrize("turns", [1, 2, 3, 5])
def test_a_loop_that_is_closed_with_a_release_under_way(
    engine_kind: str, loop_kind: str, slow_urls: list[str], urls: list[str], turns: int
) -> None:
    async def state() -> None:
        lock = lock_at(slow_urls, engine_kind)
        assert await lock.acquire()
        await started(lock.release(), turns)

    closed_in(state, loop_kind)
    no_key_is_left(urls)


@pytest.mark.parametrize("verb", ["acquire", "release"])
def test_a_call_closed_in_the_last_loop_iteration_leaves_no_key(
    engine_kind: str, loop_kind: str, urls: list[str], verb: str
) -> None:
    """The undo does not wait for the next turn of the loop."""
    lock = lock_at(urls, engine_kind, thread_local=False)

    async def state() -> None:
        async with lock:
            pass
        if verb == "release":
            assert await lock.acquire()

    def last_turn(loop: AbstractEventLoop) -> None:
        async def drop() -> None:
            try:
                call = getattr(lock, verb)()
                call.send(None)
                call.close()
            finally:
                loop.stop()

        task = loop.create_task(drop())
        loop.run_forever()
        assert task.exception() is None

    closed_in(state, loop_kind, last_turn)
    time.sleep(0.02)
    no_key_is_left(urls)


@pytest.mark.parametrize("waiters", [1, 3])
def test_a_loop_that_is_closed_while_tasks_wait(
    engine_kind: str, loop_kind: str, urls: list[str], waiters: int
) -> None:
    for url in urls:
        raw(url, "SET", "name", "somebody else's", "PX", 60_000)
    lock = lock_at(urls, engine_kind)

    async def state() -> None:
        for _ in range(waiters):
            await started(lock_at(urls, engine_kind).acquire(), 1)
        await soon(lambda: len(lock._queue.waiters) == waiters)
        await asyncio.sleep(0.02)

    closed_in(state, loop_kind)
    assert not lock._queue.waiters
    for url in urls:
        assert raw(url, "GET", "name") == b"somebody else's"
        raw(url, "DEL", "name")
    time.sleep(0.05)
    no_key_is_left(urls)

    async def take() -> None:
        async with lock:
            pass

    run(take(), loop_kind)


def test_a_loop_that_is_closed_between_a_holder_and_a_waiter_of_another_one(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    """A waiter in a running loop gets the lock, although the waiter before it has ended with its loop."""
    holder = lock_at(urls, engine_kind, thread_local=False)
    assert run(holder.acquire(), loop_kind)

    async def state() -> None:
        await started(lock_at(urls, engine_kind).acquire(), 1)
        await soon(lambda: len(holder._queue.waiters) == 1)

    async def take() -> None:
        async with lock_at(urls, engine_kind):
            pass

    in_line = threading.Event()

    async def after() -> None:
        await soon(in_line.is_set)
        await take()

    waits = InBackground(lambda: run(after(), loop_kind))

    def others(loop: AbstractEventLoop) -> None:
        in_line.set()
        eventually(lambda: len(holder._queue.waiters) == 2)

    closed_in(state, loop_kind, others)
    eventually(lambda: len(holder._queue.waiters) == 1)
    run(holder.release(), loop_kind)
    waits.result()
    no_key_is_left(urls)


@pytest.mark.parametrize("form", ["lock", "transaction"])
def test_a_loop_that_is_closed_while_a_lock_is_held(engine_kind, loop_kind, urls, form) -> None:
    # If another test has left a queue for the name, the block is not a fast one.
    lock = lock_at(
        urls if form == "lock" else urls[:1], engine_kind, uuid.uuid4().hex, timeout=0.8, renew=True
    )
    is_fast = []

    async def state() -> None:
        async def hold() -> None:
            async with lock if form == "lock" else lock.transaction("stock"):
                is_fast.append(lock._fast_block is not None)
                await asyncio.sleep(60)

        await started(hold(), 1)
        await soon(lambda: is_fast == [True])

    closed_in(state, loop_kind)
    eventually(lambda: not keys(urls), 5, "it is given back, or ends with its lease")


@pytest.mark.parametrize("thread_local", [True, False])
def test_a_block_in_a_generator_outlives_the_task_that_began_it(
    engine_kind, loop_kind, urls, thread_local
) -> None:
    lock = lock_at(urls, engine_kind, uuid.uuid4().hex, None, thread_local=thread_local)

    async def rows():
        async with lock:
            yield weakref.ref(asyncio.current_task())

    async def main() -> None:
        generator = rows()
        task = await asyncio.ensure_future(anext(generator))
        await soon(lambda: task() is None)
        assert lock._fast_block is not None
        assert await lock.locked()  # this promotes the block
        assert lock.held is not thread_local
        await anext(generator, None)

    run(main(), loop_kind)
    no_key_is_left(urls)


# ---- close ----


async def idle(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    async with lock_at(urls, engine_kind):
        pass
    return []


async def fresh(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    return []


async def trying(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    await idle(urls, engine_kind)
    return [await started(take_and_release(urls, engine_kind), random.randint(0, 4))]


async def releasing(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    lock = lock_at(urls, engine_kind)
    assert await lock.acquire()
    return [await started(lock.release(), random.randint(0, 4))]


async def extending(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    lock = lock_at(urls, engine_kind)
    assert await lock.acquire()

    async def extend_and_release() -> None:
        try:
            await extension
        finally:
            await lock.release()

    extension = lock.extend(20)
    task = await started(extension, random.randint(0, 4))

    async def after() -> None:
        try:
            await task
        finally:
            await released

    released = lock.release()
    return [asyncio.create_task(after())]


async def waiting(urls: list[str], engine_kind: str) -> list[asyncio.Task[Any]]:
    for url in urls:
        raw(url, "SET", "name", "somebody else's", "PX", 60_000)
    tasks = [asyncio.create_task(take_and_release(urls, engine_kind)) for _ in range(2)]
    queue = lock_at(urls, engine_kind)._queue
    await soon(lambda: len(queue.waiters) == 2)
    await asyncio.sleep(random.choice((0, 0, 0.01)))
    return tasks


async def take_and_release(urls: list[str], engine_kind: str) -> None:
    async with lock_at(urls, engine_kind, sleep=0.02):
        pass


STATES = {each.__name__: each for each in (fresh, idle, trying, releasing, extending, waiting)}


async def _by_loop() -> None:
    await redbolt.asyncio.close()


async def _by_all() -> None:
    redbolt.close()


async def _by_thread() -> None:
    await asyncio.to_thread(redbolt.close)


async def _twice() -> None:
    await redbolt.asyncio.close()
    redbolt.close()
    await redbolt.asyncio.close()


@pytest.mark.parametrize("close", [_by_loop, _by_all, _by_thread, _twice])
@pytest.mark.parametrize("state", STATES)
def test_close_in_the_middle(
    engine_kind: str,
    loop_kind: str,
    urls: list[str],
    state: str,
    close: Callable[[], Coroutine[Any, Any, None]],
) -> None:
    """Calls that are under way fail, or go on with new connections. Afterwards everything works as before."""

    async def use() -> None:
        tasks = await STATES[state](urls, engine_kind)
        await close()
        for url in urls:
            if raw(url, "GET", "name") == b"somebody else's":
                raw(url, "DEL", "name")
        results = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), LIMIT)
        for result in results:
            known = (NodesUnavailable, ReleaseUnconfirmed, LockLost)
            assert result is None or isinstance(result, known), repr(result)
        await soon(lambda: not keys(urls) or (state == "extending"), what="no key is left")
        for url in urls:
            raw(url, "DEL", "name")
        async with lock_at(urls, engine_kind):
            assert keys(urls) - {b"redbolt_queue:{name}"} == {b"name"}
        await soon(lambda: not keys(urls), what="no key is left")

    before = set(queues._queues)
    for _ in range(3):
        run(use(), loop_kind)
    assert not [queue for queue in set(queues._queues) - before if queue.waiters]


@pytest.mark.parametrize("close", [_by_loop, _by_all, _by_thread])
def test_close_retires_connections(
    engine_kind: str, loop_kind: str, urls: list[str], close: Callable[[], Coroutine[Any, Any, None]]
) -> None:
    """It closes the connections of a loop, and those on which its tasks get notifications."""

    async def use() -> None:
        async with lock_at(urls, engine_kind):
            waiter = asyncio.ensure_future(lock_at(urls, engine_kind).acquire())
            await soon(lambda: connections(urls) > before + len(urls), what="the waiter listens")
            waiter.cancel()
            await asyncio.wait([waiter])
        await close()
        agent = len(urls) // 2  # to nodes that were slower than the quorum, for pending undos
        if len(urls) == 1 and close is _by_loop:
            agent = 1  # that does not close the connections of the agent
        await soon(lambda: connections(urls) <= before + agent, what="they are closed")
        async with lock_at(urls, engine_kind):
            pass

    with redbolt.Lock(urls[0], "before", 10, engine=engine_kind):  # the agent has connections of its own
        pass
    redbolt.close()
    before = settled(lambda: connections(urls))
    run(use(), loop_kind)


def test_close_while_other_loops_run(engine_kind: str, loop_kind: str, urls: list[str]) -> None:
    over = threading.Event()
    problems: list[BaseException] = []

    async def work(number: int) -> int:
        count = 0
        while not over.is_set():
            try:
                async with lock_at(
                    urls, engine_kind, f"name {number % 2}", sleep=0.01, raise_on_release_error=True
                ):
                    await asyncio.sleep(0)
                count += 1
            except (NodesUnavailable, ReleaseUnconfirmed):
                pass
            except LockError as error:
                problems.append(error)
        return count

    threads = [InBackground(lambda number=number: run(work(number), loop_kind)) for number in range(3)]  # type: ignore[misc]
    for _ in range(15):
        time.sleep(0.02)
        redbolt.close()
    over.set()
    counts = [thread.result(20) for thread in threads]
    assert min(counts) > 0
    assert not problems
    no_key_is_left(urls)


# ---- coroutines that do not run to their end ----


def test_a_call_that_is_never_awaited_has_no_effect(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    async def use() -> None:
        lock = lock_at(urls, engine_kind)
        lock.acquire().close()
        assert lock.lease is None
        assert not keys(urls)
        assert await lock.acquire()
        for call in (lock.release(), lock.extend(1), lock.reacquire(), lock.owned(), lock.locked()):
            call.close()
        assert lock.held
        await lock.release()

    run(use(), loop_kind)
    no_key_is_left(urls)


@pytest.mark.parametrize("steps", [1, 2, 3])
@pytest.mark.parametrize("how", ["closed", "dropped", "closed in another thread"])
def test_an_acquire_abandoned_before_its_reply_is_undone(
    engine_kind: str, loop_kind: str, slow_urls: list[str], urls: list[str], how: str, steps: int
) -> None:
    async def use() -> None:
        async with lock_at(slow_urls, engine_kind, "before"):  # opens the connections
            pass
        lock = lock_at(slow_urls, engine_kind)
        call = lock.acquire()
        awaited = call.send(None)
        for _ in range(steps - 1):
            await asyncio.sleep(0)
        assert not awaited.done()
        if how == "closed":
            call.close()
        elif how == "dropped":
            del call, awaited
            gc.collect()
        else:
            await asyncio.to_thread(call.close)
        assert lock.lease is None
        await asyncio.sleep(0.05)
        await soon(lambda: not keys(urls), what="no key is left")
        async with lock:
            pass

    run(use(), loop_kind)
    no_key_is_left(urls)


@pytest.mark.parametrize("how", ["closed", "dropped"])
def test_an_abandoned_waiting_acquire_leaves_the_queue(
    engine_kind: str, loop_kind: str, urls: list[str], how: str
) -> None:
    async def use() -> None:
        lock, other = lock_at(urls, engine_kind), lock_at(urls, engine_kind)
        async with lock:
            # Without a limit this raises LockError, because the task would wait for itself.
            call = other.acquire(blocking_timeout=LIMIT)
            awaited = call.send(None)
            deadline = time.monotonic() + LIMIT
            while not other._queue.waiters:  # drives the call as a task would
                assert time.monotonic() < deadline
                await asyncio.wait([awaited], timeout=LIMIT)
                awaited._asyncio_future_blocking = False
                awaited = call.send(None)
            behind = asyncio.create_task(take_and_release(urls, engine_kind))
            await soon(lambda: len(other._queue.waiters) == 2)
            if how == "closed":
                call.close()
            del call, awaited
            gc.collect()
            assert len(other._queue.waiters) == 1
        await asyncio.wait_for(behind, LIMIT)

    run(use(), loop_kind)
    no_key_is_left(urls)


# ---- programs ----

ENDS = {
    # exit code, end of the error output, and whether the program had time to release the lock
    "normally": (0, "", True),
    "after close": (0, "", True),
    "after close of all": (0, "", True),
    "by a cancellation": (0, "", True),
    "by sys.exit": (3, "", True),
    "by sys.exit in another task": (3, "", True),
    "by sys.exit in a callback": (3, "", True),
    "by an exception": (1, "KeyError: 'the program itself'\n", True),
    "by SIGINT in run": (-signal.SIGINT, "KeyboardInterrupt\n", True),
    "by SIGINT in run_forever": (-signal.SIGINT, "KeyboardInterrupt\n", True),
    "by os._exit": (3, "", False),
    "with tasks that are left": (0, "", False),
}


@pytest.mark.parametrize("how", ENDS)
def test_a_program_that_holds_a_lock_exits_promptly_and_cleanly(
    engine_kind: str, loop_kind: str, valkeys: LocalNodes, how: str
) -> None:
    if loop_kind == "uvloop" and how == "by SIGINT in run_forever":
        pytest.skip("there uvloop itself may leave a handle open, and say so")
    urls = [node.url for node in valkeys]
    code, last, freed = ENDS[how]
    environment = {"PYTHONASYNCIODEBUG": random.choice(("", "1"))}
    flags = ("-W", "error", "-X", "dev") if random.random() < 0.5 else ("-W", "error")
    with program(
        "loops", "end", flags, environment, urls=urls, engine_kind=engine_kind, loop_kind=loop_kind, how=how
    ) as process:
        expect(process, "held")
        started = time.monotonic()
        if "SIGINT" in how:
            process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=20 * SLACK)
        took = time.monotonic() - started
    told = f"{errors}\n{environment} {flags}"
    assert output == ""
    assert process.returncode == code, told
    assert errors.endswith(last), told
    assert errors.count("Traceback") <= (0 if not last else 2 if "SIGINT" in how else 1), told
    assert "redbolt" not in errors.replace(os.getcwd(), "").replace("tests/programs", "") or last, told
    if not last:
        assert errors == "", told
    assert took < 2 * SLACK
    if freed:
        no_key_is_left(urls)


def test_a_fork_in_a_running_loop(engine_kind: str, loop_kind: str, urls: list[str]) -> None:
    with program("loops", "fork", urls=urls, engine_kind=engine_kind, loop_kind=loop_kind) as process:
        result = json.loads(finish(process))
    assert result["child"] == {
        "held": False, "sync": True, "async": True, "refused": False, "release": "not owned",
    }  # fmt: skip
    assert result["code"] == 0
    assert result["extended"] is True
    assert result["waiter"] is True
    assert result["later"] is True
    left = keys(urls)
    assert left <= {b"held", b"in flight"}  # the tasks that held these have ended without a release
