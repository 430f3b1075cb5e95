"""Closing a loop with calls in flight, or exiting while a loop runs, leaves no keys or waiters behind."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import random
import signal
import threading
import time
import uuid
import weakref
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

import redbolt
import redbolt.asyncio
from redbolt.local import LocalNodes
from tests.locks.redis.asyncio.loops.helpers import assert_no_keys_left, keys, make_lock, run, start_task
from tests.support.clients import SLACK, eventually, raw
from tests.support.event_loops import eventually_async, new_loop
from tests.support.programs import expect, finish, program
from tests.support.requests import InBackground

pytestmark = pytest.mark.usefixtures("manual_gc")

# ---- closing a loop with calls in progress ----


def run_and_close_loop(
    state: Callable[[], Coroutine[Any, Any, Any]],
    loop_kind: str,
    after: Callable[[AbstractEventLoop], None] | None = None,
) -> None:
    """Run ``state()`` in a new loop, then close the loop without cancelling its pending tasks."""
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


@pytest.mark.parametrize("iterations", [1, 2, 3, 5])
def test_closing_a_loop_with_an_attempt_in_flight_leaves_no_key(
    engine_kind: str, loop_kind: str, slow_urls: list[str], urls: list[str], iterations: int
) -> None:
    async def state() -> None:
        async with make_lock(slow_urls, engine_kind, "before"):  # opens the connections
            pass
        await start_task(make_lock(slow_urls, engine_kind).acquire(), iterations)

    run_and_close_loop(state, loop_kind)
    time.sleep(0.05)  # the attempt has arrived by now, if it was sent
    assert_no_keys_left(urls)
    with redbolt.Lock(urls[0], "name", 10, blocking=False, engine=engine_kind):
        pass


@pytest.mark.parametrize("iterations", [1, 2, 3, 5])
def test_closing_a_loop_with_a_release_in_flight_leaves_no_key(
    engine_kind: str, loop_kind: str, slow_urls: list[str], urls: list[str], iterations: int
) -> None:
    async def state() -> None:
        lock = make_lock(slow_urls, engine_kind)
        assert await lock.acquire()
        await start_task(lock.release(), iterations)

    run_and_close_loop(state, loop_kind)
    assert_no_keys_left(urls)


@pytest.mark.parametrize("method", ["acquire", "release"])
def test_a_call_closed_in_the_last_loop_iteration_leaves_no_key(
    engine_kind: str, loop_kind: str, urls: list[str], method: str
) -> None:
    """The undo does not wait for the next loop iteration."""
    lock = make_lock(urls, engine_kind, thread_local=False)

    async def state() -> None:
        async with lock:
            pass
        if method == "release":
            assert await lock.acquire()

    def last_iteration(loop: AbstractEventLoop) -> None:
        async def drop() -> None:
            try:
                call = getattr(lock, method)()
                call.send(None)
                call.close()
            finally:
                loop.stop()

        task = loop.create_task(drop())
        loop.run_forever()
        assert task.exception() is None

    run_and_close_loop(state, loop_kind, last_iteration)
    time.sleep(0.02)
    assert_no_keys_left(urls)


@pytest.mark.parametrize("waiters", [1, 3])
def test_closing_a_loop_removes_its_waiters_from_the_queue(
    engine_kind: str, loop_kind: str, urls: list[str], waiters: int
) -> None:
    for url in urls:
        raw(url, "SET", "name", "somebody else's", "PX", 60_000)
    lock = make_lock(urls, engine_kind)

    async def state() -> None:
        for _ in range(waiters):
            await start_task(make_lock(urls, engine_kind).acquire(), 1)
        await eventually_async(lambda: len(lock._wait_queue.waiters) == waiters)
        await asyncio.sleep(0.02)

    def are_gone() -> bool:
        gc.collect()  # on each poll, because a background thread may briefly keep the loop alive
        return not lock._wait_queue.waiters

    run_and_close_loop(state, loop_kind)
    eventually(are_gone)
    for url in urls:
        assert raw(url, "GET", "name") == b"somebody else's"
        raw(url, "DEL", "name")
    time.sleep(0.05)
    assert_no_keys_left(urls)

    async def take() -> None:
        async with lock:
            pass

    run(take(), loop_kind)


def test_waiter_queued_behind_a_closed_loops_waiter_gets_the_lock(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
    """A waiter in a running loop gets the lock, although the waiter before it has ended with its loop."""
    holder = make_lock(urls, engine_kind, thread_local=False)
    assert run(holder.acquire(), loop_kind)

    async def state() -> None:
        await start_task(make_lock(urls, engine_kind).acquire(), 1)
        await eventually_async(lambda: len(holder._wait_queue.waiters) == 1)

    async def take() -> None:
        async with make_lock(urls, engine_kind):
            pass

    may_enqueue = threading.Event()

    async def after() -> None:
        await eventually_async(may_enqueue.is_set)
        await take()

    second_waiter = InBackground(lambda: run(after(), loop_kind))

    def enqueue_second_waiter(loop: AbstractEventLoop) -> None:
        may_enqueue.set()
        eventually(lambda: len(holder._wait_queue.waiters) == 2)

    run_and_close_loop(state, loop_kind, enqueue_second_waiter)
    eventually(lambda: len(holder._wait_queue.waiters) == 1)
    run(holder.release(), loop_kind)
    second_waiter.result()
    assert_no_keys_left(urls)


@pytest.mark.parametrize("form", ["lock", "transaction"])
@pytest.mark.slow
def test_lock_held_in_a_closed_loop_is_released_or_expires(engine_kind, loop_kind, urls, form) -> None:
    lock = make_lock(
        urls if form == "lock" else urls[:1], engine_kind, uuid.uuid4().hex, timeout=2, renew=True
    )
    is_held = []

    async def state() -> None:
        async def hold() -> None:
            async with lock if form == "lock" else lock.transaction("stock"):
                is_held.append(lock.held)
                await asyncio.sleep(60)

        await start_task(hold(), 1)
        await eventually_async(lambda: is_held == [True])

    run_and_close_loop(state, loop_kind)
    eventually(lambda: not keys(urls), 5, "the lock is released or has expired")


@pytest.mark.parametrize("thread_local", [True, False])
def test_a_block_in_a_generator_outlives_the_task_that_began_it(
    engine_kind, loop_kind, urls, thread_local
) -> None:
    lock = make_lock(urls, engine_kind, uuid.uuid4().hex, None, thread_local=thread_local)

    async def rows():
        async with lock:
            yield weakref.ref(asyncio.current_task())

    async def main() -> None:
        generator = rows()
        task = await asyncio.ensure_future(anext(generator))
        await eventually_async(lambda: task() is None)
        assert await lock.locked()
        assert lock.held is not thread_local
        await anext(generator, None)

    run(main(), loop_kind)
    assert_no_keys_left(urls)


# ---- process exit and forks ----


EXIT_MODES = {
    # (exit code, expected end of stderr, whether the lock must have been released)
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


@pytest.mark.parametrize("how", EXIT_MODES)
@pytest.mark.heavy
def test_a_program_that_holds_a_lock_exits_promptly_and_cleanly(
    engine_kind: str, loop_kind: str, valkeys: LocalNodes, how: str
) -> None:
    if loop_kind == "uvloop" and how == "by SIGINT in run_forever":
        pytest.skip("uvloop may warn of its own open handle after a SIGINT in run_forever")
    urls = [node.url for node in valkeys]
    code, last, freed = EXIT_MODES[how]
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
    details = f"{errors}\n{environment} {flags}"
    assert output == ""
    assert process.returncode == code, details
    assert errors.endswith(last), details
    assert errors.count("Traceback") <= (0 if not last else 2 if "SIGINT" in how else 1), details
    assert "redbolt" not in errors.replace(os.getcwd(), "").replace("tests/support/programs", "") or last, (
        details
    )
    if not last:
        assert errors == "", details
    assert took < 2 * SLACK
    if freed:
        assert_no_keys_left(urls)


@pytest.mark.heavy
def test_child_forked_in_a_running_loop_inherits_no_lease_and_can_lock(
    engine_kind: str, loop_kind: str, urls: list[str]
) -> None:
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
    assert left <= {b"held", b"in flight"}  # the holders of these two keys exit without releasing
