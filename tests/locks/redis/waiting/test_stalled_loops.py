"""Waiters behind a task whose event loop is blocked do not keep sleeping while the lock is free."""

import asyncio
import threading
import time
from contextlib import closing, contextmanager

import pytest

import redbolt
import redbolt.asyncio
from tests.support.async_in_thread import LoopThread
from tests.support.clients import SLACK, eventually, raw
from tests.support.lock_uses import enter_and_exit_async
from tests.support.timing_checks import timing_check

TIMEOUT = 5 * SLACK  # seconds; far less than a lease


@pytest.fixture
def thread_lock(engine_kind, valkey):
    return redbolt.Lock(valkey.url, "name", engine=engine_kind)


def use_in_thread(lock):
    with lock:
        return lock.held


@contextmanager
def tasks_of_a_blocked_loop(lock, background):
    """Queue three tasks, and block their event loop during the ``with`` block. They acquire afterwards."""
    is_blocked, may_go_on = threading.Event(), threading.Event()

    async def use_in_tasks():
        return await asyncio.gather(*[enter_and_exit_async(lock) for _ in range(3)])

    def block():
        is_blocked.set()
        may_go_on.wait()

    with closing(LoopThread()) as loop:
        tasks = background.submit(loop.do, use_in_tasks())
        eventually(lambda: len(lock._wait_queue.waiters) == 3)
        loop.soon(block)
        try:
            assert is_blocked.wait(TIMEOUT)
            yield
        finally:
            may_go_on.set()
        assert tasks.result(TIMEOUT) == [True] * 3


@pytest.mark.timing
@pytest.mark.parametrize("caller", ["thread", "task"])
def test_waiter_overtakes_the_tasks_of_a_blocked_loop_within_two_seconds(
    valkey, thread_lock, task_lock, background, caller
):
    raw(valkey, "SET", "name", "another client", "PX", 30_000)

    with closing(LoopThread()) as other_loop, tasks_of_a_blocked_loop(task_lock, background):
        if caller == "thread":
            waiter = background.submit(use_in_thread, thread_lock)
        else:
            waiter = background.submit(other_loop.do, enter_and_exit_async(task_lock))
        raw(valkey, "DEL", "name")
        freed = time.monotonic()

        assert waiter.result(TIMEOUT)
        with timing_check():
            assert time.monotonic() - freed < 2


def test_a_lease_that_was_handed_to_a_blocked_task_is_taken_back(thread_lock, task_lock, background):
    assert thread_lock.acquire()

    with tasks_of_a_blocked_loop(task_lock, background):
        thread_lock.release()
        assert thread_lock.acquire(blocking_timeout=TIMEOUT)
        assert thread_lock.owned()
        thread_lock.release()


def test_next_waiter_detects_a_blocked_loop_after_the_previous_waiter_times_out(
    valkey, task_lock, background
):
    raw(valkey, "SET", "name", "another client", "PX", 30_000)

    async def two_waiters():
        return await asyncio.gather(task_lock.acquire(blocking_timeout=0.1), second_waiter())

    async def second_waiter():
        await asyncio.sleep(0.05)
        raw(valkey, "DEL", "name")
        return await enter_and_exit_async(task_lock)

    with closing(LoopThread()) as other_loop, tasks_of_a_blocked_loop(task_lock, background):
        assert background.submit(other_loop.do, two_waiters()).result(TIMEOUT) == [False, True]


def test_task_of_a_running_loop_keeps_its_queue_position(valkey, thread_lock, task_lock, background, clock):
    raw(valkey, "SET", "name", "another client", "PX", 30_000)
    queue = task_lock._wait_queue

    with closing(LoopThread()) as loop:
        task = background.submit(loop.do, enter_and_exit_async(task_lock))
        eventually(lambda: queue.waiters)
        waiters = queue.front(None)
        thread = background.submit(use_in_thread, thread_lock)
        eventually(lambda: len(queue.waiters) == 2)

        for _ in range(10):
            clock(0.2)
            loop.do(asyncio.sleep(0.005))
        assert queue.front(1) == waiters

        raw(valkey, "DEL", "name")
        assert task.result(TIMEOUT)
        assert thread.result(TIMEOUT)
